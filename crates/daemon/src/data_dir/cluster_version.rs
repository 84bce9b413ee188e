//! The file in a data directory that records the cluster version, so that the version never
//! decreases across restarts.
//!
//! A release refuses a directory if this file has a version that the release doesn't support. The
//! exception is release 0.1.0, which ignores the file. To stop that release too, a role at cluster
//! version 3 or later writes its data in a format that 0.1.0 refuses
//! ([`synod_process::Maintenance::keep_cluster_version`]).

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use synod_journal::directory::replace_file;
use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_protocol::ClusterVersion;

/// The name of the file. It holds the version's number and a checksum, as text.
pub const CLUSTER_VERSION_FILE: &str = "cluster-version";

/// The text of the file until the process learns the cluster version.
const UNKNOWN: &[u8] = b"unknown\n";

/// Reads the recorded version. Returns `None` if the version is unknown, or if the file is missing
/// or corrupt. Fails if this release doesn't support the version.
pub fn read(directory: &Path) -> Result<Option<ClusterVersion>, ClassifiedError> {
    let path = directory.join(CLUSTER_VERSION_FILE);
    let bytes = match fs::read(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(None);
        }
        Err(error) => {
            return Err(ClassifiedError::new(
                ErrorClass::of_read(&error),
                format!("can't read {}: {error}", path.display()),
            ));
        }
        Ok(bytes) => bytes,
    };
    if bytes == UNKNOWN {
        return Ok(None);
    }

    match decode(&bytes) {
        Some(version) if version > ClusterVersion::NEWEST => Err(ClassifiedError::new(
            ErrorClass::Wrong,
            format!(
                "{} has cluster version {version}, but this release only supports versions up to {}. \
                 Start the release that wrote it",
                directory.display(),
                ClusterVersion::NEWEST
            ),
        )),
        Some(version) => Ok(Some(version)),
        None => {
            tracing::warn!(path = %path.display(), "ignoring a corrupt file; the cluster version will be learned from peers");
            Ok(None)
        }
    }
}

fn decode(bytes: &[u8]) -> Option<ClusterVersion> {
    // Encode the number again and compare the whole text, including the checksum. Otherwise a
    // flipped bit could raise the version.
    let version = str::from_utf8(bytes).ok().and_then(|text| text.split(' ').next()?.parse().ok());
    version.and_then(ClusterVersion::new).filter(|version| text(*version).as_bytes() == bytes)
}

pub(super) fn is_intact(bytes: &[u8]) -> bool {
    bytes == UNKNOWN || decode(bytes).is_some()
}

/// Writes the file at startup, with the text "unknown" if `version` is `None`.
///
/// Old releases didn't write this file, so a learner infers their cluster version from the other
/// files in the directory. The presence of this file keeps a later start from mistaking this
/// release's data for an old release's.
pub(crate) fn mark(directory: &Path, version: Option<ClusterVersion>) {
    // Ignore a failure. The lock file names the release that last used the directory, which also
    // prevents that mistake.
    let _ = match version {
        Some(version) => write(directory, version),
        None => replace_file(directory, CLUSTER_VERSION_FILE, UNKNOWN),
    };
}

pub(crate) fn write(directory: &Path, version: ClusterVersion) -> io::Result<()> {
    replace_file(directory, CLUSTER_VERSION_FILE, text(version).as_bytes())
}

fn text(version: ClusterVersion) -> String {
    format!("{version} {:08x}\n", synod_protocol::wire::hash_of(&version) as u32)
}
