//! The disk's part in a pause: a thread syncs one block again and again, as an acceptor does.

use std::fs::File;
use std::io::Result;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// Pause between two syncs.
const PAUSE: Duration = Duration::from_millis(5);

/// Syncs that go on until this is dropped.
pub(super) struct Syncs(Sender<()>, JoinHandle<Result<Duration>>);

impl Syncs {
    pub(super) fn start(folder: &Path) -> Syncs {
        let ((handle, dropped), path) = (channel(), folder.join("syncs"));
        let sync = move || {
            let file = File::options().write(true).create(true).truncate(false).open(path)?;
            let mut longest = Duration::ZERO;
            while dropped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                let begun = Instant::now();
                file.write_all_at(&[1; 4096], 0)?;
                file.sync_data()?;
                longest = longest.max(begun.elapsed());
            }
            Ok(longest)
        };
        Syncs(handle, std::thread::spawn(sync))
    }

    /// Ends them. Returns how long the slowest took.
    pub(super) fn longest(self) -> Result<Duration> {
        drop(self.0);
        self.1.join().expect("syncing doesn't panic")
    }
}
