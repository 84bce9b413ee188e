//! Before a resumed import changes anything: would it undo what a client has written at Synod?
//!
//! Nothing in a record says who wrote it. So each one that differs from etcd's is looked up in
//! etcd's history. It may be replaced if etcd has had that value, and deleted if etcd has had it at
//! the very same revision. Of any other, the import can't tell.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use synod_client::{Client, KeyRange};
use synod_operator::text::{escape, excerpt};
use tokio::time::timeout;

use super::baseline::{ADVICE, Baseline, fingerprint};
use super::source::{self, Page, Pages};
use crate::api::etcdserverpb::WatchCreateRequest;
use crate::convert::etcd_revision;
use crate::etcd_client::{EtcdClient, etcd_key_range};

/// A watch that is silent for this long has delivered its history.
const SILENCE: Duration = Duration::from_secs(2);

/// What a copy would do to a key that a client may have changed. Values are given by their hashes.
enum Doubt {
    Replace {
        value: u64,
    },
    Delete {
        value: u64,
        revision: i64,
    },
    /// The first copy had it, and Synod doesn't.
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
    let mut doubts = find_doubts(client, source, Pages::new(keys, revision), baseline).await?;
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

async fn find_doubts(
    client: &Client,
    source: &EtcdClient,
    mut pages: Pages,
    baseline: &mut Baseline,
) -> Result<BTreeMap<Bytes, Doubt>> {
    let mut doubts = BTreeMap::new();
    while let Some(Page { keys, kvs, .. }) = pages.next(source).await? {
        let mut theirs = BTreeMap::from_iter(kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        let mut local = client.list(keys);
        while let Some(found) = local.next().await? {
            let value = fingerprint(&found.record.value);
            let revision = etcd_revision(found.record.stamp.modified);
            match theirs.remove(&found.key) {
                _ if baseline.is_own(&found) => {}
                Some(kv) if kv.value == found.record.value => baseline.claim(&kv.key, &kv.value),
                Some(_) => drop(doubts.insert(found.key, Doubt::Replace { value })),
                None => drop(doubts.insert(found.key, Doubt::Delete { value, revision })),
            }
        }
        // The copy of a lease expires while no import runs.
        theirs.retain(|_, kv| kv.lease == 0 && kv.mod_revision <= etcd_revision(baseline.own_until()));
        doubts.extend(theirs.keys().map(|key| (Bytes::copy_from_slice(key), Doubt::Revive)));
    }
    Ok(doubts)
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
                Some(Doubt::Replace { value }) => *value == fingerprint(&before.value),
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
