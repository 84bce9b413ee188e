//! Appends pages to the files of the past, syncs them, and keeps them within their budget.

use std::io::{IoSlice, Result};

use synod_journal::{Capacity, Disk, DiskFile};
use synod_store::past::Page;

use super::{Kept, PastFile, PastFiles, if_there, lock, name};

/// Bytes after which a new file begins, at most.
const FILE_BYTES: u64 = 16 << 20;
/// A past that is all replaced in less time isn't synced: that would slow the disk down under the
/// highest load, and save only seconds of history from a power loss.
const SHORT_LIVED_US: u64 = 60_000_000;

impl<D: Disk + Clone> PastFiles<D> {
    /// Writes the pages that wait, and removes old files. `now_s` is the time in seconds since
    /// 1970. After an error, call it again later.
    pub fn write(&self, now_s: u64) -> Result<()> {
        let (mut next, mut disk) = (lock(&self.next), self.disk.clone());
        let capacity = disk.capacity();
        // Votes and checkpoints need a small disk more than the past does.
        let most_bytes = self.most_bytes.min(capacity.total_bytes / 8);
        let (holds, bytes, dropped, pages) = {
            let mut kept = lock(&self.kept);
            (
                kept.holds.unsaved(now_s),
                kept.trim(most_bytes, capacity),
                kept.dropped.clone(),
                kept.waiting.clone(),
            )
        };
        for number in dropped {
            if_there(disk.remove(&name(number)))?;
            lock(&self.kept).dropped.retain(|other| *other != number);
        }
        let (file_bytes, mut open) = ((most_bytes.max(bytes) / 8).min(FILE_BYTES), None);
        for page in pages {
            let last = lock(&self.kept).files.back().copied();
            let file = last.filter(|last| last.is_open && last.bytes < file_bytes).unwrap_or_else(|| {
                *next += 1;
                PastFile { number: *next - 1, from: page.head.from, bytes: 0, is_open: true, synced_bytes: 0 }
            });
            let spare = lock(&self.kept).spare.take_if(|_| file.bytes == 0);
            if spare.is_some_and(|spare| disk.rename(&name(spare), &name(file.number)).is_err()) {
                lock(&self.kept).dropped.extend(spare);
            }
            let written = append(&mut disk, &mut open, file, &page);
            let mut kept = lock(&self.kept);
            if written.is_err() || !kept.note_written(file, &page) {
                kept.dropped.extend((file.bytes == 0).then_some(file.number));
                return written;
            }
        }
        if let Some(holds) = holds {
            holds.save(&mut disk)?;
            lock(&self.kept).holds.note_saved(&holds, now_s);
        }
        Ok(())
    }

    /// Writes all pages, and makes them durable.
    pub fn sync(&self, now_s: u64) -> Result<()> {
        self.write(now_s)?;
        let unsynced: Vec<PastFile> = {
            let kept = lock(&self.kept);
            if kept.is_short_lived() {
                return Ok(());
            }
            kept.files.iter().filter(|file| file.synced_bytes < file.bytes).copied().collect()
        };
        let mut disk = self.disk.clone();
        for PastFile { number, bytes, .. } in &unsynced {
            if_there(disk.open(&name(*number)))?.map_or(Ok(()), |mut file| file.sync())?;
            let files = &mut lock(&self.kept).files;
            files
                .iter_mut()
                .filter(|file| file.number == *number)
                .for_each(|file| file.synced_bytes = *bytes);
        }
        if unsynced.is_empty() { Ok(()) } else { disk.sync_directory() }
    }
}

/// Writes a page at the end of `file`. `open` is the file of the page before, if there was one.
fn append<D: Disk>(disk: &mut D, open: &mut Option<D::File>, file: PastFile, page: &Page) -> Result<()> {
    let known = open.take().filter(|_| file.bytes > 0);
    let open = open.insert(known.map_or_else(|| disk.create(&name(file.number)), Ok)?);
    open.write_at(file.bytes, &mut [IoSlice::new(&page.head_bytes()), IoSlice::new(&page.body)])
}

impl Kept {
    fn is_short_lived(&self) -> bool {
        let (oldest_us, newest_us) = self.times_us;
        oldest_us > 0 && newest_us < oldest_us + SHORT_LIVED_US && self.holds.lowest().is_none()
    }

    /// Drops the oldest pages beyond the budget. Those that an archive lacks stay, as long as the
    /// past takes less than is free on the disk. Returns the bytes that are left.
    fn trim(&mut self, most_bytes: u64, capacity: Capacity) -> u64 {
        let mut bytes = self.waiting_bytes + self.files.iter().map(|file| file.bytes).sum::<u64>();
        while bytes > most_bytes {
            let files = self.files.iter().map(|file| (file.from, file.bytes));
            let mut parts = files.chain(self.waiting.iter().map(|page| (page.head.from, page.head.bytes)));
            let Some(((_, oldest_bytes), (next, _))) = parts.next().zip(parts.next()) else { break };
            let is_held = self.holds.lowest().is_some_and(|slot| (slot, 0) < next.spot);
            if is_held && bytes <= capacity.free_bytes || bytes - oldest_bytes < most_bytes / 2 {
                break;
            }
            match self.files.pop_front() {
                Some(oldest) => {
                    self.dropped.extend(self.spare.replace(oldest.number));
                    // A long file would stay long for ever.
                    let is_useful = self.is_short_lived() && oldest.bytes <= most_bytes / 6;
                    self.dropped.extend(self.spare.take_if(|_| !is_useful));
                }
                None => self.take_waiting(),
            }
            (bytes, self.times_us.0) = (bytes - oldest_bytes, next.time_us);
        }
        bytes
    }

    /// A page lies at the end of `file`. False if one of the two was dropped meanwhile.
    fn note_written(&mut self, file: PastFile, page: &Page) -> bool {
        if self.waiting.front().is_none_or(|first| first.head != page.head) {
            return false;
        }
        self.files.extend((file.bytes == 0).then_some(file));
        let Some(last) = self.files.back_mut() else { return false };
        last.bytes += page.head.bytes;
        self.take_waiting();
        true
    }
}
