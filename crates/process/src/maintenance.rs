//! The hooks through which a process does background work on its disk, between steps of the event
//! loop.
//!
//! Any error ends the process (S3: a failed write or sync is never retried). Messages that were
//! waiting for the disk are not sent.

use std::fmt::Display;

use synod_protocol::role::{Never, NothingToPersist, Persist, Role};
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::{ClientId, ClusterVersion, Defragmentation, MemoryReport, Slot};

/// A disk that makes a role's records durable, and has hooks for background work. A hook may pass
/// its outcome to the role.
pub trait Maintenance<R: Role>: Persist<R::Record, Error: Display> {
    /// Called after a batch was handled and its messages were sent off. Use it for one short step
    /// that can't wait until the process is idle.
    fn after_batch(&mut self, _role: &mut R) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Called when nothing was persisted for `seal_ms`. Does one bounded step of work, and returns
    /// true if more work remains. Messages are handled between two steps.
    fn on_idle(&mut self, _role: &mut R) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Called instead of `on_idle` while the disk is slow, because each step would then delay the
    /// next batch. Does only the work that can't wait for a longer idle period.
    #[doc(hidden)]
    fn on_pause(&mut self, role: &mut R) -> Result<bool, Self::Error> {
        self.on_idle(role)
    }

    /// Converts the data to a format that releases without this cluster version refuse to open.
    /// Returns false if that isn't durable yet, in which case the host calls this again later.
    fn keep_cluster_version(&mut self, _role: &mut R, _version: ClusterVersion) -> Result<bool, Self::Error> {
        Ok(true)
    }

    /// Called once all messages so far are written or queued. `local_queues` has the bytes that are
    /// still queued for each client in this process whose connection is new, or whose queue may
    /// have changed.
    #[doc(hidden)]
    fn on_flushed(&mut self, _role: &mut R, _local_queues: &[(ClientId, u64)]) {}

    /// Called about once a second.
    #[doc(hidden)]
    fn on_tick(&mut self) {}

    /// A report of the process's memory use, if the role's data can exhaust the memory.
    #[doc(hidden)]
    fn memory(&self) -> Option<MemoryReport> {
        None
    }

    /// Whether the disk is full, and the preallocated space may not hold the next record.
    #[doc(hidden)]
    fn is_exhausted(&self) -> bool {
        false
    }

    /// The files that a restart would need.
    #[doc(hidden)]
    fn scrub_targets(&mut self, _role: &R) -> Vec<ScrubTarget> {
        Vec::new()
    }

    /// Called when a scrub has found the named target corrupt or missing. Begins the repair, or
    /// returns false if the file has gone out of use since it was listed.
    #[doc(hidden)]
    fn on_corrupt_file(&mut self, _role: &mut R, _name: &str) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// Describes each known corruption that isn't repaired yet, with its consequence and remedy.
    #[doc(hidden)]
    fn unrepaired(&self, _role: &R) -> Vec<String> {
        Vec::new()
    }

    /// Begins to reclaim the disk space of data that was superseded up to this slot, or reports the
    /// progress of that work.
    #[doc(hidden)]
    fn defragment(&mut self, _role: &R, _slot: Slot) -> Defragmentation {
        Defragmentation::Done
    }

    /// Whether the role should be shut down and opened again within this process.
    #[doc(hidden)]
    fn wants_reopening(&self) -> bool {
        false
    }

    /// Called when the process exits. Nothing is persisted after this call.
    fn on_shutdown(&mut self, _role: &mut R) -> Result<(), Self::Error> {
        Ok(())
    }
}

impl<R: Role<Record = Never>> Maintenance<R> for NothingToPersist {}
