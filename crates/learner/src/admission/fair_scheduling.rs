//! Limits each tenant's share of a learner's time and memory (A8: no user can take all resources;
//! I14: memory is bounded). A tenant, or "caller" in the code, is a user or else a network address.
//!
//! Time is shared by deficit round robin. Work is measured in bytes. Each step of the event loop
//! handles one batch of events, and is one round. A *flow* consists of the requests of one tenant,
//! or of one connection that several tenants share. A flow's requests are served as they become
//! ready, until the flow has used its quantum. Its remaining requests wait here for the next steps,
//! which follow without a pause. The learner reads its sockets between steps, so a request of a
//! light tenant waits for only one quantum of each busy tenant. A flow's requests keep their order,
//! which watches rely on (D18: a watcher gets each change once and in order).
//!
//! A busy learner must not look dead, or its clients would move their load to another learner. So a
//! step ends after a bounded amount of query work, even in the middle of a round or with a single
//! tenant. It goes on only if the waiting requests take too much memory. The learner also reports
//! regularly to clients which of their queries wait here.
//!
//! Writes are scheduled by the leader, not here. To support that, this learner reports to the
//! leader which tenants' transactions are expensive to execute.
//!
//! Memory is limited per step: one user or connection gets only so many bytes of replies in a step.
//! This allowance is its *reply memory*.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::command::Record;
use synod_protocol::fair_scheduling::{
    CALL_BYTES, CallerId, Flow, KEY_BYTES, RoundRobin, quantum_bytes, within_quota,
};
use synod_protocol::message::{HistoryRequest, KeyRange, QueryResult, RangeQuery, Reads, WatchRequest};
use synod_protocol::role::Delay;
use synod_protocol::selection::OldValues;
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, Control};
use synod_store::Storage;

use crate::state::State;
use crate::timer::{Out, Timer};

/// The size up to which the result of a read counts as small. Neither the reply budget nor the
/// limit on transaction results holds back a small result of a get or a transaction.
pub(super) const SMALL_READ_BYTES: u64 = 4 << 10;
/// Bytes that a record or an event takes in a reply, in addition to its key and values.
const RECORD_OVERHEAD_BYTES: usize = 128;
/// A step serves no more jobs once it has done this many bytes of work on reads and watches, unless
/// the queued jobs take too much memory. That much work takes up to about 10 ms.
pub(crate) const MAX_STEP_BYTES: u64 = 4 << 20;
/// Each key that a range query counts adds `KEY_BYTES` to the step's work, up to this many keys per
/// page. A higher count came from an index, so those keys weren't scanned.
const MAX_COUNTED_KEYS: u64 = 10_000;
/// Milliseconds between two reports to clients that their queries are still queued. This is well
/// below a client's shortest timeout, 300 ms.
const QUEUED_INTERVAL_MS: u64 = 50;

/// The account to which memory is charged. All connections of a user share one account. Any other
/// connection has its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum MemoryOwner {
    User(CallerId),
    Client(ClientId),
}

/// A request that is ready to be served, and may have to wait for its flow's turn.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Job {
    /// Stale gets, or linearizable gets whose quorum read is complete.
    Gets(Reads),
    /// A stale range query, or a linearizable one whose quorum read is complete.
    Query(RangeQuery),
    Watch(WatchRequest, OldValues),
    /// The cancellation of the watch with this id. It takes turns too, because it could otherwise
    /// overtake a watch that is still queued.
    Unwatch(u64),
    HistoryFetch(HistoryRequest),
}

