//! Appends pages to the files of the past, syncs them, and keeps them within their budget.

use std::io::{IoSlice, Result};

use synod_journal::{Capacity, Disk, DiskFile};
use synod_protocol::cap::Cap;
use synod_store::past::Page;

use super::{Kept, MARK_BYTES, PastFile, PastFiles, if_there, lock, name};

/// Bytes after which a new file begins, at most.
const FILE_BYTES: Cap<u64> = Cap::part(16 << 20, 4_000..=40_000);
/// Bytes of one write. The kernel keeps a long one in fewer and larger pages of its cache.
const RUN_BYTES: Cap<u64> = Cap::part(1 << 20, 1..=3_000);
/// A past that is all replaced in less time isn't synced: that would slow the disk down under the
/// highest load, and save only seconds of history from a power loss.
const SHORT_LIVED_US: u64 = 60_000_000;
/// An older file isn't reused. By default Linux writes a file out 30 s after its first change, and
/// votes would wait behind the whole past. A file that is removed earlier never reaches the disk.
const REUSED_S: u64 = 15;

impl<D: Disk + Clone> PastFiles<D> {
    /// Writes the pages that wait, and removes old files. `now_s` is the time in seconds since
    /// 1970. After an error, call it again later.
    pub fn write(&self, now_s: u64) -> Result<()> {
        let (mut next, mut disk) = (lock(&self.next), self.disk.clone());
        let capacity = disk.capacity();
        // Votes and checkpoints need a small disk more than the past does.
        let most_bytes = self.most_bytes.min(capacity.total_bytes / 8);
        let (holds, bytes, dropped, mut pages) = {
            let mut kept = lock(&self.kept);
            (
                kept.holds.unsaved(now_s),
                kept.trim(most_bytes, capacity, now_s),
                kept.dropped.clone(),
                kept.waiting.clone(),
            )
        };
        for number in dropped {
            if_there(disk.remove(&name(number)))?;
            lock(&self.kept).dropped.retain(|other| *other != number);
        }
        let (file_bytes, mut open) = ((most_bytes.max(bytes) / 8).min(FILE_BYTES.get()), None);
        let mut pages = &*pages.make_contiguous();
        while let Some(page) = pages.first() {
            let last = lock(&self.kept).files.back().copied();
            let mut file = last.filter(|last| last.is_open && last.bytes < file_bytes).unwrap_or_else(|| {
                *next += 1;
                PastFile {
                    number: *next - 1,
                    from: page.head.from,
                    bytes: 0,
                    is_open: true,
                    synced_bytes: 0,
                    made_s: now_s,
                }
            });
            let spare = lock(&self.kept).spare.take_if(|_| file.bytes == 0);
            if let Some(spare) = spare {
                match disk.rename(&name(spare.number), &name(file.number)) {
                    Ok(()) => file.made_s = spare.made_s,
                    Err(_) => lock(&self.kept).dropped.push(spare.number),
                }
            }
            let (run, rest) =
                pages.split_at(fitting(pages, file_bytes.saturating_sub(file.bytes).min(RUN_BYTES.get())));
            pages = rest;
            let written = append(&mut disk, &mut open, file, run);
            let mut kept = lock(&self.kept);
            if written.is_err() || !kept.note_written(file, run) {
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

/// How many pages begin within so many bytes; one at least.
fn fitting(pages: &[Page], most_bytes: u64) -> usize {
    let starts = pages.iter().scan(0, |bytes, page| Some(std::mem::replace(bytes, *bytes + page.head.bytes)));
    starts.take_while(|start| *start < most_bytes).count().max(1)
}

/// Writes pages at the end of `file`. `open` is the file of the page before, if there was one.
fn append<D: Disk>(disk: &mut D, open: &mut Option<D::File>, file: PastFile, run: &[Page]) -> Result<()> {
    let known = open.take().filter(|_| file.bytes > 0);
    let open = open.insert(known.map_or_else(|| disk.create(&name(file.number)), Ok)?);
    let heads: Vec<_> = run.iter().map(Page::head_bytes).collect();
    let parts = heads.iter().zip(run).flat_map(|(head, page)| [IoSlice::new(head), IoSlice::new(&page.body)]);
    open.write_at(file.bytes, &mut parts.collect::<Vec<_>>())
}

impl Kept {
    fn is_short_lived(&self) -> bool {
        let (oldest_us, newest_us) = self.times_us;
        oldest_us > 0 && newest_us < oldest_us + SHORT_LIVED_US && self.holds.lowest().is_none()
    }

    /// Drops the oldest pages beyond the budget. Those that an archive lacks stay, as long as the
    /// past takes less than is free on the disk. Returns the bytes that are left.
    fn trim(&mut self, most_bytes: u64, capacity: Capacity, now_s: u64) -> u64 {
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
                    // A long file would stay long for ever.
                    let is_useful = self.is_short_lived()
                        && oldest.bytes <= most_bytes / 6
                        && now_s < oldest.made_s + REUSED_S;
                    let unused = [self.spare.replace(oldest), self.spare.take_if(|_| !is_useful)];
                    self.dropped.extend(unused.into_iter().flatten().map(|file| file.number));
                }
                None => self.take_waiting(),
            }
            (bytes, self.times_us.0) = (bytes - oldest_bytes, next.time_us);
        }
        bytes
    }

    /// Pages lie at the end of `file`. False if they or the file were dropped meanwhile.
    fn note_written(&mut self, file: PastFile, run: &[Page]) -> bool {
        if self.waiting.front().is_none_or(|first| first.head != run[0].head) {
            return false;
        }
        self.files.extend((file.bytes == 0).then_some(file));
        let Some(last) = self.files.back_mut() else { return false };
        for page in run {
            if (last.bytes + page.head.bytes) / MARK_BYTES.get() > last.bytes / MARK_BYTES.get() {
                self.marks.push_back(((file.number, last.bytes), page.head.from));
            }
            last.bytes += page.head.bytes;
        }
        self.marks.drain(..self.marks.partition_point(|((number, _), _)| *number < self.files[0].number));
        run.iter().for_each(|_| self.take_waiting());
        true
    }
}
