//! Tracks which lease each key is attached to in etcd, during a live migration from etcd (an
//! import). Also counts the keys that etcd has in the imported range.
//!
//! The import needs to know when a lease has ended, but etcd's watch events don't say why a key was
//! deleted. When a lease ends, etcd deletes exactly the keys of that lease in one revision. The
//! import uses these attachments to recognize such a revision.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_client::LeaseId;
use synod_client::txn::Action;
use synod_gateway::api::etcdserverpb::event::EventType;
use synod_gateway::api::etcdserverpb::{Event, KeyValue};
use synod_gateway::convert::parse_lease_id;

#[derive(Debug, Default)]
pub(super) struct Attachments {
    /// The lease of each key that has one.
    leases: BTreeMap<Box<[u8]>, LeaseId>,
    /// The number of keys of each lease that has any.
    counts: BTreeMap<LeaseId, usize>,
    /// The total number of keys, with or without a lease.
    keys: u64,
}

impl Attachments {
    /// Records a key that was read from etcd before the import began to replay changes.
    pub(super) fn add(&mut self, kv: &KeyValue) {
        self.keys += 1;
        self.set(&kv.key, parse_lease_id(kv.lease));
    }

    /// Adjusts the total number of keys: adds the keys that `events` create, and subtracts those
    /// that they delete.
    pub(super) fn count(&mut self, events: &[Event]) {
        for event in events {
            match event.r#type() {
                EventType::Put => self.keys += u64::from(event.kv.as_ref().is_some_and(|kv| kv.version == 1)),
                EventType::Delete => self.keys = self.keys.saturating_sub(1),
            }
        }
    }

    pub(super) fn key_count(&self) -> u64 {
        self.keys
    }

    fn set(&mut self, key: &[u8], lease: Option<LeaseId>) {
        let before = match lease {
            Some(lease) => {
                *self.counts.entry(lease).or_default() += 1;
                self.leases.insert(key.into(), lease)
            }
            None => self.leases.remove(key),
        };
        if let Some(before) = before
            && let Some(count) = self.counts.remove(&before).filter(|count| *count > 1)
        {
            self.counts.insert(before, count - 1);
        }
    }

    /// Updates the attachments for these actions. Each delete must be of a single key.
    pub(super) fn apply(&mut self, actions: &[Action<Bytes>]) {
        for action in actions {
            match action {
                Action::Put { key, lease, .. } => self.set(key, *lease),
                Action::Delete(keys) => self.set(&keys.first, None),
                Action::Read(_) | Action::Txn => {}
            }
        }
    }

    pub(super) fn has_keys(&self, lease: LeaseId) -> bool {
        self.counts.contains_key(&lease)
    }

    pub(super) fn keys_of(&self, lease: LeaseId) -> usize {
        self.counts.get(&lease).copied().unwrap_or(0)
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = LeaseId> + '_ {
        self.counts.keys().copied()
    }

    /// If these actions delete all keys of one lease and do nothing else, returns that lease.
    pub(super) fn emptied_by(&self, actions: &[Action<Bytes>]) -> Option<LeaseId> {
        let lease_of = |action: &Action<Bytes>| match action {
            Action::Delete(keys) => self.leases.get(&keys.first[..]).copied(),
            Action::Put { .. } | Action::Read(_) | Action::Txn => None,
        };
        let lease = lease_of(actions.first()?)?;
        (self.counts.get(&lease) == Some(&actions.len())
            && actions.iter().all(|it| lease_of(it) == Some(lease)))
        .then_some(lease)
    }
}
