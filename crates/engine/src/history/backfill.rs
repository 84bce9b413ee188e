//! Backfills the history: extends it backwards with older changes that were fetched from a peer, as
//! far as the retention limits allow. The changes come in *pages*, and are stored in numbered
//! files, called *segments*.
//!
//! Each batch of pages becomes an ordinary segment, so earlier releases can read it too. Its number
//! is one below that of the oldest segment. The file gets its final name only after it is synced,
//! so a crash leaves no gap in the history (invariant I22 of the specification). The segment
//! expires according to the age of its changes, not the time at which it was fetched.

use std::io::Result;
use std::sync::atomic::Ordering::Relaxed;

use synod_journal::{Capacity, Disk, DiskFile};
use synod_store::history::{OlderEnd, Page};
use tracing::warn;

use super::disk_failure::write_failed;
use super::frame::Packer;
use super::writer::{disk_share, frames};
use super::{FileSet, HistoryFiles, Segment, UNFINISHED_FILE, WRITE_BYTES, if_exists, segment_name};

impl<D: Disk + Clone> HistoryFiles<D> {
    /// Writes the older pages that `prepend` has queued. Call this after each
    /// [`HistoryFiles::write`]. After a failure, the next call tries again.
    pub fn write_older(&self, now_s: u64) -> Result<()> {
        if self.file_set.lock().older.is_empty() {
            return Ok(());
        }

        let _only_writer = self.next.lock();
        let Some((mut segment, pages)) = self.plan_older(self.disk.capacity(), now_s) else { return Ok(()) };
        let mut disk = self.disk.clone();
        segment.bytes = self.write_segment(&mut disk, segment.number, &pages).map_err(|error| {
            // Free the space early. If this fails, the next attempt removes the file anyway.
            let _ = disk.remove(UNFINISHED_FILE);
            write_failed(error)
        })?;
        segment.synced_bytes = segment.bytes;

        // Evict cached headers, because a dropped segment may have had the same number.
        self.headers.lock().indexes.retain(|(number, _), _| *number != segment.number);
        self.file_set.lock().record_prepended(segment);
        Ok(())
    }

    /// Returns the segment to write and its pages, oldest first. Pages beyond the retention limits
    /// are discarded.
    fn plan_older(&self, capacity: Capacity, now_s: u64) -> Option<(Segment, Vec<Page>)> {
        let mut file_set = self.file_set.lock();
        let next = *file_set.files.front()?;

        // Discard the fetched pages if they don't end where the history begins. That happens if the
        // history has dropped its oldest segment in the meantime.
        if !file_set.older.first()?.ends_at(next.from) {
            file_set.older.clear();
            return None;
        }

        // Find the time of the newest fetched page that has a timestamp. If none has one, use the
        // time of the oldest existing segment, `next`, as an upper bound.
        let newest_s = file_set.older.iter().find_map(time_s).unwrap_or(next.written_s).min(now_s);
        let count = if next.number == 0 { 0 } else { self.count_kept(&file_set, newest_s, capacity, now_s) };
        file_set.is_full |= count < file_set.older.len();
        file_set.older.truncate(count);

        let pages = Vec::from_iter(file_set.older.iter().rev().cloned());
        let from = pages.first()?.head.from;
        let segment = Segment {
            number: next.number - 1,
            from,
            bytes: 0,
            page_bytes: pages.iter().map(|page| page.head.bytes).sum(),
            is_open: false,
            synced_bytes: 0,
            created_s: 0,
            written_s: newest_s,
        };
        Some((segment, pages))
    }

    /// The number of fetched pages that fit the retention limits. `changed_s` is the time of the
    /// newest of these pages, in seconds since 1970.
    fn count_kept(&self, file_set: &FileSet, mut changed_s: u64, capacity: Capacity, now_s: u64) -> usize {
        let FileSet { files, pending_bytes, older, .. } = file_set;
        let index_bytes = file_set.first().map_or(0, |first| self.index_files.sizes().bytes_from(first.spot));
        let page_bytes = index_bytes + pending_bytes + files.iter().map(|file| file.page_bytes).sum::<u64>();
        let disk_bytes = index_bytes + pending_bytes + files.iter().map(|file| file.bytes).sum::<u64>();

        let mut added_bytes = 0;
        for (count, page) in older.iter().enumerate() {
            added_bytes += page.head.bytes;
            changed_s = time_s(page).unwrap_or(changed_s);
            let is_young = now_s.saturating_sub(changed_s) < self.min_age_s;
            if !is_young && page_bytes + added_bytes > self.max_bytes {
                return count;
            }

            let limit_bytes = disk_share(capacity).min(capacity.free_bytes.saturating_sub(added_bytes));
            if disk_bytes + added_bytes > limit_bytes {
                warn!(
                    after = %page.head.to.revision,
                    hint = "use a larger disk, and restart this learner",
                    "stopped fetching older revisions from peers, because the history has reached its \
                     size limit (1/8 of the disk or the remaining free space, whichever is less)"
                );
                return count;
            }
        }
        older.len()
    }

    /// Writes a whole segment and makes it durable. Returns its size in bytes.
    fn write_segment(&self, disk: &mut D, number: u64, pages: &[Page]) -> Result<u64> {
        if_exists(disk.remove(UNFINISHED_FILE))?;
        let mut file = disk.create(UNFINISHED_FILE)?;

        let mut packer = self.is_packing.load(Relaxed).then(Packer::default);
        let mut bytes = 0;
        let mut synced_bytes = 0;
        for frame in frames(pages, 0, packer.as_mut()) {
            // Sync in small parts. An acceptor may share this disk, and one large sync would delay
            // its votes.
            if bytes >= synced_bytes + WRITE_BYTES {
                file.sync()?;
                synced_bytes = bytes;
            }
            file.write_at(bytes, &mut Vec::from_iter(frame.parts()))?;
            bytes += frame.bytes();
        }
        file.sync()?;

        disk.rename(UNFINISHED_FILE, &segment_name(number))?;
        disk.sync_directory()?;
        Ok(bytes)
    }
}

/// The time at which a page ends, in seconds since 1970. `None` if its header has no timestamp.
fn time_s(page: &Page) -> Option<u64> {
    let time_us = page.head.to.time_us.max(page.head.from.time_us);
    (time_us > 0).then(|| time_us.div_ceil(1_000_000))
}

impl FileSet {
    pub(super) fn older_end(&self) -> Option<OlderEnd> {
        match self.older.last() {
            Some(oldest) => Some(OlderEnd { position: oldest.head.from, is_writing: true }),
            None if self.is_full => None,
            None => Some(OlderEnd { position: self.first()?, is_writing: false }),
        }
    }

    fn record_prepended(&mut self, segment: Segment) {
        self.older.clear();
        if self.files.front().is_none_or(|next| next.number != segment.number + 1) {
            // The following segment was dropped while this one was being written. Drop this one
            // too, because there would be a gap after it.
            self.dropped.push(segment.number);
            return;
        }

        self.dropped.retain(|number| *number != segment.number);
        self.scrubbed.retain(|number| *number != segment.number);
        self.recycled.take_if(|recycled| recycled.number == segment.number);
        self.sparse_index.retain(|((number, _), _)| *number > segment.number);
        self.files.push_front(segment);
    }
}
