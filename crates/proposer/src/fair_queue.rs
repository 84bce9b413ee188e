//! Fair scheduling of proposals among tenants, so that a noisy neighbour can't starve the others
//! (rule A8 of the specification). The code calls a tenant a *caller*.
//!
//! The leader's *window* limits the slots and bytes in flight. While the window has space and no
//! proposal is waiting, a new proposal passes at once. Once the window is full, proposals wait in
//! one queue per *flow*, which is usually one tenant. Free slots are then filled by deficit round
//! robin: in each round, a flow may send one batch's worth of commands, its *quantum*. A flow that
//! uses less than its quantum doesn't wait here.
//!
//! A tenant could also delay the others at the learners, which must apply commands in log order.
//! Even a transaction of a few bytes may take a long time to apply. So learners report the tenants
//! that send expensive transactions. Each of those tenants gets a [`TxnWindow`], which limits how
//! many of its transactions may be waiting to be applied. As an exception to the rules above, such
//! a tenant's proposals always go through its queue.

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

/// A waiting proposal or a learner's report is stale after this many resend rounds. A resend round
/// is one interval of the leader's retransmission timer.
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
    /// For each client, the tenant that stands for the client's network address. Commands without
    /// an authenticated user are charged to that tenant.
    addresses: BTreeMap<ClientId, CallerId>,
    queue: RoundRobin<Flow, Waiting>,
    txn_windows: BTreeMap<CallerId, TxnWindow>,
    /// A clock that counts resend rounds. It advances only while a proposal is waiting or a tenant
    /// has a transaction window.
    resend_round: u64,
}

/// A waiting proposal, or a piece of a proposal that was split.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Waiting {
    /// The process that is notified if this entry is refused. A piece names this proposer instead
    /// of the client. A refusal would tell the client that none of its commands takes effect, but
    /// other pieces may still be chosen. So the client gets no reply, and retries as if the
    /// proposal had been lost.
    from: NodeId,
    propose: Propose,
    /// The number of commands in `propose`.
    count: u32,
    /// The bytes that this entry counts towards the queue's memory limit. The pieces of a proposal
    /// together count no more than the whole proposal.
    bytes: u64,
    /// The resend round in which the proposal arrived.
    since: u64,
}

