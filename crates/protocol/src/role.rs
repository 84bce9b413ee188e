//! The contract between a role and the host that runs it: events go in, effects come out, and
//! nothing is sent before it is on disk.
//!
//! A role is a deterministic state machine, without sockets, files, clocks, threads or random
//! numbers ("sans I/O"). The host (daemon, simulator or model) hands it events, and the role puts
//! records, messages and timers into [`Effects`]. The only way to get the messages out is
//! [`Effects::release`], which first makes the records durable (S2). A batch of many events
//! needs only one release, which is group commit: one write, one sync, then all replies.

mod event;
mod state;
mod write_ahead;

use std::fmt::Debug;
use std::sync::Arc;

use crate::control::Control;
use crate::halt::Halt;
use crate::identity::Profile;
use crate::ids::{NodeId, Slot};
use crate::membership::disk_positions::DiskPositions;
use crate::membership::roster::{Roster, Rosters};
use crate::message::{Address, Message};
use crate::transport::handshake::{Members, NodeIdentity};
use crate::value::Value;
use crate::version::ClusterVersion;
use crate::wire;
pub use event::Event;
pub use state::RoleState;
use write_ahead::WriteAhead;

/// A role's state machine.
///
/// The host calls [`Role::on_start`] once; then, for each batch of events, the handlers,
/// [`Role::end_of_batch`], and [`Effects::release`]. The remaining methods only read.
pub trait Role {
    /// The messages that this role receives.
    type Message;
    /// The records that this role makes durable. [`Never`] for a role without any.
    type Record;
    /// Its timers.
    type Timer: Copy + Ord + Debug;

    /// The process has started (after recovery).
    fn on_start(&mut self, effects: &mut Effects<Self::Record, Self::Timer>);

    /// A message has arrived. An error closes its connection.
    fn on_message(
        &mut self,
        from: NodeId,
        message: Self::Message,
        effects: &mut Effects<Self::Record, Self::Timer>,
    ) -> Result<(), ProtocolViolation>;

    /// A control message has arrived. Ignore kinds that are for other roles. An error closes the
    /// connection.
    fn on_control(
        &mut self,
        _from: NodeId,
        _control: Control,
        _effects: &mut Effects<Self::Record, Self::Timer>,
    ) -> Result<(), ProtocolViolation> {
        Ok(())
    }

    /// A timer set earlier has fired.
    fn on_timer(&mut self, timer: Self::Timer, effects: &mut Effects<Self::Record, Self::Timer>);

    /// A connection with `peer` is up, or has ended.
    fn on_link(&mut self, peer: NodeId, up: bool, effects: &mut Effects<Self::Record, Self::Timer>);

    /// Another process has sent its rosters. Those that this role knows may be newer.
    fn on_rosters(&mut self, _rosters: &Rosters, _effects: &mut Effects<Self::Record, Self::Timer>) {}

    /// The host has observed something else.
    fn on_event(&mut self, _event: Event<'_>, _effects: &mut Effects<Self::Record, Self::Timer>) {}

    /// All events of the batch were handled. The role sends here what it has grouped.
    fn end_of_batch(&mut self, effects: &mut Effects<Self::Record, Self::Timer>);

    /// The role's state, for health checks, metrics and shutdown.
    fn report(&self) -> RoleState {
        RoleState::default()
    }

    /// The identity that the role presents in a hello. Only called while all effects are released.
    fn identity(&self) -> NodeIdentity {
        NodeIdentity::default()
    }

    /// The rosters that this role knows. The host dials their members, and admits them.
    fn rosters(&self) -> &Rosters;

    /// Another roster whose members the role must reach: they are about to join, or have just left.
    fn extra_roster(&self) -> Option<&Arc<Roster>> {
        None
    }

    /// At its start: the cluster to which its data belongs, with the roster if it has that (S13).
    fn stored_cluster(&self) -> Option<Profile> {
        Profile::of(&Members { cluster: self.identity().cluster, rosters: self.rosters().clone() })
    }

    /// The members that this role knew before its restart. The host dials them too, in case the
    /// cluster file is outdated.
    fn remembered_members(&self) -> Option<&Members> {
        None
    }

    /// The known journal positions of the acceptors' disks (S12); `None` for a role that counts no
    /// quorums. The host refuses acceptors whose disks were rolled back.
    fn positions(&self) -> Option<&DiskPositions> {
        None
    }

    /// The cluster version that this role has found by itself, as in the log.
    fn cluster_version(&self) -> Option<ClusterVersion> {
        None
    }

    /// For a learner, the value of a recently applied slot. It is only for the slow request log.
    fn applied_value(&self, _slot: Slot) -> Option<&Value> {
        None
    }

    /// Whether no client is waiting for this role at the moment, so that the host may yield the CPU
    /// to other processes.
    fn gives_way(&self) -> bool {
        false
    }

    /// What the host does for this timer, besides firing it.
    fn timer_kind(&self, _timer: Self::Timer) -> TimerKind {
        TimerKind::Plain
    }

    /// Whether this message may name a session, whose id means something in only one cluster.
    fn names_session(_message: &Self::Message) -> bool
    where
        Self: Sized,
    {
        false
    }
}

/// One event-loop step of a bare role: `handle_events`, the end of the batch, and the release. For
/// hosts that deliver messages and fire timers by hand: the lessons and tests. `synod-process` adds
/// connections and a clock.
pub fn step<R: Role, P: Persist<R::Record>>(
    role: &mut R,
    disk: &mut P,
    handle_events: impl FnOnce(&mut R, &mut Effects<R::Record, R::Timer>),
) -> Result<Released<R::Timer>, P::Error> {
    let mut effects = Effects::default();
    handle_events(role, &mut effects);
    role.end_of_batch(&mut effects);
    effects.release(disk)
}

/// A message that its sender may not send. Its connection is closed, and nothing else changes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("protocol violation by {from}: {why}")]
pub struct ProtocolViolation {
    /// The sender.
    pub from: NodeId,
    /// What is wrong with it.
    pub why: String,
}

impl ProtocolViolation {
    /// An error about a message of `from`.
    pub fn new(from: impl Into<NodeId>, why: impl Into<String>) -> Self {
        ProtocolViolation { from: from.into(), why: why.into() }
    }
}

/// The record type of a role without records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Never {}

/// Makes records durable. Returns only once they are synced. An error ends the process (S3).
pub trait Persist<R> {
    /// Why it failed.
    type Error;
    /// Makes all `records` durable, in order. Never called without records.
    fn persist(&mut self, records: Vec<R>) -> Result<(), Self::Error>;

