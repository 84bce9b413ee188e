//! Admission control: the checks that a client's request must pass before the learner answers it
//! from the replicated state. They cover gets, range queries, watches, history fetches, and
//! requests to attach to a session.
//!
//! [`Admission::admit`] makes those of the following checks that apply to the [`Request`], in this
//! order:
//!
//! 1. **Divergence** (S7: all learners have the same state). A state that may be wrong is not
//!    revealed to any client.
//! 2. **Loading**. A state that is only partly restored is not revealed either. Reads are refused
//!    with that reason. Watches and archivers (clients that copy the history to an archive) have no
//!    deadline, so they are asked to retry instead.
//! 3. **Permissions** (A7: users see only the keys that their roles allow). They are checked in the
//!    same state from which the reply is built.
//! 4. **Backpressure** (I14: memory is bounded). A client whose replies take too much memory is
//!    asked to retry. This check comes last, so that a client isn't asked to retry a request that
//!    will be denied.
//!
//! Replies have two memory limits. The *reply memory* limits what one user or connection gets in
//! one step of the event loop (one batch of events). The *reply budget* limits the total of the
//! unsent replies to clients in this same process, such as a server's gateway.
//!
//! Before these checks, **fair scheduling** (A8: no user can take all resources) decides when a
//! request is served: see [`Admission::take_turn`]. The work that an admitted request causes is
//! charged to its tenant here too. The code calls a tenant a "caller".

mod fair_scheduling;
mod hints;
#[cfg_attr(not(feature = "daemon"), allow(dead_code))]
mod reply_budget;
mod rights;

use synod_protocol::ClientId;
use synod_protocol::command::{Refusal, SessionId};
use synod_protocol::fair_scheduling::{CallerId, Flow};
use synod_protocol::message::Query;
use synod_protocol::message::{HistoryRequest, KeyRange, QueryResult, RangeQuery};
use synod_protocol::rights::{Access, Actor, Rights};
use synod_protocol::role::ProtocolViolation;
use synod_protocol::tuning::Tuning;
use synod_store::{Permission, StateMachine, Storage, permission_for_query};

use crate::query::busy;
use crate::state::State;
use crate::timer::Out;
pub(crate) use fair_scheduling::{Job, MAX_STEP_BYTES, MemoryOwner};
use fair_scheduling::{SMALL_READ_BYTES, Scheduler};
use hints::Hints;
use reply_budget::ReplyBudget;
use rights::Identities;

/// Milliseconds after which a throttled client should retry. A get that doesn't fit into the reply
/// budget may be given a longer delay.
const RETRY_MS: u64 = 2;

