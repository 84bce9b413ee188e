//! Background maintenance of a process's disk, between event-loop steps.
//!
//! Any error ends the process (S3): nothing is retried, and nothing that waited for the disk is
//! sent.

use std::fmt::Display;

use synod_protocol::role::{Never, NothingToPersist, Persist, Role};
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::{ClientId, ClusterVersion, Defragmentation, MemoryReport, Slot};

/// A disk that makes a role's records durable, and has hooks for background work. A hook may pass
/// its outcome to the role.
pub trait Maintenance<R: Role>: Persist<R::Record, Error: Display> {
    /// A batch was handled, and its messages are on their way: time for one short step that can't
    /// wait until the process is idle.
    fn after_batch(&mut self, _role: &mut R) -> Result<(), Self::Error> {
        Ok(())
    }

    /// Nothing was persisted for `seal_ms`: does one bounded step. True if there is more to do.
    /// Messages are handled between two steps.
    fn on_idle(&mut self, _role: &mut R) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// The same on a slow disk, where each step would hold up the next batch: does only what can't
    /// wait for a longer rest.
    #[doc(hidden)]
    fn on_pause(&mut self, role: &mut R) -> Result<bool, Self::Error> {
        self.on_idle(role)
    }

    /// Moves the data to a format that releases without this cluster version refuse. False if that
    /// isn't durable yet: then the host calls it again later.
    fn keep_cluster_version(&mut self, _role: &mut R, _version: ClusterVersion) -> Result<bool, Self::Error> {
        Ok(true)
    }

    /// All messages so far are written or queued. `local_queues` has the bytes still queued for
    /// each client in this process whose connection is new, or whose queue may have changed.
    #[doc(hidden)]
    fn on_flushed(&mut self, _role: &mut R, _local_queues: &[(ClientId, u64)]) {}

    /// About a second has passed.
    #[doc(hidden)]
    fn on_tick(&mut self) {}

    /// The memory of the process, if the role's data may fill it.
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

    /// A scrub has found this target corrupt or missing. Begins its repair, or returns false if
    /// the file has gone out of use since it was listed.
    #[doc(hidden)]
    fn on_corrupt_file(&mut self, _role: &mut R, _name: &str) -> Result<bool, Self::Error> {
        Ok(false)
    }

    /// The files that other reads have found corrupt since the last call. Their repair has begun.
    #[doc(hidden)]
    fn take_corrupt_files(&mut self, _role: &mut R) -> Vec<String> {
        Vec::new()
    }

    /// Whether a read has failed since the last call, and only a scrub can tell in which file.
    #[doc(hidden)]
    fn take_scrub_request(&mut self, _role: &mut R) -> bool {
        false
    }

    /// Describes each known corruption that isn't repaired yet, with its consequence and remedy.
    #[doc(hidden)]
    fn unrepaired(&self, _role: &R) -> Vec<String> {
        Vec::new()
    }

    /// Begins to give back the space of what was replaced up to this slot, or says how far that is.
    #[doc(hidden)]
    fn defragment(&mut self, _role: &R, _slot: Slot) -> Defragmentation {
        Defragmentation::Done
    }

    /// Whether the role is to be shut down and opened again, within this process.
    #[doc(hidden)]
    fn wants_reopening(&self) -> bool {
        false
    }

    /// The process ends; nothing is persisted after this call.
    fn on_shutdown(&mut self, _role: &mut R) -> Result<(), Self::Error> {
        Ok(())
    }
}

impl<R: Role<Record = Never>> Maintenance<R> for NothingToPersist {}
