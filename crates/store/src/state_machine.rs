//! The replicated state machine. It applies chosen values in slot order, so that all learners have
//! the same state (rule S7), and returns the replies. Each command takes effect at most once,
//! however often it is retried (rule S9).
//!
//! The effect of each command is in [`command`](crate::command). This file has what all commands
//! share: their order, and the deduplication of retries.
//!
//! Each value is a batch of commands. The commands are decoded without copying their keys and
//! values. If a batch entry is not a valid command at the slot's cluster version, every learner
//! skips it, and only the state hash changes.

use std::sync::Arc;

use synod_protocol::cluster::Limits;
use synod_protocol::command::{
    BatchHeader, BatchVersion, Call, Command, Opened, Outcome, Record, Refusal, Reply, SessionId, commands,
};
use synod_protocol::rights::Actor;
use synod_protocol::{ClusterVersion, LOAD_SESSION, Lineage, Revision, Slot, Stage, Value};

use crate::apply_state::{ApplyState, MAX_TIME_US, RestoreState};
use crate::auth::Authorizer;
use crate::command::lease_ownership::depends_on_owners;
use crate::command::txn::txn_prefetch_keys;
use crate::command::{ApplyContext, charge_request, likely_key, prefetch_key};
use crate::history::History;
use crate::lease::Leases;
use crate::observer::ApplyObserver;
use crate::quota::Quota;
use crate::range_delete::RangeDeleteStorage;
use crate::session::{CachedReply, Dedup, Sessions, new_session_id};
use crate::state_hash::SlotHasher;
use crate::storage::{PREFETCH_KEYS, Storage};

/// The results of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyResult {
    /// Replies to the slot's requests, in order.
    pub replies: Vec<Reply>,
    /// Replies to the slot's `Open` commands, in order.
    pub opened: Vec<Opened>,
    /// Sessions that expired at this slot. A session that its client has closed isn't listed,
    /// because the close request gets an ordinary reply.
    pub expired: Vec<SessionId>,
}

/// The replicated state: equal at every learner that has applied the same slots.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct StateMachine<S: Storage> {
    limits: Limits,
    storage: RangeDeleteStorage<S>,
    sessions: Sessions,
    leases: Leases,
    authorizer: Arc<Authorizer>,
    /// The scalar fields of the state, such as the applied slot and the revision.
    apply_state: ApplyState,
}

/// The replicated state other than the keys, as snapshots carry it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Parts {
    pub(crate) apply_state: ApplyState,
    pub(crate) sessions: Sessions,
    pub(crate) leases: Leases,
    pub(crate) authorizer: Arc<Authorizer>,
}

impl<S: Storage> StateMachine<S> {
    /// The state before the first slot, over an empty storage.
    pub fn new(limits: Limits, storage: S) -> Self {
        assert!(storage.is_empty(), "S7: the first slot is applied to an empty store, this one has keys");
        StateMachine::from_parts(limits, Parts::default(), storage)
    }

    /// Assembles a state machine from its parts.
    pub(crate) fn from_parts(limits: Limits, parts: Parts, storage: S) -> Self {
        let Parts { apply_state, sessions, leases, authorizer } = parts;
        StateMachine {
            limits,
            storage: RangeDeleteStorage::new(storage),
            sessions,
            leases,
            authorizer,
            apply_state,
        }
    }

    /// Takes the state machine apart.
    pub(crate) fn into_parts(self) -> (Limits, Parts, S) {
        let StateMachine { limits, storage, sessions, leases, authorizer, apply_state } = self;
        (limits, Parts { apply_state, sessions, leases, authorizer }, storage.into_engine())
    }

    /// Sets the storage quota directly, without a command in the log. Disaster recovery uses this
    /// for a state that it has assembled.
    pub fn assume_quota(&mut self, max_bytes: Option<u64>) {
        Arc::make_mut(&mut self.authorizer).set_quota(max_bytes.map(|bytes| Quota::new(bytes, None)));
    }

    /// Raises the maximum size of a value directly, without a command in the log. Disaster recovery
    /// uses this for a state that it has assembled.
    pub fn assume_value_limit(&mut self, value_bytes: u64) {
        self.apply_state.raised_value_bytes = self.apply_state.raised_value_bytes.max(value_bytes);
    }

