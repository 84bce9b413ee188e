//! Before a resumed import changes anything: would it undo what a client has written at Synod?
//!
//! Nothing in a record says who wrote it, and an etcd that was set up anew may have the old id. So
//! a record may be deleted only if etcd's history has that value at the very same revision. It may
//! also be replaced if the first copy had it; and in a copy without revisions, if etcd has had that
//! value at all. A key that Synod has had may come back only if etcd has deleted it too.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use anyhow::{Result, bail};
use bytes::Bytes;
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, LeaseId, Revision};
use synod_console::println;
use synod_operator::text::{escape, excerpt};
use tokio::time::timeout;

use super::baseline::{ADVICE, Baseline, content, fingerprint};
use super::leases::for_each;
use super::source::{self, Page, Pages};
use crate::api::etcdserverpb::event::EventType;
use crate::api::etcdserverpb::{KeyValue, WatchCreateRequest};
use crate::convert::{etcd_revision, parse_lease_id};
use crate::etcd_client::{EtcdClient, etcd_key_range};

/// A watch that is silent for this long has delivered its history.
const SILENCE: Duration = Duration::from_secs(2);
/// Synod's revision is this far above etcd's only if a copy has raised it.
const RAISED_BY: i64 = 500_000_000;

/// What a copy would do to a key that a client may have changed. Values are given as [`content`].
enum Doubt {
    Replace {
        value: u64,
        revision: Option<i64>,
    },
    Delete {
        value: u64,
        revision: i64,
    },
    /// It was copied, and a client has deleted it, unless etcd has deleted this value too.
    Revive {
        value: Option<u64>,
    },
}

/// The last record of a key that Synod has deleted.
struct Deleted {
    value: u64,
    lease: Option<LeaseId>,
    revision: i64,
}

fn content_of(kv: &KeyValue) -> u64 {
    content(&kv.value, parse_lease_id(kv.lease))
}

/// Fails unless all that a copy would change is the import's own. `baseline` learns what is.
pub(super) async fn check(
    client: &Client,
    source: &EtcdClient,
    keys: &KeyRange,
    baseline: &mut Baseline,
) -> Result<()> {
    let revision = source::header(source, keys, 0).await?.revision;
    let (mut doubts, unproven) = find_doubts(client, source, keys, revision, baseline).await?;
    if !doubts.is_empty() {
        consult_history(source, keys, revision, &mut doubts, baseline).await?;
    }

    let Some(example) = doubts.keys().next() else {
        if let Some(example) = unproven.first() {
            println!(
                "WARNING: the copy creates {} keys, such as {}, whose lease has ended at Synod, or of which its history says nothing. If \
                 a client has released or deleted one there, it comes back",
                unproven.len(),
                excerpt(&escape(example))
            );
        }
        return Ok(());
    };

    let deleted = doubts.values().filter(|doubt| matches!(doubt, Doubt::Delete { .. })).count();
    bail!(
        "the copy would delete {deleted} keys and overwrite {} that clients may have changed or deleted at Synod, such as {}; nothing was \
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

/// Compares Synod with etcd at its revision `last`. Also returns the keys that Synod lacks, where
/// nothing shows whether a client has deleted them.
async fn find_doubts(
    client: &Client,
    source: &EtcdClient,
    keys: &KeyRange,
    last: i64,
    baseline: &mut Baseline,
) -> Result<(BTreeMap<Bytes, Doubt>, Vec<Bytes>)> {
    let first_copy = baseline.first_copy();
    let (deleted, compacted) = deleted_at_synod(client, keys).await?;
    // Synod's revision as one of etcd's, if they count alike.
    let shared = |revision: i64| (first_copy > 0 && revision < last + RAISED_BY).then_some(revision);

    let mut pages = Pages::new(keys, last);
    let (mut doubts, mut unproven) = (BTreeMap::new(), Vec::new());
    while let Some(Page { keys, kvs, .. }) = pages.next(source).await? {
        let mut theirs = BTreeMap::from_iter(kvs.into_iter().map(|kv| (kv.key.clone(), kv)));
        let mut local = client.list(keys);
        while let Some(found) = local.next().await? {
            let value = content(&found.record.value, found.record.lease);
            let [created, revision] =
                [found.record.stamp.created, found.record.stamp.modified].map(etcd_revision);
            let is_of_first_copy = |kv: &KeyValue| {
                kv.create_revision == created && (revision..kv.mod_revision).contains(&first_copy)
            };
            match theirs.remove(&found.key) {
                _ if baseline.is_own(&found) => {}
                Some(kv) if content_of(&kv) == value || is_of_first_copy(&kv) => {
                    baseline.claim(&found.key, &found.record.value, found.record.lease)
                }
                Some(_) => {
                    doubts.insert(found.key, Doubt::Replace { value, revision: shared(revision) });
                }
                None => drop(doubts.insert(found.key, Doubt::Delete { value, revision })),
            }
        }

        for kv in theirs.values().filter(|kv| baseline.may_have_copied(&kv.key)) {
            let key = Bytes::copy_from_slice(&kv.key);
            let deleted = deleted.get(&fingerprint(&kv.key));
            // Synod had the key up to this revision at most.
            let had_until = shared(deleted.map_or(compacted, |it| it.revision));
            let lease = deleted.map_or(parse_lease_id(kv.lease), |it| it.lease);
            let is_later = kv.create_revision > first_copy;
            if is_later && had_until.map_or(deleted.is_none() && compacted == 0, |it| it < kv.create_revision)
            {
                continue;
            }

            // The copy of a lease expires while no import runs.
            let has_expired = lease.is_some_and(|lease| !baseline.had_lease(lease));
            if has_expired || (is_later && deleted.is_none() && had_until.is_none()) {
                unproven.push(key);
            } else {
                // A delete at etcd explains nothing if the key may have had that value again since.
                let is_earlier =
                    |value: &u64| had_until.is_none() && kv.version == 1 && *value != content_of(kv);
                let value = deleted.map(|it| it.value).filter(is_earlier);
                doubts.insert(key, Doubt::Revive { value });
            }
        }
    }

    Ok((doubts, unproven))
}

/// What Synod's history shows as deleted, by the hashes of the keys; and the revision up to which
/// that history is compacted, or 0.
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

    Ok((deleted, compacted))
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
        for (kind, after, before) in
            response.events.into_iter().filter_map(|event| Some((event.r#type(), event.kv?, event.prev_kv)))
        {
            // After a fragment, more events of the same revision may follow.
            reached = after.mod_revision - i64::from(response.fragment);
            let Some(before) = before else { continue };
            let was_copied = match doubts.get(&before.key) {
                Some(Doubt::Replace { value, revision }) => {
                    *value == content_of(&before) && revision.is_none_or(|it| it == before.mod_revision)
                }
                Some(Doubt::Delete { value, revision }) => {
                    *value == content_of(&before) && *revision == before.mod_revision
                }
                Some(Doubt::Revive { value }) => {
                    kind == EventType::Delete && *value == Some(content_of(&before))
                }
                None => false,
            };
            if was_copied {
                doubts.remove(&before.key);
                baseline.claim(&before.key, &before.value, parse_lease_id(before.lease));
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
