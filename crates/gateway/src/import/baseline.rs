//! What Synod may hold when an import writes the keys anew.
//!
//! Such a copy deletes the keys that etcd doesn't have. An outage may hold it up at any step and
//! for any time, while Synod serves. So the whole store is checked before anything is changed, and
//! each record again when the copy is about to replace it.

use std::collections::HashSet;

use anyhow::{Result, ensure};
use bytes::Bytes;
use synod_client::{Client, Consistency, KeyRange, KeyValue, Revision};
use synod_operator::text::{escape, excerpt};
use synod_protocol::wire;

const ADVICE: &str = "Synod has changes of its own, which the copy would undo, so the import has stopped; if none of them counts, run \
                      this again with --resume";

/// The state of Synod from which a copy may begin.
#[derive(Debug)]
pub(super) enum Start {
    /// Any: the user has asked for `--resume`, or the import can't tell its keys from a client's.
    Anything,
    /// It has none of the keys.
    NoKeys,
    /// It is as an exact copy has left it at this revision. `None` if that copy has diverged.
    Exact(Option<Revision>),
}

/// What of Synod's state is the import's own, or was given up by the user.
#[derive(Debug)]
pub(super) struct Baseline {
    start: Start,
    /// The revisions to which the import has asked Synod to skip.
    skips: Vec<Revision>,
    /// The hash of each key and value that the copy has sent, since a later attempt finds them.
    copied: HashSet<u64>,
}

fn fingerprint(key: &Bytes, value: &Bytes) -> u64 {
    wire::hash_of(&(key, value)) as u64
}

impl Baseline {
    pub(super) fn new(start: Start) -> Baseline {
        Baseline { start, skips: Vec::new(), copied: HashSet::new() }
    }

    /// Notes that the import is about to move Synod to `revision`, without changing a key.
    pub(super) fn on_skip(&mut self, revision: Revision) {
        self.skips.push(revision);
    }

    /// Notes that the copy is about to put this value.
    pub(super) fn on_put(&mut self, key: &Bytes, value: &Bytes) {
        if !matches!(self.start, Start::Anything) {
            self.copied.insert(fingerprint(key, value));
        }
    }

    /// Fails if clients have changed Synod. `reason` says why the keys would be written anew.
    pub(super) async fn check(&self, client: &Client, keys: &KeyRange, reason: &str) -> Result<()> {
        let holds = match self.start {
            Start::Anything => true,
            Start::NoKeys => client.list(keys.clone()).count().await? == 0,
            Start::Exact(exact) => {
                let current = client.record("", Consistency::Linearizable).await?.value.revision;
                exact == Some(current) || self.skips.contains(&current)
            }
        };
        ensure!(holds, "the keys have to be copied anew, because {reason}. {ADVICE}");
        Ok(())
    }

    /// Fails if a client has written this record, which the copy is about to replace or delete.
    pub(super) fn check_record(&self, KeyValue { key, record }: &KeyValue) -> Result<()> {
        let is_older = match self.start {
            Start::Anything => true,
            Start::NoKeys => false,
            Start::Exact(exact) => Some(record.stamp.modified) <= exact,
        };
        ensure!(
            is_older || self.copied.contains(&fingerprint(key, &record.value)),
            "{} was written while the keys were being copied anew. {ADVICE}",
            excerpt(&escape(key))
        );
        Ok(())
    }
}
