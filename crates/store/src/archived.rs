//! Rebuilds the state machine at the last slot of an archive, so that disaster recovery can apply
//! later slots of the log to it.
//!
//! An archive records the changes of keys, leases and users. That isn't enough to apply a command,
//! whose outcome also depends on the sessions, the leases' renewals and owners, the storage quota
//! and the cluster version. For some slots, the archive has that missing state in a *keyless
//! snapshot* (a snapshot of everything but the keys). At such a slot, the rebuilt state is exactly
//! the state that the learners had.
//!
//! At any other slot, the missing state is inferred from the log:
//!
//! - If a session sends a request, the session is assumed to be open.
//! - If a learner proposes to expire a lease, the lease is assumed not to have been renewed.
//! - If the acceptors' votes show the same request in a slot up to the archive's end, the later
//!   request is taken to be a retry.
//!
//! These assumptions may be wrong, so the recovery never reports that such a state is certainly
//! correct.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{
    BatchVersion, Command, Operation, Outcome, Record, SessionId, commands, decode_lease_ids,
};
use synod_protocol::rights::Rights;
use synod_protocol::{ClusterVersion, LeaseId, Revision, Slot, Value, wire};

use crate::apply_state::ApplyState;
use crate::auth::Authorizer;
use crate::lease::Leases;
use crate::lease::owners::OPERATOR;
use crate::quota::Quota;
use crate::session::{CachedReply, Dedup, ReplyCache, Session, new_session_id};
use crate::snapshot::{SnapshotError, SnapshotLoader};
use crate::state_machine::{Parts, StateMachine};
use crate::storage::Storage;

/// A placeholder for the slot of a lease's last renewal, while that slot is unknown.
const UNKNOWN_RENEWAL: Slot = Slot::ZERO;

/// Builds a state machine from the keys, leases and users in an archive.
#[derive(Debug)]
pub struct ArchiveLoader<S> {
    storage: S,
    leases: Leases,
}

impl<S: Storage> ArchiveLoader<S> {
    /// Starts loading into an empty storage. `granted` maps each lease to its time to live in
    /// milliseconds.
    pub fn new(storage: S, granted: &BTreeMap<LeaseId, u64>) -> ArchiveLoader<S> {
        let mut leases = Leases::default();
        granted.iter().for_each(|(lease, ttl_ms)| _ = leases.grant(*lease, *ttl_ms, UNKNOWN_RENEWAL));
        ArchiveLoader { storage, leases }
    }

    /// Adds a key.
    pub fn push(&mut self, key: &[u8], record: &Record) {
        self.storage.put(key, &record.value, |_| record.stamp);
        if record.lease.is_some() {
            self.leases.attach(key, record.lease);
        }
        if self.storage.is_full() {
            self.storage.relieve();
        }
    }

    /// Builds the exact state. `chunks` is a keyless snapshot of the same slot as the pushed keys.
    /// Fails if the snapshot and the archive have different leases.
    pub fn finish_exactly(self, limits: Limits, chunks: &[Bytes]) -> Result<StateMachine<S>, SnapshotError> {
        let mut loader = SnapshotLoader::with_stored_keys(limits, self.storage);
        chunks.iter().try_for_each(|chunk| loader.push_chunk(chunk))?;
        let mut machine = loader.finish()?;

        let leases = machine.sessions_and_leases().1;
        let granted =
            |leases: &Leases| Vec::from_iter(leases.iter_after(None).map(|(id, it)| (id, it.ttl_ms)));
        if granted(leases) != granted(&self.leases) {
            return Err(SnapshotError::Impossible {
                item: 0,
                what: "the leases differ from those in the archive",
            });
        }

        // A keyless snapshot doesn't record which keys are attached to each lease, so take that
        // from the archive.
        self.leases.keys_after(None).for_each(|(key, lease)| leases.attach(key, Some(lease)));
        Ok(machine)
    }

    /// Builds the state after the slot `applied`, when there is no keyless snapshot. The state has
    /// no sessions.
    ///
    /// The leases' owners are unknown too. So if the cluster has users, every lease is assigned to
    /// the operators (the clients with all permissions). Users can still attach keys to such a
    /// lease. But while the lease has no keys, only an operator may renew or revoke it.
    pub fn finish(
        mut self,
        limits: Limits,
        (applied, revision): (Slot, Revision),
        rights: Rights,
        quota_bytes: Option<u64>,
    ) -> StateMachine<S> {
        if !rights.users.is_empty() {
            for (lease, _) in self.leases.clone().iter_after(None) {
                self.leases.owners_mut().set(lease, OPERATOR);
            }
        }

        let mut authorizer = Authorizer::new(rights);
        authorizer.set_quota(quota_bytes.map(|bytes| Quota::new(bytes, None)));
        let parts = Parts {
            apply_state: ApplyState { applied, revision, ..ApplyState::default() },
            leases: self.leases,
            authorizer: Arc::new(authorizer),
            ..Parts::default()
        };
        StateMachine::from_parts(limits, parts, self.storage)
    }
}

/// Infers the sessions and lease renewals from the log, for a state that an [`ArchiveLoader`] has
/// built without them.
#[derive(Debug)]
pub struct AssumedSessions {
    /// The last slot of the archive.
    end: Slot,
    /// The sessions that were inferred. Some may have ended since.
    inferred: BTreeSet<SessionId>,
    /// The highest cluster version of any slot so far, if it is 3 or higher. From version 3 on, the
    /// version never decreases, even if the header of a later batch names a lower one.
    version: Option<ClusterVersion>,
}

impl AssumedSessions {
    /// Starts the inference for an archive whose last slot is `end`.
    pub fn new(end: Slot) -> AssumedSessions {
        AssumedSessions { end, inferred: BTreeSet::new(), version: None }
    }

