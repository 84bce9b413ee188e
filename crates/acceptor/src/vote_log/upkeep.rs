//! The background work of the vote log (the acceptor's write-ahead log): preallocating space,
//! checking for corruption, and repairing it. The event loop calls these hooks between two batches
//! of events.

use synod_journal::{Disk, SegmentExtent};
use synod_process::Maintenance;
use synod_protocol::ClusterVersion;
use synod_protocol::scrub::ScrubTarget;

use super::repair::segment_name;
use super::{VoteLog, VoteLogError};
use crate::acceptor::Acceptor;
use crate::free_space::Space;

/// With less space than this, a few ordinary writes would fill the journal.
const MIN_SPACE_BYTES: u64 = 64 << 10;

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
        // This hook replaces `on_idle` after a slow sync, when background work would delay the next
        // batch. On a full disk, do that work anyway, because it may free the space that new votes
        // need.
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
        // `full` alone isn't enough. After the start, it is set only when preallocating a segment
        // fails, and that isn't attempted while the next segment is ready. So check the disk's free
        // space too.
        let cannot_grow = self.full || self.journal.growth_bytes() < self.options.segment_bytes;
        cannot_grow
            && matches!(
                self.space(),
                Space::Free { bytes: ..MIN_SPACE_BYTES, .. } | Space::DiskFull(..MIN_SPACE_BYTES)
            )
    }

    fn scrub_targets(&mut self, _acceptor: &Acceptor) -> Vec<ScrubTarget> {
        let target = |extent: SegmentExtent| ScrubTarget {
            name: extent.name(),
            verify: Box::new(move |file, length| extent.verify(file, length)),
        };
        self.journal.extents().into_iter().map(target).collect()
    }

    fn on_corrupt_file(&mut self, acceptor: &mut Acceptor, name: &str) -> Result<bool, VoteLogError> {
        let Some(extent) = self.journal.extents().into_iter().find(|extent| extent.name() == name) else {
            return Ok(false);
        };
        self.on_corrupt_segment(extent.segment())?;
        self.update_acceptor(acceptor).map(|()| true)
    }

    fn take_corrupt_files(&mut self, _acceptor: &mut Acceptor) -> Vec<String> {
        std::mem::take(&mut self.unreported_segments).into_iter().map(segment_name).collect()
    }

    fn unrepaired(&self, _acceptor: &Acceptor) -> Vec<String> {
        Vec::from_iter(self.describe_repair())
    }

    fn on_shutdown(&mut self, _acceptor: &mut Acceptor) -> Result<(), VoteLogError> {
        if self.repair.is_some() {
            tracing::error!(
                "this acceptor is stopping before its corrupt journal is repaired, so it will have to be \
                 replaced"
            );
        }
        self.seal()
    }
}
