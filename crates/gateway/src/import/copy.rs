//! Copies etcd's keys as they are at one revision: with their revisions into a cluster that was
//! never written to, or else as ordinary writes.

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

/// Ordinary writes in flight.
const MAX_CALLS: usize = 1_000;

/// The id of the first copy of this etcd at this revision. The cluster's lineage keeps it.
pub(super) fn load_id(cluster_id: u64, revision: i64) -> u64 {
    wire::hash_of(&("import", cluster_id, revision)) as u64
}

/// Loads the whole store, as a restore does. Returns its revision.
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

    // Once the cluster serves, it can't start over. So etcd must still have the next changes.
    source::header(source, &all, header.revision).await?;
    // The end may take effect though its reply is lost.
    baseline.set_start(Start::Exact(Some(lineage.revision)));
    copy.end().await?;
    for (lease, life) in lives {
        leases.insert(lease, life).await;
    }
    Ok((header.revision, attachments))
}

/// Makes Synod's `keys` equal to etcd's. Those that are equal already stay untouched. Returns their
/// revision in etcd.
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

        for action in actions.values() {
            if let Action::Put { key, value, lease } = action {
                baseline.claim(key, value, *lease);
            }
        }

        for batch in Vec::from_iter(actions.into_values()).chunks(MAX_CALLS) {
            // Let all calls finish before an error is returned.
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
