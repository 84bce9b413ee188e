//! Admission control: the one gate through which gets, range queries, watches, history fetches and
//! attachments reach the replicated state.
//!
//! [`Admission::admit`] makes these checks, in this order, as far as they apply to the [`Request`]:
//!
//! 1. **Divergence** (S7). A state that may be wrong is revealed to nobody.
//! 2. **Loading**. Neither is a state that is restored only in part. Reads are refused with that
//!    reason; watches and archivers, which have no deadline, wait.
//! 3. **Rights** (A7), as they are in the state from which the reply is built.
//! 4. **Backpressure** (I14) on the memory for replies. This comes after the rights, so that a
//!    client isn't asked to retry what it will be refused.
//!
//! Before that, **fair scheduling** (A8) decides when a request is served: see
//! [`Admission::take_turn`]. The work that an admitted request causes is charged here too.

mod fair_scheduling;
mod hints;
#[cfg_attr(not(feature = "daemon"), allow(dead_code))]
mod reply_budget;
mod rights;

use synod_protocol::command::{Refusal, SessionId};
use synod_protocol::fair_scheduling::CallerId;
use synod_protocol::message::{HistoryRequest, KeyRange, QueryKind, QueryResult, RangeQuery};
use synod_protocol::rights::{Access, Actor, Rights};
use synod_protocol::role::ProtocolViolation;
use synod_protocol::tuning::Tuning;
use synod_protocol::{ClientId, Revision};
use synod_store::{Permission, StateMachine, Storage, permission_for_query};

use crate::query::busy;
use crate::state::State;
use crate::timer::Out;
pub(crate) use fair_scheduling::{Job, MemoryOwner, QUEUED_TIMER};
use fair_scheduling::{SMALL_READ_BYTES, Scheduler};
use hints::Hints;
use reply_budget::ReplyBudget;
use rights::Identities;

/// Milliseconds after which a client retries that has used up its reply memory.
const RETRY_MS: u64 = 2;

