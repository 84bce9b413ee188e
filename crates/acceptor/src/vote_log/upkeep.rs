//! The vote log's background work, which the event loop runs between two batches.

use synod_journal::Disk;
use synod_process::Maintenance;
use synod_protocol::ClusterVersion;

use super::{VoteLog, VoteLogError};
use crate::acceptor::Acceptor;
use crate::free_space::Space;

/// The size of a vote for the largest value that the default limits allow, with a margin.
const LARGE_VOTE_BYTES: u64 = 2 << 20;

impl<D: Disk> Maintenance<Acceptor> for VoteLog<D> {
    fn after_batch(&mut self, acceptor: &mut Acceptor) -> Result<(), VoteLogError> {
        self.after_batch()?;
        self.update_acceptor(acceptor)
    }

    fn on_idle(&mut self, acceptor: &mut Acceptor) -> Result<bool, VoteLogError> {
        let more = self.idle()?;
        self.update_acceptor(acceptor)?;
        Ok(more)
    }

    fn on_pause(&mut self, acceptor: &mut Acceptor) -> Result<bool, VoteLogError> {
        // Votes wait for the space that this may find.
        if self.full {
            return self.on_idle(acceptor);
        }
        self.seal()?;
        self.update_acceptor(acceptor).map(|()| false)
    }

    fn keep_cluster_version(
        &mut self,
        acceptor: &mut Acceptor,
        version: ClusterVersion,
    ) -> Result<bool, VoteLogError> {
        let is_durable = self.record_version(version)?;
        self.update_acceptor(acceptor).map(|()| is_durable)
    }

    fn is_exhausted(&self) -> bool {
        matches!(self.space(), Space::DiskFull(..LARGE_VOTE_BYTES))
    }

    fn on_shutdown(&mut self, _acceptor: &mut Acceptor) -> Result<(), VoteLogError> {
        self.seal()
    }
}
