//! The file in a data directory that stores the placement edits: the operators' changes to the
//! members' sites and leader priorities. It lets the edits survive a restart of all processes.
//! Older releases ignore the file.

use std::io::{self, ErrorKind};
use std::path::Path;

use synod_journal::directory::replace_file;
use synod_protocol::PlacementEdits;

pub(super) const FILE: &str = "placement";

/// Reads the edits. An unreadable or corrupt file is treated as empty, because the process learns
/// the edits from its peers again.
pub(crate) fn read(directory: &Path) -> PlacementEdits {
    let path = directory.join(FILE);
    let edits = match std::fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return PlacementEdits::default(),
        content => content.ok().and_then(|content| PlacementEdits::from_file(&content)),
    };
    edits.unwrap_or_else(|| {
        tracing::warn!(path = %path.display(), "ignoring an unreadable file; sites and priorities will be learned from peers");
        PlacementEdits::default()
    })
}

pub(super) fn is_intact(bytes: &[u8]) -> bool {
    PlacementEdits::from_file(bytes).is_some()
}

pub(crate) fn write(directory: &Path, edits: &PlacementEdits) -> io::Result<()> {
    replace_file(directory, FILE, &edits.to_file())
}
