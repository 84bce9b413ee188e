//! Replays etcd's changes in Synod, in order. This is the phase of a live migration that follows
//! the initial copy.
//!
//! Each etcd revision becomes one *step*, and one `Follow` command carries many steps to Synod. A
//! revision may delete so many keys that the deletes don't fit into a command. Its step then uses
//! range deletes. If the keys are those of a lease that etcd has revoked, the step instead ends
//! that lease, which deletes the same keys.
//!
//! The copy is *exact* as long as each etcd revision has the same number in Synod. While it is
//! exact, each command states the revision at which it expects Synod to be. If a client has written
//! to Synod, the revision differs, and Synod rejects the command.
//!
//! The stores have then *diverged*, and the import stops. If a revision can't be replayed
//! unchanged, the follower ends with [`Inexact`], and the keys must be copied without revisions.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use anyhow::{Result, anyhow, bail, ensure};
use bytes::Bytes;
use synod_admin::text::{escape, excerpt};
use synod_client::txn::{Action, Txn};
use synod_client::{
    CallError, Client, Consistency, Failure, KeyRange, LeaseId, Limits, Refusal, Revision, Slot,
};
use synod_gateway::api::etcdserverpb::event::EventType;
use synod_gateway::api::etcdserverpb::{Event, KeyValue, RangeRequest};
use synod_gateway::convert::{etcd_revision, parse_lease_id};
use synod_protocol::command::{AdminCommand, FollowStep, check_lengths};
use synod_protocol::metamorphic::Cap;

use super::attachments::Attachments;
use super::baseline::{ADVICE, Baseline};
use super::destination::wait_for_synod;
use super::leases::{Fate, LeaseCopies, for_each};
use crate::etcd_client::EtcdClient;

/// An upper bound for the encoded size of one change, excluding its keys and its value.
pub(super) const ACTION_BYTES: usize = 32;
/// The number of bytes by which a command may exceed the cluster's maximum value size.
pub(super) const SPARE_BYTES: usize = 60 << 10;
/// Several revisions are batched into one command up to this size.
pub(super) const BATCH_BYTES: Cap<usize> = Cap::size(256 << 10, 1..=2_000);
/// Maximum number of changes in an ordinary transaction, and in each part of a revision that is
/// split. Every cluster version accepts a transaction of this size.
const MAX_CHANGES: usize = 256;

/// The error of an exact copy that can't stay exact, with the reason. Synod is unchanged since
/// [`Follower::exact_revision`].
#[derive(Debug)]
pub(super) struct Inexact(pub(super) String);

