//! The buffered writes of a transaction attempt. They consist of deleted ranges, and of writes to
//! single keys, which override those ranges.
//!
//! The cluster requires that a commit changes each key only once (rule D4), so the ranges are split
//! around the written keys. For example, deleting `a..z` and then putting `m` commits as two
//! deletes, one on each side of `m`, and one put.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::LeaseId;
use synod_protocol::message::KeyRange;
use synod_protocol::txn::Action;

/// The value and the lease of a key, or `None` if it is absent.
pub(super) type KeyState = Option<(Bytes, Option<LeaseId>)>;

#[derive(Debug, Default)]
pub(super) struct WriteSet {
    keys: BTreeMap<Bytes, KeyState>,
    /// The deleted ranges. They are sorted, disjoint and non-empty.
    deleted: Vec<KeyRange>,
}

impl WriteSet {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.deleted.is_empty()
    }

    pub(super) fn set(&mut self, key: Bytes, state: KeyState) {
        self.keys.insert(key, state);
    }

    pub(super) fn delete_range(&mut self, range: &KeyRange) {
        for (key, _) in self.keys_in(range) {
            self.keys.remove(&key);
        }
        self.deleted.extend(self.undeleted(range));
        self.deleted.sort_by(|one, other| one.first.cmp(&other.first));
    }

    /// Returns the state of a key after these writes, or `None` if they don't affect the key.
    pub(super) fn get(&self, key: &Bytes) -> Option<KeyState> {
        let before = &self.deleted[..self.deleted.partition_point(|range| range.first <= key)];
        self.keys.get(key).cloned().or_else(|| before.last()?.contains(key).then_some(None))
    }

    /// The writes of single keys in a range.
    pub(super) fn keys_in(&self, range: &KeyRange) -> Vec<(Bytes, KeyState)> {
        let within = self.keys.range(range.first.clone()..).take_while(|(key, _)| range.contains(key));
        within.map(|(key, state)| (key.clone(), state.clone())).collect()
    }

    /// The parts of `range` that don't overlap any deleted range, in order.
    pub(super) fn undeleted(&self, range: &KeyRange) -> Vec<KeyRange> {
        subtract(range, self.deleted.iter().cloned())
    }

    pub(super) fn into_actions(self) -> Vec<Action<Bytes>> {
        let split =
            |range| subtract(range, self.keys_in(range).into_iter().map(|(key, _)| KeyRange::one(key)));
        let mut actions = Vec::from_iter(self.deleted.iter().flat_map(split).map(Action::Delete));
        actions.extend(self.keys.into_iter().map(|(key, state)| match state {
            Some((value, lease)) => Action::Put { key, value, lease },
            None => Action::Delete(KeyRange::one(key)),
        }));
        actions
    }
}

/// The part of `range` before `end`.
pub(super) fn before(range: &KeyRange, end: Option<Bytes>) -> KeyRange {
    KeyRange { first: range.first.clone(), end: range.end.clone().into_iter().chain(end).min() }
}

/// Returns the non-empty parts of `range` that are outside `holes`. The holes must be sorted.
fn subtract(range: &KeyRange, holes: impl Iterator<Item = KeyRange>) -> Vec<KeyRange> {
    let mut parts = Vec::new();
    let mut rest = range.clone();
    for hole in holes {
        parts.push(before(&rest, Some(hole.first)));
        match hole.end {
            Some(end) => rest.first = rest.first.max(end),
            None => rest = KeyRange::none(),
        }
    }
    parts.push(rest);
    parts.retain(|part| !part.is_empty());
    parts
}
