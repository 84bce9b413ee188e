//! Before a resumed import changes anything: would it undo what a client has written at Synod?
//!
//! Nothing in a record says who wrote it. So each one that differs from etcd's is looked up in
//! etcd's history. It may go if etcd has had that value at the very same revision. A copy without
//! etcd's revisions may be replaced, but not deleted, if etcd has had that value at all. Of any
//! other, the import can't tell.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use synod_client::{Client, Consistency, KeyRange, Revision};
use synod_operator::text::{escape, excerpt};
use tokio::time::timeout;

use super::baseline::{ADVICE, Baseline, fingerprint};
use super::leases::for_each;
use super::source::{self, Page, Pages};
use crate::api::etcdserverpb::WatchCreateRequest;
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
    /// It was probably copied, and Synod doesn't have it.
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
    let was_exact = baseline.own_until() > Revision::ZERO;
    let mut doubts = loop {
        match find_doubts(client, source, Pages::new(keys, revision), (revision, was_exact), baseline).await?
        {
            Some(doubts) => break doubts,
            None => baseline.claim_until(Revision::ZERO),
        }
    };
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
         changed. Those that nobody holds expire by themselves. {ADVICE}",
        held.len(),
        excerpt(&escape(example))
    )
}

/// `None` if etcd, whose revision is `last`, shows no trace of the first copy that `baseline` claims,
/// or contradicts it. One that was set up anew with the same flags has the same id.
async fn find_doubts(
    client: &Client,
    source: &EtcdClient,
    mut pages: Pages,
    (last, was_exact): (i64, bool),
    baseline: &mut Baseline,
) -> Result<Option<BTreeMap<Bytes, Doubt>>> {
    let first_copy = etcd_revision(baseline.own_until());
    let own = etcd_revision(client.record("", Consistency::Linearizable).await?.value.revision);
    let has_revisions = was_exact && own < last + RAISED_BY;
    let mut is_confirmed = baseline.own_until() == Revision::ZERO;
    let mut doubts = BTreeMap::new();
    // The keys that only etcd has, with the revisions that created them; and how far the copy had come.
    let mut missing = Vec::new();
    let (mut copied_revision, mut copied_key) = (first_copy, Bytes::new());
    while let Some(Page { keys, kvs, .. }) = pages.next(source).await? {
        let mut theirs = BTreeMap::from_iter(kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        let mut local = client.list(keys);
        while let Some(found) = local.next().await? {
            let value = fingerprint(&found.record.value);
            let revision = etcd_revision(found.record.stamp.modified);
            match theirs.remove(&found.key) {
                Some(kv) if kv.value == found.record.value => {
                    is_confirmed |= kv.mod_revision == revision || revision > last;
                    copied_revision = copied_revision.max(kv.mod_revision);
                    if !baseline.is_own(&found) {
                        baseline.claim(&kv.key, &kv.value);
                    }
                    copied_key = found.key;
                }
                Some(kv) if kv.mod_revision.max(revision) <= first_copy => return Ok(None),
                _ if baseline.is_own(&found) => {}
                Some(_) => drop(doubts.insert(
                    found.key,
                    Doubt::Replace { value, revision: has_revisions.then_some(revision) },
                )),
                None => drop(doubts.insert(found.key, Doubt::Delete { value, revision })),
            }
        }
        // The copy of a lease expires while no import runs.
        missing.extend(
            theirs
                .values()
                .filter(|kv| kv.lease == 0)
                .map(|kv| (Bytes::copy_from_slice(&kv.key), kv.create_revision)),
        );
    }
    let was_copied = |(key, created): &(Bytes, i64)| {
        *created <= first_copy
            || if has_revisions { *created < own } else { *created <= copied_revision && *key < copied_key }
    };
    doubts.extend(missing.into_iter().filter(was_copied).map(|(key, _)| (key, Doubt::Revive)));
    // No history removes a doubt about a missing key, so the import stops anyway.
    Ok((is_confirmed || doubts.values().any(|doubt| matches!(doubt, Doubt::Revive))).then_some(doubts))
}

/// Removes the doubts about records that etcd has replaced or deleted up to the revision `last`.
async fn consult_history(
    source: &EtcdClient,
    keys: &KeyRange,
    last: i64,
    doubts: &mut BTreeMap<Bytes, Doubt>,
    baseline: &mut Baseline,
) -> Result<()> {
    let mut reached =
        oldest_revision(source, keys, etcd_revision(baseline.own_until()).min(last), last).await?;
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
