//! The mark of the newest segment: an empty file whose name has that segment's number (I12).
//!
//! A segment's head shows which older ones must exist, but nothing in them shows that a newer one
//! does. The mark follows once a segment is durable, and before any batch in it is acknowledged.
//! So it is never ahead. It may be behind or absent: after a crash, on a full disk, or after a
//! release that doesn't know it. Each start brings it up to date.

use crate::format::segment_name;
use crate::io_errors::{is_full, is_transient};
use crate::{Disk, Error};

const PREFIX: &str = "newest-";

fn mark_name(segment: u64) -> String {
    format!("{PREFIX}{segment:016x}")
}

/// The segment that the mark among these files names.
pub(crate) fn marked(names: &[String]) -> Option<u64> {
    let number = |name: &String| {
        u64::from_str_radix(name.strip_prefix(PREFIX)?, 16)
            .ok()
            .filter(|segment| mark_name(*segment) == *name)
    };
    names.iter().filter_map(number).max()
}

/// Fails if the `last` segment that is present isn't the newest.
pub(crate) fn check(marked: Option<u64>, last: Option<u64>) -> Result<(), Error> {
    match marked {
        Some(segment) if marked > last => Err(Error::Missing { name: segment_name(segment) }),
        Some(_) | None => Ok(()),
    }
}

/// Moves the mark to `segment`, durably.
pub(crate) fn advance<D: Disk>(disk: &mut D, marked: &mut Option<u64>, segment: u64) -> Result<(), Error> {
    if *marked == Some(segment) {
        return Ok(());
    }
    let name = mark_name(segment);
    let moved = match marked.map(|earlier| disk.rename(&mark_name(earlier), &name)) {
        Some(Err(error)) if error.kind() == std::io::ErrorKind::NotFound => disk.create(&name).map(drop),
        Some(renamed) => renamed,
        None => disk.create(&name).map(drop),
    };
    match moved {
        // The segment has its space, and may free more.
        Err(error) if is_full(&error) || marked.is_none() && is_transient(&error) => Ok(()),
        Err(error) => Err(Error::io("create", &name, error)),
        Ok(()) => {
            *marked = Some(segment);
            disk.sync_directory().map_err(|source| Error::io("sync the directory of", &name, source))
        }
    }
}
