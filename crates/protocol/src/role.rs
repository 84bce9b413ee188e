//! The contract between a role and the host that runs it: events go in, effects come out, and
//! nothing is sent before it is on disk.
//!
//! A role is a deterministic state machine, without sockets, files, clocks, threads or random
//! numbers ("sans I/O"). The host (daemon, simulator or model) hands it events, and the role puts
//! records, messages and timers into [`Effects`]. The only way to get the messages out is
//! [`Effects::release_all`], which first makes the records durable (S2). A batch of many events
//! needs only one release, which is group commit: one write, one sync, then all replies.

mod write_ahead;

use std::fmt::Debug;
use std::net::SocketAddr;
use std::sync::Arc;

use crate::advice::Deployment;
use crate::control::{Control, StallReport};
use crate::fair_scheduling::CallerId;
use crate::halt::{Halt, HaltCause};
use crate::handover::Pace;
use crate::identity::Profile;
use crate::ids::{ClientId, ClusterId, NodeId, Slot};
use crate::membership::disk_positions::DiskPositions;
use crate::membership::placement::Placement;
use crate::membership::redundancy::SpareDisks;
use crate::membership::roster::{Roster, Rosters};
use crate::message::{Address, Message};
use crate::transport::handshake::{Members, NodeIdentity};
use crate::transport::timeouts::Timeouts;
use crate::value::Value;
use crate::version::ClusterVersion;
use crate::wire;
use write_ahead::WriteAhead;

