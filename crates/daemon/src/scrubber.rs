//! Schedules the scrubs of a data directory, and keeps their results. A *scrub* reads the files in
//! the background to detect corruption (invariant I12 of the specification). Corruption that is
//! found in any other way is recorded here too, so that operators see all of it in one place.
//!
//! The role's storage lists its files, and a thread reads them while the role keeps writing. A file
//! that is removed or reused in the meantime may look corrupt. So the storage has to confirm each
//! finding.

mod pass;
mod reader;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_link::host;
use synod_process::Maintenance;
use synod_protocol::cluster::Settings;
use synod_protocol::role::Role;
use synod_protocol::scrub::{ScrubReport, ScrubResult};
use tracing::{error, info, warn};

pub use pass::find_corrupt_files;
use pass::{Finding, Pass};

/// The delay before the first scrub. After a start, the role needs the disk's bandwidth to catch
/// up.
const FIRST_DELAY: Duration = Duration::from_secs(20);

/// The results of a role's scrubs. They are kept when a repair reopens the role's storage.
#[derive(Clone, Debug, Default)]
pub(crate) struct ScrubHistory(Arc<Mutex<Results>>);

#[derive(Debug, Default)]
struct Results {
    /// Whether an operator is waiting for a scrub that hasn't ended.
    is_awaited: bool,
    /// The corrupt files that have been found since the last completed scrub.
    corrupt: Vec<String>,
    last: Option<ScrubResult>,
    found_total: u64,
}

impl ScrubHistory {
    /// Records a corrupt file. Until the next scrub ends, further reports of the same file are
    /// ignored.
    pub(crate) fn record_corruption(&self, file: String) {
        let mut results = self.lock();
        if !results.corrupt.contains(&file) {
            results.corrupt.push(file);
            results.found_total += 1;
        }
    }

    fn lock(&self) -> MutexGuard<'_, Results> {
        self.0.lock()
    }
}

/// Schedules the scrubs of one role. Times are durations since the role started.
#[derive(Debug)]
pub(crate) struct Scrubber {
    directory: PathBuf,
    bytes_per_s: u64,
    interval: Duration,
    due_at: Duration,
    pass: Option<Pass>,
    unchecked: Vec<String>,
    history: ScrubHistory,
}

impl Scrubber {
    pub(crate) fn new(directory: PathBuf, settings: &Settings, history: ScrubHistory) -> Scrubber {
        let (first_at, interval) = match Duration::from_secs(settings.scrub_interval_s) {
            Duration::ZERO => (Duration::MAX, Duration::MAX),
            interval => (FIRST_DELAY.min(interval), interval),
        };
        let due_at = if history.lock().is_awaited { Duration::ZERO } else { first_at };
        let bytes_per_s = settings.scrub_bytes_per_s;
        Scrubber { directory, bytes_per_s, interval, due_at, pass: None, unchecked: Vec::new(), history }
    }

    /// Requests a new scrub, so that every file is read again after this call.
    pub(crate) fn request(&mut self) {
        // If a periodic scrub is running, cancel it and start again. If a requested scrub is
        // running, let it finish first. Otherwise frequent requests would keep restarting the
        // scrub, and the last files would never be read.
        let was_awaited = std::mem::replace(&mut self.history.lock().is_awaited, true);
        if !was_awaited {
            self.pass = None;
        }
        self.due_at = Duration::ZERO;
    }

    /// Passes new findings to the storage, and begins a scrub if one is due. Returns whether a
    /// scrub has begun.
    pub(crate) fn poll<R: Role, D: Maintenance<R>>(
        &mut self,
        now: Duration,
        role: &mut R,
        storage: &mut D,
    ) -> Result<bool, D::Error> {
        for file in storage.take_corrupt_files(role) {
            self.history.record_corruption(file);
        }
        if storage.take_scrub_request(role) {
            self.request();
        }

        while let Some(finding) = self.pass.as_ref().and_then(Pass::next_finding) {
            match finding {
                Finding::Corrupt(file, why) => {
                    if storage.on_corrupt_file(role, &file)? {
                        error!(
                            file, %why,
                            hint = "check the disk, and follow the repair with `synod status`",
                            "a scrub found a corrupt file"
                        );
                        self.history.record_corruption(file);
                    }
                }
                Finding::Unchecked(file, error) => {
                    warn!(file, %error, "a scrub couldn't read a file");
                    self.unchecked.push(format!("{file}: {error}"));
                }
                Finding::End { files, bytes } => self.finish(now, files, bytes),
            }
        }

        if self.pass.is_some() || now < self.due_at {
            return Ok(false);
        }
        self.due_at = Duration::MAX;
        self.unchecked.clear();
        self.pass = Some(Pass::start(self.directory.clone(), storage.scrub_targets(role), self.bytes_per_s));
        Ok(true)
    }

    pub(crate) fn history(&self) -> &ScrubHistory {
        &self.history
    }

    fn finish(&mut self, now: Duration, files: u64, bytes: u64) {
        // The interval begins when a scrub ends. Otherwise long scrubs would follow each other
        // without a pause, and a scrub would always seem to be running. Operators wait for a scrub
        // to finish, and so does a learner that wants to repair its state from this one.
        self.pass = None;
        self.due_at = self.due_at.min(now.saturating_add(self.interval));

        let mut results = self.history.lock();
        let corrupt = results.corrupt.clone();
        info!(files, bytes, corrupt = corrupt.len(), "scrub completed");

        // If another requested scrub follows immediately, operators will see only the result of
        // that scrub. So keep the list of corrupt files for it.
        results.is_awaited = self.due_at.is_zero();
        if !results.is_awaited {
            results.corrupt.clear();
        }

        let unchecked = std::mem::take(&mut self.unchecked);
        results.last =
            Some(ScrubResult { ended_s: host::unix_time().as_secs(), files, bytes, corrupt, unchecked });
    }

    pub(crate) fn report(&self, unrepaired: Vec<String>) -> ScrubReport {
        let results = self.history.lock();

        // Add the files that were found corrupt since the last scrub ended. Otherwise they would
        // stay hidden until the next scrub ends, which may be a day later.
        let mut last = results.last.clone();
        if let Some(ScrubResult { corrupt, .. }) = &mut last {
            corrupt.retain(|file| !results.corrupt.contains(file));
            corrupt.extend_from_slice(&results.corrupt);
        }

        ScrubReport {
            running: self.pass.as_ref().map(Pass::progress),
            last,
            found_total: results.found_total,
            unrepaired,
        }
    }
}
