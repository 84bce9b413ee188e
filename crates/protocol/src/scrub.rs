//! Scrubbing: a process rereads its files in the background, to find corruption while an intact
//! copy still exists (Schwarz et al., "Disk Scrubbing in Large Archival Storage Systems", 2004).
//!
//! A role's storage lists and repairs its files. The daemon reads them and reports the results.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};

/// Checks a file, given a reader at its start and its length. The error kinds `InvalidData` and
/// `UnexpectedEof` mean corruption. It runs on another thread, and again to confirm a failure.
pub type Verifier = Box<dyn Fn(&mut dyn Read, u64) -> io::Result<()> + Send>;

/// A file that a role relies on.
pub struct ScrubTarget {
    /// Its path within the data directory.
    pub name: String,
    /// Checks its contents.
    pub verify: Verifier,
}

impl std::fmt::Debug for ScrubTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

/// What a process knows about the integrity of its files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ScrubReport {
    /// The scrub that is running.
    pub running: Option<ScrubProgress>,
    /// The last scrub that this process has completed.
    pub last: Option<ScrubResult>,
    /// The number of corrupt files that any reader has found since the process started.
    pub found_total: u64,
    /// Each corruption that isn't repaired yet, with its consequence and remedy.
    pub unrepaired: Vec<String>,
}

/// How far a scrub is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// The bytes that it has covered.
    pub done_bytes: u64,
    /// The size of all its files.
    pub total_bytes: u64,
}

/// The result of one scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ScrubResult {
    /// When it ended, in seconds since 1970.
    pub ended_s: u64,
    /// The number of files.
    pub files: u64,
    /// The bytes that it has read.
    pub bytes: u64,
    /// The names of the corrupt files, including those that other readers have found since the
    /// scrub before it.
    pub corrupt: Vec<String>,
    /// The files that couldn't be checked, each with the error. They may be intact.
    pub unchecked: Vec<String>,
}
