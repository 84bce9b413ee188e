//! Which of Synod's records an import may replace or delete: its own, and no client's.
//!
//! An outage may hold a copy up at any step and for any time, while Synod serves. So the whole
//! store is checked before anything is changed, and each record again just before it goes.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Result, ensure};
use bytes::Bytes;
use synod_client::txn::Action;
use synod_client::{Client, Consistency, KeyRange, KeyValue, LeaseId, Revision};
use synod_operator::text::{escape, excerpt};
use synod_protocol::wire;

pub(super) const ADVICE: &str = "If no client has moved yet, or their writes don't count, run this again with --resume --discard-synod-writes";
const STOPPED: &str = "Synod has changes of its own, which the copy would undo, so the import has stopped";

/// The state of Synod from which a copy may begin.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum Start {
    /// It has none of the keys.
    #[default]
    NoKeys,
    /// It is as an exact copy has left it at this revision. `None` if that copy has diverged.
    Exact(Option<Revision>),
    /// Only a [survey](super::survey) can tell.
    Unknown,
    /// One has found no client's write.
    Surveyed,
}

/// What of Synod's state is the import's own, or was given up by the user.
#[derive(Debug, Default)]
pub(super) struct Baseline {
    start: Start,
    /// Whether the user has given up all that clients have written.
    is_waived: bool,
    /// Every record up to this revision is the import's.
    own_until: Revision,
    /// etcd's revision that an earlier import has loaded; 0 if none has.
    first_copy: i64,
    /// The revisions to which the import has asked Synod to skip.
    skips: Vec<Revision>,
    /// What the import has written, by the hash of each key.
    copied: HashMap<u64, Copied>,
    /// Whether `copied` has every key that any import has left at Synod.
    has_all_keys: bool,
    /// The leases that Synod had when the import was resumed, until it has copied the keys.
    leases: BTreeSet<LeaseId>,
}

#[derive(Debug)]
struct Copied {
    /// The [`content`] of the last two puts: one may have failed.
    contents: [u64; 2],
    /// Whether it may have gone since, with a lease that the import has ended.
    may_be_gone: bool,
}

/// The hash of what a put sets.
pub(super) fn content(value: &Bytes, lease: Option<LeaseId>) -> u64 {
    wire::hash_of(&(value, lease)) as u64
}

pub(super) fn fingerprint(bytes: &Bytes) -> u64 {
    wire::hash_of(bytes) as u64
}

impl Baseline {
    pub(super) fn set_start(&mut self, start: Start) {
        if let Start::Exact(Some(revision)) = start {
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

    pub(super) fn claim_until(&mut self, revision: Revision) {
        self.own_until = revision;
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

    /// Notes that all keys are about to be compared. Those that remain are claimed again.
    pub(super) fn on_overwriting(&mut self) {
        self.copied.values_mut().for_each(|own| own.may_be_gone = true);
    }

    /// Notes that every key has been compared or written anew.
    pub(super) fn on_overwritten(&mut self) {
        self.has_all_keys = true;
        self.leases.clear();
    }

    /// False if the import knows that it never wrote this key, or has deleted it itself.
    pub(super) fn may_have_copied(&self, key: &Bytes) -> bool {
        !self.has_all_keys || self.copied.contains_key(&fingerprint(key))
    }

    /// Notes that the import is about to move Synod to `revision`, without changing a key.
    pub(super) fn on_skip(&mut self, revision: Revision) {
        self.skips.push(revision);
    }

    /// Notes that this value is etcd's, and that Synod has it or is about to get it.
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

    /// Whether Synod has this key unless a client has deleted it.
    pub(super) fn must_exist(&self, key: &Bytes) -> bool {
        self.copied.get(&fingerprint(key)).is_some_and(|own| !own.may_be_gone)
    }

    /// Notes a change that Synod has taken.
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

    /// Fails if clients have changed Synod. `reason` says why the keys would be written anew.
    pub(super) async fn check(&self, client: &Client, keys: &KeyRange, reason: &str) -> Result<()> {
        let holds = match self.start {
            Start::Unknown => false,
            Start::Surveyed => true,
            Start::NoKeys => client.list(keys.clone()).count().await? == 0,
            Start::Exact(exact) => {
                let current = client.record("", Consistency::Linearizable).await?.value.revision;
                exact == Some(current) || self.skips.contains(&current)
            }
        };
        ensure!(
            holds || self.is_waived,
            "the keys have to be copied anew, because {reason}. {STOPPED}. {ADVICE}"
        );
        Ok(())
    }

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
            "a client has written {} at Synod. {STOPPED}. {ADVICE}",
            excerpt(&escape(&found.key))
        );
        Ok(())
    }
}
