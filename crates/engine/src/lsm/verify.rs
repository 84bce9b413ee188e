//! Checks every file of a store that no process has open.

use std::path::Path;

use synod_journal::io_errors::is_missing;

use super::error::CORRUPTION_MARKER;
use super::manifest::{self, Manifest};

/// The findings of [`verify`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The intact files, with their sizes in bytes.
    pub files: Vec<(String, u64)>,
    /// The corrupt files, each with the reason. This includes corruption that was found while the
    /// store was in use.
    pub flaws: Vec<(String, String)>,
    /// Files that can't be read, each with the reason. They may be intact.
    pub unread: Vec<(String, String)>,
}

/// Reads every byte of the store in `folder` and checks it against the checksums. No process may
/// have the store open. This changes nothing.
pub fn verify(folder: &Path) -> VerifyReport {
    let mut verified = VerifyReport::default();
    if let Ok(text) = std::fs::read_to_string(folder.join(CORRUPTION_MARKER)) {
        verified.flaws.push((CORRUPTION_MARKER.into(), text.trim().into()));
    }

    let Manifest { number, tables } = match manifest::read(folder) {
        Ok(Some(manifest)) => manifest,
        Ok(None) => {
            verified.flaws.push((manifest::CURRENT.into(), "is missing".into()));
            return verified;
        }
        Err(error) => {
            let list = if error.is_damage() { &mut verified.flaws } else { &mut verified.unread };
            list.push((manifest::CURRENT.into(), error.to_string()));
            return verified;
        }
    };

    verified.files.push((format!("v{number}"), 0));
    for table in tables {
        let name = format!("{}/{}", manifest::TABLES, table.id);
        match manifest::verify_table(folder, table) {
            Ok((bytes, true)) => verified.files.push((name, bytes)),
            Ok((bytes, false)) => {
                verified.flaws.push((name, format!("is corrupt: checksum mismatch in its {bytes} bytes")));
            }
            Err(error) => {
                let list = if is_missing(&error) { &mut verified.flaws } else { &mut verified.unread };
                list.push((name, format!("can't be read: {error}")));
            }
        }
    }
    verified
}
