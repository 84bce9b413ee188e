//! Infers the cluster version of a data directory that was last used by an old release, which
//! didn't record the version.
//!
//! Those releases upgraded a cluster to their newest version automatically. So the release that
//! last locked the directory determines the version, and the files in the directory identify that
//! release.

use std::fs;
use std::path::Path;

use synod_engine::history::HISTORY_DIR;
use synod_journal::directory::LOCK;
use synod_protocol::ClusterVersion;

/// The cluster version that an older release last used in this directory, if any. Call this before
/// locking the directory, which rewrites the lock file.
pub(crate) fn cluster_version(directory: &Path, version_file: &str) -> Option<ClusterVersion> {
    let names = fs::read_dir(directory).ok()?.flatten();
    let names: Vec<String> = names.map(|entry| entry.file_name().to_string_lossy().into()).collect();
    let lock = fs::read_to_string(directory.join(LOCK)).unwrap_or_default();
    infer(&names, lock.lines().count(), version_file)
}

/// Infers the cluster version from the directory's file names, and from the number of lines in its
/// lock file. Each process rewrites the lock file:
///
/// - The release of cluster version 1 writes one line. So do the offline tools.
/// - The release of cluster version 2 writes two lines.
/// - Later releases write three lines. They record the cluster version in `version_file`, so
///   nothing is inferred for them.
///
/// The lock file isn't synced, so it may also be empty or missing.
fn infer(names: &[String], lock_lines: usize, version_file: &str) -> Option<ClusterVersion> {
    let has = |prefix: &str| names.iter().any(|name| name.starts_with(prefix));
    match lock_lines {
        2 => Some(ClusterVersion::V2),
        3.. => None,
        // The release of version 1 keeps no history on disk, so a history folder means version 2.
        _ if has(HISTORY_DIR) && !has(version_file) => Some(ClusterVersion::V2),
        1 => Some(ClusterVersion::V1),
        _ => (!has(version_file) && (has("owner") || has("checkpoint-"))).then_some(ClusterVersion::V1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_that_last_locked_a_directory_shows_the_version() {
        for (names, lock_lines, version) in [
            ("", 0, 0),
            ("LOCK", 1, 1),
            ("checkpoint-1", 0, 1),
            ("checkpoint-1 past", 0, 2),
            ("LOCK checkpoint-1 past", 1, 2),
            ("LOCK", 2, 2),
            ("LOCK cluster-version past", 2, 2),
            ("LOCK cluster-version past", 1, 1),
            ("LOCK cluster-version past", 3, 0),
            ("LOCK checkpoint-1 past", 3, 0),
            ("cluster-version past checkpoint-1", 0, 0),
        ] {
            let files: Vec<String> = names.split(' ').map(Into::into).collect();
            assert_eq!(
                infer(&files, lock_lines, "cluster-version"),
                ClusterVersion::new(version),
                "{names}, {lock_lines}"
            );
        }
    }
}
