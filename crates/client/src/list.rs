//! Reads a range of keys with pagination. All pages are read at the revision of the first, so a
//! list shows one snapshot of the keys (D14).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use synod_protocol::message::{Consistency, KeyRange, KeyValue, QueryKind, RangePage, RangeQuery};
use synod_protocol::selection::Selection;
use synod_protocol::{LeaseId, Revision, Slot};

use crate::client::Client;
use crate::outcome::{CallError, Failure, Response};
use crate::session::QueryOptions;
use crate::stream;

/// An iterator over the keys in a range, created by [`Client::list`]. It shows all keys as they
/// were at one revision, while other clients go on writing.
///
/// A learner keeps that revision for some seconds after each request for a page. After a longer
/// pause between two keys, the list may fail with [`Failure::Compacted`]; see [`List::keep_alive`].
///
/// All options can be combined, in any order. Set them before you read the first key.
#[derive(Debug)]
pub struct List {
    client: Client,
    query: RangeQuery,
    /// Only the keys of this lease are listed.
    lease: Option<LeaseId>,
    /// Whether the user has named the revision.
    has_revision: bool,
    /// The keys of the latest page that weren't returned yet.
    buffered: VecDeque<KeyValue>,
    /// Whether a page has arrived, whose revision fixes all later ones.
    has_begun: bool,
    /// Whether the last page has arrived.
    is_complete: bool,
    /// Whether keys and values may stay slices of the frame in which they arrived.
    shares_frames: bool,
    /// Whether further values may be zeros of their length.
    needs_only_sizes: bool,
    /// The slot at which the first page was read.
    slot: Slot,
    /// The records of each page that are needed.
    selection: Option<Selection>,
    /// The number of keys that learners have left out because of it.
    skipped: u64,
}

impl Client {
    /// Lists the keys in a range, in order, all at one revision. The list sees every write that was
    /// acknowledged before its first key was requested.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut list = client.list(KeyRange::prefix("service/"));
    /// while let Some(found) = list.next().await? {
    ///     println!("{:?} = {:?}", found.key, found.record.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn list(&self, keys: KeyRange) -> List {
        List::new(self.clone(), keys)
    }
}

impl List {
    fn new(client: Client, keys: KeyRange) -> List {
        let (consistency, want) = (Consistency::Linearizable, QueryKind::Records);
        let query = RangeQuery { id: 0, consistency, revision: None, keys, limit: u64::MAX, want };
        List {
            client,
            query,
            lease: None,
            has_revision: false,
            buffered: VecDeque::new(),
            has_begun: false,
            is_complete: false,
            slot: Slot::ZERO,
            selection: None,
            skipped: 0,
            shares_frames: false,
            needs_only_sizes: false,
        }
    }

    /// Lists the keys as they were at this revision.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let put = client.put("greeting", "hello").await?;
    /// client.put("greeting", "goodbye").await?;
    /// let old = client.list(KeyRange::one("greeting")).at(put.value).next().await?;
    /// assert!(old.is_some_and(|found| found.record.value == "hello"));
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn at(mut self, revision: Revision) -> List {
        (self.query.revision, self.has_revision) = (Some(revision), true);
        self
    }

