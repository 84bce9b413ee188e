//! The spare: the next segment while it is being prepared. It is filled with zeros and synced, in
//! bounded steps.
//!
//! Appends then overwrite existing blocks, so that their fdatasync writes no metadata. For large
//! batches the metadata costs less than the zeros: then the file only takes its space. The file is
//! named `spare` until it becomes a segment. Its content never matters: a spare left by an earlier
//! process is filled with zeros again. A dropped segment is reused as it is, since its old bytes
//! never pass a checksum. When a file takes another's name, that name is synced at once: of two
//! renames, a crash may keep only the later one, and then the wrong file would be the segment.

use std::io::{self, IoSlice};

use crate::format::{RESERVE, SPARE};
use crate::io_errors::{is_full, is_transient};
use crate::{Disk, DiskFile, Error};

const CHUNK_BYTES: usize = 256 << 10;

/// A buffer that begins at a page, so that direct writes need no copy.
#[repr(align(4096))]
struct Pages([u8; CHUNK_BYTES]);

static ZEROS: Pages = Pages([0; CHUNK_BYTES]);

#[derive(Debug)]
pub(crate) struct Spare<F> {
    /// [`SPARE`] or [`RESERVE`].
    name: &'static str,
    file: Option<F>,
    /// Bytes from the start that are written and synced.
    ready_bytes: u64,
    /// Whether it was a segment before, and still holds that segment's bytes.
    recycled: bool,
}

impl<F: DiskFile> Spare<F> {
    pub(crate) fn new() -> Spare<F> {
        Spare { name: SPARE, file: None, ready_bytes: 0, recycled: false }
    }

    /// The reserve: a small spare, kept for when the disk has no space for another.
    pub(crate) fn reserve() -> Spare<F> {
        Spare { name: RESERVE, file: None, ready_bytes: 0, recycled: false }
    }

    /// Turns this reserve into the spare. The spare's previous file is replaced.
    pub(crate) fn replace<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        spare: &mut Spare<F>,
    ) -> Result<(), Error> {
        rename_to_spare(disk, RESERVE)?;
        *spare = Spare { name: SPARE, ..std::mem::replace(self, Spare::reserve()) };
        Ok(())
    }

    /// Size in bytes of the segment that can be made of it at once.
    pub(crate) fn ready_bytes(&self) -> u64 {
        self.ready_bytes
    }

    pub(crate) fn is_recycled(&self) -> bool {
        self.recycled
    }

    /// Recycles an old segment's file, which is fully written, as the spare.
    pub(crate) fn adopt<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        segment: &str,
        (file, bytes): (F, u64),
    ) -> Result<(), Error> {
        rename_to_spare(disk, segment)?;
        *self = Spare { name: SPARE, file: Some(file), ready_bytes: bytes, recycled: true };
        Ok(())
    }

    /// Writes and syncs up to `step_bytes` more. True if `target_bytes` are ready.
    pub(crate) fn step<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        target_bytes: u64,
        step_bytes: u64,
    ) -> Result<bool, Error> {
        if self.ready_bytes >= target_bytes {
            return Ok(true);
        }
        let name = self.name;
        let failed = |action| move |source| space_or_io(action, name, target_bytes, source);
        let file = match &mut self.file {
            Some(file) => file,
            None => match disk.create(name) {
                Err(source) if is_transient(&source) && !is_full(&source) => {
                    return Err(Error::NoFile { name: name.to_owned(), source: source.into() });
                }
                created => self.file.insert(created.map_err(failed("create"))?),
            },
        };
        let end = target_bytes.min(self.ready_bytes.saturating_add(step_bytes));
        write_zeros(file, self.ready_bytes, end).map_err(failed("write zeros to"))?;
        self.ready_bytes = end;
        Ok(end == target_bytes)
    }

    /// Makes `target_bytes` ready without writing them, if the disk can. True if it did.
    pub(crate) fn allocate(&mut self, target_bytes: u64) -> Result<bool, Error> {
        // What an earlier process left in the file must be overwritten.
        let is_clean = |file: &&mut F| file.size().is_ok_and(|bytes| bytes == self.ready_bytes);
        let Some(file) = self.file.as_mut().filter(is_clean) else { return Ok(false) };
        if !file.allocate(target_bytes) {
            return Ok(false);
        }
        file.sync().map_err(|source| space_or_io("sync", self.name, target_bytes, source))?;
        self.ready_bytes = target_bytes;
        Ok(true)
    }

    /// After a restart: prepares again the file that an earlier process left under this name. The
    /// file has its space already, even on a full disk.
    pub(crate) fn find<D: Disk<File = F>>(&mut self, disk: &mut D) -> Result<(), Error> {
        let name = self.name;
        let failed = |action| move |source| Error::io(action, name, source);
        if self.file.is_some() || !disk.names().map_err(failed("look for"))?.iter().any(|found| found == name)
        {
            return Ok(());
        }
        let file = disk.open(name).map_err(failed("open"))?;
        let bytes = file.size().map_err(failed("read the size of"))?;
        self.file = Some(file);
        self.step(disk, bytes, bytes).map(drop)
    }

    /// Writes these parts to the start of the file, syncs them, and durably renames the file to its
    /// name as a segment.
    pub(crate) fn become_segment<D: Disk<File = F>>(
        &mut self,
        disk: &mut D,
        name: &str,
        parts: &mut [IoSlice<'_>],
    ) -> Result<F, Error> {
        let mut file = self.file.take().expect("a spare is prepared before it becomes a segment");
        let size = self.ready_bytes;
        // If a later step fails, the file is filled with zeros again before any use.
        *self = Spare::new();
        let failed = |action| move |source| space_or_io(action, SPARE, size, source);
        file.write_synced_at(0, parts).map_err(failed("write and sync the header of"))?;
        // Sync the head before the rename: then a segment without a valid head can only be damage.
        disk.rename(SPARE, name).map_err(failed("rename"))?;
        disk.sync_directory().map_err(|source| Error::io("sync the directory of", name, source))?;
        Ok(file)
    }
}

/// Renames a file to [`SPARE`], durably.
fn rename_to_spare<D: Disk>(disk: &mut D, from: &str) -> Result<(), Error> {
    disk.rename(from, SPARE).map_err(|source| Error::io("rename", from, source))?;
    disk.sync_directory().map_err(|source| Error::io("sync the directory of", SPARE, source))
}

fn write_zeros<F: DiskFile>(file: &mut F, from: u64, end: u64) -> io::Result<()> {
    let chunk = |at: u64| IoSlice::new(&ZEROS.0[..(end - at).min(CHUNK_BYTES as u64) as usize]);
    file.write_synced_at(from, &mut Vec::from_iter((from..end).step_by(CHUNK_BYTES).map(chunk)))
}

/// A full disk isn't a failed disk here: the spare isn't part of the log, and is written again from
/// the start.
fn space_or_io(action: &'static str, name: &str, needed_bytes: u64, source: io::Error) -> Error {
    if is_full(&source) {
        Error::NoSpace { name: name.to_owned(), needed_bytes }
    } else {
        Error::io(action, name, source)
    }
}