/// A role's state machine.
///
/// The host calls [`Role::on_start`] once; then, for each batch of events, the handlers,
/// [`Role::end_of_batch`], and [`Effects::release_all`]. A new method gets a default.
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

    /// Whether this message may name a session, whose id means something in only one cluster.
    #[doc(hidden)]
    fn names_session(_message: &Self::Message) -> bool
    where
        Self: Sized,
    {
        false
    }

    /// A quorum of acceptors has reported this cluster id. Called once, before any
    /// [`Role::on_link`].
    fn on_cluster(&mut self, _cluster: ClusterId, _effects: &mut Effects<Self::Record, Self::Timer>) {}

    /// Another process has sent its rosters. Those that this role knows may be newer.
    fn on_rosters(&mut self, _rosters: &Rosters, _effects: &mut Effects<Self::Record, Self::Timer>) {}

    /// A timer set earlier has fired.
    fn on_timer(&mut self, timer: Self::Timer, effects: &mut Effects<Self::Record, Self::Timer>);

    /// A control message has come. Ignore kinds that are for other roles. An error closes the
    /// connection.
    fn on_control(
        &mut self,
        _from: NodeId,
        _control: Control,
        _effects: &mut Effects<Self::Record, Self::Timer>,
    ) -> Result<(), ProtocolViolation> {
        Ok(())
    }

    /// A [measured](TimerKind::Measured) timer is about to fire, and the process runs at this pace.
    fn on_pace(&mut self, _pace: Pace) {}

    /// The members' sites and priorities have changed.
    fn on_placement(&mut self, _placement: &Placement) {}

    /// The process was asked to stop. It goes on while [`Role::delays_stop`].
    fn on_stop(&mut self, _effects: &mut Effects<Self::Record, Self::Timer>) {}

    /// Whether the role is still passing on its work after [`Role::on_stop`].
    fn delays_stop(&self) -> bool {
        false
    }

    /// The process has learned of this cluster version, which is higher than any before.
    fn on_cluster_version(&mut self, _version: ClusterVersion) {}

    /// The cluster version that this role has found by itself, as in the log.
    fn cluster_version(&self) -> Option<ClusterVersion> {
        None
    }

    /// Why this role applies no slots at the moment, if it is stalled. It is only for display.
    fn stall_report(&self) -> Option<StallReport> {
        None
    }

    /// How often a small or slow disk has cut this role's MVCC history short. It is only for
    /// display.
    fn history_truncations(&self) -> u64 {
        0
    }

    /// For a learner, the lease expiries that it has applied. It is only for display.
    #[doc(hidden)]
    fn expired_leases(&self) -> Option<u64> {
        None
    }

    /// For a learner, the value of a recently applied slot. It is only for the slow request log.
    #[doc(hidden)]
    fn applied_value(&self, _slot: Slot) -> Option<&Value> {
        None
    }

    /// For an acceptor, the leader that gets its votes at this moment, or why none does. It is only
    /// for display.
    #[doc(hidden)]
    fn votes_for(&self) -> Option<Result<NodeId, &'static str>> {
        None
    }

    /// Whether it has fetched a state that isn't on its disk yet. It is only for display.
    #[doc(hidden)]
    fn is_unsaved(&self) -> bool {
        false
    }

    /// Whether the size quota has refused a write that still wouldn't fit. It is only for display.
    #[doc(hidden)]
    fn is_out_of_quota(&self) -> bool {
        false
    }

    /// For a learner, whether a restore, recovery or import is unfinished. It is only for display.
    #[doc(hidden)]
    fn is_loading(&self) -> bool {
        false
    }

    /// Messages are about to be handled. `now_us` returns the microseconds since 1970. This time is
    /// only for display: no behaviour of a role may depend on it.
    fn on_clock(&mut self, _now_us: &dyn Fn() -> u64) {}

    /// Round trips have changed. Timers set from now on must use these timeouts.
    fn on_times(&mut self, _timeouts: Timeouts) {}

    /// A connection with `peer` is up, or has ended.
    fn on_link(&mut self, peer: NodeId, up: bool, effects: &mut Effects<Self::Record, Self::Timer>);

    /// A [transfer](crate::transport#transfers) to or from `peer` has made progress, or has ended.
    /// While it is under way, the peer is alive, and replies are late but not lost.
    fn on_transfer(
        &mut self,
        _peer: NodeId,
        _is_under_way: bool,
        _effects: &mut Effects<Self::Record, Self::Timer>,
    ) {
    }

    /// A connected client counts as this caller, derived from its address.
    fn on_caller(&mut self, _client: ClientId, _address: CallerId) {}

    /// A client has connected from this address. It is only for the audit log.
    #[doc(hidden)]
    fn on_client_address(&mut self, _client: ClientId, _address: SocketAddr) {}

    /// All events of the batch were handled. The role sends here what it has grouped.
    fn end_of_batch(&mut self, effects: &mut Effects<Self::Record, Self::Timer>);

    /// The identity that the role presents in a hello. Only called while all effects are released.
    fn standing(&self) -> NodeIdentity;

    /// The rosters that this role knows. The host dials their members, and admits them.
    fn rosters(&self) -> &Rosters;

    /// At its start: the cluster to which its data belongs, with the roster if it has that (S13).
    #[doc(hidden)]
    fn stored_cluster(&self) -> Option<Profile> {
        Profile::of(&Members { cluster: self.standing().cluster, rosters: self.rosters().clone() })
    }

    /// The members that this role knew before its restart. The host dials them too, in case the
    /// cluster file is outdated.
    fn remembered_members(&self) -> Option<&Members> {
        None
    }

    /// Another roster whose members the role must reach: they are about to join, or have just left.
    fn others(&self) -> Option<&Arc<Roster>> {
        None
    }

    /// The known journal positions of the acceptors' disks (S12); `None` for a role that counts no
    /// quorums. The host refuses acceptors whose disks were rolled back.
    fn positions(&self) -> Option<&DiskPositions> {
        None
    }

    /// How many disks the cluster may lose at the moment. Only a leader knows.
    fn spare_disks(&self) -> Option<SpareDisks> {
        None
    }

    /// The members that the cluster could rely on if others failed. Only a leader knows.
    fn usable_members(&self) -> Option<Vec<NodeId>> {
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

    /// Says whether the connection that has just opened to a daemon allows
    /// [quiescence](crate::transport#quiescence). Without this call, none does.
    #[doc(hidden)]
    fn allow_quiescence(&mut self, _peer: NodeId, _is_allowed: bool) {}
}

