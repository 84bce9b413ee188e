//! Reads the values to which the history's index refers. If only a few values of a page on disk are
//! needed, they are read individually instead of reading the whole page.

use bytes::Bytes;

use super::READ_COST_BYTES;
use super::entry::{ValueLocation, checksum};
use crate::history::{History, HistoryEntry, HistoryReadError, PAGE_BYTES, Page, PageHeader, SeekTarget};

/// The maximum number of values that are read individually from one page. If more values are
/// needed, the whole page is read.
const MAX_PARTS_PER_PAGE: usize = 8;
/// The number of pages that are kept for later requests.
const CACHED_PAGES: usize = 4;

/// Reads values for one request. Reading is fastest if the locations are in ascending order.
#[derive(Debug)]
pub struct ValueReader<'a> {
    history: &'a History,
    /// The last page that was read whole.
    page: Option<Page>,
    /// The last page from which values were read individually, and the number of those values.
    parts: Option<(PageHeader, usize)>,
    /// The cost of all reads so far.
    pub(super) read_bytes: u64,
}

fn contains(page: &PageHeader, location: ValueLocation) -> bool {
    (page.from.spot..page.to.spot).contains(&location.at)
}

/// Finds a value in its page. Tries the location's offset first, and searches the page if the
/// checksum doesn't confirm the value. The offset can be wrong because the page may have been
/// replaced by a copy from another learner, whose pages have different boundaries.
fn value_in(page: &Page, location: ValueLocation) -> Option<Bytes> {
    if location.checksum != 0
        && let Some(value) = page.body.get(location.offset..location.offset + location.bytes)
        && checksum(value) == location.checksum
    {
        return Some(page.body.slice_ref(value));
    }

    let (_, entry) = page.entries().find(|(at, _)| at.spot == location.at)?;
    let HistoryEntry::Change(change) = entry else { return None };
    let record = if location.is_old { change.before } else { change.after };
    Some(page.body.slice_ref(record?.value))
}

impl<'a> ValueReader<'a> {
    pub(super) fn new(history: &'a History) -> ValueReader<'a> {
        ValueReader { history, page: None, parts: None, read_bytes: 0 }
    }

    /// Returns a value. The result may keep a whole page in memory, so copy it before storing it.
    pub fn read(&mut self, location: ValueLocation) -> Result<Bytes, HistoryReadError> {
        if location.bytes == 0 {
            return Ok(Bytes::new());
        }

        let last = self.page.take().filter(|page| contains(&page.head, location));
        let page = if let Some(page) = last.or_else(|| self.page_in_memory(location)) {
            page
        } else if let Some(value) = self.read_part(location) {
            return Ok(value);
        } else {
            self.read_page(location)?
        };
        value_in(self.page.insert(page), location).ok_or(HistoryReadError::Failed)
    }

    fn page_in_memory(&self, location: ValueLocation) -> Option<Page> {
        if location.at >= self.history.first_in_memory().spot {
            return self.history.stored_page(SeekTarget::At(location.at)).ok();
        }
        self.history.index.lock().cached_pages.iter().find(|page| contains(&page.head, location)).cloned()
    }

    /// Reads one value from the store without reading its whole page. Returns `None` if the caller
    /// should read the whole page instead. An I/O error or a wrong checksum also gives `None`,
    /// because reading the page will report any real problem.
    fn read_part(&mut self, location: ValueLocation) -> Option<Bytes> {
        let count = self.parts.filter(|(page, _)| contains(page, location)).map_or(0, |(_, count)| count);
        if location.checksum == 0 || count == MAX_PARTS_PER_PAGE {
            return None;
        }

        let range = location.offset..location.offset + location.bytes;
        let (page, value) = self.history.store.as_ref()?.find_part(location.at, range)?;
        self.parts = Some((page, count + 1));
        let cost_bytes = READ_COST_BYTES + value.len() as u64;
        self.read_bytes += cost_bytes;
        self.history.work.add(cost_bytes);
        (checksum(&value) == location.checksum).then_some(value)
    }

    fn read_page(&mut self, location: ValueLocation) -> Result<Page, HistoryReadError> {
        let page = self.history.stored_page(SeekTarget::At(location.at))?;
        self.read_bytes += page.head.bytes;

        // Cache the page, unless a large value has made it so big that it would take too much
        // memory.
        if page.head.bytes <= 2 * PAGE_BYTES.get() {
            let cached = &mut self.history.index.lock().cached_pages;
            cached.truncate(CACHED_PAGES - 1);
            cached.push_front(page.clone());
        }
        Ok(page)
    }
}