/// Limits how many of one tenant's expensive transactions have left the queue, but aren't applied
/// yet.
///
/// Together, these transactions may cost twice the work that a learner grants a tenant per round
/// (`quantum_bytes`). The limit is higher if round trips are long. At least two transactions are
/// always allowed, so that one can be chosen while the other is applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct TxnWindow {
    /// For each transaction, the lowest slot that it may have been assigned.
    slots: VecDeque<Slot>,
    /// The maximum number of transactions in the window.
    max_len: u64,
    /// The resend round in which a learner last reported the cost of this tenant's transactions.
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

    /// Whether no proposal waits, and no tenant has a transaction window.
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

    /// Updates the transaction windows from a learner's report. The learner has applied the slots
    /// up to `applied`. `costs` lists tenants with the cost of one of their transactions, where
    /// work is measured in bytes. A tenant has a transaction window only while that cost exceeds
    /// `batch_bytes`.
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

    /// Begins a resend round. Removes the transaction windows that have no recent report, because
    /// the reporting learner may have failed.
    pub(crate) fn on_resend_round(&mut self) {
        self.resend_round += u64::from(!self.is_clear());
        self.txn_windows.retain(|_, window| window.since + STALE_ROUNDS > self.resend_round);
    }

    /// Determines whether a new proposal of `count` commands passes, is queued or must be refused.
    /// `free` is the free space in the leader's window.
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

    /// The slow path of `admit`. It runs if the leader's window is full, proposals are waiting, or
    /// some tenant has a transaction window.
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

        // The `queue_bytes` setting limits the sum of this queue and the leader's main queue.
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

        // A flow that hasn't used up its quantum doesn't wait.
        if cost <= self.queue.credit(flow) && !self.txn_windows.contains_key(&flow.caller()) {
            self.queue.charge(flow, cost);
            return Admission::Immediate;
        }

        // Renewals of leases and sessions go to the front of their flow's queue, so that a tenant
        // doesn't lose its leases because of its own backlog.
        let is_urgent = operations(&propose.commands).all(|it| it.is_some_and(is_keepalive));
        let (since, own_bytes) =
            self.queue.backlog(flow).map_or((self.resend_round, 0), |(first, bytes)| (first.since, bytes));

        // Refuse the proposal if the first entry of its flow has waited too long. Clients retry
        // unanswered proposals, so a queue that drains too slowly would keep growing.
        let is_stale = since + STALE_ROUNDS <= self.resend_round && !is_urgent;

        // Even a small proposal counts as `CALL_BYTES`, the fixed cost of a request. That minimum
        // is capped at `queue_bytes`, because a smaller queue could otherwise accept no proposal at
        // all.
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

    /// Dequeues proposals in fair order until they fill `free`, the free space in the leader's
    /// window. Passes each proposal to `release`, with its sender and its number of commands. The
    /// released proposals will get slots from `next_slot` on.
    pub(crate) fn dispatch(
        &mut self,
        mut free: WindowSpace,
        next_slot: Slot,
        config: &Config,
        mut release: impl FnMut(NodeId, &Propose, u32),
    ) {
        let tuning = &config.tuning;

        // The number of flows in this round, and how many of them are blocked by a full transaction
        // window. The loop ends when all flows are blocked, or none is left.
        let (mut flows, mut blocked) = (usize::MAX, 0);
        while free.slot_bytes > 0 && free.bytes > 0 {
            let Some((flow, waiting)) = self.queue.pop() else {
                if blocked == flows {
                    return;
                }
                (flows, blocked) = (self.queue.next_round(), 0);
                continue;
            };

            // Split a proposal that is larger than a batch. If the tenant has a transaction window,
            // split it into single commands, so that each transaction can be counted.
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

            // If the tenant's transaction window is full, put the transaction back, and go on to
            // the next flow.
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

    /// Empties the queues. Returns the sender and tag of each proposal that was waiting.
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
    /// Splits the proposal into pieces, each with its number of commands. Returns `None` if the
    /// proposal is within both limits, or has only one command.
    fn split(&self, max_commands: u64, max_bytes: u64) -> Option<Vec<(Value, u32)>> {
        let commands = &self.propose.commands;
        if self.count <= 1 || (u64::from(self.count) <= max_commands && commands.len() as u64 <= max_bytes) {
            return None;
        }
        let max_commands = u32::try_from(max_commands).unwrap_or(u32::MAX);
        command::split_batch(commands, max_commands, usize::try_from(max_bytes).unwrap_or(usize::MAX))
    }
}

/// The share of a batch that `count` commands take up, expressed in bytes. A batch is limited both
/// in bytes and in commands, and the larger share counts. For example, if `batch_commands` is 100,
/// then 50 commands cost at least half of `batch_bytes`, however short they are.
fn cost(commands: &Value, count: u32, tuning: &Tuning) -> u64 {
    let by_number = u64::from(count).saturating_mul(tuning.batch_bytes) / tuning.batch_commands.max(1);
    by_number.max(commands.len() as u64)
}

fn first_command(commands: &Value) -> Option<Command<'_>> {
    command::commands(commands.bytes()).next().flatten()
}

/// The operation of each command, or `None` for a command that isn't a `Command::Call`.
fn operations(commands: &Value) -> impl Iterator<Item = Option<Operation<&[u8]>>> {
    command::commands(commands.bytes()).map(|command| match command?.unsigned()?.1 {
        Command::Call(call) => Some(call.operation),
        Command::Open { .. } | Command::Expire { .. } | Command::Lapse { .. } | Command::Signed { .. } => {
            None
        }
    })
}
