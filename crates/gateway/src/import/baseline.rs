//! What Synod may hold when an import begins to write the keys anew.
//!
//! Such a copy deletes the keys that etcd doesn't have. An outage may hold it up for any time, while
//! Synod serves. So what was true at the import's start is checked again just before the copy.

use anyhow::{Result, ensure};
use synod_client::{Client, Consistency, KeyRange, Revision};

/// The states of Synod in which a copy undoes no client's write, or only those that the user has
/// given up.
#[derive(Debug)]
pub(super) enum Baseline {
    /// The user has asked for `--resume`.
    Anything,
    /// It has none of the keys.
    NoKeys,
    /// It is at one of these revisions, which the import itself has made.
    Revisions(Vec<Revision>),
}

impl Baseline {
    /// Notes that the import is about to move Synod to `revision`, without changing a key.
    pub(super) fn allow(&mut self, revision: Revision) {
        if let Baseline::Revisions(revisions) = self {
            revisions.push(revision);
        }
    }

    /// Fails if clients have changed Synod. `reason` says why the keys would be written anew.
    pub(super) async fn check(&self, client: &Client, keys: &KeyRange, reason: &str) -> Result<()> {
        let holds = match self {
            Baseline::Anything => true,
            Baseline::NoKeys => client.list(keys.clone()).count().await? == 0,
            Baseline::Revisions(revisions) => {
                revisions.contains(&client.record("", Consistency::Linearizable).await?.value.revision)
            }
        };
        ensure!(
            holds,
            "the keys have to be copied anew, because {reason}. Synod has changes of its own, which that would undo, so the import has \
             stopped; if none of them counts, run this again with --resume"
        );
        Ok(())
    }
}