impl std::fmt::Display for Inexact {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The error that stops an import because both stores have changed.
fn diverged(reason: &str) -> anyhow::Error {
    anyhow!(
        "THE TWO STORES HAVE DIVERGED, so the import has stopped: {reason}. A lock can have a holder in each \
         store, so stop the clients of one of them. `synod-gateway compare` shows what differs\n{ADVICE}"
    )
}

/// A step that is waiting to be sent to Synod. It is one etcd revision, or a part of one.
#[derive(Debug)]
struct PlannedStep {
    step: FollowStep,
    bytes: usize,
    /// One key that the step changes, and its new value, or `None` for a delete. Reading this key
    /// shows whether the step has taken effect.
    witness: (Bytes, Option<Bytes>),
    /// If the step ends a lease: one delete for each key that the lease had in etcd. These deletes
    /// aren't sent. They only show which keys the step removes.
    deletes: Vec<Action<Bytes>>,
}

/// Converts etcd's watch events into steps, and applies those steps to Synod.
#[derive(Debug)]
pub(super) struct Follower {
    client: Client,
    /// Synod's size limits. The value limit is fetched again whenever a revision exceeds it,
    /// because it may have been raised.
    limits: Limits,
    leases: Arc<LeaseCopies>,
    /// Whether the cluster accepts `Follow` commands from this import. If not, each step is sent as
    /// an ordinary transaction or lease revocation.
    can_batch: bool,
    attachments: Attachments,
    /// Every change up to this etcd revision is either applied or in `pending`.
    revision: i64,
    pending: VecDeque<PlannedStep>,
    /// Synod's revision before the pending steps, or `None` if the copy isn't exact.
    exact: Option<Revision>,
    baseline: Baseline,
}

fn size(action: &Action<Bytes>) -> usize {
    ACTION_BYTES
        + match action {
            Action::Put { key, value, .. } => key.len() + value.len(),
            Action::Delete(keys) | Action::Read(keys) => {
                keys.first.len() + keys.end.as_ref().map_or(0, Bytes::len)
            }
            Action::Txn => 0,
        }
}

/// Returns the key of the first action, and its new value if the action is a put.
fn witness(actions: &[Action<Bytes>]) -> (Bytes, Option<Bytes>) {
    match actions.first() {
        Some(Action::Put { key, value, .. }) => (key.clone(), Some(value.clone())),
        Some(Action::Delete(keys)) => (keys.first.clone(), None),
        Some(Action::Read(_) | Action::Txn) | None => (Bytes::new(), None),
    }
}

fn leases_of(actions: &[Action<Bytes>]) -> BTreeSet<LeaseId> {
    actions
        .iter()
        .filter_map(|action| if let Action::Put { lease, .. } = action { *lease } else { None })
        .collect()
}

pub(super) fn put(kv: KeyValue) -> Action<Bytes> {
    Action::Put { key: kv.key, value: kv.value, lease: parse_lease_id(kv.lease) }
}

pub(super) fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

impl PlannedStep {
    fn change(actions: Vec<Action<Bytes>>) -> PlannedStep {
        let bytes = actions.iter().map(size).sum();
        let witness = witness(&actions);
        PlannedStep { step: FollowStep::Change(actions), bytes, witness, deletes: Vec::new() }
    }
}

impl Follower {
    /// Creates a follower for a Synod cluster that has etcd's keys as they were at `revision`.
    /// `attachments` has the leases of those keys. If the copy is exact, `exact` is Synod's
    /// revision.
    pub(super) fn new(
        client: Client,
        leases: Arc<LeaseCopies>,
        can_batch: bool,
        attachments: Attachments,
        revision: i64,
        exact: Option<Revision>,
        baseline: Baseline,
    ) -> Follower {
        Follower {
            limits: client.cluster().limits,
            client,
            leases,
            can_batch,
            attachments,
            revision,
            pending: VecDeque::new(),
            exact,
            baseline,
        }
    }

    /// Returns the baseline, which records what the import has written, and leaves an empty
    /// baseline behind.
    pub(super) fn take_baseline(&mut self) -> Baseline {
        std::mem::take(&mut self.baseline)
    }

    pub(super) fn revision(&self) -> i64 {
        self.revision
    }

    /// The number of keys that etcd had in the imported range at [`Follower::revision`].
    pub(super) fn key_count(&self) -> u64 {
        self.attachments.key_count()
    }

    pub(super) fn is_exact(&self) -> bool {
        self.exact.is_some()
    }

    /// Synod's revision after the applied steps, if the copy is still exact.
    pub(super) fn exact_revision(&self) -> Option<Revision> {
        self.exact
    }

    /// Sends the pending steps, and then checks the leases that were copied to Synod. Fails if a
    /// lease has expired in Synod and lost its keys. Ends each lease that has no keys and has
    /// already ended in etcd.
    pub(super) async fn settle_leases(&mut self, source: &EtcdClient) -> Result<()> {
        self.flush(source).await?;
        self.leases.check_lapsed(|lease| self.attachments.keys_of(lease)).await?;
        self.leases.end_unused(|lease| self.attachments.has_keys(lease)).await
    }

    /// Fails if Synod has another number of keys in the range than etcd. An exact copy notices a
    /// client's write by Synod's revision, but any other copy sees only the keys that etcd changes.
    pub(super) async fn check_count(&self, keys: &KeyRange) -> Result<()> {
        // Without `Follow`, the keys of an expired lease stay in Synod for a while.
        if self.is_exact() || !self.can_batch {
            return Ok(());
        }
        let at_synod = self.client.list(keys.clone()).count().await?;
        let at_etcd = self.key_count();
        ensure!(at_synod == at_etcd, diverged(&format!("Synod has {at_synod} keys, and etcd has {at_etcd}")));
        Ok(())
    }

