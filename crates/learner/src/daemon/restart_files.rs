//! Two small files that hold what a learner needs at its next start, in addition to its checkpoint.
//!
//! - `members` holds the cluster's ID and its current roster. The ID keeps a restarted learner in
//!   the same cluster, even if it has no checkpoint yet (S13: a process stays with its cluster).
//!   The roster lets it find that cluster, even if all addresses in its cluster file are outdated.
//! - `stopped-cleanly` is a marker of a clean shutdown. It holds the slot at which the learner
//!   stopped with everything saved. Without it, the learner assumes a crash, and delays the
//!   gateways' stale reads until it has caught up.
//!
//! A learner works without either file, so a failure to write one is only logged.

use std::fs;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_daemon::{Setup, host};
use synod_journal::directory::{remove_file, replace_file};
use synod_protocol::role::Role;
use synod_protocol::scrub::ScrubTarget;
use synod_protocol::transport::handshake::Members;
use synod_protocol::wire;
use synod_store::Storage;
use tracing::warn;

use crate::learner::Learner;
use crate::restart::Restart;

const MEMBERS: &str = "members";
const STOPPED_CLEANLY: &str = "stopped-cleanly";
/// The time after which a failed write of the file `members` is retried.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

pub(crate) struct RestartFiles {
    directory: PathBuf,
    /// The device and inode numbers that `directory` had at the start.
    identity: Option<(u64, u64)>,
    /// The number of the newest roster that `update` has handled, even if the write failed.
    roster_number: u64,
    /// The contents of the file `members`, as last read or written.
    stored_members: Option<Members>,
    /// The Unix time of the last failed attempt to write the newest roster. `None` if no retry is
    /// pending.
    failed_at: Option<Duration>,
}

fn identity(directory: &Path) -> Option<(u64, u64)> {
    fs::metadata(directory).ok().map(|it| (it.dev(), it.ino()))
}

impl RestartFiles {
    /// Reads the files, and passes their contents to `learner`. Call this before the learner
    /// starts.
    pub(crate) fn open<S: Storage>(directory: &Path, learner: &mut Learner<S>) -> RestartFiles {
        let (mut restart, marker) = (Restart::default(), directory.join(STOPPED_CLEANLY));
        // The marker must be durably deleted before the learner applies another slot. Otherwise a
        // later crash could look like a clean stop.
        restart.was_clean = fs::read(&marker).is_ok_and(|text| {
            remove_file(directory, STOPPED_CLEANLY).is_ok() && text == marker_text(learner).as_bytes()
        });
        restart.members = fs::read(directory.join(MEMBERS)).ok().and_then(|bytes| decode(&bytes));
        let stored_members = restart.members.clone();
        learner.resume(restart);
        RestartFiles {
            directory: directory.into(),
            identity: identity(directory),
            roster_number: 0,
            stored_members,
            failed_at: None,
        }
    }

    /// Checks whether the file `members` is corrupt, and reports it if so. Call this before the
    /// first `update`, which replaces that file.
    pub(crate) fn report_corruption(&self, setup: &Setup) {
        let path = self.directory.join(MEMBERS);
        if self.stored_members.is_none() && fs::read(path).is_ok_and(|bytes| decode(&bytes).is_none()) {
            warn!(
                file = MEMBERS,
                hint = "check the disk",
                "rewriting the saved member list, which is corrupt"
            );
            setup.report_corruption(MEMBERS.into());
        }
    }

    /// Writes the members, if they have changed, or if a failed write is due for a retry.
    #[inline]
    pub(crate) fn update<S: Storage>(&mut self, learner: &Learner<S>) {
        if learner.rosters().now.number > self.roster_number || self.is_retry_due() {
            self.write_members(Members { cluster: learner.cluster(), rosters: learner.rosters().in_force() });
        }
    }

    #[inline]
    fn is_retry_due(&self) -> bool {
        self.failed_at.is_some_and(|failed_at| host::unix_time().abs_diff(failed_at) >= RETRY_INTERVAL)
    }

