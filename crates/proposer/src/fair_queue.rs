//! Fair scheduling of proposals, so that a noisy neighbour can't starve other callers (A8).
//!
//! While the leader's window has space for a proposal, the proposal passes at once. Once the window
//! is full, each flow waits in a queue of its own, and free slots are filled by deficit round
//! robin, with a batch as the quantum. A flow that uses less than its quantum never waits here.
//!
//! Nothing overtakes in the log, so a backlog must not form behind the leader either. A transaction
//! may be short and yet cost the learners much time. Learners report callers with such
//! transactions, and each gets a [`TxnWindow`], which the next reports advance.

use std::collections::{BTreeMap, VecDeque};

use synod_protocol::command::{self, Command, Operation};
use synod_protocol::fair_scheduling::{
    CALL_BYTES, CallerId, Flow, RoundRobin, is_keepalive, quantum_bytes, within_quota,
};
use synod_protocol::message::Propose;
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, NodeId, Slot, Value};

use crate::config::Config;
use crate::leader::pipeline::WindowSpace;

/// Resend rounds after which a waiting proposal or a learner's report is stale.
const STALE_ROUNDS: u64 = 3;

/// What the fair queue does with a new proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    /// The proposal need not wait.
    Immediate,
    /// The proposal waits in its flow's queue, until [`FairQueue::dispatch`] releases it.
    Queued,
    /// The flow's queue is full, or drains too slowly: the proposal must be refused.
    QueueFull,
}

/// The proposals that wait for their turn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct FairQueue {
    /// The network address of each client: the caller of its unsigned commands.
    addresses: BTreeMap<ClientId, CallerId>,
    queue: RoundRobin<Flow, Waiting>,
    txn_windows: BTreeMap<CallerId, TxnWindow>,
    /// The number of resend rounds in which a proposal waited, or a caller had a window.
    resend_round: u64,
}

/// A proposal, or a piece of one.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    /// The process that is notified of a refusal. For a piece that is this proposer, not the
    /// client: other pieces may be chosen, so no refusal may be sent (S9). The client retries the
    /// proposal like any that was lost.
    from: NodeId,
    propose: Propose,
    /// The number of its commands.
    count: u32,
    /// Bytes of memory that it counts as (I14). Pieces together count no more than their proposal.
    bytes: u64,
    /// The resend round in which the proposal arrived.
    since: u64,
}

/// The expensive transactions of one caller that have left the queue and aren't applied yet. They
/// may cost two quanta, and there may always be two: one is chosen while the other is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct TxnWindow {
    /// The earliest slot that each of them can have got.
    slots: VecDeque<Slot>,
    max_len: u64,
    /// The resend round of the last report.
    since: u64,
}

impl FairQueue {
    pub(crate) fn new(tuning: &Tuning) -> FairQueue {
        FairQueue {
            addresses: BTreeMap::new(),
            queue: RoundRobin::new(tuning.batch_bytes),
            txn_windows: BTreeMap::new(),
            resend_round: 0,
        }
    }

