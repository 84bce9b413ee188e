//! The first phase of an import (a live migration from etcd): copies etcd's keys into Synod, as
//! they were at one revision. There are two ways to do so. `load` preserves the keys' revisions,
//! but needs a cluster that has never been written to. `Overwrite` uses ordinary writes, so the
//! keys get new revisions. It keeps the order of their creation, on which locks and queues rely.
//!
//! Both update the `Baseline`, which records what the import has written, so that the import can
//! tell its own writes from clients' writes.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use bytes::Bytes;
use synod_backup::restore::FirstCopy;
use synod_client::txn::{Action, Txn};
use synod_client::{Client, Consistency, KeyRange, KeyValue, LeaseId, Revision};
use synod_console::{eprintln, println};
use synod_gateway::api::etcdserverpb::RangeRequest;
use synod_gateway::convert::{parse_lease_id, parse_revision, stored_key_value};
use synod_protocol::Lineage;
use synod_protocol::command::{AdminCommand, FollowStep};

use super::access::AccessCheck;
use super::attachments::Attachments;
use super::baseline::{Baseline, Start};
use super::destination::load_id;
use super::follower::{ACTION_BYTES, BATCH_BYTES, SPARE_BYTES, put};
use super::leases::{ENDED_TTL, LeaseCopies, for_each};
use super::source::{self, Life, Page, Pages};
use crate::etcd_client::EtcdClient;

/// `Overwrite` reports its progress after this many keys.
const PROGRESS_KEYS: usize = 20_000;

/// Loads the whole store, as a restore does. Returns the etcd revision that was copied, and the
/// keys' leases.
pub(super) async fn load(
    client: &Client,
    source: &EtcdClient,
    leases: &LeaseCopies,
    baseline: &mut Baseline,
    access: &AccessCheck,
) -> Result<(i64, Attachments)> {
    let all = KeyRange::all();
    let header = source::header(source, &all, 0).await?;
    let id = load_id(header.cluster_id, header.revision, access.has_login());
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
    access.check_etcd(source).await?;

    // Update the baseline first, because `end` may take effect even if its reply is lost.
    baseline.set_start(Start::Exact(lineage.revision));
    copy.end().await?;

    for (lease, life) in lives {
        leases.insert(lease, life).await;
    }
    Ok((header.revision, attachments))
}

/// A key that `Overwrite` may have to write. Its value is read again later, to bound the memory.
#[derive(Debug)]
struct Planned {
    key: Bytes,
    /// The key's create revision in etcd, and in Synod if it exists there.
    created: i64,
    created_at_synod: Option<Revision>,
    /// Whether Synod has the key with the same value and lease, and in its place in the order.
    is_done: bool,
    /// Whether Synod has created the key too early, so that it must be deleted first.
    is_misplaced: bool,
    /// An upper bound for the size of the key's changes in a command.
    bytes: usize,
}

/// Makes Synod's keys equal to etcd's, with ordinary writes.
pub(super) struct Overwrite<'a> {
    pub(super) client: &'a Client,
    pub(super) source: &'a EtcdClient,
    pub(super) leases: &'a LeaseCopies,
    pub(super) baseline: &'a mut Baseline,
    /// Whether the cluster accepts `Follow` commands from this import.
    pub(super) can_batch: bool,
}

