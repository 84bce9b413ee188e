//! A learner's past on disk: numbered files of pages.
//!
//! The learner hands pages over and goes on. [`PastFiles::write`] appends them, and removes the
//! oldest files. [`PastFiles::sync`] comes before each checkpoint. After a start, the past ends
//! where the checkpoint does: the learner notes the rest again while it applies it again.
//!
//! No acknowledged write depends on these files, so no error here ends the learner. Pages wait in
//! memory while they can't be written. A damaged page is never told: the past begins behind its
//! file. Absent on purpose: threads and clocks.

mod holds;
mod writing;

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};

use synod_journal::trouble::is_missing;
use synod_journal::{Disk, DiskFile};
use synod_protocol::Slot;
use synod_protocol::cap::Cap;
use synod_store::past::{Bookmark, Head, Page, Point, Shelf, Start, Unread};
use tracing::warn;

use holds::Holds;

/// The folder of these files in a learner's data directory.
pub const PAST: &str = "past";
/// Bytes of pages that are written together.
const WRITE_BYTES: u64 = 1 << 20;
/// Bytes of pages that may wait for the disk. Beyond that, the past begins with them.
const WAITING_BYTES: u64 = 64 << 20;
/// Bytes between two marks. From a mark on, a page is found by reading one head after the other.
const MARK_BYTES: Cap<u64> = Cap::part(512 << 10, 200..=5_000);
/// Marks whose heads of pages stay in memory once they were read.
const INDEXED: Cap<usize> = Cap::part(16, 1..=3);

/// The files of the past.
pub struct PastFiles<D> {
    disk: D,
    most_bytes: u64,
    /// Tells that [`PastFiles::write`] has work.
    ring: Box<dyn Fn() + Send + Sync>,
    /// Never locked while the disk works.
    kept: Mutex<Kept>,
    /// The number of the next file. Locked by whoever writes.
    next: Mutex<u64>,
    /// The marks behind which pages were read last.
    indexes: Mutex<VecDeque<(Mark, Index)>>,
}

/// Where a page begins: its file's number, and the offset.
type Mark = (u64, u64);
/// The pages from a mark on: where each lies, and its head.
type Index = Vec<(u64, Head)>;

#[derive(Default)]
struct Kept {
    /// The oldest first. Each is read up to where the next begins.
    files: VecDeque<PastFile>,
    /// Some of the pages in them that this life has written, in order.
    marks: VecDeque<(Mark, Point)>,
    /// The pages behind them.
    waiting: VecDeque<Page>,
    waiting_bytes: u64,
    /// Files to remove.
    dropped: Vec<u64>,
    /// The file that was dropped last for lack of room. The next file is written over it: new
    /// pages of the kernel's cache cost several times as much. So a file may end with old bytes.
    spare: Option<PastFile>,
    holds: Holds,
    /// The time up to which pages had to make room for others, and that of the newest page.
    times_us: (u64, u64),
    /// Whether the last read has failed.
    is_failing: bool,
}

#[derive(Clone, Copy)]
struct PastFile {
    number: u64,
    from: Point,
    bytes: u64,
    /// Whether pages may be appended: not to a file of an earlier life.
    is_open: bool,
    synced_bytes: u64,
    /// When the file was made, under whichever name, in seconds since 1970; 0 in an earlier life.
    made_s: u64,
}

impl<D: Disk + Clone> PastFiles<D> {
    /// Opens the past of the state with this applied slot and hash chain. It keeps about
    /// `most_bytes`. After an error, opening can be tried again.
    pub fn open(
        mut disk: D,
        (applied, chain): (Slot, u64),
        most_bytes: u64,
        ring: impl Fn() + Send + Sync + 'static,
    ) -> io::Result<(PastFiles<D>, Bookmark)> {
        let mut numbers: Vec<u64> =
            disk.names()?.iter().filter_map(|name| name.strip_prefix("pages-")?.parse().ok()).collect();
        numbers.sort_unstable();
        let mut kept = Kept { holds: Holds::read(&mut disk)?, ..Kept::default() };
        let (present, mut bookmark) = ((applied.next(), 0), None);
        for &number in numbers.iter().rev() {
            let file = disk.open(&name(number))?;
            let from = head_at(&file, 0)?.map(|head| head.from);
            let mut offset = 0;
            while bookmark.is_none()
                && let Some(head) = head_at(&file, offset)?.filter(|head| head.to.spot <= present)
            {
                bookmark = Some(head.bookmark).filter(|it| head.to.spot == present && it.chain == chain);
                offset += head.bytes;
            }
            let fits = |from: &Point| {
                bookmark.is_some() && kept.files.front().is_none_or(|next| from.spot <= next.from.spot)
            };
            let bytes = file.size()?;
            match from.filter(fits) {
                Some(from) => kept.files.push_front(PastFile {
                    number,
                    from,
                    bytes,
                    is_open: false,
                    synced_bytes: bytes,
                    made_s: 0,
                }),
                None => kept.dropped.push(number),
            }
        }
        // Sync the directory: after a power loss, another history could be back beside new pages.
        if !kept.dropped.is_empty() {
            kept.dropped.drain(..).try_for_each(|number| disk.remove(&name(number)))?;
            disk.sync_directory()?;
        }
        let (next, ring) = (Mutex::new(numbers.last().map_or(1, |last| last + 1)), Box::new(ring));
        let files = PastFiles { disk, most_bytes, ring, kept: kept.into(), next, indexes: Mutex::default() };
        Ok((files, bookmark.unwrap_or_default()))
    }

