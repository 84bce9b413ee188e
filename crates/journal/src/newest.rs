//! Detects the loss of the journal's newest segment file, with the help of a *mark*: an empty file
//! whose name contains that segment's number.
//!
//! A segment's header shows which older segments must exist, but nothing in the older segments
//! shows that a newer one exists. The mark is moved after a new segment is durable, and before any
//! batch in that segment is acknowledged. So the mark is never ahead of the journal. It may be
//! behind or absent after a crash, after a failure that `advance` tolerates, or after running a
//! release that doesn't maintain the mark. Each start tries to bring the mark up to date.

use crate::format::segment_name;
use crate::io_errors::{is_full, is_transient};
use crate::{Disk, Error};

const PREFIX: &str = "newest-";

fn mark_name(segment: u64) -> String {
    format!("{PREFIX}{segment:016x}")
}

/// The number of the segment that the mark names, if `names` contains a mark.
pub(crate) fn marked(names: &[String]) -> Option<u64> {
    let number = |name: &String| {
        u64::from_str_radix(name.strip_prefix(PREFIX)?, 16)
            .ok()
            .filter(|segment| mark_name(*segment) == *name)
    };
    names.iter().filter_map(number).max()
}

/// Fails if the mark names a segment that is newer than `last`, the last segment that is present.
pub(crate) fn check(marked: Option<u64>, last: Option<u64>) -> Result<(), Error> {
    match marked {
        Some(segment) if marked > last => Err(Error::Missing { name: segment_name(segment) }),
        Some(_) | None => Ok(()),
    }
}

/// Moves the mark to `segment`, durably. After two kinds of failure, described below, it leaves the
/// mark unchanged and still returns `Ok`.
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
        // Two failures are tolerated, because an outdated or absent mark only weakens the check:
        // - The disk is full. The new segment is already allocated, and the journal must keep
        //   working so that old segments can be deleted.
        // - There is no mark yet, and creating one has failed with a transient error.
        Err(error) if is_full(&error) || marked.is_none() && is_transient(&error) => Ok(()),
        Err(error) => Err(Error::io("create", &name, error)),
        Ok(()) => {
            *marked = Some(segment);
            disk.sync_directory().map_err(|source| Error::io("sync the directory of", &name, source))
        }
    }
}
