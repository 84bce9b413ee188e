//! The write path of the history. The learner queues its changes in *pages*. This module appends
//! them to files, called *segments*, and syncs them so that they survive a restart. It also drops
//! the oldest pages when the history exceeds its budget, unless an archive still needs them. These
//! are the invariants I22 and I23 of the specification.

use std::io::Result;
use std::sync::atomic::Ordering::Relaxed;

use synod_journal::io_errors::is_full;
use synod_journal::{Capacity, Disk, DiskFile};
use synod_protocol::Slot;
use synod_protocol::metamorphic::Cap;
use synod_store::history::{Page, PageHeader};
use tracing::warn;

use super::disk_failure::{sync_failed, write_failed};
use super::frame::{Frame, Packer};
use super::index_files::IndexSizes;
use super::{FileSet, HistoryFiles, INDEX_INTERVAL_BYTES, Segment, WRITE_BYTES, if_exists, segment_name};

/// A segment is closed once its pages total this many bytes, or an eighth of the history's size if
/// that is less.
const FILE_BYTES: Cap<u64> = Cap::size(64 << 20, 4_000..=40_000);
/// The approximate maximum size of one write. Long writes are cheaper, because the kernel can cache
/// them in fewer and larger pieces.
const RUN_BYTES: Cap<u64> = Cap::size(1 << 20, 1..=3_000);
/// The history isn't synced if all of it covers less than this many microseconds, unless an archive
/// needs it. Only a very high write load fills the history that quickly. Syncs would be costly
/// under that load, and would protect only seconds of history from a power loss.
const SHORT_LIVED_US: u64 = 60_000_000;
/// The file of a dropped segment may be *recycled*, which means that the next segment overwrites
/// it. A file older than this many seconds is removed instead.
///
/// The reason is that Linux by default writes a file's cached data to the disk 30 s after the first
/// change. A file that is removed earlier causes no such writes. Writing the whole history to the
/// disk would delay the votes of an acceptor on the same disk.
const MAX_REUSE_AGE_S: u64 = 15;
/// The maximum number of segments that one write removes because they have expired by age. It is
/// limited because the queued pages aren't written during the removals.
const MAX_REMOVALS: usize = 4;
/// If a history doesn't start at the first slot, its first segment gets at least this number. That
/// leaves the lower numbers for older segments, which may be fetched from a peer later.
const NUMBERS_FOR_BACKFILL: u64 = 1_000_000_000;

/// How much history is retained.
#[derive(Clone, Copy)]
struct Budget {
    /// The total size of the pages that are retained regardless of their age, with their index.
    bytes: u64,
    /// Pages younger than this many seconds are retained beyond `bytes`.
    min_age_s: u64,
    capacity: Capacity,
}

/// The maximum size of the history on a disk of this capacity, unless an archive needs more. On a
/// small disk, votes and checkpoints need the space more than the history does.
pub(super) fn disk_share(capacity: Capacity) -> u64 {
    capacity.total_bytes / 8
}