impl Overwrite<'_> {
    /// Copies the range `keys`. Keys that are already equal and in order aren't written. Returns
    /// the etcd revision that was copied, and the keys' leases.
    pub(super) async fn run(
        mut self,
        keys: &KeyRange,
        access: &mut AccessCheck,
    ) -> Result<(i64, Attachments)> {
        let revision = source::header(self.source, keys, 0).await?.revision;
        access.check(self.source).await?;
        self.baseline.on_overwriting();

        let (mut planned, attachments) = self.plan(keys, revision).await?;
        put_in_order(&mut planned);
        planned.retain(|key| !key.is_done);

        let mut done = 0;
        while done < planned.len() {
            let count = self.batch_length(planned[done..].iter().map(|key| key.bytes));
            self.copy(&planned[done..done + count], revision).await?;
            done += count;
            if done == planned.len() || done % PROGRESS_KEYS < count {
                println!("{done} keys copied of {}, as of revision {revision}", planned.len());
            }
        }

        self.baseline.on_overwritten();
        Ok((revision, attachments))
    }

    /// Compares the stores, and copies the leases. Deletes the keys that only Synod has.
    async fn plan(&mut self, keys: &KeyRange, revision: i64) -> Result<(Vec<Planned>, Attachments)> {
        let mut pages = Pages::new(keys, revision);
        let mut attachments = Attachments::default();
        let mut planned = Vec::new();
        while let Some(Page { keys, kvs, .. }) = pages.next(self.source).await? {
            kvs.iter().for_each(|kv| attachments.add(kv));
            let leases = BTreeSet::from_iter(kvs.iter().filter_map(|kv| parse_lease_id(kv.lease)));
            self.leases.ensure(self.source, leases).await?;

            let first = planned.len();
            planned.extend(kvs.iter().map(|kv| Planned {
                // A slice would keep its whole page in memory.
                key: Bytes::copy_from_slice(&kv.key),
                created: kv.create_revision,
                created_at_synod: None,
                is_done: false,
                is_misplaced: false,
                bytes: 2 * ACTION_BYTES + 3 * kv.key.len() + kv.value.len(),
            }));

            let mut extra = Vec::new();
            let mut local = self.client.list(keys);
            while let Some(found) = local.next().await? {
                let KeyValue { key, record } = &found;
                let Ok(at) = kvs.binary_search_by(|kv| kv.key.cmp(key)) else {
                    self.baseline.check_record(&found)?;
                    extra.push(Action::Delete(KeyRange::one(key.clone())));
                    continue;
                };
                let is_same = kvs[at].value == record.value && parse_lease_id(kvs[at].lease) == record.lease;
                if is_same {
                    self.baseline.claim(key, &record.value, record.lease);
                }
                self.baseline.check_record(&found)?;
                planned[first + at].created_at_synod = Some(record.stamp.created);
                planned[first + at].is_done = is_same;
            }

            let client = self.client;
            let delete = |action| async move { Ok(client.txn(Txn::new().then(action)).await?) };
            for_each(extra.clone(), delete).await?;
            extra.iter().for_each(|action| self.baseline.on_taken(action));
        }
        Ok((planned, attachments))
    }

    /// The number of keys with these sizes that fit into one command.
    fn batch_length(&self, sizes: impl Iterator<Item = usize>) -> usize {
        let mut bytes = 0;
        let has_space = |size: &usize| {
            bytes += size;
            bytes <= BATCH_BYTES.get().min(SPARE_BYTES)
        };
        sizes.take_while(has_space).count().max(1)
    }

    /// Writes these keys in order, with the values that they have in etcd at `revision`.
    async fn copy(&mut self, batch: &[Planned], revision: i64) -> Result<()> {
        let (client, source) = (self.client, self.source);
        let read = |key: Bytes| async move {
            let request = RangeRequest { revision, ..Default::default() };
            let in_etcd = source.range(&KeyRange::one(key.clone()), request).await?.kvs.pop();
            let in_synod = client.record(key.clone(), Consistency::Linearizable).await?.value.record;
            Ok((in_etcd, in_synod.map(|record| KeyValue { key, record })))
        };
        let records = for_each(Vec::from_iter(batch.iter().map(|it| it.key.clone())), read).await?;

        let mut actions = Vec::new();
        for (planned, (in_etcd, in_synod)) in batch.iter().zip(records) {
            in_synod.map_or(Ok(()), |found| self.baseline.check_record(&found))?;
            if planned.is_misplaced {
                actions.push(Action::Delete(KeyRange::one(planned.key.clone())));
            }
            if let Some(kv) = in_etcd {
                // The value is claimed first, because a write may take effect without a reply.
                self.baseline.claim(&kv.key, &kv.value, parse_lease_id(kv.lease));
                actions.push(put(kv));
            }
        }

        // Concurrent requests may take effect in any order, but the steps of a command can't.
        let mut rest = &actions[..];
        while let [first, ..] = rest {
            let taken = if self.can_batch {
                let steps = rest.iter().map(|action| FollowStep::Change(vec![action.clone()])).collect();
                self.leases.follow(AdminCommand::Follow { after: None, steps }).await? as usize
            } else {
                self.client.txn(Txn::new().then(first.clone())).await.map(|_| 1)?
            };
            rest = &rest[taken.min(rest.len())..];
        }
        actions.iter().for_each(|action| self.baseline.on_taken(action));
        Ok(())
    }
}

/// Sorts the keys in the order in which etcd has created them. A key that Synod has can stay only
/// if Synod has created all earlier keys before it. The others are marked as misplaced.
fn put_in_order(planned: &mut [Planned]) {
    // Keys of one etcd revision have no order, so those that Synod has come first.
    planned.sort_by_key(|key| (key.created, key.created_at_synod.is_none(), key.created_at_synod));
    let is_next = |pair: &[Planned]| {
        let is_tie = pair[0].created == pair[1].created;
        pair[0].created_at_synod.zip(pair[1].created_at_synod).is_some_and(|(one, next)| is_tie || one < next)
    };
    let in_place = 1 + planned.windows(2).take_while(|pair| is_next(pair)).count();

    for key in planned.iter_mut().skip(in_place) {
        key.is_misplaced = key.created_at_synod.is_some();
        key.is_done = false;
    }
}
