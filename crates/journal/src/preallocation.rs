//! Preallocation of the next segment, from three sources: the spare, the reserve, and truncated
//! segments, which are recycled.
//!
//! An old segment of the right size is reused before any zeros are written. On a full disk,
//! unneeded segments are removed before a request for space is refused. Rules upheld: S11 (the
//! caller passes which segments a synced head calls unneeded). Absent on purpose: when to prepare.

mod recycling;
mod spare;

use std::io::ErrorKind;

use crate::format::segment_name;
use crate::io_errors::is_transient;
use crate::{Disk, DiskFile, Error, Options};
pub(crate) use recycling::OldSegments;
use spare::Spare;

/// How far the next segment is prepared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preparation {
    /// The next segment is ready: moving on to it costs three syncs and no writing of zeros.
    Ready,
    /// Another step is due.
    Unfinished,
}

/// The files from which the next segment is made.
#[derive(Debug)]
pub(crate) struct Preallocator<F> {
    pub(crate) spare: Spare<F>,
    /// A small file for the next segment, when there is no space for a spare.
    pub(crate) reserve: Spare<F>,
    pub(crate) reserve_bytes: u64,
    /// All segments except the one in use.
    pub(crate) old_segments: OldSegments,
}

impl<F: DiskFile> Preallocator<F> {
    pub(crate) fn new(old_segments: OldSegments) -> Preallocator<F> {
        Preallocator { spare: Spare::new(), reserve: Spare::reserve(), reserve_bytes: 0, old_segments }
    }

    /// One bounded step of preparing spare and reserve. Segments before `oldest` are unneeded.
    pub(crate) fn step<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        options: &Options,
        oldest: u64,
        has_large_batches: bool,
    ) -> Result<Preparation, Error> {
        if self.recycle_oldest(disk, options, oldest)? {
            return Ok(Preparation::Unfinished);
        }
        // The spare counts as one of the segments kept for reuse.
        if self.old_segments.before(oldest) >= self.old_segments.expected().max(1) {
            self.remove_oldest(disk)?;
            return Ok(Preparation::Unfinished);
        }
        let reserved = self.reserve.step(disk, self.reserve_bytes, options.prepare_step_bytes);
        let prepared = self.spare.step(disk, options.segment_bytes, options.prepare_step_bytes)?
            || has_large_batches && self.spare.allocate(options.segment_bytes)?;
        match reserved {
            Ok(true) if prepared => Ok(Preparation::Ready),
            Ok(_) => Ok(Preparation::Unfinished),
            // No space: the reserve matters more than segments that wait for reuse.
            Err(error) if error.is_no_space() && self.old_segments.before(oldest) > 0 => {
                self.remove_oldest(disk)?;
                Ok(Preparation::Unfinished)
            }
            Err(error) => Err(error),
        }
    }

    /// Prepares `bytes` of the spare at once; may use up segments before `oldest`.
    pub(crate) fn prepare_all<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        options: &Options,
        oldest: u64,
        bytes: u64,
    ) -> Result<(), Error> {
        while self.recycle_oldest(disk, options, oldest)? {}

        // Each step is a sync. But only small ones can use the last space of a full disk.
        let is_roomy = disk.capacity().free_bytes / 2 > bytes;
        let mut first_bytes = is_roomy.then_some(bytes);
        loop {
            let step_bytes = first_bytes.take().unwrap_or(options.prepare_step_bytes);
            match self.spare.step(disk, bytes, step_bytes) {
                Ok(true) => return Ok(()),
                Ok(false) => {}
                Err(Error::NoSpace { .. }) if step_bytes > options.prepare_step_bytes => {}
                Err(error) if error.is_no_space() && self.old_segments.before(oldest) > 0 => {
                    self.remove_oldest(disk)?;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// If the spare isn't ready, recycles the oldest segment before `oldest` as the spare, or
    /// removes that segment if it has the wrong size. Returns whether there was such a segment. A
    /// crash may undo this. Then recovery finds a segment below the oldest needed one, and ignores
    /// it.
    pub(crate) fn recycle_oldest<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        options: &Options,
        oldest: u64,
    ) -> Result<bool, Error> {
        if self.spare.ready_bytes() >= options.segment_bytes || self.old_segments.before(oldest) == 0 {
            return Ok(false);
        }
        let Some(segment) = self.old_segments.pop_oldest() else { return Ok(false) };
        let name = &segment_name(segment);
        let failed = |action| move |source| Error::io(action, name, source);
        match disk.open(name).and_then(|file| Ok((file.size()?, file))) {
            Ok((size, file)) if size == options.segment_bytes => {
                self.spare.adopt(disk, name, (file, options.segment_bytes))?;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) if !is_transient(&error) => return Err(failed("open")(error)),
            // Reuse only saves time: a file that can't be opened isn't waited for.
            Ok(_) | Err(_) => disk.remove(name).map_err(failed("remove"))?,
        }
        Ok(true)
    }

    /// Removes the oldest segment, which nobody needs.
    pub(crate) fn remove_oldest<D: Disk<File = F>>(&mut self, disk: &mut D) -> Result<(), Error> {
        let Some(segment) = self.old_segments.pop_oldest() else { return Ok(()) };
        let name = segment_name(segment);
        match disk.remove(&name) {
            Err(source) if source.kind() != ErrorKind::NotFound => Err(Error::io("remove", &name, source)),
            Ok(()) | Err(_) => Ok(()),
        }
    }
}