impl<D: Disk + Clone> HistoryFiles<D> {
    /// Writes the pending pages, and removes old segments. `now_s` is the time in seconds since
    /// 1970. A failed call should be retried later, except after a
    /// [`DiskFailure`](super::DiskFailure).
    pub fn write(&self, now_s: u64) -> Result<()> {
        let ((next, packer), mut disk) = (&mut *self.next.lock(), self.disk.clone());
        let capacity = disk.capacity();
        let max_bytes = self.max_bytes.min(disk_share(capacity));
        let budget = Budget { bytes: max_bytes, min_age_s: self.min_age_s, capacity };

        let index = self.index_files.sizes();
        let (retention, bytes, dropped, mut pages) = {
            let mut file_set = self.file_set.lock();
            (
                file_set.retention.unsaved(now_s),
                file_set.trim(budget, &index, now_s),
                file_set.dropped.clone(),
                file_set.pending.clone(),
            )
        };

        if dropped.len() >= MAX_REMOVALS - 1 {
            // `trim` may have stopped after `MAX_REMOVALS` segments, so schedule another write for
            // the remaining expired ones. The `- 1` is needed because `trim` may have kept one of
            // those segments for recycling, and that one isn't in `dropped`.
            (self.wake_writer)();
        }
        for number in dropped {
            if_exists(disk.remove(&segment_name(number)))?;
            self.file_set.lock().dropped.retain(|other| *other != number);
        }

        let (file_bytes, mut open) = ((max_bytes.max(bytes) / 8).min(FILE_BYTES.get()), None);
        let mut pages = &*pages.make_contiguous();
        while let Some(page) = pages.first() {
            let last = self.file_set.lock().files.back().copied();
            if last.is_none() && page.head.from.spot > (Slot::FIRST, 0) {
                *next = NUMBERS_FOR_BACKFILL.max(*next);
            }
            let mut file =
                last.filter(|last| last.is_open && last.page_bytes < file_bytes).unwrap_or_else(|| {
                    (*next, *packer) = (*next + 1, Packer::default());
                    Segment {
                        number: *next - 1,
                        from: page.head.from,
                        bytes: 0,
                        page_bytes: 0,
                        is_open: true,
                        synced_bytes: 0,
                        created_s: now_s,
                        written_s: now_s,
                    }
                });

            // A new segment reuses the file of the last dropped segment, if that file was kept.
            let recycled = self.file_set.lock().recycled.take_if(|_| file.bytes == 0);
            if let Some(recycled) = recycled {
                match disk.rename(&segment_name(recycled.number), &segment_name(file.number)) {
                    Ok(()) => file.created_s = recycled.created_s,
                    Err(_) => self.file_set.lock().dropped.push(recycled.number),
                }
            }

            let (run, rest) = pages.split_at(pages_within(
                pages,
                file_bytes.saturating_sub(file.page_bytes).min(RUN_BYTES.get()),
            ));
            pages = rest;
            let run = frames(run, file.bytes, Some(&mut *packer).filter(|_| self.is_packing.load(Relaxed)));
            let written = append(&mut disk, &mut open, file, &run);

            let mut file_set = self.file_set.lock();
            if let Err(error) = &written {
                file_set.backpressure.on_write_failed(is_full(error));
            }
            if written.is_err() || !file_set.record_written(file, &run, now_s) {
                *packer = Packer::default();
                file_set.dropped.extend((file.bytes == 0).then_some(file.number));
                return written;
            }
        }

        let first = self.file_set.lock().first();
        self.index_files.write(&mut disk, first.map_or((Slot(u64::MAX), 0), |first| first.spot));
        if let Some(retention) = retention {
            retention.save(&mut disk).map_err(write_failed)?;
            self.file_set.lock().retention.record_saved(&retention, now_s);
        }
        Ok(())
    }

    /// Writes all pages, and makes them durable. The sync is skipped if the whole history spans
    /// less than a minute, unless an archive needs it.
    pub fn sync(&self, now_s: u64) -> Result<()> {
        self.write(now_s)?;
        self.sync_segments(1)?;
        let has_files = {
            let file_set = self.file_set.lock();
            !file_set.files.is_empty() && !file_set.is_short_lived()
        };
        if has_files { self.disk.clone().sync_directory().map_err(write_failed) } else { Ok(()) }
    }

    /// Syncs the written pages about a megabyte at a time, like RocksDB's `bytes_per_sync`. Call
    /// this after each write. Otherwise the next checkpoint, or the kernel, would flush everything
    /// at once, and delay the votes of an acceptor on the same disk.
    pub fn write_back(&self) -> Result<()> {
        self.sync_segments(WRITE_BYTES / 2)
    }

    /// Syncs the segments that have at least `min_bytes` of unsynced data.
    fn sync_segments(&self, min_bytes: u64) -> Result<()> {
        let unsynced: Vec<Segment> = {
            let file_set = self.file_set.lock();
            if file_set.is_short_lived() {
                return Ok(());
            }
            file_set
                .files
                .iter()
                .filter(|file| file.synced_bytes + min_bytes <= file.bytes)
                .copied()
                .collect()
        };

        let mut disk = self.disk.clone();
        for Segment { number, bytes, .. } in &unsynced {
            if_exists(disk.open(&segment_name(*number)))?
                .map_or(Ok(()), |mut file| file.sync().map_err(sync_failed))?;
            let files = &mut self.file_set.lock().files;
            let synced = files.iter_mut().rfind(|file| file.number == *number);
            synced.into_iter().for_each(|file| file.synced_bytes = file.synced_bytes.max(*bytes));
        }
        Ok(())
    }
}

