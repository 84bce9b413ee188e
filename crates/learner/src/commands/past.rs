//! Writes a learner's past on a thread of its own, while the learner goes on.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::{Duration, UNIX_EPOCH};

use synod_engine::past::{PAST, PastFiles};
use synod_journal::directory::folder::Folder;
use synod_journal::trouble::{Meaning, patiently};
use synod_learner::Learner;
use synod_store::Storage;
use tracing::{info, warn};

/// How long a start waits for a disk that fails to read.
const PATIENCE: Duration = Duration::from_secs(60);
/// Pause after a write has failed.
const PAUSE: Duration = Duration::from_millis(200);

/// The files of a learner's past.
pub(crate) struct KeptPast(Arc<PastFiles<Folder>>);

impl KeptPast {
    /// Gives a learner that hasn't started the past in its data directory.
    pub(crate) fn open<S: Storage>(
        data_dir: &Path,
        learner: &mut Learner<S>,
        most_bytes: u64,
    ) -> io::Result<KeptPast> {
        let (bell, rung) = sync_channel(1);
        let state = (learner.machine().applied(), learner.machine().chain());
        let folder = data_dir.join(PAST);
        let opened = patiently(PATIENCE, Meaning::of_read, || {
            let bell = bell.clone();
            PastFiles::open(Folder(folder.clone()), state, most_bytes, move || _ = bell.try_send(()))
        });
        let advice = "if that stays so, remove this folder: it has only older revisions";
        let (files, bookmark) =
            opened.map_err(|error| io::Error::other(format!("{}: {error}; {advice}", folder.display())))?;
        let files = Arc::new(files);
        let written = Arc::clone(&files);
        std::thread::Builder::new().name(PAST.into()).spawn(move || {
            for () in rung {
                if let Err(error) = written.write(now_s()) {
                    warn!(%error, "can't write its past: keeps the latest changes in memory, and tries again");
                    while written.write(now_s()).is_err() {
                        std::thread::sleep(PAUSE);
                    }
                    info!("writes its past again");
                }
            }
        })?;
        learner.keep_past_on(files.clone(), bookmark);
        Ok(KeptPast(files))
    }

    /// Makes the past durable, up to the checkpoint that is about to be written.
    pub(crate) fn sync(&self) {
        if let Err(error) = self.0.sync(now_s()) {
            info!(%error, "its past isn't synced: a restart may forget older revisions");
        }
    }
}

fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