    /// Applies `events`, which must consist of complete revisions. After an error, the caller must
    /// resume with the events after [`Follower::revision`].
    pub(super) async fn apply(&mut self, source: &EtcdClient, events: Vec<Event>) -> Result<()> {
        let lease_ids = events.iter().filter_map(|event| parse_lease_id(event.kv.as_ref()?.lease));
        let lease_ids = BTreeSet::from_iter(lease_ids);
        self.leases.refresh_known(source, &lease_ids).await?;
        self.leases.ensure(source, lease_ids).await?;

        for same in events.chunk_by(|one, other| revision_of(one) == revision_of(other)) {
            let revision = revision_of(&same[0]);
            if revision != self.revision + 1 && self.is_exact() {
                self.flush(source).await?;
                bail!(Inexact(format!("etcd has skipped from revision {} to {revision}", self.revision)));
            }

            let action = |event: &Event| {
                let kv = event.kv.clone()?;
                Some(if event.r#type() == EventType::Put {
                    put(kv)
                } else {
                    Action::Delete(KeyRange::one(kv.key))
                })
            };
            let actions = self
                .drop_rejected_changes(source, revision, same.iter().filter_map(action).collect())
                .await?;
            self.plan(source, revision, actions).await?;
            self.attachments.count(same);
            self.revision = revision;
        }

        self.flush(source).await
    }

    /// Returns the changes of one revision, without those that Synod would reject:
    ///
    /// - If a key changes more than once, only its last change is kept.
    /// - A put that exceeds Synod's size limits is dropped. If the key is still too large in etcd's
    ///   current state, this function fails instead.
    ///
    /// An exact copy can drop no change, and fails instead.
    ///
    /// If etcd has granted a lease ID again with a different TTL, this function also recreates that
    /// lease in Synod.
    async fn drop_rejected_changes(
        &mut self,
        source: &EtcdClient,
        revision: i64,
        actions: Vec<Action<Bytes>>,
    ) -> Result<Vec<Action<Bytes>>> {
        for lease in leases_of(&actions) {
            if !self.attachments.has_keys(lease) && self.leases.is_outdated(lease).await {
                self.flush(source).await?;
                self.leases.revoke(lease).await?;
                self.leases.ensure(source, [lease]).await?;
            }
        }

        if actions.iter().map(size).sum::<usize>() as u64 > self.limits.value_bytes {
            self.limits.value_bytes = self.client.value_limit().await?;
        }

        let limits = self.limits;
        let mut seen = BTreeSet::new();
        let mut kept = Vec::new();
        let mut reason = None;

        // Iterate backwards, so that the last change of each key is the one that is kept.
        for action in actions.into_iter().rev() {
            let (key, value) = witness(std::slice::from_ref(&action));
            let name = || excerpt(&escape(&key));
            if !seen.insert(key.clone()) {
                reason = Some(format!("revision {revision} changes {} twice", name()));
            } else if let Some(Err(refusal)) = value.map(|value| check_lengths(&limits, &key, &value)) {
                let current = source.range(&KeyRange::one(key.clone()), RangeRequest::default()).await?;
                ensure!(
                    current.kvs.iter().all(|kv| check_lengths(&limits, &kv.key, &kv.value).is_ok()),
                    "can't import {}: {refusal}\nhint: raise the limit and run the import again with \
                     --resume, or import into a new cluster with higher [limits]. You can also change or \
                     delete the key in etcd and use --resume --without-revisions",
                    name()
                );
                reason = Some(format!(
                    "in revision {revision}, the write to {} exceeds Synod's size limits",
                    name()
                ));
            } else {
                kept.push(action);
            }
        }

        if let Some(reason) = reason
            && self.is_exact()
        {
            self.flush(source).await?;
            bail!(Inexact(reason));
        }
        kept.reverse();
        Ok(kept)
    }

    /// The maximum size of one command.
    fn max_bytes(&self) -> usize {
        usize::try_from(self.limits.value_bytes).unwrap_or(usize::MAX).saturating_add(SPARE_BYTES)
    }

    /// Whether these actions fit into one command.
    fn fits(&self, actions: &[Action<Bytes>]) -> bool {
        (self.can_batch || actions.len() <= MAX_CHANGES)
            && actions.iter().map(size).sum::<usize>() <= self.max_bytes()
    }

