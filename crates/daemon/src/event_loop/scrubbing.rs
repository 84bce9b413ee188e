//! The event loop's part in scrubs, which are background checks for corrupt files. It connects the
//! role's storage to the [`Scrubber`].

use std::time::Duration;

use synod_process::Maintenance;
use synod_protocol::Halt;
use synod_protocol::cluster::Settings;
use synod_protocol::role::Role;
use synod_protocol::scrub::ScrubReport;
use synod_protocol::trace::summary::Summarize;
use synod_protocol::wire::Payload;

use super::EventLoop;
use crate::data_dir::{DataDir, cluster_version, corrupt_small_files, placement};
use crate::scrubber::{ScrubHistory, Scrubber, find_corrupt_files};

impl<R, D> EventLoop<R, D>
where
    R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
    D: Maintenance<R> + Send + 'static,
{
    /// Creates the scrubber, if the role has a data directory. Call this after `set_data_dir`.
    pub(crate) fn enable_scrubs(&mut self, settings: &Settings, history: ScrubHistory) {
        self.scrubber = self.data.as_ref().map(|data| Scrubber::new(data.directory(), settings, history));
    }

    pub(super) fn poll_scrubber(&mut self, now: Duration) -> Result<(), Halt> {
        let Some(scrubber) = &mut self.scrubber else { return Ok(()) };
        let has_begun = scrubber.poll(now, &mut self.process.role, &mut self.disk);
        if has_begun.map_err(|error| self.storage_failure("repair a corrupt file", &error))? {
            self.recheck_small_files(now);
        }
        Ok(())
    }

    /// Checks the `placement` and `cluster-version` files, which the scrubber doesn't read. If a
    /// file is corrupt or outdated, it is marked as unsaved, so that the event loop rewrites it
    /// from memory.
    fn recheck_small_files(&mut self, now: Duration) {
        let Some(directory) = self.data.as_ref().map(DataDir::directory) else { return };
        if let Some(scrubber) = &self.scrubber {
            corrupt_small_files(&directory).for_each(|file| scrubber.history().record_corruption(file));
        }

        self.recorded_edits = placement::read(&directory);
        if self.version.is_some()
            && cluster_version::read(&directory).is_ok_and(|found| found < self.recorded_version)
        {
            self.recorded_version = None;
            self.version_retry_at = Some(now);
        }
    }

    /// Checks all of the role's files on this thread, and starts the repair of any corrupt file.
    /// Returns true if nothing needs repair. This blocks the role, so it is used only during a
    /// shutdown.
    pub(super) fn verify_files(&mut self) -> Result<bool, Halt> {
        if let Some(data) = &self.data
            && self.disk.unrepaired(&self.process.role).is_empty()
        {
            for file in find_corrupt_files(&data.directory(), self.disk.scrub_targets(&self.process.role)) {
                tracing::error!(
                    file,
                    hint = "check the disk",
                    "found a corrupt file; delaying shutdown until it is repaired"
                );
                let begun = self.disk.on_corrupt_file(&mut self.process.role, &file);
                if begun.map_err(|error| self.storage_failure("repair a corrupt file", &error))?
                    && let Some(scrubber) = &self.scrubber
                {
                    scrubber.history().record_corruption(file);
                }
            }
        }
        Ok(self.disk.unrepaired(&self.process.role).is_empty())
    }

    pub(super) fn scrub_report(&self) -> Option<ScrubReport> {
        Some(self.scrubber.as_ref()?.report(self.disk.unrepaired(&self.process.role)))
    }
}