impl Job {
    /// The bytes of memory that are counted for this job while it is queued.
    fn bytes(&self) -> u64 {
        let bounds = |keys: &KeyRange| keys.first.len() + keys.end.as_ref().map_or(0, |end| end.len());
        let bytes = match self {
            Job::Gets(gets) => gets.iter().map(|get| size_of_val(&get) + get.key.len()).sum(),
            Job::Query(RangeQuery { keys, .. }) | Job::Watch(WatchRequest { keys, .. }, _) => bounds(keys),
            Job::HistoryFetch(HistoryRequest::Key { key, .. }) => key.len(),
            Job::HistoryFetch(HistoryRequest::Page { .. } | HistoryRequest::Hold { .. })
            | Job::Unwatch(_) => 0,
        };
        CALL_BYTES + bytes as u64
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Scheduler {
    queue: RoundRobin<Flow, (ClientId, Job)>,
    /// Whether the job that is being served was taken from `queue`. If so, any unfinished part of
    /// it goes back to the front of its flow.
    is_serving_backlog: bool,
    /// The tenant to which each connection belongs.
    callers: BTreeMap<ClientId, CallerId>,
    /// The number of connections of each tenant.
    connections: BTreeMap<CallerId, u64>,
    /// Whether a user has ever connected, or several tenants were ever connected at once.
    has_tenants: bool,
    /// Whether work is charged and jobs take turns. True if `has_tenants`. Otherwise true only from
    /// a step that exceeds `MAX_STEP_BYTES` until `queue` is empty again.
    is_active: bool,
    /// Bytes of work on reads and watches in this step.
    step_bytes: u64,
    /// The sum of `step_bytes` over the earlier steps since `queue` was last empty. While it
    /// exceeds `MAX_STEP_BYTES`, the learner reports the queued queries to their clients.
    busy_bytes: u64,
    /// Whether this step has stopped in the middle of a round. The next step continues that round.
    is_round_interrupted: bool,
    /// The client and the id of each range query in `queue`.
    queued_queries: BTreeSet<(ClientId, u64)>,
    is_queued_timer_set: bool,
    /// For each tenant with expensive transactions, the estimated bytes of work of its next one.
    txn_costs: BTreeMap<CallerId, u64>,
    /// The estimates that have changed in this step, and must be reported to the leader.
    unreported_costs: BTreeMap<CallerId, u64>,
    /// A transaction is expensive if its work exceeds this many bytes.
    cheap_txn_bytes: u64,
    /// Bytes of each owner's replies in this step.
    reply_bytes: BTreeMap<MemoryOwner, u64>,
    /// The limit on each entry of `reply_bytes`. The same number also limits the total memory of
    /// the jobs in `queue`.
    max_bytes: u64,
    /// Whether `end_of_batch` has anything to do.
    is_dirty: bool,
}

impl Scheduler {
    pub(super) fn new(tuning: &Tuning) -> Scheduler {
        Scheduler {
            queue: RoundRobin::new(quantum_bytes(tuning)),
            is_serving_backlog: false,
            callers: BTreeMap::new(),
            connections: BTreeMap::new(),
            has_tenants: false,
            is_active: false,
            step_bytes: 0,
            busy_bytes: 0,
            is_round_interrupted: false,
            queued_queries: BTreeSet::new(),
            is_queued_timer_set: false,
            txn_costs: BTreeMap::new(),
            unreported_costs: BTreeMap::new(),
            cheap_txn_bytes: tuning.batch_bytes,
            reply_bytes: BTreeMap::new(),
            max_bytes: tuning.peer_queue_bytes.div_ceil(2),
            is_dirty: false,
        }
    }

    /// Assigns a connection to a tenant, in place of any earlier assignment.
    pub(super) fn assign(&mut self, client: ClientId, caller: CallerId) {
        self.unassign(client);
        self.callers.insert(client, caller);
        *self.connections.entry(caller).or_default() += 1;
        self.has_tenants |= self.connections.len() > 1 || matches!(caller, CallerId::User(_));
        self.is_active |= self.has_tenants;
    }

    fn unassign(&mut self, client: ClientId) {
        let Some(caller) = self.callers.remove(&client) else { return };
        match self.connections.remove(&caller) {
            Some(connections @ 2..) => self.connections.insert(caller, connections - 1),
            _ => self.txn_costs.remove(&caller),
        };
    }

    pub(super) fn on_disconnect(&mut self, client: ClientId) {
        self.unassign(client);
        self.queue.retain(|(other, _)| *other != client);
        self.queued_queries.retain(|(other, _)| *other != client);
    }

    pub(super) fn is_assigned(&self, client: ClientId) -> bool {
        self.callers.contains_key(&client)
    }

    /// Whether the connection that was just assigned to `caller` is within that tenant's quota.
    pub(super) fn is_within_connection_quota(&self, caller: CallerId, max_connections: u64) -> bool {
        within_quota(self.connections[&caller] - 1, self.callers.len() as u64 - 1, max_connections)
    }

    #[inline]
    pub(super) fn is_active(&self) -> bool {
        self.is_active
    }

    pub(super) fn caller_of(&self, client: ClientId) -> CallerId {
        self.callers.get(&client).copied().unwrap_or(CallerId::Several)
    }

    pub(super) fn flow_of(&self, client: ClientId) -> Flow {
        Flow::new(self.caller_of(client), client.into())
    }

    pub(super) fn memory_owner(&self, client: ClientId) -> MemoryOwner {
        match self.caller_of(client) {
            caller @ CallerId::User(_) => MemoryOwner::User(caller),
            CallerId::Address(_) | CallerId::Several => MemoryOwner::Client(client),
        }
    }

    /// Whether a new job of this client would be served in this step.
    pub(super) fn has_credit(&self, client: ClientId) -> bool {
        self.queue.credit(self.flow_of(client)) > 0 && self.step_bytes <= MAX_STEP_BYTES
    }

    /// Whether a job of this client may be served in this round. If so, charges `bytes` for the
    /// job.
    pub(super) fn take_turn(&mut self, client: ClientId, bytes: u64) -> bool {
        let flow = self.flow_of(client);
        let has_turn = match self.is_serving_backlog {
            true => !self.queue.is_exhausted(flow),
            false => self.has_credit(client),
        };
        if has_turn {
            self.queue.charge(flow, bytes);
        }
        self.is_dirty = true;
        has_turn
    }

    /// Queues a job, or the rest of a job, after `take_turn` has returned false.
    pub(super) fn defer(&mut self, client: ClientId, job: Job) {
        let (flow, bytes) = (self.flow_of(client), job.bytes());
        if let Job::Query(query) = &job {
            self.queued_queries.insert((client, query.id));
        }
        match self.is_serving_backlog {
            true => self.queue.push_front(flow, (client, job), bytes),
            false => self.queue.push_back(flow, (client, job), bytes),
        }
    }

    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        self.queue.queued_bytes() > 0
    }

    /// The next waiting job, or `None` if this step should serve no more.
    ///
    /// Normally a step serves at most one round. If the queued jobs take too much memory, the step
    /// continues with further rounds. The learner reads no sockets meanwhile, so TCP's flow control
    /// slows the senders down (I14).
    pub(super) fn next_job(&mut self) -> Option<(ClientId, Job)> {
        if self.step_bytes > MAX_STEP_BYTES && self.queue.queued_bytes() <= self.max_bytes {
            self.is_round_interrupted = self.has_backlog();
            self.is_serving_backlog = false;
            return None;
        }

        let mut next = self.queue.pop();
        if next.is_none() && self.queue.queued_bytes() > self.max_bytes {
            self.queue.next_round();
            next = self.queue.pop();
        }
        (self.is_serving_backlog, self.is_dirty) = (next.is_some(), true);
        if let Some((_, (client, Job::Query(query)))) = &next {
            self.queued_queries.remove(&(*client, query.id));
        }
        next.map(|(_, job)| job)
    }

    /// Reports the queued range queries to their clients, so that the clients keep waiting. Queries
    /// that wait for a quorum read aren't reported, because clients should leave a learner that
    /// can't reach a quorum.
    pub(super) fn on_queued_timer(&mut self, effects: &mut Out) {
        self.is_queued_timer_set = false;
        let queued = Vec::from_iter(self.queued_queries.iter().copied());
        for queries in queued.chunk_by(|one, other| one.0 == other.0) {
            effects.send_control(queries[0].0, Control::Queued(queries.iter().map(|(_, id)| *id).collect()));
        }
    }

    /// Whether another reply may be built for this client in this step.
    pub(super) fn has_reply_memory(&self, client: ClientId) -> bool {
        self.reply_bytes.get(&self.memory_owner(client)).is_none_or(|bytes| *bytes < self.max_bytes)
    }

    /// Charges a reply of `bytes`, both as work and as memory.
    pub(super) fn charge_reply(&mut self, client: ClientId, bytes: u64) {
        self.reserve_reply_memory(client, bytes);
        self.charge_work(client, bytes);
    }

    /// Charges the result of a range query or a watch, and returns its size in bytes.
    pub(super) fn charge_result(&mut self, client: ClientId, result: &QueryResult) -> u64 {
        let size = |key: &[u8], record: &Record| RECORD_OVERHEAD_BYTES + key.len() + record.value.len();
        let bytes = match result {
            QueryResult::Part(page) => {
                self.charge_work(client, page.count * KEY_BYTES);
                self.add_step_bytes(page.count.min(MAX_COUNTED_KEYS) * KEY_BYTES);
                page.found.iter().map(|found| size(&found.key, &found.record)).sum()
            }
            QueryResult::Changes { events, .. } => {
                let records = events.iter().flat_map(|event| {
                    event.before.iter().chain(&event.after).map(|record| size(&event.key, record))
                });
                records.sum()
            }
            QueryResult::Leases(leases) => size_of_val(&leases[..]),
            QueryResult::Rights(rights) => {
                RECORD_OVERHEAD_BYTES * rights.roles.values().map(BTreeMap::len).sum::<usize>()
            }
            QueryResult::Elsewhere { .. }
            | QueryResult::Future
            | QueryResult::Busy { .. }
            | QueryResult::Refused(_) => return 0,
        };

        self.charge_reply(client, bytes as u64);
        self.add_step_bytes(bytes as u64);
        bytes as u64
    }

    /// Charges the work of finding a result, both to the client's tenant and to this step.
    pub(super) fn charge_search(&mut self, client: ClientId, search_bytes: u64) {
        self.charge_work(client, search_bytes);
        self.add_step_bytes(search_bytes);
    }

    pub(super) fn step_bytes(&self) -> u64 {
        self.step_bytes
    }

    #[inline]
    pub(super) fn add_step_bytes(&mut self, bytes: u64) {
        self.step_bytes += bytes;
        self.is_active |= self.step_bytes > MAX_STEP_BYTES;
        self.is_dirty = true;
    }

    fn charge_work(&mut self, client: ClientId, bytes: u64) {
        if self.is_active {
            self.is_dirty = true;
            self.queue.charge(self.flow_of(client), bytes);
        }
    }

    /// Counts `bytes` against the client's reply memory until the end of the step.
    pub(super) fn reserve_reply_memory(&mut self, client: ClientId, bytes: u64) {
        self.is_dirty = true;
        *self.reply_bytes.entry(self.memory_owner(client)).or_default() += bytes;
    }

    /// The size limit, in bytes, of the read results of this client's next transaction.
    ///
    /// There is no limit until the client's replies in this step reach a threshold. After that,
    /// only small results are sent. The threshold depends on the connection:
    ///
    /// - Normally it is twice the reply memory. It is higher than for reads, because a read can
    ///   wait for a later step, but a chosen transaction can't.
    /// - On a gateway's shared connection, it is a quarter of the reply memory. A gateway has one
    ///   such connection per thread, so their replies add up. A gateway can also read omitted
    ///   results from the history.
    pub(super) fn max_txn_result_bytes(&self, client: ClientId) -> u64 {
        let reserved = self.reply_bytes.get(&self.memory_owner(client)).copied().unwrap_or(0);
        let is_shared = || self.callers.get(&client) == Some(&CallerId::Several);
        let fits = reserved < self.max_bytes / 4 || (reserved / 2 < self.max_bytes && !is_shared());
        if fits { u64::MAX } else { SMALL_READ_BYTES }
    }

    /// Records that a transaction has done `bytes` of work for the client that `attached` returns.
    /// The estimate for that client's tenant rises immediately, but falls by at most a quarter with
    /// each cheaper transaction.
    pub(super) fn on_txn_work(&mut self, attached: impl FnOnce() -> Option<ClientId>, bytes: u64) {
        if !self.has_tenants || (bytes <= self.cheap_txn_bytes && self.txn_costs.is_empty()) {
            return;
        }

        let caller = attached().map(|client| self.caller_of(client));
        // Report no cost for a connection that several tenants share. The leader would slow down
        // the whole connection, including its light tenants.
        let Some(caller @ (CallerId::User(_) | CallerId::Address(_))) = caller else { return };

        let before = self.txn_costs.remove(&caller);
        let cost = bytes.max(before.unwrap_or(0) / 4 * 3);
        let is_expensive = cost > self.cheap_txn_bytes;
        self.txn_costs.extend(is_expensive.then_some((caller, cost)));
        if is_expensive || before.is_some() {
            self.unreported_costs.insert(caller, cost);
            self.is_dirty = true;
        }
    }

    #[inline]
    pub(super) fn end_of_batch<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        if self.is_dirty {
            self.end_round(state, effects);
        }
    }

