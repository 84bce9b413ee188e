//! Keeps an import from etcd from destroying writes that clients have made in Synod. The *baseline*
//! records which of Synod's records the import wrote itself. Those are the import's *own* records,
//! and only they may be overwritten or deleted. To *claim* a record is to mark it as the import's
//! own.
//!
//! The whole store is checked for clients' writes before anything is changed. That isn't enough,
//! because an outage can delay the import at any later step and for any length of time, while Synod
//! keeps serving clients. So each record is checked again just before it is replaced or deleted.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Result, ensure};
use bytes::Bytes;
use synod_admin::text::{escape, excerpt};
use synod_client::txn::Action;
use synod_client::{Client, Consistency, KeyRange, KeyValue, LeaseId, Revision};
use synod_protocol::wire;

pub(super) const ADVICE: &str = "hint: if no client has moved to Synod yet, or their writes can be discarded, run the import again \
     with --resume --discard-synod-writes --without-revisions";
const STOPPED: &str = "Synod has changes of its own, which the copy would undo, so the import has stopped";

/// The state in which Synod is expected to be when the import starts to overwrite its keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Start {
    /// Synod has no keys in the imported range.
    #[default]
    NoKeys,
    /// The import has so far reproduced etcd's revision numbers exactly, and has left Synod at this
    /// revision.
    Exact(Revision),
    /// The state is unknown. A [survey](super::survey) must first compare Synod's records with
    /// etcd's history, to look for clients' writes.
    Unknown,
    /// A survey has found no write of a client.
    Surveyed,
}

/// The import's knowledge of which records in Synod are its own, and may be replaced or deleted.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    start: Start,
    /// Whether the user has allowed the import to discard all writes of clients, with
    /// `--discard-synod-writes`.
    is_waived: bool,
    /// Every record that was last modified at or before this revision was written by the import.
    own_until: Revision,
    /// The etcd revision of an earlier import's initial copy, or 0 if there was none.
    first_copy: i64,
    /// The revisions to which the import has asked Synod to skip ahead, without changing any key.
    /// If Synod is at one of them, no client has written since that skip.
    skips: Vec<Revision>,
    /// The values that the import has written, by the hash of their key.
    copied: HashMap<u64, Copied>,
    /// Whether `copied` is complete: it has every key in Synod that an import has written,
    /// including an earlier import.
    has_all_keys: bool,
    /// The leases that Synod had when the import was resumed. Cleared once the keys have been
    /// copied.
    leases: BTreeSet<LeaseId>,
}

#[derive(Debug)]
struct Copied {
    /// The [`content`] hashes of the import's last two puts of this key. Synod may have either
    /// value, because the last put may have failed.
    contents: [u64; 2],
    /// Whether the import itself may have deleted the key since, by ending the key's lease.
    may_be_gone: bool,
}

/// Hashes the value and the lease that a put sets.
pub(super) fn content(value: &Bytes, lease: Option<LeaseId>) -> u64 {
    wire::hash_of(&(value, lease)) as u64
}

/// Hashes a key.
pub(super) fn fingerprint(bytes: &Bytes) -> u64 {
    wire::hash_of(bytes) as u64
}

impl Baseline {
    pub(super) fn set_start(&mut self, start: Start) {
        if let Start::Exact(revision) = start {
            self.own_until = revision;
        }
        self.start = start;
    }

    pub(super) fn waive(&mut self) {
        self.is_waived = true;
    }

    pub(super) fn is_waived(&self) -> bool {
        self.is_waived
    }

    pub(super) fn needs_survey(&self) -> bool {
        self.start == Start::Unknown && !self.is_waived
    }

    pub(super) fn set_first_copy(&mut self, revision: i64) {
        self.first_copy = revision;
    }

    pub(super) fn first_copy(&self) -> i64 {
        self.first_copy
    }

    pub(super) fn set_leases(&mut self, leases: BTreeSet<LeaseId>) {
        self.leases = leases;
    }