    /// Converts one revision into steps, and appends them to `pending`. If this fails, no step of
    /// the revision has been appended.
    async fn plan(&mut self, source: &EtcdClient, revision: i64, actions: Vec<Action<Bytes>>) -> Result<()> {
        let fits = self.fits(&actions);

        // If the revision deletes exactly the keys of one lease, that lease may have ended in etcd.
        // Unless Synod had the lease before the import:
        //
        // - If the lease has expired, don't replay the deletes. A client may be renewing the lease
        //   in Synod, and its keys must then stay. So send a step that ends the lease only if no
        //   client has renewed it. That step needs the `Follow` command. If `can_batch` is false,
        //   just let the lease expire in Synod.
        // - If the lease was revoked, replay the deletes. If they don't fit into one command, end
        //   the lease instead, which deletes the same keys.
        if let Some(lease) = self.attachments.emptied_by(&actions) {
            let end = |unless_renewed_since| PlannedStep {
                step: FollowStep::End { lease, unless_renewed_since },
                bytes: ACTION_BYTES,
                witness: witness(&actions),
                deletes: actions.clone(),
            };
            let planned = match self.leases.fate(source, lease, !fits).await? {
                Fate::Revoked if !fits && self.leases.is_own(lease) => Some(end(None)),
                Fate::Lives(_) | Fate::Revoked => None,
                Fate::Expired if !self.leases.is_own(lease) => None,
                Fate::Expired if self.can_batch => Some(end(Some(Slot::ZERO))),
                Fate::Expired => {
                    ensure!(!self.leases.is_held(lease).await, expired_but_held(lease));
                    self.leases.release(lease).await;
                    self.attachments.apply(&actions);
                    return Ok(());
                }
            };
            if let Some(planned) = planned {
                self.attachments.apply(&actions);
                self.pending.push_back(planned);
                return Ok(());
            }
        }

        let steps = if fits {
            vec![PlannedStep::change(actions.clone())]
        } else if self.is_exact() {
            // The revision may fit once its deletes are merged into ranges. The merge reads Synod's
            // keys, so first send all earlier revisions.
            self.flush(source).await?;
            let ranges = self.merge_deletes_into_ranges(&actions).await?;
            ensure!(
                self.fits(&ranges),
                Inexact(format!("revision {revision} exceeds Synod's limits for one transaction"))
            );
            vec![PlannedStep::change(ranges)]
        } else {
            self.split_into_steps(actions.clone())
        };
        self.attachments.apply(&actions);
        self.pending.extend(steps);
        Ok(())
    }

    /// Splits the changes of one revision into several steps, each of which fits into a command.
    fn split_into_steps(&self, actions: Vec<Action<Bytes>>) -> Vec<PlannedStep> {
        let (mut parts, mut bytes): (Vec<Vec<Action<Bytes>>>, _) = (Vec::new(), 0);
        for action in actions {
            bytes += size(&action);
            match parts.last_mut().filter(|part| part.len() < MAX_CHANGES && bytes <= self.max_bytes()) {
                Some(part) => part.push(action),
                None => {
                    bytes = size(&action);
                    parts.push(vec![action]);
                }
            }
        }
        parts.into_iter().map(PlannedStep::change).collect()
    }

