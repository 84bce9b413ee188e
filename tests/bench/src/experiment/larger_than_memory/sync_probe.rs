//! Measures sync latency during an experiment, to show how much of a stall is due to the disk. A
//! thread repeatedly writes and syncs one block, as an acceptor does.

use std::fs::File;
use std::io::Result;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Pause between two syncs.
const SYNC_INTERVAL: Duration = Duration::from_millis(5);

/// The handle of the measuring thread. The thread runs until the `Sender` is dropped, and then
/// returns the duration of its slowest sync.
pub(super) struct SyncProbe(Sender<()>, JoinHandle<Result<Duration>>);

impl SyncProbe {
    pub(super) fn start(dir: &Path) -> SyncProbe {
        let ((handle, dropped), path) = (channel(), dir.join("syncs"));
        let sync = move || {
            let file = File::options().write(true).create(true).truncate(false).open(path)?;
            let mut longest = Duration::ZERO;
            while dropped.recv_timeout(SYNC_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let started_at = Instant::now();
                file.write_all_at(&[1; 4096], 0)?;
                file.sync_data()?;
                longest = longest.max(started_at.elapsed());
            }
            Ok(longest)
        };
        SyncProbe(handle, std::thread::spawn(sync))
    }

    /// Stops the probe, and returns the latency of its slowest sync.
    pub(super) fn longest(self) -> Result<Duration> {
        drop(self.0);
        self.1.join().expect("syncing doesn't panic")
    }
}
