//! Both sides of a *backfill*, in which a learner copies the older history that it lacks from
//! another learner. The sender reads its pages backwards, and the receiver prepends them to its own
//! history. Compacted changes are never sent (D9: a backfill doesn't bring them back).

use synod_protocol::Revision;
use synod_protocol::metamorphic::Cap;

use super::{EntryOffset, History, HistoryPosition, HistoryReadError, Page, SeekTarget};

/// The maximum number of pages that one request reads. Each page costs a disk read, however small
/// it is.
const MAX_PAGES: Cap<usize> = Cap::size(64, 2..=5);

/// Describes where a backfill can add pages: before the oldest page of a history store that has
/// free space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OlderEnd {
    /// The position at which the next prepended pages must end.
    pub position: HistoryPosition,
    /// Whether previously prepended pages are still being written. The store accepts no further
    /// pages until they are written.
    pub is_writing: bool,
}

impl History {
    /// Returns about `max_bytes` of consecutive pages that end at `end`, newest first. Changes up
    /// to the revision `floor` are omitted (this is unrelated to the acceptors' floor). On success
    /// there is at least one page.
    pub fn pages_before(
        &self,
        mut end: EntryOffset,
        floor: Revision,
        max_bytes: u64,
    ) -> Result<Vec<Page>, HistoryReadError> {
        let mut pages = Vec::new();
        let mut bytes = 0;
        loop {
            let page = match self.page_before(end, floor) {
                Ok(page) => page,
                Err(error) if pages.is_empty() => return Err(error),
                // Return the pages so far. The next request will hit this error again.
                Err(_) => return Ok(pages),
            };
            end = page.head.from.spot;
            bytes += page.head.bytes;
            pages.push(page);
            if bytes >= max_bytes || pages.len() >= MAX_PAGES.get() {
                return Ok(pages);
            }
        }
    }

    fn page_before(&self, end: EntryOffset, floor: Revision) -> Result<Page, HistoryReadError> {
        let last = SeekTarget::just_before(end);
        if last.is_at_or_after(self.end_position()) || self.holes.deferred_page(last).is_some() {
            return Err(HistoryReadError::Failed);
        }

        let whole = if last.is_at_or_after(self.open.from) {
            self.open.clone().close(self.resume)
        } else {
            self.stored_page(last)?
        };

        let page = whole.cut(floor, end);
        if page.head.to.revision > floor { Ok(page) } else { Err(HistoryReadError::Forgotten) }
    }

    /// See [`HistoryStore::older_end`](super::HistoryStore::older_end).
    pub fn older_end(&self) -> Option<OlderEnd> {
        self.store.as_ref()?.older_end()
    }

    /// See [`HistoryStore::prepend`](super::HistoryStore::prepend).
    pub fn prepend(&self, pages: Vec<Page>) {
        if let Some(store) = &self.store {
            store.prepend(pages);
        }
    }
}
