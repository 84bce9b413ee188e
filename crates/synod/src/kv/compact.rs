//! `synod compact`: compaction of the MVCC history.

use clap::Args;
use synod_client::{CallError, Failure, KeyRange};
use synod_console::eprintln;
use synod_protocol::Revision;

use crate::exit::Exit;
use crate::invocation::Invocation;

/// Stop showing the values that keys had before a revision, for instance a leaked secret
///
/// Overwrite or delete the key first, then compact at the revision of that change or a later one.
/// Afterwards `log`, `watch` and reads at older revisions don't show the old value. Compaction is
/// never needed for space: learners drop their oldest history by themselves. A user needs the role
/// `root`.
///
/// No file is erased. Copies remain in each learner's history on disk, until later changes have
/// pushed them out (see `history_bytes`) and every archive has fetched them; in learners'
/// checkpoints and tables, until those are rewritten; in acceptors' journals, until the learners
/// have a later checkpoint and the segment is reused; and in backups, archives and etcd snapshots,
/// until you delete them. An idle cluster keeps its copies indefinitely, so change a leaked secret
/// too.
#[derive(Debug, Args)]
pub(crate) struct Compact {
    /// The oldest revision that can still be read, and watched from
    revision: u64,
}

impl Compact {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        // A compaction succeeds even if the history is already compacted. To be able to print
        // "nothing to do", first read an arbitrary key at the preceding revision. If that read
        // fails with `Compacted`, there is nothing left to compact.
        let before = Revision(self.revision.saturating_sub(1));
        let read = invocation.probing_client().list(KeyRange::one("any")).at(before).next().await;
        invocation.client().compact(Revision(self.revision)).await?;

        match read {
            Err(CallError::Failed(Failure::Compacted { oldest })) if oldest > before => {
                eprintln!("nothing to do: the history already begins at revision {oldest}")
            }
            _ if self.revision == 0 => eprintln!("nothing to do: there is no history before revision 0"),
            _ => eprintln!("compacted the history before revision {}", self.revision),
        }
        Ok(Exit::Ok)
    }
}