    /// Sets the consistency. With [`Consistency::Stale`] the list comes from one learner's state,
    /// which may be out of date, and needs no quorum.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    /// use synod_client::Consistency;
    ///
    /// let mut list = client.list(KeyRange::prefix("service/")).with(Consistency::Stale);
    /// let first = list.next().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with(mut self, consistency: Consistency) -> List {
        self.query.consistency = consistency;
        self
    }

    /// Lists at most `limit` keys.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let first = client.list(KeyRange::prefix("queue/")).limit(1).next().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn limit(mut self, limit: u64) -> List {
        self.query.limit = limit;
        self
    }

    /// Lists the keys without their values.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut names = client.list(KeyRange::prefix("service/")).keys_only();
    /// while let Some(found) = names.next().await? {
    ///     println!("{:?}", found.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn keys_only(mut self) -> List {
        self.query.want = QueryKind::Keys;
        self
    }

    /// Lists only the keys that are attached to this lease, without their values. Each page shows
    /// the keys that are attached when it is read, unless [`List::at`] names a revision. Then the
    /// whole range is scanned, which takes the right to read it.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// let mut attached = client.list(KeyRange::all()).attached_to(lease.id());
    /// while let Some(found) = attached.next().await? {
    ///     println!("{:?}", found.key);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn attached_to(mut self, lease: LeaseId) -> List {
        self.lease = Some(lease);
        self
    }

    /// The revision at which the keys are listed. Unless [`List::at`] has set it, it is known once
    /// the first page has arrived.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut list = client.list(KeyRange::prefix("config/"));
    /// while let Some(found) = list.next().await? {
    ///     println!("{found:?}");
    /// }
    /// // No change is missed between the list and the watch.
    /// if let Some(revision) = list.revision() {
    ///     let next = client.watch(KeyRange::prefix("config/")).after(revision).next().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn revision(&self) -> Option<Revision> {
        self.query.revision
    }

    /// Returns the next key with its record, or `None` after the last one. This is cancel-safe, and
    /// may be called again after an error. The deadline applies to each page.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// let mut list = client.list(KeyRange::range("a", "c"));
    /// while let Some(found) = list.next().await? {
    ///     println!("{:?} = {:?}", found.key, found.record.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn next(&mut self) -> Result<Option<KeyValue>, CallError> {
        while self.buffered.is_empty() && !self.is_complete {
            self.fetch_page().await?;
        }
        Ok(self.buffered.pop_front())
    }

    /// Like [`List::next`], for all keys up to the end of a page.
    #[doc(hidden)]
    pub async fn next_page(&mut self) -> Result<Option<VecDeque<KeyValue>>, CallError> {
        let Some(first) = self.next().await? else { return Ok(None) };
        self.buffered.push_front(first);
        Ok(Some(std::mem::take(&mut self.buffered)))
    }

    /// Asks the learner to keep the list's revision for some more seconds, even if it is compacted.
    /// Call it about once a second during a long pause between two keys.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// let mut list = client.list(synod_client::KeyRange::all());
    /// let first = list.next().await?;
    /// list.keep_alive().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn keep_alive(&self) -> Result<(), CallError> {
        if self.has_begun && !self.is_complete {
            let query = RangeQuery { consistency: Consistency::Stale, limit: 0, ..self.query.clone() };
            self.client.driver().query_page(query, self.options()).await?;
        }
        Ok(())
    }

    /// Avoids copying keys and values. One that is kept then keeps its whole page in memory.
    #[doc(hidden)]
    #[must_use]
    pub fn sharing_frames(self) -> List {
        List { shares_frames: true, ..self }
    }

    /// Lets learners leave out the records of each page that this selection doesn't choose.
    #[doc(hidden)]
    #[must_use]
    pub fn selecting(self, selection: Selection) -> List {
        List { selection: Some(selection), ..self }
    }

    /// The number of keys that were left out of the pages so far.
    #[doc(hidden)]
    pub fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Whether the last page has arrived.
    #[doc(hidden)]
    pub fn has_last_page(&self) -> bool {
        self.is_complete
    }

    fn options(&self) -> QueryOptions {
        QueryOptions {
            continues_list: self.has_begun,
            selection: self.selection.map(Box::new),
            ..QueryOptions::default()
        }
    }

    /// Lets a list without a limit show further values as zeros of their length, which saves
    /// reading them.
    #[doc(hidden)]
    #[must_use]
    pub fn needing_only_sizes(self) -> List {
        List { needs_only_sizes: true, ..self }
    }

    /// Continues a list whose first page was fetched on another connection.
    #[doc(hidden)]
    #[must_use]
    pub fn beginning_with(mut self, page: RangePage) -> List {
        self.has_begun = true;
        self.is_complete = !self.query.next_page(&page);
        self.buffered.extend(page.found);
        self
    }

    /// The slot at which its first page was read.
    #[doc(hidden)]
    pub fn slot(&self) -> Slot {
        self.slot
    }

    /// A second list that continues from the same key. It too outlasts a compaction.
    #[doc(hidden)]
    #[must_use]
    pub fn fork(&self) -> List {
        List { buffered: self.buffered.clone(), ..self.bookmark() }
    }

    /// Like [`List::fork`], from the next page on. That suffices for [`List::keep_alive`].
    #[doc(hidden)]
    #[must_use]
    pub fn bookmark(&self) -> List {
        List { client: self.client.clone(), query: self.query.clone(), buffered: VecDeque::new(), ..*self }
    }

    /// Counts the keys that [`List::next`] hasn't returned, and skips them. This is cancel-safe.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::CallError> {
    /// use synod_client::KeyRange;
    ///
    /// println!("{} services", client.list(KeyRange::prefix("service/")).count().await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn count(&mut self) -> Result<u64, CallError> {
        let query = RangeQuery { want: QueryKind::Count, ..self.query.clone() };
        let mut rest = List { client: self.client.clone(), query, buffered: VecDeque::new(), ..*self };
        let mut count = self.buffered.len() as u64;
        while !rest.is_complete {
            count += rest.fetch_page().await?;
            rest.buffered.clear();
        }
        *self = rest;
        Ok(count)
    }

    /// Turns the list into a [`Stream`](futures::Stream), which ends after the last key or the
    /// first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<KeyValue, CallError>> {
        stream::until_error(self, |_| false, async |mut list| (list.next().await, list))
    }

    /// Sets the deadline of the next page, if that is due.
    pub(crate) fn set_deadline(&mut self, deadline: Duration) {
        if self.buffered.is_empty() {
            self.client = self.client.with_deadline(deadline);
        }
    }

    /// Fetches the next page into the empty buffer, and returns how many keys it has.
    async fn fetch_page(&mut self) -> Result<u64, CallError> {
        // The empty buffer still has room for a whole page, and thousands of lists may be waiting
        // for their next page at once (I14).
        self.buffered.shrink_to_fit();

        // Learners index only the present keys of a lease, so earlier ones are filtered here.
        let filter = self.lease.filter(|_| self.has_revision);
        let query = match self.lease {
            None if self.needs_only_sizes => self.query.clone().with_sizes(),
            None => self.query.clone(),
            Some(_) if filter.is_some() => {
                RangeQuery { want: QueryKind::Keys, limit: u64::MAX, ..self.query.clone() }
            }
            Some(lease) => RangeQuery { want: QueryKind::Attached(lease), ..self.query.clone() },
        };
        // Once the list has begun, any learner that has its revision answers alike. A quorum read
        // is then needed only to wait for a learner that lags, and lacks the revision or the
        // rights.
        let driver = self.client.driver();
        let response = if self.has_begun {
            let stale = RangeQuery { consistency: Consistency::Stale, ..query.clone() };
            match driver.query_page(stale, self.options()).await {
                Err(CallError::Failed(Failure::Future | Failure::Refused(_)))
                    if query.consistency != Consistency::Stale =>
                {
                    driver.query_page(query, self.options()).await
                }
                response => response,
            }
        } else {
            let first = driver.query_page(query, self.options()).await?;
            self.slot = first.slot;
            Ok(first)
        };
        let Response::Part(mut page) = response?.value else { return Err(Failure::Closed.into()) };
        if self.selection.is_some() {
            self.skipped += page.count.saturating_sub(page.found.len() as u64);
        }
        if self.needs_only_sizes && fill_with_zeros(&mut page.found).is_none() {
            self.needs_only_sizes = false;
            return Ok(0);
        }
        if !self.shares_frames && page.found.first().is_some_and(|first| !first.key.is_unique()) {
            for KeyValue { key, record } in &mut page.found {
                *key = Bytes::copy_from_slice(key);
                record.value = Bytes::copy_from_slice(&record.value);
            }
        }
        // The keys of a lease are listed as they are, not at a revision.
        self.has_begun = self.lease.is_none() || self.has_revision;
        if filter.is_some() {
            page.found.retain(|found| found.record.lease == filter);
            page.found.truncate(usize::try_from(self.query.limit).unwrap_or(usize::MAX));
            page.count = page.found.len() as u64;
        }
        self.is_complete = !self.query.next_page(&page);
        self.buffered = page.found.into();
        Ok(page.count)
    }
}

/// Replaces sizes by as many zeros. `None` if the learner's release sends none.
fn fill_with_zeros(found: &mut [KeyValue]) -> Option<()> {
    let mut zeros = Bytes::new();
    for KeyValue { record, .. } in found {
        let size = u32::from_le_bytes(record.value[..].try_into().ok()?) as usize;
        if zeros.len() < size {
            zeros = vec![0; size.next_power_of_two()].into();
        }
        record.value = zeros.slice(..size);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{Cluster, Options};

    /// The test never yields, so the client's tasks don't run and no page can arrive.
    #[tokio::test]
    async fn i14_a_list_frees_its_buffer_while_it_waits_for_the_next_page() {
        let client = Client::connect(Cluster::example((1, 1, 1), ""), Options::default());
        let mut list = client.list(KeyRange::all());
        list.buffered.reserve(10_000);

        assert!(list.next().now_or_never().is_none());
        assert_eq!(list.buffered.capacity(), 0, "I14: the empty buffer is kept");
    }
}