    /// Releases the step's reply memory, reports changed transaction costs to the leader, and
    /// requests another step if jobs are waiting.
    fn end_round<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.is_dirty = false;
        self.reply_bytes.clear();
        let step_bytes = std::mem::take(&mut self.step_bytes);
        if !self.is_active {
            return;
        }

        let is_interrupted = std::mem::take(&mut self.is_round_interrupted);
        if is_interrupted || self.queue.next_round() > 0 {
            effects.set_timer(Timer::Share, Delay::exactly(0));
            self.busy_bytes += step_bytes;
        } else {
            self.busy_bytes = 0;
            self.is_active = self.has_tenants;
        }
        if self.busy_bytes > MAX_STEP_BYTES && !self.is_queued_timer_set {
            self.is_queued_timer_set = true;
            effects.set_timer(Timer::QueuedQueries, Delay::exactly(QUEUED_INTERVAL_MS));
        }

        if !self.unreported_costs.is_empty() {
            let costs = std::mem::take(&mut self.unreported_costs).into_iter().collect();
            if let Some(leader) = state.leader() {
                effects.send_control(leader, Control::TxnCosts(state.machine.applied(), costs));
            }
        }
    }

    pub(super) fn assert_invariants(&self) {
        let (counted, assigned) = (self.connections.values().sum::<u64>(), self.callers.len() as u64);
        assert!(counted == assigned, "A8: quotas count {counted} connections, but {assigned} are assigned");
    }
}

#[test]
fn i14_a_shared_connection_gets_less_memory_for_the_results_of_transactions() {
    let mut scheduler = Scheduler::new(&Tuning::default());
    let limits = [(1, CallerId::Several), (2, CallerId::Address(7))].map(|(id, caller)| {
        scheduler.assign(ClientId(id), caller);
        [1 << 20, 8 << 20].map(|bytes| {
            scheduler.reserve_reply_memory(ClientId(id), bytes);
            scheduler.max_txn_result_bytes(ClientId(id))
        })
    });
    assert_eq!(limits, [[u64::MAX, SMALL_READ_BYTES], [u64::MAX; 2]]);
}
