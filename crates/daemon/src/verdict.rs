//! The `stopped-for-good` file, which records why the cluster has permanently rejected an acceptor.
//! There are three reasons, each given here with the id of its rule in the specification:
//!
//! - The acceptor's disk has lost votes (S12).
//! - Another cluster has replaced the acceptor's cluster (S13).
//! - The acceptor was removed from its cluster (M10).
//!
//! Only servers need the file. A daemon stays down after such a halt, but a server may keep running
//! its other roles, and be restarted later. At that time, the peers that rejected the acceptor may
//! be down. Without the file, the acceptor would then run again.
//!
//! The file contains a description for the operator, followed by a `cause=` line. Releases up to
//! 0.1.3 wrote no such line. For their files, the cause is inferred from the first words of the
//! description.

use std::fs::{self, File};
use std::path::Path;

use synod_journal::directory::replace_file;
use synod_protocol::transport::handshake::NEW_DISK_ADVICE;
use synod_protocol::{Halt, HaltCause};

const FILE: &str = "stopped-for-good";
const CAUSE_KEY: &str = "\ncause=";
const CAUSES: [(HaltCause, &str); 3] = [
    (HaltCause::Displaced, "displaced"),
    (HaltCause::Removed, "removed"),
    (HaltCause::LostVotes, "lost-votes"),
];

/// Records `halt`, so that the acceptor in `directory` can't start again. Returns the halt with the
/// text to show to the user.
pub(crate) fn record(directory: &Path, halt: Halt) -> Halt {
    // The directory of a removed acceptor may be gone already.
    let _ = replace_file(directory, FILE, encode(&halt).as_bytes())
        // A full disk may still have space for an empty file.
        .or_else(|_| File::create(directory.join(FILE))?.sync_all());

    if halt.cause == HaltCause::Displaced { with_file_path(directory, halt) } else { halt }
}

/// Why the acceptor in `directory` may not start, if that is recorded.
pub(crate) fn read(directory: &Path) -> Option<Halt> {
    // The acceptor is refused whenever the file exists, even if it is empty or unreadable. The
    // content only gives the reason.
    let file = directory.join(FILE);
    match fs::read(&file) {
        Ok(bytes) => Some(with_file_path(directory, decode(&String::from_utf8_lossy(&bytes)))),
        // The file is missing, or the whole directory is inaccessible. In the second case, the
        // caller gets an error when it opens the directory.
        Err(_) if !file.exists() => None,
        Err(error) => Some(HaltCause::Unusable.because(format!(
            "this acceptor was stopped permanently, and the file with the reason, {}, can't be read: {error}",
            file.display()
        ))),
    }
}

/// Adds the file's path to the halt's text.
///
/// If another cluster has replaced the acceptor's cluster, the text also says that the file can be
/// deleted. The replacement may have been an accident, as in a rehearsal of a recovery. In all
/// other cases, the acceptor must never vote again.
fn with_file_path(directory: &Path, Halt { cause, fact }: Halt) -> Halt {
    let file = directory.join(FILE);
    cause.because(if cause == HaltCause::Displaced {
        format!("{fact}. To start a server with this data anyway, delete {}", file.display())
    } else {
        format!("{} says: {fact}", file.display())
    })
}

fn encode(halt: &Halt) -> String {
    let name = CAUSES.iter().find(|(cause, _)| *cause == halt.cause).map_or("other", |(_, name)| name);
    format!("{}{CAUSE_KEY}{name}\n", halt.fact)
}

fn decode(text: &str) -> Halt {
    let Some((fact, name)) = text.rsplit_once(CAUSE_KEY) else { return decode_legacy(text) };
    let known = CAUSES.iter().find(|(_, known)| *known == name.trim());
    known.map_or(HaltCause::Unusable, |(cause, _)| *cause).because(fact)
}

/// Infers the cause from a file without a `cause=` line, as releases up to 0.1.3 wrote it. Their
/// wording is fixed, so matching on the text is safe.
fn decode_legacy(text: &str) -> Halt {
    if text.starts_with("S13: ") {
        HaltCause::Displaced.because(text)
    } else if text.starts_with("M10: ") {
        HaltCause::Removed.because(text)
    } else if text.is_empty() {
        HaltCause::LostVotes.because(
            "the cluster stopped this acceptor permanently (the reason wasn't recorded, because the disk \
             was full)",
        )
    } else {
        HaltCause::LostVotes.because(text.trim_end_matches(NEW_DISK_ADVICE).trim_end_matches("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_read_back_whatever_the_fact_says() {
        for cause in [HaltCause::Displaced, HaltCause::Removed, HaltCause::LostVotes, HaltCause::Unusable] {
            for fact in ["S13: x", "/M10: /a1", "x\ncause=removed\n", ""] {
                assert_eq!(decode(&encode(&cause.because(fact))), cause.because(fact));
            }
        }
    }

    #[test]
    fn the_files_of_earlier_releases_keep_their_meaning() {
        assert_eq!(decode("S13: x").cause, HaltCause::Displaced);
        assert_eq!(decode("M10: x").cause, HaltCause::Removed);
        assert_eq!(decode("").cause, HaltCause::LostVotes);
        assert_eq!(decode(&format!("S12: x; {NEW_DISK_ADVICE}")), HaltCause::LostVotes.because("S12: x"));
    }

    #[test]
    fn s12_a_corrupt_or_unreadable_verdict_still_stops_the_acceptor() {
        let directory = std::env::temp_dir().join(format!("synod-verdict-{}", std::process::id()));
        let file = directory.join(FILE);
        let cause = || read(&directory).map(|halt| halt.cause);
        assert_eq!(cause(), None);
        fs::create_dir(&directory).unwrap();
        assert_eq!(cause(), None);

        fs::write(&file, b"\xff\ncause=removed\n").unwrap();
        let corrupt = cause();

        // Reading a directory fails even for root.
        fs::remove_file(&file).unwrap();
        fs::create_dir(&file).unwrap();
        let unreadable = cause();

        fs::remove_dir_all(&directory).unwrap();
        assert_eq!(corrupt, Some(HaltCause::Removed), "S12: a corrupt verdict is ignored");
        assert_eq!(unreadable, Some(HaltCause::Unusable), "S12: an unreadable verdict is ignored");
    }
}