/// The operation for which a client needs admission.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request<'a> {
    /// Attaching to a session, in order to receive its replies. Whether the client owns the session
    /// is checked separately, by [`Admission::may_attach`].
    Attach,
    /// Answering a group of gets.
    Gets,
    /// Answering the get of this key. The get is part of a group that was admitted as `Gets`.
    Get(&'a [u8]),
    /// Answering a range query.
    RangeQuery(&'a RangeQuery),
    /// Sending the results of the client's transaction that deleted a large range. They are ready
    /// only once the deleted keys have been counted.
    RangeDeleteResults,
    /// Starting a watch of these keys.
    Watch(&'a KeyRange),
    /// Sending events to a waiting watch of these keys. Permissions are checked again, because they
    /// may have changed since the watch started.
    WatchEvents(&'a KeyRange),
    /// Answering a history fetch.
    HistoryFetch(&'a HistoryRequest),
    /// Building more replies to gets, or more watch events. Only the reply memory is checked.
    ReplySpace,
}

/// Why a request wasn't admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// This learner suspects that its state has diverged (S7).
    SuspectedDivergence,
    /// The cluster is loading, and the request has to wait.
    Loading,
    /// The client has used up its reply memory, or its tenant's share of the reply budget (I14).
    Throttled {
        /// Milliseconds after which the client should retry.
        retry_ms: u64,
    },
    /// The request is refused, because the client lacks a permission (A7) or the cluster is
    /// loading.
    Denied(Refusal),
}

/// Whether anything about the replicated state may be sent to clients. That is forbidden while the
/// state may have diverged (S7). `Admission::admit` includes this check. Code that sends messages
/// unasked, such as the outcomes of applied commands, must call this function itself.
#[inline]
pub(crate) fn may_serve<S: Storage>(state: &State<S>) -> bool {
    !state.suspects_divergence
}

/// Tracks the user for which each client acts, and the resources that each tenant has consumed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Admission {
    identities: Identities,
    scheduler: Scheduler,
    budget: ReplyBudget,
    hints: Hints,
}

impl Admission {
    pub(crate) fn new(tuning: &Tuning) -> Admission {
        Admission {
            identities: Identities::default(),
            scheduler: Scheduler::new(tuning),
            budget: ReplyBudget::default(),
            hints: Hints::default(),
        }
    }

    #[cfg_attr(not(feature = "daemon"), allow(dead_code))]
    pub(crate) fn reply_budget(&mut self) -> &mut ReplyBudget {
        &mut self.budget
    }

    pub(crate) fn hints(&mut self) -> &mut Hints {
        &mut self.hints
    }

    fn fits_budget(&self, client: ClientId) -> bool {
        self.budget.fits(client, |client| self.scheduler.caller_of(client))
    }

    /// Charges the value that a get returns to the reply budget, or throttles the client if its
    /// share is used up. Small values are neither charged nor throttled.
    #[inline]
    pub(crate) fn admit_value(&mut self, client: ClientId, bytes: u64) -> Result<(), Rejection> {
        if bytes <= SMALL_READ_BYTES {
            return Ok(());
        }
        if !self.fits_budget(client) {
            return Err(Rejection::Throttled { retry_ms: self.budget.refuse(bytes) });
        }
        self.budget.charge(client, bytes);
        Ok(())
    }

    /// Throttles a client for whose watch events of `bytes` there is no memory. Charges nothing.
    #[inline]
    pub(crate) fn admit_events(&mut self, client: ClientId, bytes: u64) -> Result<(), Rejection> {
        if self.budget.fits_events(client, bytes) {
            return Ok(());
        }
        Err(Rejection::Throttled { retry_ms: self.budget.refuse(bytes) })
    }

    /// Charges the result of a watch, or throttles the client if there is no memory for its events.
    /// The work of finding them is charged in both cases.
    pub(crate) fn admit_watch_result(
        &mut self,
        client: ClientId,
        result: &QueryResult,
    ) -> Result<(), Rejection> {
        let bytes = self.scheduler.charge_result(client, result);
        self.admit_events(client, bytes)?;
        self.budget.charge_events(client, bytes);
        Ok(())
    }

    /// Admits a request, or returns the reason for its rejection. The function is always inlined,
    /// so that each call site keeps only the checks for its own kind of request.
    #[inline(always)]
    pub(crate) fn admit<S: Storage>(
        &mut self,
        client: ClientId,
        request: Request<'_>,
        state: &State<S>,
    ) -> Result<(), Rejection> {
        if request.reveals_state() && !may_serve(state) {
            return Err(Rejection::SuspectedDivergence);
        }
        if request.reveals_keys() && state.is_loading() {
            return Err(request.rejection_while_loading());
        }
        self.check_rights(client, request, &state.machine).map_err(Rejection::Denied)?;

        if request.needs_reply_memory() && !self.scheduler.has_reply_memory(client) {
            return Err(Rejection::Throttled { retry_ms: RETRY_MS });
        }
        // Watch events have their own limit, which `admit_events` checks.
        if matches!(request, Request::RangeQuery(_)) && !self.fits_budget(client) {
            return Err(Rejection::Throttled { retry_ms: RETRY_MS });
        }
        Ok(())
    }

    #[inline(always)]
    fn check_rights<S: Storage>(
        &self,
        client: ClientId,
        request: Request<'_>,
        machine: &StateMachine<S>,
    ) -> Result<(), Refusal> {
        let identities = &self.identities;
        match request {
            Request::Get(key) => identities.check(client, [Permission::Key(key, Access::Read)], machine),
            Request::RangeQuery(query) => {
                identities.check(client, permission_for_query(query.decode()), machine)
            }
            Request::Watch(keys) | Request::WatchEvents(keys) => {
                identities.check(client, [Permission::Keys(keys.borrowed(), Access::Read)], machine)
            }
            Request::HistoryFetch(HistoryRequest::Key { key, .. }) => {
                identities.check(client, [Permission::Key(key, Access::Read)], machine)
            }
            // `Page` and `Hold` are an archiver's requests. A page has all changes, including
            // password hashes, which not even the user root may read. So every client that acts for
            // a user is denied.
            Request::HistoryFetch(HistoryRequest::Page { .. } | HistoryRequest::Hold { .. }) => {
                if identities.is_restricted(client) { Err(Refusal::Denied) } else { Ok(()) }
            }
            Request::Attach | Request::Gets | Request::RangeDeleteResults | Request::ReplySpace => Ok(()),
        }
    }

    /// Whether the session is open and the client may receive its replies. A client that acts for a
    /// user may attach only to that user's sessions, because the replies reveal the keys that the
    /// session's transactions have read (A7).
    pub(crate) fn may_attach<S: Storage>(
        &self,
        client: ClientId,
        session: SessionId,
        state: &State<S>,
    ) -> bool {
        self.identities.may_attach(client, session, &state.machine)
    }

    /// Whether the client has declared that it acts for a user, and so has only that user's
    /// permissions.
    pub(crate) fn is_restricted(&self, client: ClientId) -> bool {
        self.identities.is_restricted(client)
    }

    /// The users and roles that the client may see. An unrestricted client may pass `user` to get
    /// only that user.
    pub(crate) fn visible_rights<S: Storage>(
        &self,
        client: ClientId,
        user: Option<&[u8]>,
        state: &State<S>,
    ) -> Rights {
        self.identities.visible_rights(client, user, &state.machine)
    }

    /// Whether fair scheduling is active. While it is inactive, every request is served
    /// immediately.
    #[inline]
    pub(crate) fn is_scheduling(&self) -> bool {
        self.scheduler.is_active()
    }

    /// Whether this client is a gateway connection that several tenants share.
    pub(crate) fn is_shared(&self, client: ClientId) -> bool {
        self.scheduler.caller_of(client) == CallerId::Several
    }

    /// Whether a request of this client may be served in this event-loop step. If so, the client's
    /// tenant is charged `bytes` of work. If not, the request must be [deferred](Admission::defer).
    #[inline]
    pub(crate) fn take_turn(&mut self, client: ClientId, bytes: u64) -> bool {
        !self.scheduler.is_active() || self.scheduler.take_turn(client, bytes)
    }

    /// Whether a new request of this client would have its turn in this step. Charges nothing.
    pub(crate) fn has_credit(&self, client: ClientId) -> bool {
        self.scheduler.has_credit(client)
    }

    /// Queues a job until [`Admission::next_job`] returns it.
    pub(crate) fn defer(&mut self, client: ClientId, job: Job) {
        self.scheduler.defer(client, job);
    }

    #[inline]
    pub(crate) fn has_backlog(&self) -> bool {
        self.scheduler.has_backlog()
    }

    /// The next deferred job that has its turn in this step. Call this until it returns `None`.
    pub(crate) fn next_job(&mut self) -> Option<(ClientId, Job)> {
        self.scheduler.next_job()
    }

    /// Reports to clients which of their range queries are deferred, so that they don't mistake
    /// this busy learner for a dead one.
    pub(crate) fn on_queued_timer(&mut self, effects: &mut Out) {
        self.scheduler.on_queued_timer(effects);
    }

    /// The user or connection to which this client's memory is charged.
    pub(crate) fn memory_owner(&self, client: ClientId) -> MemoryOwner {
        self.scheduler.memory_owner(client)
    }

    /// Charges a reply of `bytes`, both as work and as memory.
    pub(crate) fn charge_reply(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.charge_reply(client, bytes);
        self.budget.charge(client, bytes);
    }

    /// Like `charge_reply`, for watch events.
    pub(crate) fn charge_events(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.charge_reply(client, bytes);
        self.budget.charge_events(client, bytes);
    }

    /// Charges replies to gets like `charge_reply`, but not to the reply budget, because
    /// [`Admission::admit_value`] has already charged their values there.
    pub(crate) fn charge_gets(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.charge_reply(client, bytes);
    }

    /// Charges the result of a range query.
    pub(crate) fn charge_result(&mut self, client: ClientId, result: &QueryResult) {
        let bytes = self.scheduler.charge_result(client, result);
        self.budget.charge(client, bytes);
    }

    /// Charges work that the size of a reply doesn't show, such as a search in the history.
    pub(crate) fn charge_work(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.charge_search(client, bytes);
    }

    /// Counts the fixed cost of requests towards the length of this step. Their tenants have paid
    /// that cost when they took their turns.
    #[inline]
    pub(crate) fn count_step_work(&mut self, bytes: u64) {
        self.scheduler.add_step_bytes(bytes);
    }

    /// The work of this step so far, in bytes.
    pub(crate) fn step_bytes(&self) -> u64 {
        self.scheduler.step_bytes()
    }

    /// The queue in which this client's requests take turns with those of other tenants.
    pub(crate) fn flow_of(&self, client: ClientId) -> Flow {
        self.scheduler.flow_of(client)
    }

    /// Charges a reply of `bytes` as memory, but not as work.
    pub(crate) fn reserve_reply_memory(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.reserve_reply_memory(client, bytes);
        self.budget.charge(client, bytes);
    }

    /// The size limit, in bytes, of the read results that this client gets for its next
    /// transaction. Larger results are omitted.
    pub(crate) fn max_txn_result_bytes(&self, client: ClientId) -> u64 {
        // Small results are sent even if the reply budget is used up. If they were omitted, a
        // gateway would have to read them from the history, which is slow and fails after a
        // compaction.
        let max_bytes = self.scheduler.max_txn_result_bytes(client);
        if self.fits_budget(client) { max_bytes } else { max_bytes.min(self.budget.modest_bytes()) }
    }

    /// Records that a transaction has done `bytes` of work. `attached` returns the client that is
    /// attached to the transaction's session.
    pub(crate) fn on_txn_work(&mut self, attached: impl FnOnce() -> Option<ClientId>, bytes: u64) {
        self.scheduler.on_txn_work(attached, bytes);
    }

    /// Assigns a new client to the tenant of its network address.
    pub(crate) fn on_connect(&mut self, client: ClientId, address: CallerId) {
        self.scheduler.assign(client, address);
    }

    /// Handles a client's declaration of the user for which it acts. Only the first declaration on
    /// a connection counts. Fails if the user has exhausted its quota of connections (A8). The
    /// quota doesn't apply to anonymous actors, or to users who have every permission.
    pub(crate) fn on_acts_for<S: Storage>(
        &mut self,
        client: ClientId,
        actor: Actor,
        state: &State<S>,
    ) -> Result<(), ProtocolViolation> {
        if self.identities.is_restricted(client) {
            return Ok(());
        }

        let caller = CallerId::of_actor(actor.borrowed());
        let is_exempt = caller == CallerId::Several || state.machine.authorizer().is_operator(&actor);
        self.identities.restrict(client, actor);
        self.scheduler.assign(client, caller);

        match is_exempt || self.scheduler.is_within_connection_quota(caller, state.config.tuning.connections)
        {
            true => Ok(()),
            false => Err(ProtocolViolation::new(
                client,
                "its user has more connections than the `connections` setting allows",
            )),
        }
    }

    pub(crate) fn on_disconnect(&mut self, client: ClientId) {
        self.identities.remove(client);
        self.scheduler.on_disconnect(client);
        self.budget.on_disconnect(client);
        self.hints.on_disconnect(client);
    }

    #[inline]
    pub(crate) fn end_of_batch<S: Storage>(&mut self, state: &State<S>, effects: &mut Out) {
        self.scheduler.end_of_batch(state, effects);
    }

    pub(crate) fn assert_invariants(&self) {
        self.scheduler.assert_invariants();
        for client in self.identities.clients() {
            assert!(self.scheduler.is_assigned(client), "A8: {client} acts for a user, but has no account");
        }
    }
}

impl Request<'_> {
    /// Whether the request reveals something about the replicated state, and so needs the
    /// divergence check. A single `Get` skips the check, because its group has passed it as `Gets`.
    #[inline(always)]
    fn reveals_state(self) -> bool {
        !matches!(self, Request::ReplySpace | Request::Get(_))
    }

    /// Whether the request needs the loading check, because it reads keys, leases or users. A query
    /// for the list of gateways or for the value size limit reads none of these, and neither does
    /// `Hold`. A single `Get` has passed the check as part of `Gets`. Watch events skip the check,
    /// because a loading cluster produces no events.
    #[inline(always)]
    fn reveals_keys(self) -> bool {
        match self {
            Request::Gets | Request::Watch(_) => true,
            Request::RangeQuery(query) => {
                !matches!(query.decode(), Query::Gateways(_) | Query::RosterNumber | Query::ValueLimit)
            }
            Request::HistoryFetch(request) => !matches!(request, HistoryRequest::Hold { .. }),
            Request::Attach
            | Request::Get(_)
            | Request::RangeDeleteResults
            | Request::WatchEvents(_)
            | Request::ReplySpace => false,
        }
    }

    fn rejection_while_loading(self) -> Rejection {
        match self {
            Request::Watch(_) | Request::HistoryFetch(HistoryRequest::Page { .. }) => Rejection::Loading,
            _ => Rejection::Denied(Refusal::Restoring),
        }
    }

    /// Whether the request needs the reply memory check. `Attach` is exempt. Gets and watch events
    /// skip the check here, because their handlers make it with [`Request::ReplySpace`] while they
    /// build the replies.
    #[inline(always)]
    fn needs_reply_memory(self) -> bool {
        !matches!(self, Request::Attach | Request::Gets | Request::Get(_) | Request::WatchEvents(_))
    }
}

impl Rejection {
    /// Milliseconds after which the client should retry. This is meaningless for `Denied`.
    pub(crate) fn retry_ms<S: Storage>(self, state: &State<S>) -> u64 {
        match self {
            Rejection::Throttled { retry_ms } => retry_ms,
            Rejection::SuspectedDivergence | Rejection::Loading | Rejection::Denied(_) => {
                state.config.tuning.times.busy_retry_ms
            }
        }
    }

    /// The result of a range query or a watch that was rejected.
    pub(crate) fn into_result<S: Storage>(self, state: &State<S>) -> QueryResult {
        match self {
            Rejection::SuspectedDivergence | Rejection::Loading => busy(state),
            Rejection::Throttled { retry_ms } => QueryResult::Busy { retry_ms },
            Rejection::Denied(refusal) => QueryResult::Refused(refusal),
        }
    }
}