/// Encodes `pages` as consecutive frames that start at `offset`.
pub(super) fn frames<'a>(
    pages: &'a [Page],
    mut offset: u64,
    mut packer: Option<&mut Packer>,
) -> Vec<Frame<'a>> {
    let frame = |page| {
        let frame = packer.as_mut().map_or_else(|| Frame::plain(page, offset), |it| it.pack(page, offset));
        offset += frame.bytes();
        frame
    };
    pages.iter().map(frame).collect()
}

/// The number of pages that begin within the first `max_bytes`. The result is at least 1.
fn pages_within(pages: &[Page], max_bytes: u64) -> usize {
    let starts = pages.iter().scan(0, |bytes, page| Some(std::mem::replace(bytes, *bytes + page.head.bytes)));
    starts.take_while(|start| *start < max_bytes).count().max(1)
}

/// Writes frames at the end of `file`. `open` caches the file handle from the previous call.
fn append<D: Disk>(disk: &mut D, open: &mut Option<D::File>, file: Segment, run: &[Frame<'_>]) -> Result<()> {
    let known = open.take().filter(|_| file.bytes > 0);
    let open = open.insert(known.map_or_else(|| disk.create(&segment_name(file.number)), Ok)?);
    open.write_at(file.bytes, &mut run.iter().flat_map(Frame::parts).collect::<Vec<_>>())
        .map_err(write_failed)
}

impl FileSet {
    fn is_short_lived(&self) -> bool {
        let (oldest_us, newest_us) = self.times_us;
        oldest_us > 0 && newest_us < oldest_us + SHORT_LIVED_US && self.retention.lowest().is_none()
    }

    /// Drops the oldest pages that exceed the budget, and returns the size of the remaining pages.
    /// All limits apply to the pages together with their index. Some pages are kept beyond the
    /// budget, as long as the history is no larger than the free disk space:
    ///
    /// - Pages that an archive needs.
    /// - Pages younger than `min_age_s`, and pages that a list (a paginated range read) in progress
    ///   needs. For these, the history must also fit into `disk_share`.
    fn trim(
        &mut self,
        Budget { bytes: max_bytes, min_age_s, capacity }: Budget,
        index: &IndexSizes,
        now_s: u64,
    ) -> u64 {
        let (mut bytes, mut disk_bytes) = (self.pending_bytes, self.pending_bytes);
        for file in &mut self.files {
            // Replace a time in the future by the current time. Such a time occurs if the clock was
            // set back, or after a restart, when `u64::MAX` stands for an unknown time.
            file.written_s = file.written_s.min(now_s);
            (bytes, disk_bytes) = (bytes + file.page_bytes, disk_bytes + file.bytes);
        }

        let total_index_bytes = self.first().map_or(0, |first| index.bytes_from(first.spot));
        let mut index_bytes = total_index_bytes.min(self.counted_index_bytes);
        let mut removals = 0;
        while bytes + index_bytes > max_bytes {
            let files = self.files.iter().map(|it| (it.from, it.page_bytes, it.bytes, it.written_s));
            let pending = self.pending.iter().map(|it| (it.head.from, it.head.bytes, it.head.bytes, now_s));
            let mut parts = files.chain(pending);
            let Some((oldest, (next, ..))) = parts.next().zip(parts.next()) else { break };
            let (_, oldest_bytes, oldest_disk_bytes, written_s) = oldest;

            let is_needed_by_archive = self.retention.lowest().is_some_and(|slot| (slot, 0) < next.spot);
            let used_bytes = disk_bytes + index_bytes;
            if is_needed_by_archive && used_bytes <= capacity.free_bytes {
                break;
            }

            // Keep at least half of the budget. One run of the index may be larger than a small
            // budget, so the index may account for only half of that.
            let later_index_bytes = index.bytes_from(next.spot).min(index_bytes);
            let remaining_bytes = bytes - oldest_bytes + later_index_bytes;
            if remaining_bytes < max_bytes / 2 || bytes - oldest_bytes < max_bytes / 4 {
                break;
            }

            let fits = used_bytes <= disk_share(capacity).min(capacity.free_bytes);
            let is_needed_by_list = self.listed.is_some_and(|revision| revision < next.revision);
            if is_needed_by_list && fits {
                break;
            }

            let mut is_early = is_needed_by_archive || is_needed_by_list;
            if min_age_s > 0 {
                // A segment isn't kept for its age if a client has compacted all of its changes.
                // `next.revision` is the segment's last revision. If that equals the compaction
                // revision, the segment is still needed, because a watch may start there.
                let is_young = now_s - written_s < min_age_s && next.revision >= self.compacted;
                // Keep at least `max_bytes`. Segments grow with the history, and retention by age
                // can make the history much larger than `max_bytes`. Dropping one such segment
                // could leave too little.
                let is_needed = remaining_bytes < max_bytes;
                if fits && (is_young || is_needed || removals >= MAX_REMOVALS) {
                    break;
                }
                is_early |= is_young;
                if is_young && self.warned_s.is_none_or(|last_s| now_s.abs_diff(last_s) >= min_age_s) {
                    self.warned_s = Some(now_s);
                    warn!(
                        kept_s = now_s - written_s,
                        wanted_s = min_age_s,
                        bytes = used_bytes,
                        hint = "use a larger disk",
                        "dropping old revisions early, because the history has reached its size limit \
                         (1/8 of the disk or the remaining free space, whichever is less); \
                         lists and watches may fail as \"compacted\""
                    );
                }
            }

            self.truncations += u64::from(is_early);
            self.is_full = true;
            match self.files.pop_front() {
                Some(oldest) => {
                    // Recycle the file only if the history turns over quickly, and the file is
                    // neither old nor oversized. An oversized file would keep wasting space,
                    // because overwriting doesn't shrink it.
                    let is_useful = self.is_short_lived()
                        && oldest.bytes <= max_bytes / 6
                        && now_s < oldest.created_s + MAX_REUSE_AGE_S;
                    let unused = [self.recycled.replace(oldest), self.recycled.take_if(|_| !is_useful)];
                    self.dropped.extend(unused.into_iter().flatten().map(|file| file.number));
                    removals += 1;
                }
                None => self.pop_pending(),
            }

            (bytes, disk_bytes) = (bytes - oldest_bytes, disk_bytes - oldest_disk_bytes);
            index_bytes = later_index_bytes;
            self.times_us.0 = next.time_us;
        }

        self.counted_index_bytes = index_bytes;
        bytes
    }

    /// Records that `run` was written at the end of `file`. Returns false if the pages or the file
    /// were dropped in the meantime.
    fn record_written(&mut self, file: Segment, run: &[Frame<'_>], now_s: u64) -> bool {
        if self.pending.front().is_none_or(|first| first.head != run[0].page.head) {
            return false;
        }

        self.files.extend((file.bytes == 0).then_some(file));
        let Some(last) = self.files.back_mut() else { return false };
        for frame in run {
            let PageHeader { from, to, bytes, .. } = frame.page.head;
            self.written_to = to.spot;
            if (last.page_bytes + bytes) / INDEX_INTERVAL_BYTES.get()
                > last.page_bytes / INDEX_INTERVAL_BYTES.get()
            {
                self.sparse_index.push_back(((file.number, last.bytes), from));
            }
            (last.bytes, last.page_bytes) = (last.bytes + frame.bytes(), last.page_bytes + bytes);
        }
        last.written_s = now_s;

        self.sparse_index
            .drain(..self.sparse_index.partition_point(|((number, _), _)| *number < self.files[0].number));

        run.iter().for_each(|_| self.pop_pending());
        let page_bytes = run.iter().map(|frame| frame.page.head.bytes).sum();
        self.backpressure.on_written(page_bytes, self.retention.lowest().is_some());
        true
    }
}