    /// Reads from a file the page in which `start` lies. Nothing if that is damaged or missing.
    fn read(&self, mark @ (number, first): Mark, start: Start) -> io::Result<Option<Page>> {
        let Some(file) = if_there(self.disk.clone().open(&name(number)))? else { return Ok(None) };
        let mut indexes = lock(&self.indexes);
        let known = indexes.iter().position(|(known, _)| *known == mark).and_then(|at| indexes.remove(at));
        indexes.push_front(known.unwrap_or((mark, Index::new())));
        indexes.truncate(INDEXED.get());
        let index = &mut indexes[0].1;
        while index.last().is_none_or(|(_, head)| start.is_behind(head.to)) {
            let offset = index.last().map_or(first, |(offset, head)| offset + head.bytes);
            let follows = |head: &Head| index.last().is_none_or(|(_, last)| last.to.spot == head.from.spot);
            let Some(head) = head_at(&file, offset)?.filter(follows) else { return Ok(None) };
            index.push((offset, head));
        }
        let (offset, head) = index[index.partition_point(|(_, head)| start.is_behind(head.to))];
        let mut bytes = vec![0; head.bytes as usize];
        let page = if_there(file.read_at(offset, &mut bytes))?.and_then(|()| Page::read(&bytes.into()));
        // The file may have become the spare meanwhile.
        Ok(page.filter(|page| page.head == head && start.is_behind(head.from)))
    }
}

impl<D: Disk + Clone + Send + Sync> Shelf for PastFiles<D> {
    fn put(&self, page: Page) {
        let mut kept = lock(&self.kept);
        kept.times_us.1 = kept.times_us.1.max(page.head.to.time_us);
        kept.waiting_bytes += page.head.bytes;
        kept.waiting.push_back(page);
        while kept.waiting_bytes > WAITING_BYTES {
            kept.drop_files(u64::MAX);
            kept.take_waiting();
        }
        if kept.waiting_bytes >= WRITE_BYTES.min(self.most_bytes / 4) {
            (self.ring)();
        }
    }

    fn is_behind(&self) -> bool {
        lock(&self.kept).waiting_bytes > 4 * WRITE_BYTES
    }

    fn clear(&self) {
        let mut kept = lock(&self.kept);
        kept.drop_files(u64::MAX);
        (kept.waiting, kept.waiting_bytes) = (VecDeque::new(), 0);
    }

    fn first(&self) -> Option<Point> {
        let kept = lock(&self.kept);
        kept.files.front().map(|file| file.from).or(kept.waiting.front().map(|page| page.head.from))
    }

    fn find(&self, start: Start) -> Result<Page, Unread> {
        let mark @ (number, _) = {
            let Kept { files, marks, waiting, .. } = &*lock(&self.kept);
            let page = waiting.get(waiting.partition_point(|page| start.is_behind(page.head.to)));
            if let Some(page) = page.filter(|page| start.is_behind(page.head.from)) {
                return Ok(page.clone());
            }
            let before = files.partition_point(|file| start.is_behind(file.from));
            let number = files[before.checked_sub(1).ok_or(Unread::Forgotten)?].number;
            let its = marks.range(marks.partition_point(|((file, _), _)| *file < number)..);
            let earlier = its.take_while(|((file, _), from)| *file == number && start.is_behind(*from));
            earlier.last().map_or((number, 0), |(mark, _)| *mark)
        };
        let read = self.read(mark, start);
        let mut kept = lock(&self.kept);
        let was_failing = std::mem::replace(&mut kept.is_failing, read.is_err());
        match read {
            Ok(Some(page)) => Ok(page),
            Ok(None) => {
                if kept.drop_files(number) {
                    warn!(
                        file = name(number),
                        "a file of the past is damaged: forgets the revisions up to its end; no key is lost"
                    );
                }
                Err(Unread::Forgotten)
            }
            Err(error) => {
                if !was_failing {
                    warn!(file = name(number), %error, "can't read its past at the moment: clients try again");
                }
                Err(Unread::Failed)
            }
        }
    }

    fn hold(&self, archive: u64, slot: Slot) {
        lock(&self.kept).holds.note(archive, slot);
        (self.ring)();
    }
}

impl<D> fmt::Debug for PastFiles<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PastFiles").finish_non_exhaustive()
    }
}

impl Kept {
    /// Drops the files up to this number. Returns whether there were any.
    fn drop_files(&mut self, last: u64) -> bool {
        let count = self.files.partition_point(|file| file.number <= last);
        self.dropped
            .extend(self.spare.take().into_iter().chain(self.files.drain(..count)).map(|file| file.number));
        count > 0
    }

    fn take_waiting(&mut self) {
        self.waiting_bytes -= self.waiting.pop_front().map_or(0, |page| page.head.bytes);
    }
}

fn name(number: u64) -> String {
    format!("pages-{number:012}")
}

fn lock<T>(what: &Mutex<T>) -> MutexGuard<'_, T> {
    what.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Nothing if the file, or that part of it, doesn't exist. Other errors may pass.
fn if_there<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_missing(&error) => Ok(None),
        result => result.map(Some),
    }
}

fn head_at(file: &impl DiskFile, offset: u64) -> io::Result<Option<Head>> {
    let mut bytes = [0; Head::BYTES];
    Ok(if_there(file.read_at(offset, &mut bytes))?.and_then(|()| Head::read(&bytes)))
}