    /// Reads the value of the latest persisted vote for `slot`, for [`Effects::send_filled`]. Only
    /// for roles that keep some values only on disk. An error ends the process, unless it [is
    /// transient](Persist::may_pass).
    fn load(&mut self, slot: Slot) -> Result<Value, Self::Error> {
        unreachable!("slot {slot}: this role keeps no values on disk")
    }

    /// Whether this error of [`Persist::load`] is transient, and shows no damage. Then only the
    /// message that needed the value is lost.
    fn may_pass(&self, _error: &Self::Error) -> bool {
        false
    }
}

/// For roles without records.
#[derive(Clone, Copy, Debug, Default)]
pub struct NothingToPersist;

impl Persist<Never> for NothingToPersist {
    type Error = std::convert::Infallible;
    fn persist(&mut self, _records: Vec<Never>) -> Result<(), Self::Error> {
        Ok(())
    }
}

/// How long a timer runs. The host draws a random time between `least_ms` and `most_ms`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Delay {
    /// The minimum, in milliseconds.
    pub least_ms: u64,
    /// The maximum, in milliseconds.
    pub most_ms: u64,
}

impl Delay {
    /// Exactly `ms` milliseconds.
    pub fn exactly(ms: u64) -> Delay {
        Delay { least_ms: ms, most_ms: ms }
    }

    /// A random time between `min_ms` and `max_ms` milliseconds.
    pub fn between(min_ms: u64, max_ms: u64) -> Delay {
        Delay { least_ms: min_ms, most_ms: max_ms.max(min_ms) }
    }
}

/// What the host does for a timer, besides firing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimerKind {
    /// Nothing.
    Plain,
    /// It only repeats routine work, so the host may move it to a nearby moment at which others
    /// fire too.
    Routine,
    /// Just before it fires, the host reports how late it is.
    Measured,
}

/// Starts, restarts or stops one timer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TimerCommand<T> {
    /// Starts this timer, or restarts it. It fires once, after the delay.
    Set(T, Delay),
    /// Stops this timer.
    Cancel(T),
}

/// What a role wants to happen. Only [`Effects::release`] can take the messages out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Effects<R, T> {
    batch: WriteAhead<R>,
    fills: Vec<Fill>,
    timers: Vec<TimerCommand<T>>,
    halt: Option<Box<Halt>>,
    controls: Vec<(NodeId, Control)>,
    hang_ups: Vec<NodeId>,
}

/// A missing value in a message, and the slot whose value belongs there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Fill {
    message: usize,
    value: usize,
    slot: Slot,
}

impl<R, T> Default for Effects<R, T> {
    fn default() -> Self {
        Effects {
            batch: WriteAhead::new(),
            fills: Vec::new(),
            timers: Vec::new(),
            halt: None,
            controls: Vec::new(),
            hang_ups: Vec::new(),
        }
    }
}