    /// Opens a session directly, without a command in the log. The Paxos lessons of `synod-view`
    /// use this, so that their logs hold only writes.
    pub fn assume_session(&mut self, nonce: u128, id: SessionId) {
        self.sessions.open(nonce, id, None, self.limits.sessions);
    }

    /// Mutable access to the sessions and leases. An archive doesn't record them in full, so
    /// disaster recovery uses this to fill in what is missing.
    pub(crate) fn sessions_and_leases(&mut self) -> (&mut Sessions, &mut Leases) {
        (&mut self.sessions, &mut self.leases)
    }

    /// A copy of the state other than the keys. It shares its memory with the original.
    pub(crate) fn parts(&self) -> Parts {
        let (sessions, leases) = (self.sessions.clone(), self.leases.clone());
        Parts { apply_state: self.apply_state, sessions, leases, authorizer: Arc::clone(&self.authorizer) }
    }

    /// The highest cluster version at which any command can safely be applied to this state.
    ///
    /// Normally this is the newest version. The exception is a state with users and leases that was
    /// saved by Synod's first release, which doesn't record the user who owns each lease. The
    /// owners are then *lost*. From version 2 on, a command's outcome may depend on the owners, so
    /// the result is version 1.
    ///
    /// The owners stop being lost when the last lease ends. They also stop being lost when a slot
    /// with commands is applied at version 1, because all learners then clear their owners.
    #[inline]
    pub fn max_applicable_version(&self) -> BatchVersion {
        if self.leases.owners().are_lost() { BatchVersion::V1 } else { BatchVersion::NEWEST }
    }

