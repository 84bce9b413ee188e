//! Scrubbing: a process rereads its files in the background, to find corruption while an intact
//! copy still exists (Schwarz et al., "Disk Scrubbing in Large Archival Storage Systems", 2004).
//!
//! This file has the types that the participants share. A role's storage lists its files and
//! repairs them. The daemon reads the files and reports the results.

use std::io::{self, Read};

use serde::{Deserialize, Serialize};

/// A function that checks a file. Its arguments are a reader at the start of the file, and the
/// file's length. The error kinds `InvalidData` and `UnexpectedEof` mean corruption. The function
/// runs on another thread, and is called a second time to confirm a failure.
pub type Verifier = Box<dyn Fn(&mut dyn Read, u64) -> io::Result<()> + Send>;

/// A file that a scrub should check.
pub struct ScrubTarget {
    /// The file's path within the data directory.
    pub name: String,
    /// Checks the file's contents.
    pub verify: Verifier,
}

impl std::fmt::Debug for ScrubTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name)
    }
}

/// A process's report on the integrity of its files.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ScrubReport {
    /// The progress of the current scrub, if one is running.
    pub running: Option<ScrubProgress>,
    /// The last scrub that this process has completed.
    pub last: Option<ScrubResult>,
    /// The number of corrupt files found since the process started, whether by a scrub or by any
    /// other read.
    pub found_total: u64,
    /// Each corruption that isn't repaired yet, with its consequence and remedy.
    pub unrepaired: Vec<String>,
}

/// The progress of a running scrub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ScrubProgress {
    /// The bytes that the scrub has covered so far.
    pub done_bytes: u64,
    /// The total size of the files to check.
    pub total_bytes: u64,
}

/// The result of one scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ScrubResult {
    /// When the scrub ended, in seconds since 1970.
    pub ended_s: u64,
    /// The number of files.
    pub files: u64,
    /// The number of bytes that the scrub read.
    pub bytes: u64,
    /// The names of the corrupt files. This includes the files that other reads have found corrupt
    /// since the previous scrub.
    pub corrupt: Vec<String>,
    /// The files that couldn't be checked, each with the error. They may be intact.
    pub unchecked: Vec<String>,
}
