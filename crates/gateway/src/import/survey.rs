//! Before a resumed import changes anything: would it undo what a client has written at Synod?
//!
//! Nothing in a record says who wrote it, and an etcd that was set up anew may have the old id. So
//! a record may be deleted only if etcd's history has that value at the very same revision. It may
//! also be replaced if the first copy had it; and in a copy without revisions, if etcd has had that
//! value at all. A key mustn't come back that Synod's history shows as deleted.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, Revision};
use synod_operator::text::{escape, excerpt};
use tokio::time::timeout;

use super::baseline::{ADVICE, Baseline, fingerprint};
use super::leases::for_each;
use super::source::{self, Page, Pages};
use crate::api::etcdserverpb::{KeyValue, WatchCreateRequest};
use crate::convert::etcd_revision;
use crate::etcd_client::{EtcdClient, etcd_key_range};

/// A watch that is silent for this long has delivered its history.
const SILENCE: Duration = Duration::from_secs(2);
/// Synod's revision is this far above etcd's only if a copy has raised it.
const RAISED_BY: i64 = 500_000_000;

/// What a copy would do to a key that a client may have changed. Values are given by their hashes.
enum Doubt {
    Replace {
        value: u64,
        revision: Option<i64>,
    },
    Delete {
        value: u64,
        revision: i64,
    },
    /// It was copied, and has been deleted at Synod.
    Revive,
}

/// Fails unless all that a copy would change is the import's own. `baseline` learns what is.
pub(super) async fn check(
    client: &Client,
    source: &EtcdClient,
    keys: &KeyRange,
    baseline: &mut Baseline,
) -> Result<()> {
    let revision = source::header(source, keys, 0).await?.revision;
    let mut doubts = find_doubts(client, source, keys, revision, baseline).await?;
    if !doubts.is_empty() {
        consult_history(source, keys, revision, &mut doubts, baseline).await?;
    }
    let Some(example) = doubts.keys().next() else { return Ok(()) };
    let deleted = doubts.values().filter(|doubt| matches!(doubt, Doubt::Delete { .. })).count();
    bail!(
        "the copy would delete {deleted} keys and overwrite {} that clients may have changed at Synod, such as {}; nothing was \
         changed, and `synod-gateway compare --without-revisions` lists what differs. {ADVICE}",
        doubts.len() - deleted,
        excerpt(&escape(example))
    )
}

/// Fails if keys at Synod have a lease that etcd doesn't have: its holder may have moved.
pub(super) async fn check_leases(client: &Client, source: &EtcdClient, keys: &KeyRange) -> Result<()> {
    let theirs = source::leases(source).await?;
    let ended = Vec::from_iter(
        client.leases().await?.iter().map(|info| info.lease).filter(|lease| !theirs.contains(lease)),
    );
    let first_key = |lease| async move {
        let first = client.list(keys.clone()).attached_to(lease).limit(1).next().await?;
        Ok(first.map(|found| found.key))
    };
    let held = Vec::from_iter(for_each(ended, first_key).await?.into_iter().flatten());
    let Some(example) = held.first() else { return Ok(()) };
    bail!(
        "the copy would delete the keys of {} leases that have ended at etcd, and that clients may hold at Synod, such as {}; nothing was \
         changed. Once one expires at Synod, the copy loses etcd's revisions. {ADVICE}",
        held.len(),
        excerpt(&escape(example))
    )
}

/// Compares Synod with etcd at its revision `last`.
async fn find_doubts(
    client: &Client,
    source: &EtcdClient,
    keys: &KeyRange,
    last: i64,
    baseline: &mut Baseline,
) -> Result<BTreeMap<Bytes, Doubt>> {
    let first_copy = baseline.first_copy();
    let deleted = deleted_at_synod(client, keys).await?;
    let mut pages = Pages::new(keys, last);
    let mut doubts = BTreeMap::new();
    while let Some(Page { keys, kvs, .. }) = pages.next(source).await? {
        let mut theirs = BTreeMap::from_iter(kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        let mut local = client.list(keys);
        while let Some(found) = local.next().await? {
            let value = fingerprint(&found.record.value);
            let [created, revision] =
                [found.record.stamp.created, found.record.stamp.modified].map(etcd_revision);
            let is_of_first_copy = |kv: &KeyValue| {
                kv.create_revision == created && (revision..kv.mod_revision).contains(&first_copy)
            };
            match theirs.remove(&found.key) {
                _ if baseline.is_own(&found) => {}
                Some(kv) if kv.value == found.record.value || is_of_first_copy(&kv) => {
                    baseline.claim(&found.key, &found.record.value)
                }
                Some(_) => {
                    let revision = (first_copy > 0 && revision < last + RAISED_BY).then_some(revision);
                    doubts.insert(found.key, Doubt::Replace { value, revision });
                }
                None => drop(doubts.insert(found.key, Doubt::Delete { value, revision })),
            }
        }
        // The copy of a lease expires while no import runs.
        theirs.retain(|key, kv| {
            kv.lease == 0
                && (kv.mod_revision <= first_copy
                    || deleted.get(&fingerprint(key)) == Some(&fingerprint(&kv.value)))
        });
        doubts.extend(theirs.keys().map(|key| (Bytes::copy_from_slice(key), Doubt::Revive)));
    }
    Ok(doubts)
}

/// The hashes of the keys that Synod's history shows as deleted, and of their last values.
async fn deleted_at_synod(client: &Client, keys: &KeyRange) -> Result<HashMap<u64, u64>> {
    let last = client.record("", Consistency::Linearizable).await?.value.revision;
    let mut reached = Revision::ZERO;
    let mut changes = client.watch(keys.clone()).after(reached);
    let mut deleted = HashMap::new();
    while reached < last {
        match changes.next_batch(true).await {
            Err(CallError::Failed(Failure::Compacted { oldest })) if oldest > reached => {
                reached = oldest;
                changes = client.watch(keys.clone()).after(reached);
            }
            events => {
                let deletes = events?.into_iter().filter(|event| event.after.is_none());
                deleted.extend(
                    deletes.filter_map(|it| Some((fingerprint(&it.key), fingerprint(&it.before?.value)))),
                );
                reached = changes.cursor().unwrap_or_default().revision;
            }
        }
    }
    Ok(deleted)
}

/// Removes the doubts about records that etcd has replaced or deleted up to the revision `last`.
async fn consult_history(
    source: &EtcdClient,
    keys: &KeyRange,
    last: i64,
    doubts: &mut BTreeMap<Bytes, Doubt>,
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
        && !doubts.is_empty()
        && let Ok(response) = timeout(SILENCE, changes.next()).await
        && let Some(response) = response?
    {
        for (after, before) in
            response.events.into_iter().filter_map(|event| Some((event.kv?, event.prev_kv)))
        {
            reached = after.mod_revision - i64::from(response.fragment);
            let Some(before) = before else { continue };
            let was_copied = match doubts.get(&before.key) {
                Some(Doubt::Replace { value, revision }) => {
                    *value == fingerprint(&before.value)
                        && revision.is_none_or(|it| it == before.mod_revision)
                }
                Some(Doubt::Delete { value, revision }) => {
                    *value == fingerprint(&before.value) && *revision == before.mod_revision
                }
                Some(Doubt::Revive) | None => false,
            };
            if was_copied {
                doubts.remove(&before.key);
                baseline.claim(&before.key, &before.value);
            }
        }
    }
    Ok(())
}

/// The first revision from `low` on that etcd hasn't compacted, by bisection. It has `high`.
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