    pub(super) fn had_lease(&self, lease: LeaseId) -> bool {
        self.leases.contains(&lease)
    }

    /// Records that the import is about to compare all keys with etcd's, and to rewrite those that
    /// differ. From here on, `must_exist` returns false for a key until it is claimed again.
    pub(super) fn on_overwriting(&mut self) {
        self.copied.values_mut().for_each(|own| own.may_be_gone = true);
    }

    /// Records that every key has been compared with etcd's, and rewritten if it differed.
    pub(super) fn on_overwritten(&mut self) {
        self.has_all_keys = true;
        self.leases.clear();
    }

    /// Whether Synod may have received this key from an import. Returns false only if the import
    /// knows that it never wrote the key, or that it has deleted the key itself.
    pub(super) fn may_have_copied(&self, key: &Bytes) -> bool {
        !self.has_all_keys || self.copied.contains_key(&fingerprint(key))
    }

    /// Records that the import is about to advance Synod to `revision`, without changing any key.
    pub(super) fn on_skip(&mut self, revision: Revision) {
        self.skips.push(revision);
    }

    /// Records this value as the import's own: it comes from etcd, and Synod either has it or is
    /// about to get it.
    pub(super) fn claim(&mut self, key: &Bytes, value: &Bytes, lease: Option<LeaseId>) {
        let content = content(value, lease);
        let known = self
            .copied
            .entry(fingerprint(key))
            .or_insert(Copied { contents: [content; 2], may_be_gone: false });
        known.may_be_gone = false;
        if known.contents[1] != content {
            known.contents = [known.contents[1], content];
        }
    }

    /// Whether the import expects this key to exist in Synod. If such a key is missing, a client
    /// has deleted it.
    pub(super) fn must_exist(&self, key: &Bytes) -> bool {
        self.copied.get(&fingerprint(key)).is_some_and(|own| !own.may_be_gone)
    }

    /// Records that Synod has applied a put or delete that the import sent.
    pub(super) fn on_taken(&mut self, action: &Action<Bytes>) {
        match action {
            Action::Put { key, value, lease } => {
                self.copied.remove(&fingerprint(key));
                self.claim(key, value, *lease);
            }
            Action::Delete(keys) => drop(self.copied.remove(&fingerprint(&keys.first))),
            Action::Read(_) | Action::Txn => {}
        }
    }

    /// Fails unless Synod is in the state that `start` expects. In any other state, clients may
    /// have written to Synod. `reason` is for the error message, and says why the keys must be
    /// copied again.
    pub(super) async fn check(&self, client: &Client, keys: &KeyRange, reason: &str) -> Result<()> {
        let is_as_expected = match self.start {
            Start::Unknown => false,
            Start::Surveyed => true,
            Start::NoKeys => client.list(keys.clone()).count().await? == 0,
            Start::Exact(exact) => {
                let current = client.record("", Consistency::Linearizable).await?.value.revision;
                exact == current || self.skips.contains(&current)
            }
        };
        ensure!(
            is_as_expected || self.is_waived,
            "all keys must be copied again, because {reason}. {STOPPED}\n{ADVICE}"
        );
        Ok(())
    }

    /// Whether the import may replace or delete this record. It may if it wrote the record, or if
    /// the user has allowed it to discard clients' writes.
    pub(super) fn is_own(&self, KeyValue { key, record }: &KeyValue) -> bool {
        self.is_waived
            || record.stamp.modified <= self.own_until
            || self
                .copied
                .get(&fingerprint(key))
                .is_some_and(|own| own.contents.contains(&content(&record.value, record.lease)))
    }

    /// Fails if a client has written this record, which is about to be replaced or deleted.
    pub(super) fn check_record(&self, found: &KeyValue) -> Result<()> {
        ensure!(
            self.is_own(found),
            "a client has written {} at Synod. {STOPPED}\n{ADVICE}",
            excerpt(&escape(&found.key))
        );
        Ok(())
    }
}
