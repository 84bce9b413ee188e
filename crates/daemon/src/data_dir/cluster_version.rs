//! The file in a data directory that records the cluster version, so that the version never
//! decreases across restarts.
//!
//! A release refuses a directory whose file has a version that it doesn't support. Release 0.1.0
//! ignores the file. From version 3 on, the role's own data therefore also has a format that 0.1.0
//! refuses ([`synod_process::Maintenance::keep_cluster_version`]).

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;

use synod_journal::directory::replace_file;
use synod_journal::io_errors::{ClassifiedError, ErrorClass};
use synod_protocol::ClusterVersion;

/// The name of the file. It holds the version's number and a checksum, as text.
pub const CLUSTER_VERSION_FILE: &str = "cluster-version";

/// The text of the file while the process has learned no version.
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
                "{} has cluster version {version}, and this release supports up to {}: nothing was changed; start the release \
                 that wrote it",
                directory.display(),
                ClusterVersion::NEWEST
            ),
        )),
        Some(version) => Ok(Some(version)),
        None => {
            tracing::warn!(path = %path.display(), "ignores a damaged file, and learns the cluster version from its peers");
            Ok(None)
        }
    }
}

fn decode(bytes: &[u8]) -> Option<ClusterVersion> {
    // The text is checked as a whole, so that a flipped bit can't raise the version.
    let version = str::from_utf8(bytes).ok().and_then(|text| text.split(' ').next()?.parse().ok());
    version.and_then(ClusterVersion::new).filter(|version| text(*version).as_bytes() == bytes)
}

pub(super) fn is_intact(bytes: &[u8]) -> bool {
    bytes == UNKNOWN || decode(bytes).is_some()
}

/// Creates the file before this release writes anything that looks like an older release's data.
pub(crate) fn mark(directory: &Path, version: Option<ClusterVersion>) {
    // After a failure, the lock file still shows which release has held the directory.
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