    /// Infers sessions and lease renewals from the commands in one slot, and adds them to
    /// `machine`. Call this in slot order. Begin with the slots up to the archive's end. Then call
    /// it for each later slot, just before applying that slot.
    pub fn infer<S: Storage>(&mut self, machine: &mut StateMachine<S>, slot: Slot, value: &Value) {
        let (window, is_archived) = (machine.limits().session_window, slot <= self.end);
        let version = machine.version_of(value);
        self.version = self.version.max(Some(version).filter(|version| *version >= ClusterVersion::V3));
        let version = BatchVersion::from(self.version.unwrap_or(version));

        let (sessions, leases) = machine.sessions_and_leases();
        for (position, command) in (0..).zip(commands(value.bytes())) {
            let Some((actor, command)) = command.and_then(Command::unsigned) else { continue };
            match command {
                Command::Open { nonce } if is_archived => {
                    let id = new_session_id(slot, value, position, version);
                    let opened = sessions.open(nonce, id, actor, u64::MAX);
                    self.inferred.extend(opened.session);
                }
                // Infer an open session from a request, except in these cases:
                // - The cluster version doesn't support the request. The learners skipped it, so
                //   its retry must not count as a duplicate.
                // - The session was opened in a later slot than the request, according to its id.
                //   So it belongs to an earlier cluster, or to a part of the log that was lost.
                // - The session was opened after the archive's end. Applying that slot opens it.
                Command::Call(call)
                    if call.session.slot <= self.end.min(slot) && call.operation.is_supported_at(version) =>
                {
                    if self.inferred.insert(call.session) && sessions.get(call.session).is_none() {
                        let (nonce, replies) = (wire::hash_of(&call.session), ReplyCache::default());
                        let actor = actor.map(|actor| Arc::new(actor.owned()));
                        sessions.set(
                            call.session,
                            Session { nonce, actor, renewed: self.end, lowest: 1, replies },
                        );
                    }

                    // The code below repeats the request's effect on sessions and leases. Only
                    // archived slots need that, because the caller applies the later slots in full.
                    let Some(mut session) = sessions.get_mut(call.session).filter(|_| is_archived) else {
                        continue;
                    };
                    if session.deduplicate(slot, call.sequence, call.lowest, window) != Dedup::New {
                        continue;
                    }
                    // No client reads this reply. It is cached only so that a retry counts as a
                    // duplicate.
                    session.cache_reply(call.sequence, CachedReply { slot, outcome: Outcome::Granted });
                    drop(session);

                    if let Operation::Renew { leases: renewed } = call.operation {
                        decode_lease_ids(renewed).for_each(|lease| _ = leases.renew(lease, slot));
                    } else if let Operation::Grant { lease, .. } = call.operation {
                        leases.renew(lease, slot);
                    } else if call.operation == Operation::Close {
                        sessions.end(call.session);
                    }
                }
                Command::Expire { session, renewed } if is_archived => _ = sessions.expire(session, renewed),
                Command::Lapse { lease, renewed }
                    if !is_archived && leases.get(lease).is_some_and(|it| it.renewed == UNKNOWN_RENEWAL) =>
                {
                    leases.renew(lease, renewed.min(self.end));
                }
                Command::Call(_)
                | Command::Open { .. }
                | Command::Expire { .. }
                | Command::Lapse { .. }
                | Command::Signed { .. } => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::command::{BatchBuilder, BatchHeader, Call};

    use super::*;
    use crate::MemoryStorage;

    #[test]
    fn no_session_is_inferred_from_a_call_before_its_opening() {
        for (opened, is_inferred) in [(2, true), (3, false)] {
            let session = SessionId { slot: Slot(opened), position: 0 };
            let operation = Operation::Limit { total_bytes: 9 };
            let mut batch = BatchBuilder::default();
            batch.push(&Command::Call(Call { session, sequence: 1, lowest: 1, operation }));
            let header = BatchHeader { time_us: 1, rules: BatchVersion::V2 };
            let value = header.prepend_to(&[batch.finish().0], &mut Default::default());

            let loader = ArchiveLoader::new(MemoryStorage::default(), &BTreeMap::new());
            let mut machine =
                loader.finish(Limits::default(), (Slot(5), Revision(0)), Rights::default(), None);
            AssumedSessions::new(Slot(5)).infer(&mut machine, Slot(2), &value);
            assert_eq!(machine.sessions_and_leases().0.get(session).is_some(), is_inferred, "{session:?}");
        }
    }

    #[test]
    fn a_retry_is_a_duplicate_only_if_the_archived_call_was_not_skipped() {
        for (first, is_executed) in [(BatchVersion::V1, true), (BatchVersion::V2, false)] {
            let limit = |rules| {
                let (session, mut batch) =
                    (SessionId { slot: Slot(1), position: 0 }, BatchBuilder::default());
                let operation = Operation::Limit { total_bytes: 9 };
                batch.push(&Command::Call(Call { session, sequence: 1, lowest: 1, operation }));
                BatchHeader { time_us: 1, rules }.prepend_to(&[batch.finish().0], &mut Default::default())
            };
            let loader = ArchiveLoader::new(MemoryStorage::default(), &BTreeMap::new());
            let mut machine =
                loader.finish(Limits::default(), (Slot(2), Revision(0)), Rights::default(), None);
            let mut sessions = AssumedSessions::new(Slot(2));
            sessions.infer(&mut machine, Slot(2), &limit(first));
            sessions.infer(&mut machine, Slot(3), &limit(BatchVersion::V2));
            machine.apply(Slot(3), &limit(BatchVersion::V2));
            assert_eq!(machine.authorizer().quota_usage().is_some(), is_executed, "{first:?}");
        }
    }
}