/// One event-loop step of a bare role: `handle_events`, the end of the batch, and the release. For
/// hosts that deliver messages and fire timers by hand: the lessons and tests. `synod-process` adds
/// connections and a clock.
pub fn step_all<R: Role, P: Persist<R::Record>>(
    role: &mut R,
    disk: &mut P,
    handle_events: impl FnOnce(&mut R, &mut Effects<R::Record, R::Timer>),
) -> Result<AllReleased<R::Timer>, P::Error> {
    let mut effects = Effects::default();
    handle_events(role, &mut effects);
    role.end_of_batch(&mut effects);
    effects.release_all(disk)
}

/// All that leaves a role. A host that leaves out a kind of message or timer says why.
type AllReleased<T> = (Released<T>, Option<Box<ControlEffects>>);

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

/// The effects for which [`Released`] has no field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct ControlEffects {
    /// Control messages, in order. They leave before the other messages of their batch.
    pub messages: Vec<(NodeId, Control)>,
    /// The peers whose connections are closed, with all that still waits to be sent on them.
    #[doc(hidden)]
    pub hang_ups: Vec<NodeId>,
}

/// What a role wants to happen. Only [`Effects::release_all`] can take the messages out.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Effects<R, T> {
    batch: WriteAhead<R>,
    fills: Vec<Fill>,
    timers: Vec<TimerCommand<T>>,
    halt: Option<Box<Halt>>,
    /// Boxed, since few batches have any.
    control: Option<Box<ControlEffects>>,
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
        Effects { batch: WriteAhead::new(), fills: Vec::new(), timers: Vec::new(), halt: None, control: None }
    }
}

/// Effects that may leave the process: all records are durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Released<T> {
    /// Messages, in the order in which they were sent.
    pub messages: Vec<(NodeId, Message)>,
    /// Timer commands, in order.
    pub timers: Vec<TimerCommand<T>>,
    /// Why the process must end, once the messages are out.
    pub halt: Option<String>,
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
        self.control.get_or_insert_default().messages.push((to.into(), control));
    }

    /// Closes the connection with a peer, and drops what hasn't been sent on it.
    #[doc(hidden)]
    pub fn hang_up(&mut self, peer: impl Into<NodeId>) {
        self.control.get_or_insert_default().hang_ups.push(peer.into());
    }

    /// Ends the process. `why` should say what the operator must do. The first reason counts.
    pub fn halt(&mut self, why: impl Into<String>) {
        self.halt_for(HaltCause::Unusable.because(why));
    }

    /// Like [`Effects::halt`], with a cause on which the host can act.
    #[doc(hidden)]
    pub fn halt_for(&mut self, halt: Halt) {
        self.halt.get_or_insert_with(|| halt.into());
    }

    /// Takes the halt out, for a host that needs more than the words in [`Released::halt`].
    #[doc(hidden)]
    #[inline]
    pub fn take_halt(&mut self) -> Option<Box<Halt>> {
        self.halt.take()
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
            && self.control.is_none()
    }

    /// Makes the records durable, then returns the messages and timers, with the control messages
    /// if there are any. After an error, nothing leaves.
    ///
    /// Holes are filled first, so they get the votes from before this batch.
    #[inline]
    pub fn release_all<P: Persist<R>>(mut self, persist: &mut P) -> Result<AllReleased<T>, P::Error> {
        if !self.fills.is_empty() {
            self.fill_holes(persist)?;
        }
        let messages = self.batch.release(|records| persist.persist(records))?;
        let halt = self.halt.map(|halt| halt.worded(Deployment::Daemons));
        Ok((Released { messages, timers: self.timers, halt }, self.control))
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