    /// Returns the same changes, with each run of deleted keys replaced by one range delete.
    ///
    /// Synod must have exactly the keys that etcd had before these changes. A run of deletes
    /// becomes a range if that range contains no other key of Synod, and no key that these changes
    /// put. Otherwise the run is halved, and each half is tried in turn.
    ///
    /// For example, suppose that Synod has the keys `a` to `e`, and all but `c` are deleted. The
    /// result is one range from `a` to `b`, and one from `d` to `e`.
    async fn merge_deletes_into_ranges(&self, actions: &[Action<Bytes>]) -> Result<Vec<Action<Bytes>>> {
        let mut result = Vec::new();
        for same_kind in actions.chunk_by(|one, other| match (one, other) {
            (Action::Delete(one), Action::Delete(other)) => one.first < other.first,
            _ => false,
        }) {
            let mut stretches = vec![same_kind];
            while let Some(stretch) = stretches.pop() {
                let [Action::Delete(first), .., Action::Delete(last)] = stretch else {
                    result.extend_from_slice(stretch);
                    continue;
                };

                let keys = KeyRange { first: first.first.clone(), end: last.end.clone() };
                let is_put =
                    |action: &Action<Bytes>| matches!(action, Action::Put { key, .. } if keys.contains(key));
                let count = self.client.list(keys.clone()).count().await?;
                if count == stretch.len() as u64 && !actions.iter().any(is_put) {
                    result.push(Action::Delete(keys));
                } else {
                    let (lower, upper) = stretch.split_at(stretch.len() / 2);
                    stretches.extend([upper, lower]);
                }

                if result.len() * ACTION_BYTES > self.max_bytes() {
                    return Ok(actions.into());
                }
            }
        }
        Ok(result)
    }

