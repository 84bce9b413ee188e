//! What each key was after each slot and at each revision, worked out from the calls that took
//! effect, independently of the real state machine.

mod caps;
mod leases;
mod limit;
mod txn;

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use synod_protocol::command::{Call, KeyMetadata, Operation, Outcome, Record, SessionId};
use synod_protocol::message::{KeyRange, KeyValue, WatchCursor, WatchEvent};
use synod_protocol::txn::StepResult;
use synod_protocol::{LeaseId, Revision, Slot};

use crate::violation::{Check, check};
use leases::Leases;

/// The records of all keys, over time.
#[derive(Default)]
pub(crate) struct Records {
    /// All changes in order, each with its slot.
    changes: Vec<(Slot, WatchEvent)>,
    /// For each key: the indexes of its changes in `changes`.
    keys: BTreeMap<Bytes, Vec<usize>>,
    /// What the steps of each transaction came to, and the revision after it.
    done: HashMap<(SessionId, u64), (Revision, Vec<StepResult>)>,
    leases: Leases,
    /// The limit of all bytes; 0 for none.
    max_bytes: u64,
}

impl Records {
    /// The revision of the last change.
    pub(crate) fn revision(&self) -> Revision {
        self.changes.last().map_or(Revision::ZERO, |(_, last)| last.revision)
    }

    /// The revision after `slot`.
    pub(crate) fn revision_at(&self, slot: Slot) -> Revision {
        let upto = self.changes.partition_point(|(at, _)| *at <= slot);
        upto.checked_sub(1).map_or(Revision::ZERO, |last| self.changes[last].1.revision)
    }

    /// The record that a key's last change has left, among the changes that satisfy `counts`. These
    /// come before all others.
    fn last(&self, key: &[u8], counts: impl Fn(&(Slot, WatchEvent)) -> bool) -> Option<&Record> {
        let indexes = self.keys.get(key)?;
        let count = indexes.partition_point(|index| counts(&self.changes[*index]));
        self.changes[*indexes[..count].last()?].1.after.as_ref()
    }

    /// The record of a key after `slot`.
    pub(crate) fn at(&self, key: &Bytes, slot: Slot) -> Option<&Record> {
        self.last(key, |(at, _)| *at <= slot)
    }

    /// The keys of a range that were there at a revision.
    pub(crate) fn range<B: AsRef<[u8]>>(&self, keys: &KeyRange<B>, revision: Revision) -> Vec<KeyValue> {
        let found = |key: &Bytes| {
            let record = self.last(key, |(_, change)| change.revision <= revision)?;
            Some(KeyValue { key: key.clone(), record: record.clone() })
        };
        self.keys.keys().filter(|key| keys.contains(key)).filter_map(found).collect()
    }

    /// The changes of some keys between two watch cursors.
    pub(crate) fn between(
        &self,
        keys: &KeyRange,
        after: WatchCursor,
        upto: WatchCursor,
    ) -> impl Iterator<Item = &WatchEvent> {
        let first = self.changes.partition_point(|(_, change)| change.revision <= after.revision);
        let its = self.changes[first..].iter().map(|(_, change)| change);
        let its = its.filter(|change| keys.contains(&change.key));
        // Behind the last whole revision lie the first changes of the next one.
        let whole = its.clone().take_while(|change| change.revision <= upto.revision).count();
        its.take(whole + upto.more as usize).skip(after.more as usize)
    }

    /// What the steps of a transaction came to, and the revision after it.
    pub(crate) fn done(&self, session: SessionId, sequence: u64) -> Option<&(Revision, Vec<StepResult>)> {
        self.done.get(&(session, sequence))
    }

    /// A call took effect at `slot`. Each call that changes something takes the next revision.
    pub(crate) fn note(&mut self, slot: Slot, call: &Call<'_>, outcome: Outcome) -> Check {
        let revision = self.revision().next();
        let right = match (call.operation, outcome) {
            (Operation::Put { key, value }, Outcome::Put { .. }) => {
                self.change(slot, revision, key, Some(value), None);
                Outcome::Put { revision }
            }
            (Operation::Delete { key }, Outcome::Deleted { .. }) => {
                let was_there = self.change(slot, revision, key, None, None);
                Outcome::Deleted { revision: was_there.then_some(revision) }
            }
            (Operation::Txn { body }, Outcome::Txn { .. }) => {
                let (held, done) = self.transact(slot, revision, body);
                self.done.insert((call.session, call.sequence), (self.revision(), done));
                Outcome::Txn {
                    held,
                    revision: Some(revision).filter(|revision| *revision == self.revision()),
                }
            }
            (Operation::Grant { lease, .. }, Outcome::Granted) => {
                self.grant(slot, lease);
                outcome
            }
            (Operation::Renew { leases }, Outcome::LeasesRenewed { .. }) => {
                Outcome::LeasesRenewed { gone: self.renew(slot, leases) }
            }
            (Operation::Revoke { lease }, Outcome::Deleted { .. }) => {
                Outcome::Deleted { revision: self.end(slot, revision, lease).then_some(revision) }
            }
            _ => return Ok(()),
        };
        let rule = if matches!(outcome, Outcome::Txn { .. }) { "I18" } else { "S7" };
        check(outcome == right, rule, || {
            format!("a call at slot {slot} has the outcome {outcome:?}, not to {right:?}: {call:?}")
        })
    }

    /// Sets or removes a key, which goes with this lease from now on, or with none. A key that was
    /// removed and put again counts as new. Returns whether this changes anything.
    fn change(
        &mut self,
        slot: Slot,
        revision: Revision,
        key: &[u8],
        value: Option<&[u8]>,
        lease: Option<LeaseId>,
    ) -> bool {
        let before = self.last(key, |_| true).cloned();
        if value.is_none() && before.is_none() {
            return false;
        }
        let metadata = KeyMetadata {
            created: before.as_ref().map_or(revision, |before| before.stamp.created),
            modified: revision,
            version: before.as_ref().map_or(1, |before| before.stamp.version + 1),
        };
        let after =
            value.map(|value| Record { stamp: metadata, value: Bytes::copy_from_slice(value), lease });
        let key = Bytes::copy_from_slice(key);
        match lease {
            Some(lease) => drop(self.leases.of_keys.insert(key.clone(), lease)),
            None => drop(self.leases.of_keys.remove(&key)),
        }
        self.keys.entry(key.clone()).or_default().push(self.changes.len());
        self.changes.push((slot, WatchEvent { revision, key, before, after }));
        true
    }
}