    #[cold]
    fn write_members(&mut self, members: Members) {
        self.failed_at = None;
        self.roster_number = members.rosters.now.number;
        if self.stored_members.as_ref().is_some_and(|stored_members| {
            stored_members.cluster == members.cluster
                && stored_members.rosters.now.number >= self.roster_number
        }) {
            return;
        }
        if self.save(&members) {
            self.stored_members = Some(members);
        } else {
            self.failed_at = Some(host::unix_time());
        }
    }

    /// Returns whether the file was written.
    fn save(&self, members: &Members) -> bool {
        // A volume may just have been mounted over the directory. The learner is about to stop
        // then, and must not overwrite the members of that volume's cluster.
        if identity(&self.directory) != self.identity {
            return false;
        }

        let bytes = [&wire::hash_of(members).to_le_bytes()[..], &wire::encode_opaque(members)].concat();
        let saved = replace_file(&self.directory, MEMBERS, &bytes);
        if let Err(error) = &saved {
            warn!(
                %error,
                file = MEMBERS,
                hint = "keep the cluster file up to date",
                "can't save the member list"
            );
        }
        saved.is_ok()
    }

    pub(crate) fn scrub_target(&self) -> Option<ScrubTarget> {
        let verify = |file: &mut dyn Read, _| {
            let mut content = Vec::new();
            file.read_to_end(&mut content)?;
            decode(&content).map(drop).ok_or(ErrorKind::InvalidData.into())
        };
        self.stored_members.is_some().then(|| ScrubTarget { name: MEMBERS.into(), verify: Box::new(verify) })
    }

    /// Rewrites the file `members` from memory. Returns false if `name` is another file.
    pub(crate) fn on_corrupt_file(&self, name: &str) -> bool {
        if name == MEMBERS
            && let Some(members) = &self.stored_members
        {
            self.save(members);
        }
        name == MEMBERS
    }

    /// Writes the marker `stopped-cleanly` at shutdown, if the learner's state is fully saved.
    pub(crate) fn close<S: Storage>(&self, learner: &Learner<S>) {
        if learner.is_saved()
            && let Err(error) =
                replace_file(&self.directory, STOPPED_CLEANLY, marker_text(learner).as_bytes())
        {
            warn!(
                %error,
                file = STOPPED_CLEANLY,
                "can't record the clean shutdown; the next start will be treated as recovery from a crash"
            );
        }
    }
}

fn marker_text<S: Storage>(learner: &Learner<S>) -> String {
    format!("{}\n", learner.machine().applied())
}

fn decode(bytes: &[u8]) -> Option<Members> {
    let (checksum, body) = bytes.split_first_chunk()?;
    let members: Members = wire::decode_opaque(body).ok()?;
    (wire::hash_of(&members) == u128::from_le_bytes(*checksum)).then_some(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_write_of_the_members_is_retried_later() {
        let directory = std::env::temp_dir().join(format!("synod-members-{}", std::process::id()));
        let members = Members { cluster: None, rosters: synod_protocol::Rosters::default() };
        fs::create_dir(&directory).unwrap();
        let mut files = RestartFiles {
            directory: directory.clone(),
            identity: identity(&directory),
            roster_number: 0,
            stored_members: None,
            failed_at: None,
        };

        // Another directory has taken its place, so the write fails.
        let hidden = directory.with_extension("hidden");
        fs::rename(&directory, &hidden).unwrap();
        fs::create_dir(&directory).unwrap();
        files.write_members(members.clone());
        assert!(!directory.join(MEMBERS).exists(), "it wrote into the other directory");
        files.failed_at = files.failed_at.map(|failed_at| failed_at - 2 * RETRY_INTERVAL);
        assert!(files.is_retry_due(), "the write is never retried");

        fs::rename(&hidden, &directory).unwrap();
        files.write_members(members.clone());
        let stored = decode(&fs::read(directory.join(MEMBERS)).unwrap());
        fs::remove_dir_all(&directory).unwrap();
        assert_eq!(stored, Some(members));
        assert!(!files.is_retry_due());
    }
}
