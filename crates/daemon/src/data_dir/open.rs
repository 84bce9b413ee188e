//! Opens a role's data directory, and retries for as long as the I/O errors are transient.
//!
//! Each attempt resolves the path again, as a new process would, because a volume may have been
//! mounted there in the meantime.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_journal::Directory;
use synod_journal::directory::{LOCK, LockedFile};
use synod_journal::io_errors::{ClassifiedError, ErrorClass, retry_transient};
use synod_protocol::transport::handshake::HandshakeRefusal;
use synod_protocol::{ClusterVersion, NodeId};

use crate::config::RoleKind;
use crate::data_dir::cluster_version;
use crate::data_dir::{DataDir, is_read_only, lock_holder, roles_in};

/// The roles of this process that are waiting for a transient disk error to end. Each has the
/// refusal with which its peers and health probes are answered in the meantime.
pub(crate) fn disk_waits() -> MutexGuard<'static, BTreeMap<NodeId, HandshakeRefusal>> {
    static DISK_WAITS: Mutex<BTreeMap<NodeId, HandshakeRefusal>> = Mutex::new(BTreeMap::new());
    DISK_WAITS.lock()
}

/// Opens the directory at `path` for `node`, and recovers the role's state with `read`. Returns the
/// directory, the cluster version in its version file, and the recovered state.
///
/// `known_version` is the cluster version that the caller has inferred from the files of an old
/// release. If `lifeline` is set (`--lifeline`), the process exits when its standard input closes
/// during a wait for the disk.
pub(crate) fn open_data_dir<T, E: Into<ClassifiedError>>(
    node: NodeId,
    known_version: Option<ClusterVersion>,
    lifeline: bool,
    path: &Path,
    mut read: impl FnMut(Directory) -> Result<T, E>,
) -> Result<(DataDir, Option<ClusterVersion>, T), ClassifiedError> {
    let mut attempt = || {
        refuse_other_role(node, path)?;
        let version = cluster_version::read(path)?;
        let previous_holder = fs::read(path.join(LOCK)).unwrap_or_default();
        let directory = Directory::open(path)?;
        let data = DataDir::adopt(node, path.join(LOCK))?;

        // The caller inferred `known_version` from the lock file that an old release had left.
        // Opening the directory has just overwritten that file, so the next start can't infer the
        // version again. Record it before the recovery, which may fail.
        if known_version > version {
            cluster_version::mark(path, known_version);
        }

        let with_path = |ClassifiedError { meaning, text }| {
            ClassifiedError::new(meaning, format!("{}: {text}", path.display()))
        };
        let recovered = read(directory).map_err(|error| with_path(error.into()));

        // The directory may be another member's, whose name must stay in the lock file.
        if recovered.is_err() {
            // The file's content is only for messages, so the first error is the one to report.
            let _ = restore_lock_file(path, &previous_holder);
        }
        Ok((data, version, recovered?))
    };

    let classify = |failure: &ClassifiedError| {
        if failure.meaning == ErrorClass::Passing {
            let refusal =
                HandshakeRefusal::WaitsForDisk { refused_by: node, is_read_only: is_read_only(path) };
            // Watch standard input here. Normally the event loop does that, but it isn't running
            // yet.
            if disk_waits().insert(node, refusal).is_none() && lifeline {
                synod_console::on_end_of_input(exit_if_waiting);
            }
        }
        failure.meaning
    };

    let opened = retry_transient(Duration::MAX, classify, &mut attempt);
    disk_waits().remove(&node);
    let (data, version, recovered) = opened?;

    if version.is_none() && known_version.is_none() && matches!(node, NodeId::Learner(_)) {
        cluster_version::mark(path, None);
    }
    Ok((data, version, recovered))
}

/// Puts `content` back into a directory's lock file, unless another process has locked it since.
fn restore_lock_file(directory: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = LockedFile(File::options().write(true).open(directory.join(LOCK))?);
    file.0.try_lock()?;
    file.0.write_all(content)?;
    file.0.set_len(content.len() as u64)
}

/// Called when standard input closes under `--lifeline`. Exits if a role is waiting for its disk.
/// This is safe, because recovery can be interrupted and repeated (invariant I16 of the
/// specification). If no role is waiting, the event loop handles the end of the input.
fn exit_if_waiting() {
    if !disk_waits().is_empty() {
        synod_console::log::flush();
        std::process::exit(0);
    }
}

/// Fails if an acceptor was given a learner's directory, or a learner an acceptor's.
fn refuse_other_role(node: NodeId, path: &Path) -> Result<(), ClassifiedError> {
    let (own, other) = if matches!(node, NodeId::Acceptor(_)) {
        (RoleKind::Acceptor, "a learner")
    } else {
        (RoleKind::Learner, "an acceptor")
    };

    let shown = path.display();
    match roles_in(path) {
        Ok(roles) if !roles.is_empty() && !roles.contains(&own) => {
            let name = lock_holder(&path.join(LOCK)).map(|name| format!(" ({name})")).unwrap_or_default();
            let text = format!(
                "{shown} is the directory of {other}{name}, not of {node}. Give {node} its own --data-dir"
            );
            Err(ClassifiedError::new(ErrorClass::Wrong, text))
        }
        Err(error) if ErrorClass::of_read(&error) == ErrorClass::Passing => {
            Err(ClassifiedError::new(ErrorClass::Passing, format!("can't list {shown}: {error}")))
        }
        // Other errors can be ignored here. The caller opens the directory next, which creates a
        // missing directory and reports any other error.
        Ok(_) | Err(_) => Ok(()),
    }
}
