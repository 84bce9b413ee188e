//! Records a suspected divergence in the data directory, so that a restart doesn't clear the
//! suspicion (S7: learners whose states differ don't serve until the difference is resolved).
//!
//! The file has one line for each peer whose state hash differs from this learner's. For example,
//! `l2 700` means that 700 is the lowest slot at which the hash is known to differ from that of
//! learner l2. A second, empty file marks a state that the operator has declared wrong.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use synod_journal::directory::replace_file;
use synod_protocol::{LearnerId, Slot};
use synod_store::Storage;
use tracing::warn;

use crate::learner::Learner;

const NAME: &str = "suspected-divergence";
const DECLARED_WRONG: &str = "declared-wrong";

pub(crate) struct DivergenceFile {
    directory: PathBuf,
    /// The current contents of the file.
    peers: Vec<(LearnerId, Slot)>,
    /// Whether the file `DECLARED_WRONG` was written.
    is_declared_wrong: bool,
    /// Whether a failure to write the file `DECLARED_WRONG` was logged.
    has_warned: bool,
    /// Whether the last write has failed.
    is_failing: bool,
}

/// Refuses a directory whose state the operator has declared wrong.
pub(crate) fn refuse_wrong_state(directory: &Path) -> Result<(), String> {
    let path = directory.join(DECLARED_WRONG);
    if !path.exists() {
        return Ok(());
    }
    Err(format!(
        "S7: an operator has declared the state in {} wrong. Move the directory away and restart this \
         learner, which then fetches the state from a peer. If the decision was a mistake, delete {}, \
         start this learner, and run `synod admin divergence --trust` with its name",
        directory.display(),
        path.display()
    ))
}

impl DivergenceFile {
    /// Reads the file, if there is one, and restores the suspicion in `learner`. Call this before
    /// the learner starts.
    pub(crate) fn open<S: Storage>(directory: &Path, learner: &mut Learner<S>) -> io::Result<DivergenceFile> {
        let path = directory.join(NAME);
        let unusable = |why: String| {
            io::Error::other(format!(
                "{}: {why}. Move the data directory away, and restart this learner",
                path.display()
            ))
        };
        let text = match fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            read => read.map_err(|error| unusable(error.to_string()))?,
        };
        let peers: Option<Vec<_>> = text.lines().map(parse).collect();
        let peers = peers.ok_or_else(|| unusable("the file is corrupt".into()))?;
        if !peers.is_empty() {
            warn!(
                hint = "run `synod admin divergence`",
                "S7: not serving clients, because this learner's state differed from a peer's before the \
                 restart"
            );
        }
        learner.suspect_divergence(&peers);
        Ok(DivergenceFile {
            directory: directory.into(),
            peers,
            is_declared_wrong: false,
            has_warned: false,
            is_failing: false,
        })
    }

    /// Brings both files up to date. A failed write is retried at the next call.
    #[inline]
    pub(crate) fn update<S: Storage>(&mut self, learner: &Learner<S>) {
        let peers = learner.suspected_divergence();
        if peers != self.peers {
            self.write(peers);
        }
        if learner.is_declared_wrong() && !self.is_declared_wrong {
            self.declare_wrong();
        }
    }

    #[cold]
    fn declare_wrong(&mut self) {
        match replace_file(&self.directory, DECLARED_WRONG, b"") {
            Ok(()) => self.is_declared_wrong = true,
            Err(_) if self.has_warned => {}
            Err(error) => {
                self.has_warned = true;
                warn!(
                    %error,
                    file = DECLARED_WRONG,
                    hint = "move the data directory away before you restart this learner",
                    "can't record that this learner's state was declared wrong"
                );
            }
        }
    }

    #[cold]
    fn write(&mut self, peers: Vec<(LearnerId, Slot)>) {
        let text: String = peers.iter().map(|(peer, slot)| format!("{peer} {slot}\n")).collect();
        let written = match peers.is_empty() {
            true => fs::remove_file(self.directory.join(NAME)),
            false => replace_file(&self.directory, NAME, text.as_bytes()),
        };
        match written {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                if !std::mem::replace(&mut self.is_failing, true) {
                    warn!(
                        %error,
                        file = NAME,
                        "can't update the record of suspected divergence; retrying"
                    );
                }
            }
            Ok(()) | Err(_) => (self.peers, self.is_failing) = (peers, false),
        }
    }
}

fn parse(line: &str) -> Option<(LearnerId, Slot)> {
    let (peer, slot) = line.strip_prefix('l')?.split_once(' ')?;
    Some((LearnerId(peer.parse().ok()?), Slot(slot.parse().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn s7_a_failure_to_mark_a_wrong_state_is_logged_and_retried() {
        let directory = std::env::temp_dir().join(format!("synod-wrong-{}", std::process::id()));
        let mut file = DivergenceFile {
            directory: directory.clone(),
            peers: Vec::new(),
            is_declared_wrong: false,
            has_warned: false,
            is_failing: false,
        };

        // The directory is missing, so the write fails.
        file.declare_wrong();
        assert!(file.has_warned && !file.is_declared_wrong, "the failure isn't logged");

        fs::create_dir(&directory).unwrap();
        let before = refuse_wrong_state(&directory);
        file.declare_wrong();
        let after = refuse_wrong_state(&directory);
        fs::remove_dir_all(&directory).unwrap();
        assert!(before.is_ok() && after.is_err() && file.is_declared_wrong);
    }
}