    /// Whether [`FairQueue::dispatch`] has nothing to do.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_idle()
    }

    /// Whether no proposal waits, and no caller's transactions are limited.
    #[inline]
    fn is_clear(&self) -> bool {
        self.queued_bytes() == 0 && self.txn_windows.is_empty()
    }

    /// Bytes of memory that the waiting proposals take.
    #[inline]
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.queue.queued_bytes()
    }

    pub(crate) fn on_caller(&mut self, client: ClientId, address: CallerId) {
        self.addresses.insert(client, address);
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.addresses.remove(&client);
    }

    /// A learner has applied slot `applied`, and reports what a transaction of each caller costs.
    pub(crate) fn on_txn_costs(&mut self, applied: Slot, costs: &[(CallerId, u64)], tuning: &Tuning) {
        for &(caller, cost) in costs {
            if cost <= tuning.batch_bytes {
                self.txn_windows.remove(&caller);
                continue;
            }
            let window = self.txn_windows.entry(caller).or_default();
            window.slots.retain(|slot| *slot > applied);
            window.max_len = 2 * (quantum_bytes(tuning) / cost).max(1) * tuning.times.window_factor();
            window.since = self.resend_round;
        }
    }

    /// A resend round begins. Windows without recent reports end: their learner may be gone.
    pub(crate) fn on_resend_round(&mut self) {
        self.resend_round += u64::from(!self.is_clear());
        self.txn_windows.retain(|_, window| window.since + STALE_ROUNDS > self.resend_round);
    }

    /// Lets a new proposal of `count` commands pass, or queues it. The leader's window has this
    /// `free` space.
    #[inline]
    pub(crate) fn admit(
        &mut self,
        from: NodeId,
        propose: &Propose,
        count: u32,
        free: WindowSpace,
        tuning: &Tuning,
    ) -> Admission {
        let cost = cost(&propose.commands, count, tuning);
        if cost <= free.slot_bytes && propose.commands.len() as u64 <= free.bytes && self.is_clear() {
            return Admission::Immediate;
        }
        self.schedule(from, propose, count, free, tuning)
    }

    #[cold]
    fn schedule(
        &mut self,
        from: NodeId,
        propose: &Propose,
        count: u32,
        free: WindowSpace,
        tuning: &Tuning,
    ) -> Admission {
        let cost = cost(&propose.commands, count, tuning);
        // Both queues together stay within `queue_bytes` (I14).
        let free_bytes = free.queue_bytes.saturating_sub(self.queued_bytes());
        if propose.commands.len() as u64 > free_bytes {
            return Admission::QueueFull;
        }
        let first = first_command(&propose.commands);
        let caller = match (first, from) {
            (Some(Command::Signed { actor, .. }), _) => Some(CallerId::of_actor(actor)),
            (_, NodeId::Client(client)) => self.addresses.get(&client).copied(),
            _ => None,
        };
        let flow = Flow::new(caller.unwrap_or(CallerId::Several), from);
        if cost <= self.queue.credit(flow) && !self.txn_windows.contains_key(&flow.caller()) {
            self.queue.charge(flow, cost);
            return Admission::Immediate;
        }
        // A keepalive goes first: a caller must not lose its leases to its own backlog.
        let is_urgent = operations(&propose.commands).all(|it| it.is_some_and(is_keepalive));
        let (since, own_bytes) =
            self.queue.backlog(flow).map_or((self.resend_round, 0), |(first, bytes)| (first.since, bytes));
        // Clients retry what isn't answered, so a slow queue would feed itself.
        let is_stale = since + STALE_ROUNDS <= self.resend_round && !is_urgent;
        // An empty queue takes any proposal that fits, however small `queue_bytes` is.
        let bytes = CALL_BYTES.min(tuning.queue_bytes).max(propose.commands.len() as u64);
        let waiting = Waiting { from, propose: propose.clone(), count, bytes, since: self.resend_round };
        if is_stale || bytes > free_bytes || !within_quota(own_bytes, self.queued_bytes(), tuning.queue_bytes)
        {
            return Admission::QueueFull;
        }
        match is_urgent {
            true => self.queue.push_front(flow, waiting, bytes),
            false => self.queue.push_back(flow, waiting, bytes),
        }
        Admission::Queued
    }

    /// Passes to `release` the proposals whose turn it is, with their numbers of commands, until
    /// they fill the `free` space of the leader's window. They get slots from `next_slot` on.
    pub(crate) fn dispatch(
        &mut self,
        mut free: WindowSpace,
        next_slot: Slot,
        config: &Config,
        mut release: impl FnMut(NodeId, &Propose, u32),
    ) {
        let tuning = &config.tuning;
        // The flows of this round, and how many of them wait for a learner's report.
        let (mut flows, mut blocked) = (usize::MAX, 0);
        while free.slot_bytes > 0 && free.bytes > 0 {
            let Some((flow, waiting)) = self.queue.pop() else {
                if blocked == flows {
                    return;
                }
                (flows, blocked) = (self.queue.next_round(), 0);
                continue;
            };
            let window = self.txn_windows.get_mut(&flow.caller());
            let max_commands = if window.is_some() { 1 } else { tuning.batch_commands };
            if let Some(pieces) = waiting.split(max_commands, tuning.batch_bytes) {
                for (commands, count) in pieces.into_iter().rev() {
                    let bytes = commands.len() as u64;
                    let propose = Propose { tag: 0, commands };
                    let piece =
                        Waiting { from: config.id.into(), propose, count, bytes, since: waiting.since };
                    self.queue.push_front(flow, piece, bytes);
                }
                continue;
            }
            if let Some(window) = window
                && matches!(operations(&waiting.propose.commands).next(), Some(Some(Operation::Txn { .. })))
            {
                if window.slots.len() as u64 >= window.max_len {
                    let bytes = waiting.bytes;
                    self.queue.push_front(flow, waiting, bytes);
                    self.queue.end_turn();
                    blocked += 1;
                    continue;
                }
                window.slots.push_back(next_slot);
            }
            let cost = cost(&waiting.propose.commands, waiting.count, tuning);
            self.queue.charge(flow, cost);
            free.slot_bytes = free.slot_bytes.saturating_sub(cost.min(tuning.batch_bytes));
            free.bytes = free.bytes.saturating_sub(waiting.propose.commands.len() as u64);
            release(waiting.from, &waiting.propose, waiting.count);
        }
    }

    /// Empties the queues. Returns sender and tag of everything that has waited.
    pub(crate) fn drain(&mut self) -> Vec<(NodeId, u64)> {
        self.txn_windows.clear();
        let mut drained = Vec::new();
        while self.queue.next_round() > 0 {
            let waiting = std::iter::from_fn(|| self.queue.pop());
            drained.extend(waiting.map(|(_, waiting)| (waiting.from, waiting.propose.tag)));
        }
        drained
    }
}

impl Waiting {
    /// Its pieces, if it exceeds one of these limits and has several commands.
    fn split(&self, max_commands: u64, max_bytes: u64) -> Option<Vec<(Value, u32)>> {
        let commands = &self.propose.commands;
        if self.count <= 1 || (u64::from(self.count) <= max_commands && commands.len() as u64 <= max_bytes) {
            return None;
        }
        let max_commands = u32::try_from(max_commands).unwrap_or(u32::MAX);
        command::split_batch(commands, max_commands, usize::try_from(max_bytes).unwrap_or(usize::MAX))
    }
}

/// The part of a batch that `count` commands fill, by their size or by their number, in bytes.
fn cost(commands: &Value, count: u32, tuning: &Tuning) -> u64 {
    let by_number = u64::from(count).saturating_mul(tuning.batch_bytes) / tuning.batch_commands.max(1);
    by_number.max(commands.len() as u64)
}

fn first_command(commands: &Value) -> Option<Command<'_>> {
    command::commands(commands.bytes()).next().flatten()
}

/// The operation of each command, if that is a call.
fn operations(commands: &Value) -> impl Iterator<Item = Option<Operation<&[u8]>>> {
    command::commands(commands.bytes()).map(|command| match command?.unsigned()?.1 {
        Command::Call(call) => Some(call.operation),
        Command::Open { .. } | Command::Expire { .. } | Command::Lapse { .. } | Command::Signed { .. } => {
            None
        }
    })
}
