//! The survey: a check that runs before an import copies etcd's keys again, for example when it is
//! resumed. It makes sure that the copy wouldn't undo a write that a client has made in Synod.
//!
//! A *record* is a key's value, lease and revisions. Synod's record doesn't show whether a client
//! or an earlier import wrote it. It isn't even certain that the earlier import read from the same
//! etcd, because an etcd that was set up again may have its old cluster ID. So for each key that
//! differs between the stores, the survey looks for evidence in etcd's history:
//!
//! - The import may delete a record in Synod only if etcd had the same value at the same revision.
//! - It may replace a record under the same condition, or if the record dates from the earlier
//!   import's initial copy. If that import didn't preserve revisions, it is enough that etcd had
//!   the value at any revision.
//! - It may recreate a key that was deleted in Synod only if etcd deleted the key too, and created
//!   it again later.
//! - It may also recreate a key whose lease has ended in Synod, as leases do while no import runs.
//!   If a client has released that key instead, it reappears only until its lease expires in etcd.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use synod_admin::text::{escape, excerpt};
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, LeaseId, Revision};
use synod_gateway::api::etcdserverpb::event::EventType;
use synod_gateway::api::etcdserverpb::{KeyValue, WatchCreateRequest};
use synod_gateway::convert::{etcd_revision, parse_lease_id, parse_revision};
use tokio::time::timeout;

use super::baseline::{ADVICE, Baseline, content, fingerprint};
use super::leases::for_each;
use super::source::{self, Page, Pages};
use crate::etcd_client::{EtcdClient, etcd_key_range};

/// If a watch is silent for this long, it is assumed to have delivered all of etcd's history.
const HISTORY_IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// An import that can't preserve etcd's revision numbers first tries to raise Synod's revision to a
/// billion above etcd's. If a Synod revision exceeds etcd's by at least this gap, it is assumed to
/// have been raised in that way.
const RAISED_REVISION_GAP: i64 = 500_000_000;

/// A change that copying the keys would make, and that might undo a client's write. Each `value` is
/// a hash of the value and the lease of Synod's record: see [`content`].
enum Conflict {
    /// The key has a different value in etcd. `revision` is the record's revision, if Synod and
    /// etcd number their revisions alike.
    Replace { value: u64, revision: Option<i64> },
    /// The key exists only in Synod.
    Delete { value: u64, revision: i64 },
    /// The key exists only in etcd, but Synod may have had it, and a client may have deleted it.
    /// `value` is the key's last value in Synod. The conflict is resolved if etcd's history shows a
    /// delete of that value. With `None`, the conflict can't be resolved.
    Recreate { value: Option<u64> },
}

/// The last value, lease and revision of a key that was deleted in Synod.
struct Deleted {
    value: u64,
    lease: Option<LeaseId>,
    revision: i64,
}

fn content_of(kv: &KeyValue) -> u64 {
    content(&kv.value, parse_lease_id(kv.lease))
}

/// Fails if copying the keys would change a record that a client may have written.
///
/// `baseline` lists the records that are known to come from an import. This function adds each
/// record that turns out to have been copied from etcd.
pub(super) async fn check(
    client: &Client,
    source: &EtcdClient,
    keys: &KeyRange,
    baseline: &mut Baseline,
) -> Result<()> {
    let revision = source::header(source, keys, 0).await?.revision;
    let mut conflicts = find_conflicts(client, source, keys, revision, baseline).await?;
    if !conflicts.is_empty() {
        resolve_from_etcd_history(source, keys, revision, &mut conflicts, baseline).await?;
    }

    let Some(example) = conflicts.keys().next() else { return Ok(()) };
    let deleted = conflicts.values().filter(|conflict| matches!(conflict, Conflict::Delete { .. })).count();
    bail!(
        "the import would delete {deleted} keys and overwrite {} that clients may have changed or deleted \
         at Synod, such as {}; nothing was changed. `synod-gateway compare --without-revisions` lists the \
         differences\n{ADVICE}",
        conflicts.len() - deleted,
        excerpt(&escape(example))
    )
}