/// What a client is to be admitted for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Request<'a> {
    /// Attaching to a session. Whether the client owns it is part of the reply: see
    /// [`Admission::may_attach`].
    Attach,
    /// A group of gets is answered.
    Gets,
    /// The get of this key is answered, in a group that was admitted.
    Get(&'a [u8]),
    /// A range query is answered.
    RangeQuery(&'a RangeQuery),
    /// The results of the client's own range delete are sent.
    RangeDeleteResults,
    /// A watch of these keys arrives.
    Watch(&'a KeyRange),
    /// Events are sent to a watch of these keys that has waited. Its rights may have changed.
    WatchEvents(&'a KeyRange),
    /// A history fetch arrives.
    HistoryFetch(&'a HistoryRequest),
    /// More replies to gets, or more watch events, are about to be built.
    ReplySpace,
}

/// Why a request wasn't admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// This learner suspects that its state has diverged (S7).
    SuspectedDivergence,
    /// The cluster is loading, and the request has to wait.
    Loading,
    /// The caller has used up its reply memory (I14).
    Throttled {
        /// Milliseconds after which the client should retry.
        retry_ms: u64,
    },
    /// The client lacks the right (A7).
    Denied(Refusal),
}

/// Whether anything about the replicated state may be sent to clients: not while it may be wrong
/// (S7). Replies that no request triggers, such as the outcomes of applied commands, check this
/// directly.
#[inline]
pub(crate) fn may_serve<S: Storage>(state: &State<S>) -> bool {
    !state.suspects_divergence
}

/// Which client acts for which user, and what each caller has consumed.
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

    /// Charges the value of a get to the reply budget, if it fits. Small values are exempt.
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

    /// Admits a request, or says why not. It is always inlined, so that each caller keeps only the
    /// checks of its own kind of request.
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
        // Watches count towards the budget, but don't wait for it: a compaction could overtake
        // them, and cancel a watcher that has kept up.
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
                identities.check(client, permission_for_query(query.want, &query.keys), machine)
            }
            Request::Watch(keys) | Request::WatchEvents(keys) => {
                identities.check(client, [Permission::Keys(keys.borrowed(), Access::Read)], machine)
            }
            Request::HistoryFetch(HistoryRequest::Key { key, .. }) => {
                identities.check(client, [Permission::Key(key, Access::Read)], machine)
            }
            // History pages contain password hashes, which not even the user root may read.
            Request::HistoryFetch(HistoryRequest::Page { .. } | HistoryRequest::Hold { .. }) => {
                if identities.is_restricted(client) { Err(Refusal::Denied) } else { Ok(()) }
            }
            Request::Attach | Request::Gets | Request::RangeDeleteResults | Request::ReplySpace => Ok(()),
        }
    }

    /// Whether a session is open and the client may have its replies, which show what its
    /// transactions read (A7).
    pub(crate) fn may_attach<S: Storage>(
        &self,
        client: ClientId,
        session: SessionId,
        state: &State<S>,
    ) -> bool {
        self.identities.may_attach(client, session, &state.machine)
    }

    /// Whether the client has only the rights of the user for which it acts.
    pub(crate) fn is_restricted(&self, client: ClientId) -> bool {
        self.identities.is_restricted(client)
    }

    /// The users and roles that the client may see, or of those only this user.
    pub(crate) fn visible_rights<S: Storage>(
        &self,
        client: ClientId,
        user: Option<&[u8]>,
        state: &State<S>,
    ) -> Rights {
        self.identities.visible_rights(client, user, &state.machine)
    }

    /// Whether fair scheduling is active. Until it is, every request has its turn at once.
    #[inline]
    pub(crate) fn is_scheduling(&self) -> bool {
        self.scheduler.is_active()
    }

    /// Whether this client is a gateway's connection for several callers.
    pub(crate) fn is_shared(&self, client: ClientId) -> bool {
        self.scheduler.caller_of(client) == CallerId::Several
    }

    /// Whether a request of this client may be served in this step. If so, `bytes` are charged for
    /// it. If not, it must be [deferred](Admission::defer).
    #[inline]
    pub(crate) fn take_turn(&mut self, client: ClientId, bytes: u64) -> bool {
        !self.scheduler.is_active() || self.scheduler.take_turn(client, bytes)
    }

    /// Keeps a job until [`Admission::next_job`] returns it.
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

    /// Tells clients which of their range queries are deferred.
    pub(crate) fn on_queued_timer(&mut self, effects: &mut Out) {
        self.scheduler.on_queued_timer(effects);
    }

    /// The account against which this client's memory counts.
    pub(crate) fn memory_owner(&self, client: ClientId) -> MemoryOwner {
        self.scheduler.memory_owner(client)
    }

    /// Charges the time and the memory of a reply of `bytes`.
    pub(crate) fn charge_reply(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.charge_reply(client, bytes);
        self.budget.charge(client, bytes);
    }

    /// The same for gets, whose values [`Admission::admit_value`] has charged to the budget.
    pub(crate) fn charge_gets(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.charge_reply(client, bytes);
    }

    /// Charges the result of a range query or a watch.
    pub(crate) fn charge_result(&mut self, client: ClientId, result: &QueryResult) {
        let bytes = self.scheduler.charge_result(client, result);
        self.budget.charge(client, bytes);
    }

    /// Charges a scan of the history that starts at revision `from`.
    pub(crate) fn charge_history_scan<S: Storage>(
        &mut self,
        client: ClientId,
        from: Revision,
        state: &State<S>,
    ) {
        let revisions = state.machine.revision().0.saturating_sub(from.0);
        self.scheduler.charge_history_scan(client, revisions, state.config.tuning.chunk_bytes);
    }

    /// Charges only the memory of a reply of `bytes`, until the end of the batch.
    pub(crate) fn reserve_reply_memory(&mut self, client: ClientId, bytes: u64) {
        self.scheduler.reserve_reply_memory(client, bytes);
        self.budget.charge(client, bytes);
    }

    /// Maximum bytes of the read results of this client's next transaction.
    pub(crate) fn max_txn_result_bytes(&self, client: ClientId) -> u64 {
        // A gateway reads missing results from the history. That is slow, and fails after a
        // compaction, so modest results are always sent.
        let max_bytes = self.scheduler.max_txn_result_bytes(client);
        if self.fits_budget(client) { max_bytes } else { max_bytes.min(self.budget.modest_bytes()) }
    }

    /// A transaction has done `bytes` of work. `attached` finds the client of its session.
    pub(crate) fn on_txn_work(&mut self, attached: impl FnOnce() -> Option<ClientId>, bytes: u64) {
        self.scheduler.on_txn_work(attached, bytes);
    }

    /// A client has connected from this address.
    pub(crate) fn on_connect(&mut self, client: ClientId, address: CallerId) {
        self.scheduler.assign(client, address);
    }

    /// A client declares for which user it acts. Fails if that user has exhausted its quota of
    /// connections (A8).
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
            false => Err(ProtocolViolation::new(client, "its user has too many `connections`")),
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
    /// Whether the client is about to learn something about the replicated state.
    #[inline(always)]
    fn reveals_state(self) -> bool {
        !matches!(self, Request::ReplySpace | Request::Get(_))
    }

    /// Whether the client is about to learn something about keys, leases or users. Events need a
    /// change, and there is none while the cluster is loading.
    #[inline(always)]
    fn reveals_keys(self) -> bool {
        match self {
            Request::Gets | Request::Watch(_) => true,
            Request::RangeQuery(query) => query.want != QueryKind::Gateways && !query.wants_value_limit(),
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

    /// Whether a reply of any size may be built next. Gets and watch events ask for
    /// [`Request::ReplySpace`] separately, a few at a time.
    #[inline(always)]
    fn needs_reply_memory(self) -> bool {
        !matches!(self, Request::Attach | Request::Gets | Request::Get(_) | Request::WatchEvents(_))
    }
}

impl Rejection {
    /// Milliseconds after which a client that wasn't denied should retry.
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
