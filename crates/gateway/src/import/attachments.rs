//! How many of the keys etcd has, and which of them have which lease. Its events don't say why keys
//! were deleted, but the end of a lease deletes just the keys that it has.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_client::LeaseId;
use synod_client::txn::Action;

use crate::api::etcdserverpb::event::EventType;
use crate::api::etcdserverpb::{Event, KeyValue};
use crate::convert::parse_lease_id;

#[derive(Debug, Default)]
pub(super) struct Attachments {
    leases: BTreeMap<Box<[u8]>, LeaseId>,
    /// The number of keys of each lease that has any.
    counts: BTreeMap<LeaseId, usize>,
    /// The number of keys, with a lease or without.
    keys: u64,
}

impl Attachments {
    /// Notes a key of the first copy.
    pub(super) fn add(&mut self, kv: &KeyValue) {
        self.keys += 1;
        self.set(&kv.key, parse_lease_id(kv.lease));
    }

    /// Counts the keys that these events create and delete.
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

    /// Notes puts, and deletes of single keys.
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

    /// The lease of which these actions delete all keys, if they do nothing else.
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