/// Fails if keys in Synod are attached to a lease that doesn't exist in etcd. The import would
/// delete those keys, but the lease's holder may have switched to Synod and may still be using
/// them.
pub(super) async fn check_leases(client: &Client, source: &EtcdClient, keys: &KeyRange) -> Result<()> {
    let in_etcd = source::leases(source).await?;
    let ended = Vec::from_iter(
        client.leases().await?.iter().map(|info| info.lease).filter(|lease| !in_etcd.contains(lease)),
    );
    let first_key = |lease| async move {
        let first = client.list(keys.clone()).attached_to(lease).limit(1).next().await?;
        Ok(first.map(|found| found.key))
    };
    let held = Vec::from_iter(for_each(ended, first_key).await?.into_iter().flatten());
    let Some(example) = held.first() else { return Ok(()) };
    bail!(
        "the import would delete the keys of {} leases that have ended at etcd but that clients may still \
         hold at Synod, such as {}; nothing was changed. Once such a lease expires at Synod, etcd's \
         revisions can't be preserved\n{ADVICE}",
        held.len(),
        excerpt(&escape(example))
    )
}

/// Compares Synod with etcd at etcd's revision `last`.
async fn find_conflicts(
    client: &Client,
    source: &EtcdClient,
    keys: &KeyRange,
    last: i64,
    baseline: &mut Baseline,
) -> Result<BTreeMap<Bytes, Conflict>> {
    let first_copy = baseline.first_copy();
    let (deleted, compacted) = deleted_at_synod(client, keys).await?;
    // Converts one of Synod's revisions into etcd's, if the two stores number their revisions
    // alike.
    let as_etcd_revision =
        |revision: i64| (first_copy > 0 && revision < last + RAISED_REVISION_GAP).then_some(revision);

    let mut pages = Pages::new(keys, last);
    let mut conflicts = BTreeMap::new();
    while let Some(Page { keys, kvs, .. }) = pages.next(source).await? {
        let mut in_etcd = BTreeMap::from_iter(kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        let mut local = client.list(keys);
        while let Some(found) = local.next().await? {
            let value = content(&found.record.value, found.record.lease);
            let [created, revision] =
                [found.record.stamp.created, found.record.stamp.modified].map(etcd_revision);

            // Synod's record dates from the initial copy if all of the following hold:
            //
            // - The key has the same create revision in both stores.
            // - Synod's record is no newer than the initial copy.
            // - etcd has changed the key after the initial copy.
            let is_of_first_copy = |kv: &KeyValue| {
                kv.create_revision == created && (revision..kv.mod_revision).contains(&first_copy)
            };

            match in_etcd.remove(&found.key) {
                _ if baseline.is_own(&found) => {}
                Some(kv) if content_of(&kv) == value || is_of_first_copy(&kv) => {
                    baseline.claim(&found.key, &found.record.value, found.record.lease)
                }
                Some(_) => {
                    conflicts
                        .insert(found.key, Conflict::Replace { value, revision: as_etcd_revision(revision) });
                }
                None => drop(conflicts.insert(found.key, Conflict::Delete { value, revision })),
            }
        }

        // The remaining keys of the page exist only in etcd. Check whether a client may have
        // deleted them in Synod.
        for kv in in_etcd.values().filter(|kv| baseline.may_have_copied(&kv.key)) {
            let key = Bytes::copy_from_slice(&kv.key);
            let deleted = deleted.get(&fingerprint(&kv.key));
            // If Synod ever had the key, it last modified the key at or before this revision.
            let had_until = as_etcd_revision(deleted.map_or(compacted, |it| it.revision));
            let lease = deleted.map_or(parse_lease_id(kv.lease), |it| it.lease);

            // A key that etcd created after the initial copy, and after `had_until`, is new to
            // Synod and can be copied safely.
            let is_later = kv.create_revision > first_copy;
            if is_later && had_until.map_or(deleted.is_none() && compacted == 0, |it| it < kv.create_revision)
            {
                continue;
            }

            // A lease that was copied to Synod expires there while no import renews it. So if the
            // key's lease is gone, the key may have been deleted without any client's action.
            let has_expired = lease.is_some_and(|lease| !baseline.had_lease(lease));
            if !has_expired {
                // Synod has deleted the key, or may have. If etcd deleted the same value, Synod's
                // delete may be just a copy of etcd's. But etcd may have written that value again
                // later. The import may then have copied it, and a client may have deleted it. To
                // rule that out, require that etcd's key is unchanged since it was last created,
                // and has a different value.
                let is_earlier =
                    |value: &u64| had_until.is_none() && kv.version == 1 && *value != content_of(kv);
                let value = deleted.map(|it| it.value).filter(is_earlier);
                conflicts.insert(key, Conflict::Recreate { value });
            }
        }
    }

    Ok(conflicts)
}

/// Reads Synod's history. Returns the last record of each deleted key, by the hash of the key. Also
/// returns the revision up to which the history is compacted, or 0.
async fn deleted_at_synod(client: &Client, keys: &KeyRange) -> Result<(HashMap<u64, Deleted>, i64)> {
    let last = client.record("", Consistency::Linearizable).await?.value.revision;
    let mut reached = Revision::ZERO;
    let mut changes = client.watch(keys.clone()).after(reached);
    let mut deleted = HashMap::new();
    let mut compacted = 0;

    while reached < last {
        match changes.next_batch(true).await {
            Err(CallError::Failed(Failure::Compacted { oldest })) if oldest > reached => {
                (reached, compacted) = (oldest, etcd_revision(oldest));
                changes = client.watch(keys.clone()).after(reached);
            }
            events => {
                let deletes = events?.into_iter().filter(|event| event.after.is_none());
                for (key, record) in deletes.filter_map(|event| Some((event.key, event.before?))) {
                    let (value, lease) = (content(&record.value, record.lease), record.lease);
                    let revision = etcd_revision(record.stamp.modified);
                    deleted.insert(fingerprint(&key), Deleted { value, lease, revision });
                }
                reached = changes.cursor().unwrap_or_default().revision;
            }
        }
    }

    // An import that raises the revision also compacts the history. If the range was empty then, no
    // key had been copied yet, so the history lacks no delete.
    if compacted > 0 {
        let oldest = parse_revision(compacted).unwrap_or_default();
        if client.list(keys.clone()).at(oldest).limit(1).count().await? == 0 {
            compacted = 0;
        }
    }
    Ok((deleted, compacted))
}

/// Reads etcd's history up to the revision `last`. If a conflicting record turns out to be an
/// earlier value from etcd, removes the conflict, and adds the record to `baseline` as the import's
/// own.
async fn resolve_from_etcd_history(
    source: &EtcdClient,
    keys: &KeyRange,
    last: i64,
    conflicts: &mut BTreeMap<Bytes, Conflict>,
    baseline: &mut Baseline,
) -> Result<()> {
    let mut reached = oldest_revision(source, keys, baseline.first_copy().min(last).max(1), last).await?;
    let (key, range_end) = etcd_key_range(keys);
    let request = WatchCreateRequest {
        key,
        range_end,
        start_revision: reached + 1,
        prev_kv: true,
        ..Default::default()
    };
    let mut changes = source.watch(request).await?;

    while reached < last
        && !conflicts.is_empty()
        && let Ok(response) = timeout(HISTORY_IDLE_TIMEOUT, changes.next()).await
        && let Some(response) = response?
    {
        for (kind, after, before) in
            response.events.into_iter().filter_map(|event| Some((event.r#type(), event.kv?, event.prev_kv)))
        {
            // `reached` is the last revision that has arrived completely. After a fragment, more
            // events of the same revision may follow.
            reached = after.mod_revision - i64::from(response.fragment);
            let Some(before) = before else { continue };
            let was_copied = match conflicts.get(&before.key) {
                Some(Conflict::Replace { value, revision }) => {
                    *value == content_of(&before) && revision.is_none_or(|it| it == before.mod_revision)
                }
                Some(Conflict::Delete { value, revision }) => {
                    *value == content_of(&before) && *revision == before.mod_revision
                }
                Some(Conflict::Recreate { value }) => {
                    kind == EventType::Delete && *value == Some(content_of(&before))
                }
                None => false,
            };
            if was_copied {
                conflicts.remove(&before.key);
                baseline.claim(&before.key, &before.value, parse_lease_id(before.lease));
            }
        }
    }
    Ok(())
}

/// Finds by bisection the first revision from `low` on that etcd hasn't compacted. etcd must have
/// the revision `high`.
async fn oldest_revision(source: &EtcdClient, keys: &KeyRange, mut low: i64, mut high: i64) -> Result<i64> {
    while low < high {
        let middle = low.midpoint(high);
        match source::header(source, keys, middle).await {
            Ok(_) => high = middle,
            Err(error) if source::is_compacted(&error) => low = middle + 1,
            Err(error) => return Err(error),
        }
    }
    Ok(high)
}