    /// The cluster version, if it is 3 or higher. It never decreases. Versions 1 and 2 aren't
    /// stored in the state; they appear only in the header of each batch.
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.apply_state.version
    }

    /// The cluster version at which `value` would be applied as the next slot.
    #[inline]
    pub fn version_of(&self, value: &Value) -> ClusterVersion {
        let header = BatchHeader::parse(value.bytes()).unwrap_or_default().rules.into();
        self.apply_state.version.map_or(header, |version| version.max(header))
    }

    /// Whether applying `value` is certain to give the same outcomes as on the other learners (S7).
    /// This is false only if the lease owners are lost (see `max_applicable_version`), and a user's
    /// request in `value` may depend on them.
    pub fn can_apply(&self, value: &Value) -> bool {
        let needs_owners = |call: Call<'_>| {
            depends_on_owners(call.operation)
                && self.sessions.get(call.session).is_none_or(|it| it.actor.is_some())
        };
        let mut all = commands(value.bytes()).flatten().filter_map(Command::unsigned);
        BatchVersion::from(self.version_of(value)) <= self.max_applicable_version()
            || !all.any(|(_, command)| matches!(command, Command::Call(call) if needs_owners(call)))
    }

    /// Applies the chosen value of `slot`, which must be the one after the applied slot (S7).
    pub fn apply(&mut self, slot: Slot, value: &Value) -> ApplyResult {
        self.apply_observed(slot, value, &mut ())
    }

    /// Like [`StateMachine::apply`], and reports what happens to `observer`.
    pub fn apply_observed(
        &mut self,
        slot: Slot,
        value: &Value,
        observer: &mut dyn ApplyObserver,
    ) -> ApplyResult {
        let before = self.apply_state.applied;
        assert!(slot == before.next(), "S7: slot {slot} can't be applied after slot {before}");

        // Prefetch the slot's keys. Finding all keys of a transaction means decoding it, which pays
        // off only if the storage engine reads from a disk.
        if S::IS_SLOW {
            let keys = commands(value.bytes()).filter_map(|command| prefetch_key(&command?));
            self.storage.expect(keys.chain(commands(value.bytes()).flatten().flat_map(txn_prefetch_keys)));
        } else {
            self.storage.expect(commands(value.bytes()).filter_map(|command| likely_key(&command?)));
        }

        let mut hash = SlotHasher::begin(self.apply_state.state_hash, slot, value.bytes());
        let mut applied = ApplyResult::default();

        let version = self.version_of(value);
        if version >= ClusterVersion::V3 {
            self.apply_state.version = Some(version);
            self.storage.on_cluster_version(version);
            if let Some(header) = BatchHeader::parse(value.bytes()) {
                self.apply_state.time_us = header.time_us & MAX_TIME_US;
            }
        }

        // Lease owners don't exist at cluster version 1. Clear them, so that all learners have the
        // same state, whether or not their release records owners.
        let batch_version = BatchVersion::from(version);
        if batch_version < BatchVersion::V2 && !value.is_noop() {
            self.leases.owners_mut().clear();
        }

        for (position, command) in (0..).zip(commands(value.bytes())) {
            let (actor, command) = command.and_then(Command::unsigned).unzip();
            let actor = actor.flatten();
            match command {
                Some(Command::Call(call)) if call.operation.is_supported_at(batch_version) => {
                    let reply = self.call(slot, batch_version, actor, &call, &mut hash, observer);
                    hash.reply(&reply);
                    applied.replies.push(reply);
                }
                Some(Command::Open { nonce }) => {
                    let id = new_session_id(slot, value, position, batch_version);
                    let max = self.session_limit(actor, batch_version);
                    let opened = self.sessions.open(nonce, id, actor, max);
                    hash.opened(&opened);
                    applied.opened.push(opened);
                }
                Some(Command::Expire { session, renewed }) => {
                    // A cluster that is formed as the target of a restore begins its log with an
                    // expiry of `LOAD_SESSION`. No real session has that id. The command is only a
                    // signal to enter the loading state.
                    let is_first = slot == Slot::FIRST && self.apply_state.stage() == Stage::New;
                    if session == LOAD_SESSION && is_first && batch_version >= BatchVersion::V4 {
                        self.apply_state.restoring = Some(RestoreState::AWAITED);
                    }

                    let expired = self.sessions.expire(session, renewed);
                    hash.expire(session, expired);
                    if expired {
                        applied.expired.push(session);
                    }
                }
                Some(Command::Lapse { lease, renewed }) => {
                    let StateMachine { limits, apply_state, leases, authorizer, storage, .. } = self;
                    let mut context = ApplyContext {
                        limits,
                        batch_version,
                        apply_state,
                        leases,
                        authorizer,
                        storage,
                        hash: &mut hash,
                        audited_user: observer.audits().then_some(""),
                        observer,
                    };
                    context.expire_lease(lease, renewed);
                }
                Some(Command::Call(_) | Command::Signed { .. }) | None => hash.skipped(),
            }
        }

        if self.is_restoring() {
            self.storage.on_bulk_load();
        }
        self.apply_state.state_hash = hash.end();
        self.apply_state.applied = slot;
        applied
    }

    /// Prefetches the keys of the first few of `values`, which will be applied next. Returns the
    /// number of slots whose keys were prefetched.
    pub fn prefetch(&self, values: &[Value]) -> u64 {
        let (mut keys, mut slots) = (Vec::new(), 0);
        for value in values {
            for command in commands(value.bytes()).flatten() {
                keys.extend(prefetch_key(&command).into_iter().chain(txn_prefetch_keys(command)));
            }
            slots += 1;
            if keys.len() >= PREFETCH_KEYS.get() {
                break;
            }
        }
        self.storage.expect(keys.into_iter());
        slots
    }

    /// Offers the keys of `values`, which will be applied next, to [`Storage::read_ahead`]. Returns
    /// the number of slots from which the storage has taken keys.
    pub fn read_ahead<'a>(&self, values: impl Iterator<Item = &'a Value>) -> u64 {
        let mut slots = 0;
        let commands = values.inspect(|_| slots += 1).flat_map(|value| commands(value.bytes()).flatten());
        let keys = |command| prefetch_key(&command).into_iter().chain(txn_prefetch_keys(command));
        self.storage.read_ahead(commands.flat_map(keys));
        slots
    }

    /// The maximum number of open sessions to enforce when `actor` opens one more. If `actor` has
    /// used up its share of the sessions, this is 0, so that the new session is refused.
    fn session_limit(&self, actor: Option<Actor<&str>>, batch_version: BatchVersion) -> u64 {
        let max = self.limits.sessions;
        let Some(actor) = actor else { return max };
        if batch_version >= BatchVersion::V2 && self.sessions.has_reached_quota(actor, &self.authorizer, max)
        {
            0
        } else {
            max
        }
    }

    /// Executes a request, or returns the cached reply if the request is a retry. Refuses the
    /// request if its session isn't open, or if its sequence number is outside the session's window
    /// of accepted numbers.
    ///
    /// `signed` is the user on whose behalf the request was sent, if any. Such a request is valid
    /// only in a session of that user.
    fn call(
        &mut self,
        slot: Slot,
        batch_version: BatchVersion,
        signed: Option<Actor<&str>>,
        call: &Call<'_>,
        hash: &mut SlotHasher,
        observer: &mut dyn ApplyObserver,
    ) -> Reply {
        let Call { session: id, sequence, lowest, operation } = *call;
        let reply = |slot, outcome| Reply { session: id, sequence, slot, outcome };
        let is_own_session =
            signed.is_none() || self.sessions.get(id).is_some_and(|session| session.belongs_to(signed));
        let Some(mut session) = self.sessions.get_mut(id).filter(|_| is_own_session) else {
            return reply(slot, Outcome::Refused(Refusal::NoSession));
        };

        if let Some(actor) = &session.actor {
            charge_request(actor.borrowed(), operation, observer);
        }
        match session.deduplicate(slot, sequence, lowest, self.limits.session_window) {
            Dedup::OutsideWindow => return reply(slot, Outcome::Refused(Refusal::OutsideWindow)),
            Dedup::Duplicate(cached) => return reply(cached.slot, cached.outcome),
            Dedup::New => {}
        }

        let StateMachine { limits, apply_state, leases, authorizer, storage, .. } = self;
        let audited_user =
            observer.audits().then(|| session.actor.as_ref().map_or("", |it| it.borrowed().name()));
        let mut context = ApplyContext {
            limits,
            batch_version,
            apply_state,
            leases,
            authorizer,
            storage,
            hash,
            observer,
            audited_user,
        };
        let outcome = context.apply((id, sequence), session.actor.as_deref(), operation);
        if let (Some(_), Ok(outcome)) = (audited_user, outcome) {
            context.audit_call(id, operation, outcome);
        }

        let outcome = outcome.unwrap_or_else(Outcome::Refused);
        if outcome == Outcome::Closed {
            drop(session);
            self.sessions.end(id);
        } else {
            session.cache_reply(sequence, CachedReply { slot, outcome });
        }
        reply(slot, outcome)
    }

    /// Runs one step of the cleanup after large deletes. A large delete only adds a *range
    /// tombstone*, which hides the deleted keys. Later steps read those keys, add their deletions
    /// to `history`, and finally remove them from the storage engine.
    ///
    /// Each step reads about `max_bytes`. The step that finishes reading a tombstone's keys returns
    /// their total number, which the delete itself couldn't report; see [`ApplyObserver::sweeps`].
    pub fn collect_tombstones(&mut self, max_bytes: u64, history: &mut History) -> Option<u64> {
        self.storage.collect(max_bytes, &mut self.leases, &mut self.authorizer, history)
    }

    /// The last applied slot.
    pub fn applied(&self) -> Slot {
        self.apply_state.applied
    }

    /// The state hash at the applied slot: equal at learners with equal states (S7).
    pub fn state_hash(&self) -> u64 {
        self.apply_state.state_hash
    }

    /// The revision of the last mutation.
    pub fn revision(&self) -> Revision {
        self.apply_state.revision
    }

    /// The revision of the latest compaction or restore. No learner serves reads at earlier
    /// revisions. It is 0 below cluster version 4.
    pub fn compacted(&self) -> Revision {
        self.apply_state.compacted.unwrap_or_default()
    }

    /// The limits with which the cluster was formed. A command may have raised the value limit
    /// since; see `raised_value_bytes`.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The maximum size of a value in bytes, if a command has raised it, and otherwise 0.
    pub fn raised_value_bytes(&self) -> u64 {
        self.apply_state.raised_value_bytes
    }

    /// Whether the cluster is loading a backup or an import, or is waiting for one. If so, the
    /// state isn't complete yet.
    pub fn is_restoring(&self) -> bool {
        self.apply_state.restoring.is_some()
    }

    /// Whether the cluster is new, waiting for a restore or import, loading one, or serving.
    pub fn stage(&self) -> Stage {
        self.apply_state.stage()
    }

    /// The backup or import from which the cluster was loaded. This is recorded only from cluster
    /// version 4 on.
    pub fn lineage(&self) -> Option<Lineage> {
        self.apply_state.lineage
    }

    /// Whether the cluster began with a restore, at cluster version 3 or higher.
    pub fn is_restored(&self) -> bool {
        self.apply_state.is_restored
    }

    /// The leader's clock at the last slot with commands, in microseconds since 1970. It is known
    /// from cluster version 3 on.
    pub fn time_us(&self) -> Option<u64> {
        self.apply_state.time()
    }

    /// The record of `key` at the applied slot.
    pub fn get(&self, key: &[u8]) -> Option<Record> {
        self.storage.get(key)
    }

    /// The keys and their records.
    pub fn storage(&self) -> &RangeDeleteStorage<S> {
        &self.storage
    }

    /// Drops the rest of the state and returns the storage, so that another state can be built in
    /// it.
    pub fn into_storage(self) -> S {
        self.storage.into_engine()
    }

    /// Notifies the storage engine that its next snapshot of the keys will be saved as a
    /// checkpoint.
    pub(crate) fn begin_checkpoint(&mut self) {
        self.storage.begin_checkpoint();
    }

    /// Reports that the checkpoint which [`StateMachine::checkpoint`] last returned is durable.
    pub fn checkpoint_done(&mut self) {
        self.storage.end_checkpoint();
    }

    /// The approximate bytes of memory that the keys, leases and sessions use. Users and roles
    /// aren't counted, because their size has a small limit of its own.
    pub fn memory_bytes(&self) -> u64 {
        self.storage.memory_bytes() + self.leases.memory_bytes() + self.sessions.memory_bytes()
    }

    /// How many sessions are open.
    pub fn session_count(&self) -> u64 {
        self.sessions.len()
    }

    /// Open sessions in the order of their ids, each with the slot of its latest command. Every
    /// command renews its session, which postpones the session's expiry.
    pub fn renewals(&self) -> impl Iterator<Item = (SessionId, Slot)> + '_ {
        self.sessions.renewals()
    }

    /// The leases, and the keys that are attached to them.
    pub fn leases(&self) -> &Leases {
        &self.leases
    }

    /// The users and roles, for permission checks.
    pub fn authorizer(&self) -> &Authorizer {
        &self.authorizer
    }

    /// Adds the bcrypt hashes of passwords, which are needed to export a snapshot in etcd's format.
    /// Disaster recovery uses this for a state that it has assembled.
    pub fn add_etcd_passwords(&mut self, passwords: Vec<synod_protocol::rights::EtcdPassword>) {
        let authorizer = Arc::make_mut(&mut self.authorizer);
        passwords.into_iter().for_each(|password| authorizer.add_etcd_password(password));
        authorizer.drop_unused_passwords();
    }

    /// Whether `session` is open.
    pub fn is_open(&self, session: SessionId) -> bool {
        self.sessions.get(session).is_some()
    }

    /// Whether `session` is open, and was opened for this actor.
    pub fn is_open_for(&self, actor: &Actor, session: SessionId) -> bool {
        self.sessions.get(session).is_some_and(|found| found.belongs_to(Some(actor.borrowed())))
    }

    /// Finds an open session by its nonce, the random number that the client sent to open it.
    pub fn session_of(&self, nonce: u128) -> Option<SessionId> {
        self.sessions.by_nonce(nonce)
    }

    /// The cached replies for these sequence numbers of a session, in the same order. Sequence
    /// numbers without a cached reply are skipped.
    pub fn cached_replies(&self, session: SessionId, sequences: &[u64]) -> impl Iterator<Item = Reply> {
        let found = self.sessions.get(session);
        sequences.iter().filter_map(move |sequence| {
            let CachedReply { slot, outcome } = found?.cached(*sequence)?;
            Some(Reply { session, sequence: *sequence, slot, outcome })
        })
    }

    /// All cached replies of a session, ordered by sequence number.
    pub fn all_cached_replies(&self, session: SessionId) -> impl Iterator<Item = Reply> {
        let replies = self.sessions.get(session).into_iter().flat_map(|found| found.replies.iter());
        replies.map(move |(sequence, CachedReply { slot, outcome })| Reply {
            session,
            sequence,
            slot,
            outcome,
        })
    }
}

#[cfg(test)]
mod tests;