    /// Sends all pending steps.
    async fn flush(&mut self, source: &EtcdClient) -> Result<()> {
        while !self.pending.is_empty() {
            let count = self.batch_length();
            if !self.is_exact() && !self.baseline.is_waived() {
                self.check_steps(count).await?;
            }

            match self.send(count).await {
                Ok(taken) => self.on_taken(taken).await,
                Err(CallError::Failed(Failure::Refused(refusal))) => self.on_refused(source, refusal).await?,
                Err(error) if error.is_unknown() || error.is_retryable() => {
                    wait_for_synod(&self.client).await;
                    self.resolve_unknown_outcome(count).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Checks the first `count` pending steps against the writes of Synod's clients. Fails if a
    /// step would delete or overwrite a client's change.
    async fn check_steps(&self, count: usize) -> Result<()> {
        let mut deleted = BTreeSet::new();
        // Collect the puts of these steps. An earlier attempt to send the steps may have taken
        // effect. So if Synod already has the value of such a put, the value doesn't count as a
        // client's write.
        let mut puts = BTreeSet::new();
        for planned in self.pending.iter().take(count) {
            let actions = match &planned.step {
                FollowStep::Change(actions) => actions,
                FollowStep::End { lease, unless_renewed_since: Some(_) }
                    if self.leases.is_held(*lease).await =>
                {
                    continue;
                }
                FollowStep::End { lease, .. } => {
                    let mut attached = self.client.list(KeyRange::all()).attached_to(*lease);
                    while let Some(found) = attached.next().await? {
                        deleted.insert(found.key);
                    }
                    &planned.deletes
                }
            };
            for action in actions {
                match action {
                    Action::Put { key, value, lease } => drop(puts.insert((key, value, *lease))),
                    Action::Delete(keys) => drop(deleted.insert(keys.first.clone())),
                    Action::Read(_) | Action::Txn => {}
                }
            }
        }

        let replaced = puts.iter().map(|put| put.0);
        let keys = BTreeSet::from_iter(deleted.iter().chain(replaced).cloned());
        let (puts, deleted, client, baseline) = (&puts, &deleted, &self.client, &self.baseline);
        let check = |key: Bytes| async move {
            let is_foreign = match client.record(key.clone(), Consistency::Linearizable).await?.value.record {
                None => baseline.must_exist(&key) && !deleted.contains(&key),
                Some(record) if puts.contains(&(&key, &record.value, record.lease)) => false,
                Some(record) => {
                    let found = synod_client::KeyValue { key: key.clone(), record };
                    if deleted.contains(&key) {
                        baseline.check_record(&found)?;
                    }
                    !baseline.is_own(&found)
                }
            };
            Ok(is_foreign.then_some(key))
        };

        if let Some(key) = for_each(Vec::from_iter(keys), check).await?.iter().flatten().next() {
            let key = excerpt(&escape(key));
            return Err(diverged(&format!(
                "a client has changed {key} at Synod, or its lease has ended there"
            )));
        }
        Ok(())
    }

    /// The number of pending steps that the next command carries.
    fn batch_length(&self) -> usize {
        let mut bytes = 0;
        let has_space = |planned: &&PlannedStep| {
            bytes += planned.bytes;
            self.can_batch && bytes <= BATCH_BYTES.get().min(self.max_bytes())
        };
        self.pending.iter().take_while(has_space).count().max(1)
    }

    /// Sends the first `count` pending steps. Returns how many of them have taken effect.
    async fn send(&self, count: usize) -> Result<usize, CallError> {
        let mut steps = self.pending.iter().take(count).map(|planned| planned.step.clone());
        if self.can_batch {
            let command = AdminCommand::Follow { after: self.exact, steps: steps.collect() };
            return Ok(count.min(self.leases.follow(command).await? as usize));
        }
        match steps.next() {
            Some(FollowStep::Change(actions)) => {
                _ = self.client.txn(actions.into_iter().fold(Txn::new(), Txn::then)).await?
            }
            Some(FollowStep::End { lease, .. }) => _ = self.client.revoke(lease).await?,
            None => {}
        }
        Ok(1)
    }

    /// Removes the first `count` pending steps, which Synod has applied, and records their effects.
    async fn on_taken(&mut self, count: usize) {
        self.exact = self.exact.map(|before| Revision(before.0 + count as u64));
        for planned in Vec::from_iter(self.pending.drain(..count)) {
            planned.deletes.iter().for_each(|action| self.baseline.on_taken(action));
            match planned.step {
                FollowStep::End { lease, .. } => self.leases.release(lease).await,
                FollowStep::Change(_) if self.is_exact() => {}
                FollowStep::Change(actions) => {
                    actions.iter().for_each(|action| self.baseline.on_taken(action))
                }
            }
        }
    }

    /// Handles Synod's rejection of the first pending step. Returns an error unless the step can be
    /// retried or skipped.
    async fn on_refused(&mut self, source: &EtcdClient, refusal: Refusal) -> Result<()> {
        match (refusal, &self.pending[0].step) {
            (Refusal::NotEmpty { .. }, _) => {
                return Err(diverged(&format!(
                    "after revision {}, a client has written to Synod, or a lease has ended there",
                    etcd_revision(self.exact.unwrap_or_default())
                )));
            }
            (Refusal::NoSession | Refusal::OutsideWindow, _) => {}
            (Refusal::NoLease, FollowStep::Change(actions)) => {
                let leases = leases_of(actions);
                for lease in &leases {
                    self.leases.on_gone(*lease).await;
                }
                self.leases.ensure(source, leases).await?;
            }
            (Refusal::LeaseExists, &FollowStep::End { lease, .. }) => return Err(expired_but_held(lease)),
            (Refusal::NoLease, &FollowStep::End { lease, .. }) => {
                ensure!(
                    !self.is_exact(),
                    Inexact(format!("lease {lease} has ended at Synod before it did at etcd"))
                );
                self.pending.pop_front();
                self.leases.release(lease).await;
            }
            _ => {
                let key = excerpt(&escape(&self.pending[0].witness.0));
                return Err(anyhow!(
                    "Synod refused a change to {key}: {refusal}\nhint: fix the cause, and run the import \
                     again with --resume"
                ));
            }
        }
        Ok(())
    }

    /// Finds out whether the last command, which had `count` steps, took effect although its
    /// outcome was unknown. If so, removes those steps from `pending`.
    ///
    /// Only an exact copy needs this check. Synod would reject the repeated command, because its
    /// revision has advanced, and the copy would then count as diverged. If the copy isn't exact,
    /// the steps are simply sent again.
    async fn resolve_unknown_outcome(&mut self, count: usize) {
        let Some(before) = self.exact else { return };
        let (key, value) = self.pending[count - 1].witness.clone();
        let found = loop {
            match self.client.record(key.clone(), Consistency::Linearizable).await {
                Ok(found) => break found.value,
                Err(_) => wait_for_synod(&self.client).await,
            }
        };

        let after = Revision(before.0 + count as u64);
        let is_own = found.record.map(|record| (record.value, record.stamp.modified))
            == value.map(|value| (value, after));
        if found.revision == after && is_own {
            self.on_taken(count).await;
        }
    }
}

fn expired_but_held(lease: LeaseId) -> anyhow::Error {
    diverged(&format!(
        "lease {lease} has expired at etcd, but its holder renews it at Synod, where its keys stay"
    ))
}
