//! The first phase of an import (a live migration from etcd): copies etcd's keys into Synod, as
//! they were at one revision. There are two ways to do so. `load` preserves the keys' revisions,
//! but needs a cluster that has never been written to. `overwrite` uses ordinary writes, so the
//! keys get new revisions.
//!
//! Both update the `Baseline`, which records what the import has written, so that the import can
//! tell its own writes from clients' writes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use futures::future::join_all;
use synod_client::txn::{Action, Txn};
use synod_client::{Client, KeyRange, KeyValue, LeaseId};
use synod_console::{eprintln, println};
use synod_operator::restore::FirstCopy;
use synod_protocol::{Lineage, wire};

use super::attachments::Attachments;
use super::baseline::{Baseline, Start};
use super::follower::put;
use super::leases::{ENDED_TTL, LeaseCopies, for_each};
use super::source::{self, Life, Page, Pages};
use crate::convert::{parse_lease_id, parse_revision, stored_key_value};
use crate::etcd_client::EtcdClient;

/// Maximum number of ordinary writes in flight.
const MAX_CALLS: usize = 1_000;

/// Returns an ID for the copy of this etcd cluster at this revision. Synod stores the ID in its
/// lineage (the record of where its data came from). A resumed import uses the ID to check that it
/// is reading from the same etcd.
pub(super) fn load_id(cluster_id: u64, revision: i64) -> u64 {
    wire::hash_of(&("import", cluster_id, revision)) as u64
}

/// Loads the whole store, as a restore does. Returns the etcd revision that was copied, and the
/// keys' leases.
pub(super) async fn load(
    client: &Client,
    source: &EtcdClient,
    leases: &LeaseCopies,
    baseline: &mut Baseline,
) -> Result<(i64, Attachments)> {
    let all = KeyRange::all();
    let header = source::header(source, &all, 0).await?;
    let id = load_id(header.cluster_id, header.revision);
    let mut lineage =
        Lineage::of_etcd(id, parse_revision(header.revision).unwrap_or_default(), header.raft_term);
    lineage.is_import = true;
    let mut copy = FirstCopy::begin(client, lineage, |line| eprintln!("{line}")).await?;

    let mut pages = Pages::new(&all, header.revision);
    let mut attachments = Attachments::default();
    let mut lives: BTreeMap<LeaseId, Option<Life>> = BTreeMap::new();
    let mut page = pages.next(source).await?;
    while let Some(Page { kvs, progress, .. }) = page {
        kvs.iter().for_each(|kv| attachments.add(kv));

        // Look up the leases that first appear in this page.
        let new = kvs.iter().filter_map(|kv| parse_lease_id(kv.lease)).filter(|id| !lives.contains_key(id));
        let ask = |lease| async move { Ok((lease, source::life(source, lease).await?)) };
        let new = for_each(Vec::from_iter(BTreeSet::from_iter(new)), ask).await?;
        let ttls =
            Vec::from_iter(new.iter().map(|(lease, life)| (*lease, life.map_or(ENDED_TTL, |life| life.ttl))));
        lives.extend(new);

        let records = kvs.into_iter().map(stored_key_value).map(|found| (found.key, found.record)).collect();
        let (loaded, next) = tokio::join!(copy.load(&ttls, records), pages.next(source));
        loaded?;
        println!("{progress}");
        page = next?;
    }

    // The import's next phase needs etcd's changes after this revision, so check that etcd hasn't
    // compacted them. Check before `copy.end()`, because Synod then starts to serve clients, and
    // the load can't start over.
    source::header(source, &all, header.revision).await?;

    // Update the baseline first, because `end` may take effect even if its reply is lost.
    baseline.set_start(Start::Exact(Some(lineage.revision)));
    copy.end().await?;

    for (lease, life) in lives {
        leases.insert(lease, life).await;
    }
    Ok((header.revision, attachments))
}

/// Makes Synod's keys in the range `keys` equal to etcd's, with ordinary writes. Keys that are
/// already equal aren't written. Returns the etcd revision that was copied, and the keys' leases.
pub(super) async fn overwrite(
    client: &Client,
    source: &EtcdClient,
    leases: &LeaseCopies,
    keys: &KeyRange,
    baseline: &mut Baseline,
) -> Result<(i64, Attachments)> {
    let revision = source::header(source, keys, 0).await?.revision;
    let mut pages = Pages::new(keys, revision);
    let mut attachments = Attachments::default();
    baseline.on_overwriting();

    while let Some(Page { keys, kvs, progress }) = pages.next(source).await? {
        kvs.iter().for_each(|kv| attachments.add(kv));
        leases
            .ensure(source, BTreeSet::from_iter(kvs.iter().filter_map(|kv| parse_lease_id(kv.lease))))
            .await?;

        // Start with a put for each of etcd's keys. Drop the puts that would change nothing, and
        // add a delete for each key that only Synod has.
        let mut actions = BTreeMap::from_iter(kvs.into_iter().map(|kv| (kv.key.clone(), put(kv))));
        let mut local = client.list(keys);
        while let Some(found) = local.next().await? {
            let KeyValue { key, record } = &found;
            let same = Action::Put { key: key.clone(), value: record.value.clone(), lease: record.lease };
            if *actions.entry(key.clone()).or_insert(Action::Delete(KeyRange::one(key.clone()))) == same {
                actions.remove(key);
                baseline.claim(key, &record.value, record.lease);
            } else {
                baseline.check_record(&found)?;
            }
        }

        // Record the values as the import's own before writing them, because a write may take
        // effect even if its reply is lost.
        for action in actions.values() {
            if let Action::Put { key, value, lease } = action {
                baseline.claim(key, value, *lease);
            }
        }

        for batch in Vec::from_iter(actions.into_values()).chunks(MAX_CALLS) {
            // Let all writes of the batch finish before an error is returned.
            let results =
                join_all(batch.iter().map(|action| client.txn(Txn::new().then(action.clone())))).await;
            results.into_iter().try_for_each(|result| result.map(drop))?;
            batch.iter().for_each(|action| baseline.on_taken(action));
        }
        println!("{progress}");
    }

    baseline.on_overwritten();
    Ok((revision, attachments))
}
