//! Atomic and durable file operations for a member's data directory. New files and directories are
//! accessible only to their owner.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, Result};
use synod_journal::directory::{Readers, replace};

fn sync_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Creates a directory and its parents, unless they exist.
pub(super) fn make_directory(path: &Path) -> Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    path.parent().map_or(Ok(()), make_directory)?;
    let made = DirBuilder::new().recursive(true).mode(0o700).create(path).and_then(|()| sync_parent(path));
    crash_point(made).with_context(|| format!("cannot create the directory {}", path.display()))
}

pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    let renamed = fs::rename(from, to).and_then(|()| sync_parent(to));
    crash_point(renamed).with_context(|| format!("cannot rename {} to {}", from.display(), to.display()))
}

/// Replaces a file with `text`. An unchanged file isn't rewritten, so a restart needs no free
/// space.
pub(super) fn write_private(path: &Path, text: &str) -> Result<()> {
    if fs::read_to_string(path).is_ok_and(|current| current == text) {
        return Ok(());
    }
    path.parent().map_or(Ok(()), make_directory)?;
    crash_point(replace(path, text.as_bytes(), Readers::Owner))
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
thread_local! {
    /// A test hook that is called after each file operation. These are the points at which a test
    /// can simulate a crash.
    pub(crate) static AFTER_EACH: std::cell::Cell<fn()> = const { std::cell::Cell::new(|| ()) };
}

fn crash_point(result: io::Result<()>) -> io::Result<()> {
    #[cfg(test)]
    AFTER_EACH.get()();
    result
}