/// Effects that may leave the process: all records are durable. A host that leaves out one of the
/// fields says why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Released<T> {
    /// Control messages, in order. They leave before the other messages of their batch.
    pub controls: Vec<(NodeId, Control)>,
    /// Messages, in the order in which they were sent.
    pub messages: Vec<(NodeId, Message)>,
    /// Timer commands, in order.
    pub timers: Vec<TimerCommand<T>>,
    /// The peers whose connections are closed, with all that still waits to be sent on them.
    pub hang_ups: Vec<NodeId>,
    /// Why the process must end, once the messages are out.
    pub halt: Option<Box<Halt>>,
}

impl<R, T> Effects<R, T> {
    /// Makes `record` durable before any message of this batch leaves.
    pub fn persist(&mut self, record: R) {
        self.batch.persist(record);
    }

    /// Sends `message` to `to`. The id's type determines which messages are possible.
    pub fn send<A: Address>(&mut self, to: A, message: A::Message) {
        self.batch.send(to.into(), A::wrap(message));
    }

    /// Sends a message with holes ([`Value::hole`]), which the release fills from disk. `fills` has
    /// the number of each hole, counted over all values of the message in the order of
    /// serialisation, and its slot. The value is that of the latest vote before this batch.
    pub fn send_filled<A: Address>(&mut self, to: A, message: A::Message, fills: Vec<(usize, Slot)>) {
        let at = self.batch.message_count();
        self.fills.extend(fills.into_iter().map(|(value, slot)| Fill { message: at, value, slot }));
        self.send(to, message);
    }

    /// Starts or restarts a timer.
    pub fn set_timer(&mut self, timer: T, delay: Delay) {
        self.timers.push(TimerCommand::Set(timer, delay));
    }

    /// Stops a timer.
    pub fn cancel_timer(&mut self, timer: T) {
        self.timers.push(TimerCommand::Cancel(timer));
    }

    /// Sends a control message.
    pub fn send_control(&mut self, to: impl Into<NodeId>, control: Control) {
        self.controls.push((to.into(), control));
    }

    /// Closes the connection with a peer, and drops what hasn't been sent on it.
    pub fn hang_up(&mut self, peer: impl Into<NodeId>) {
        self.hang_ups.push(peer.into());
    }

    /// Ends the process. The first reason counts.
    pub fn halt(&mut self, halt: Halt) {
        self.halt.get_or_insert_with(|| halt.into());
    }

    /// Whether the release will write to the disk.
    pub fn has_records(&self) -> bool {
        self.batch.has_records()
    }

    /// Whether there is nothing to release.
    pub fn is_empty(&self) -> bool {
        !self.batch.has_records()
            && self.batch.message_count() == 0
            && self.timers.is_empty()
            && self.halt.is_none()
            && self.controls.is_empty()
            && self.hang_ups.is_empty()
    }

    /// Makes the records durable, then returns all other effects. After an error, nothing leaves.
    ///
    /// Holes are filled first, so they get the votes from before this batch.
    #[inline]
    pub fn release<P: Persist<R>>(mut self, persist: &mut P) -> Result<Released<T>, P::Error> {
        if !self.fills.is_empty() {
            self.fill_holes(persist)?;
        }
        let messages = self.batch.release(|records| persist.persist(records))?;
        let Effects { controls, timers, hang_ups, halt, .. } = self;
        Ok(Released { controls, messages, timers, hang_ups, halt })
    }

    /// Fills the holes. Drops each message with a value that a transient error keeps from loading.
    #[cold]
    fn fill_holes<P: Persist<R>>(&mut self, persist: &mut P) -> Result<(), P::Error> {
        let mut lost = Vec::new();
        for fill in std::mem::take(&mut self.fills) {
            if lost.last() != Some(&fill.message) {
                match persist.load(fill.slot) {
                    Ok(value) => fill_hole(self.batch.message_mut(fill.message), fill, value),
                    Err(error) if persist.may_pass(&error) => lost.push(fill.message),
                    Err(error) => return Err(error),
                }
            }
        }
        lost.into_iter().rev().for_each(|message| self.batch.discard(message));
        Ok(())
    }
}

/// # Panics
/// If the message has no such hole, or the value has another length. Then the role and its storage
/// disagree about a vote.
fn fill_hole(message: &mut Message, fill: Fill, value: Value) {
    let (mut at, mut found) = (0, Some(value));
    wire::values_mut(message, &mut |hole| {
        if at == fill.value {
            let value = found.take().expect("each value is visited once");
            assert!(
                hole.is_hole() && hole.len() == value.len(),
                "I12: slot {}: {} bytes were voted for, {} were loaded",
                fill.slot,
                hole.len(),
                value.len()
            );
            *hole = value;
        }
        at += 1;
    });
    assert!(found.is_none(), "slot {}: the message has no value number {}", fill.slot, fill.value);
}

#[cfg(test)]
mod tests;
