//! The hooks through which a process does background work on its disk, between steps of the event
//! loop.
//!
//! An error from any hook ends the process, because a failed write or sync must never be retried
//! (rule S3). Messages that were waiting for the disk are not sent.

use std::fmt::Display;

use synod_protocol::role::{Never, NothingToPersist, Persist, Role};
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::{ClientId, ClusterVersion, Defragmentation, MemoryReport, Slot};

/// A disk that makes a role's records durable, and has hooks for background work. A hook may pass
/// its outcome to the role.
pub trait Maintenance<R: Role>: Persist<R::Record, Error: Display> {
    /// Called after a batch of events was handled and the resulting messages were sent. Use it for
    /// one short step that can't wait until the process is idle.
    fn after_batch(&mut self, _role: &mut R) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called when nothing has been persisted for the time in the setting `seal_ms`. Does one
    /// bounded step of work, and returns true if more work remains. The process handles messages
    /// between two steps.
    fn on_idle(&mut self, _role: &mut R) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Called instead of `on_idle` shortly after a slow sync. On a slow disk, each step of
    /// background work would delay the next batch. So this hook should do only the work that can't
    /// wait for a longer idle period.
    fn on_pause(&mut self, role: &mut R) -> Result<bool, Self::Error> {
        self.on_idle(role)
    }

    /// Records `version` in the role's data, so that a release that doesn't support this cluster
    /// version refuses to open the data. Returns false if the version isn't durable yet. The hook
    /// is then called again later.
    fn keep_cluster_version(&mut self, _role: &mut R, _version: ClusterVersion) -> Result<bool, Self::Error> {
        Ok(true)
    }

    /// Called once all messages so far are written to their connections or queued. `local_queues`
    /// tells how many bytes are still queued for clients that run inside this process. It lists a
    /// client only if its connection is new, or its queue may have changed.
    fn on_flushed(&mut self, _role: &mut R, _local_queues: &[(ClientId, u64)]) {}

    /// Called about once a second.
    fn on_tick(&mut self) {}

    /// A report of the process's memory use, if the role's data can exhaust the memory.
    fn memory(&self) -> Option<MemoryReport> {
        None
    }

    /// Whether the disk is full, and even the space that was preallocated may be too small for the
    /// next record.
    fn is_exhausted(&self) -> bool {
        false
    }

    /// The files that a scrub (a background check for corruption) should verify. These are the
    /// files that a restart would need.
    fn scrub_targets(&mut self, _role: &R) -> Vec<ScrubTarget> {
        Vec::new()
    }

    /// Called when a scrub has found that the file `name` is corrupt or missing. Begins the repair
    /// and returns true. Returns false if the file has gone out of use since `scrub_targets` listed
    /// it.
    fn on_corrupt_file(&mut self, _role: &mut R, _name: &str) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// The files that ordinary reads, outside a scrub, have found corrupt since the last call.
    /// Their repair has begun.
    fn take_corrupt_files(&mut self, _role: &mut R) -> Vec<String> {
        Vec::new()
    }

    /// Whether a read has failed since the last call, and only a scrub can tell in which file.
    fn take_scrub_request(&mut self, _role: &mut R) -> bool {
        false
    }

    /// Describes each known corruption that isn't repaired yet, with its consequence and remedy.
    fn unrepaired(&self, _role: &R) -> Vec<String> {
        Vec::new()
    }

    /// Begins to reclaim the disk space of data that was overwritten or deleted up to this slot. If
    /// that work is already running, reports its progress.
    fn defragment(&mut self, _role: &R, _slot: Slot) -> Defragmentation {
        Defragmentation::Done
    }

    /// Whether the role should be shut down and opened again within this process.
    fn wants_reopening(&self) -> bool {
        false
    }

    /// Called when the process exits. Nothing is persisted after this call.
    fn on_shutdown(&mut self, _role: &mut R) -> Result<(), Self::Error> {
        Ok(())
    }
}

impl<R: Role<Record = Never>> Maintenance<R> for NothingToPersist {}
