//! Reads a range page by page, so that a range of any length needs only bounded memory.
//!
//! Each page is a `RangeResponse`, and the pages concatenate to the complete response. All pages
//! are read at the same revision (rule D14: a list shows the keys at one moment). Only the last
//! page has a header, `more` and `count`.
//!
//! The last page must not be empty unless it is the only page. Kubernetes stops reading a stream
//! once it has the last key, so it would miss a header that follows on a page of its own. The pager
//! therefore ends a full page only after it has seen that another key follows.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use synod_client::{Client, KeyRange, List};
use synod_protocol::metamorphic::Cap;

use crate::api::etcdserverpb::range_request::SortTarget;
use crate::api::etcdserverpb::{KeyValue, RangeRequest, RangeResponse, ResponseHeader};
use crate::context::{CallContext, confirm_revision, local_revision};
use crate::convert::{etcd_revision, key_range, key_value, parse_revision, to_i64};
use crate::count_cache::CountCache;
use crate::error::EtcdError;
use crate::kv::range_options::{
    is_filtered, is_key_order, limits_before_sorting, matches_filters, read_consistency, selection,
};
use crate::limits::response_budget::Share;
use crate::list_keeper::ListKeeper;
use crate::membership::Membership;

/// The size at which a page is full.
pub(crate) const PAGE_BYTES: Cap<usize> = Cap::size(1 << 20, 100..=220);
/// The number of keys in the first *chunk* (response message) of etcd's RangeStream. Whenever a
/// chunk is smaller than [`SMALL_CHUNK_BYTES`], the next chunk may have twice as many keys.
const FIRST_CHUNK_KEYS: usize = 10;
const SMALL_CHUNK_BYTES: usize = 3 << 18;
/// The memory that an entry needs in addition to its key and value.
pub(crate) const KEY_OVERHEAD_BYTES: usize = 96;
/// Returns the memory that an entry occupies.
pub(crate) fn memory_bytes(kv: &KeyValue) -> usize {
    KEY_OVERHEAD_BYTES + kv.key.len() + kv.value.len()
}

/// Reads the remaining pages of a range in key order.
pub(crate) struct KeyOrderPager {
    cursor: RangeCursor,
    list: List,
    /// The first entry of the next page, if it has been read already. The cursor hasn't advanced
    /// past this entry.
    lookahead: Option<KeyValue>,
}

/// The position of a paginated read.
#[derive(Clone)]
pub(crate) struct RangeCursor {
    client: Client,
    counts: Arc<CountCache>,
    membership: Arc<Membership>,
    keys: KeyRange,
    /// The request. Its `revision` is set once the first page has arrived.
    request: RangeRequest,
    /// The header for the last page. Its `revision` is 0 until the revision is known.
    header: ResponseHeader,
    /// The last key that was scanned.
    last: Option<Bytes>,
    /// The number of keys scanned so far.
    count: u64,
    /// The number of keys in the whole range, once they have been counted.
    total: Option<u64>,
    /// How many more keys the limit allows.
    remaining: u64,
    /// For a RangeStream, the maximum number of keys in the next page. `None` if only a page's size
    /// in bytes is limited.
    chunk_keys: Option<usize>,
    /// The maximum size of one reply from a learner.
    reply_bytes: usize,
}

impl RangeCursor {
    /// A cursor at the start of the range.
    pub(crate) fn new(ctx: &CallContext, request: RangeRequest, header: ResponseHeader) -> RangeCursor {
        let keys = key_range(&request.key, &request.range_end);
        RangeCursor { header, ..RangeCursor::of_keys(ctx, &ctx.client, keys, request) }
    }

    /// A cursor that reads `keys` through `client`. The key range in `request` is ignored, and only
    /// its options are used.
    pub(crate) fn of_keys(ctx: &CallContext, client: &Client, keys: KeyRange, request: RangeRequest) -> Self {
        let remaining = if request.limit > 0 { request.limit.cast_unsigned() } else { u64::MAX };
        let (client, counts, membership) =
            (client.clone(), Arc::clone(&ctx.counts), Arc::clone(&ctx.membership));
        let header = ResponseHeader::default();
        RangeCursor {
            client,
            counts,
            membership,
            keys,
            request,
            header,
            last: None,
            count: 0,
            total: None,
            remaining,
            chunk_keys: None,
            reply_bytes: ctx.streamed_list_bytes() / 2,
        }
    }

    /// Makes each page end where etcd would end a message of a RangeStream, or earlier if the page
    /// reaches `PAGE_BYTES`.
    pub(crate) fn cut_for_stream(&mut self) {
        self.chunk_keys = Some(FIRST_CHUNK_KEYS);
    }

    fn advance(&mut self, key: &Bytes) {
        self.last = Some(key.clone());
        self.count += 1;
    }

    /// The maximum size of one reply from a learner, which also bounds the size of one entry.
    pub(crate) fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    pub(crate) fn request(&self) -> &RangeRequest {
        &self.request
    }

    /// Prepares the cursor to feed a sort, which needs more data than the request asks for:
    ///
    /// - The sort applies the limit itself, so the cursor reads the whole range. The exception is a
    ///   request for which etcd sorts only the first keys (see `limits_before_sorting`). The cursor
    ///   then reads up to the limit, and one more key.
    /// - A sort by value needs the values, even with `keys_only`.
    pub(crate) fn widen_for_sorting(&mut self) {
        self.remaining =
            if limits_before_sorting(&self.request) { self.remaining.saturating_add(1) } else { u64::MAX };
        self.request.keys_only &= self.request.sort_target() != SortTarget::Value;
    }

    /// Makes later reads use the revision at which `other` has read.
    pub(crate) fn pin_revision_of(&mut self, other: &RangeCursor) {
        self.request.revision = other.request.revision;
    }

    /// The keys that haven't been scanned yet.
    fn unread_keys(&self) -> KeyRange {
        let KeyRange { first, end } = self.keys.clone();
        let first = self.last.as_ref().map_or(first, |last| [&last[..], &[0]].concat().into());
        KeyRange { first, end }
    }

    /// Counts `keys` at the revision of the first page, which must have been read already.
    async fn count_keys(&self, keys: KeyRange) -> Result<u64, EtcdError> {
        let (revision, consistency) =
            (parse_revision(self.request.revision).unwrap_or_default(), read_consistency(&self.request));
        Ok(self.counts.count_rest(&self.client, keys, revision, consistency).await?)
    }

    /// Fetches the record of a key that an earlier scan found in the range, at the same revision.
    pub(crate) async fn fetch(&self, key: Bytes) -> Result<KeyValue, EtcdError> {
        let found = self.list(KeyRange::one(key)).next().await?;
        // The earlier scan saw the key at this revision. So the key can be missing only if the
        // cluster was restored from a backup meanwhile.
        found.map(key_value).ok_or(EtcdError::Compacted)
    }

    fn list(&self, keys: KeyRange) -> List {
        let list = self.client.list(keys).with(read_consistency(&self.request));
        parse_revision(self.request.revision).into_iter().fold(list, List::at)
    }

    /// Returns a pager for the keys after the cursor.
    pub(crate) fn pager(self) -> KeyOrderPager {
        // Read one key beyond the limit, to learn whether there are more.
        let is_limited = !is_filtered(&self.request) && !self.request.count_only;
        let list = self.list(self.unread_keys()).limit(if is_limited {
            self.remaining.saturating_add(1)
        } else {
            u64::MAX
        });

        // A plain read keeps all records, so they can point into the learner's reply instead of
        // being copied. A filtered or sorted read needs only some records. It usually sends its
        // filters, order and limit to the learner as a *selection*, so that the learner can omit
        // the other records.
        let list = if is_limited && is_key_order(&self.request) {
            list.sharing_frames()
        } else if self.request.count_only || limits_before_sorting(&self.request) {
            list
        } else {
            list.selecting(selection(&self.request))
        };

        KeyOrderPager {
            list: if self.request.keys_only { list.keys_only() } else { list },
            cursor: self,
            lookahead: None,
        }
    }
}

impl KeyOrderPager {
    pub(crate) fn cursor(&self) -> &RangeCursor {
        &self.cursor
    }

    pub(crate) fn list(&self) -> &List {
        &self.list
    }

    /// Sets the header that the last page will have. Use this if the header was fetched
    /// concurrently with the page `first`, and so wasn't known when the pager was created. If
    /// `first` is the only page, its header is replaced too.
    pub(crate) fn set_header(&mut self, header: ResponseHeader, first: &mut RangeResponse) {
        let revision = header.revision.max(self.cursor.header.revision);
        self.cursor.header = ResponseHeader { revision, ..header };
        first.header = first.header.and(Some(self.cursor.header));
    }

    /// Returns a keeper, which sends keep-alives to the learner. The learner then retains the
    /// revision that this pager reads, even during a long pause between two pages.
    pub(crate) fn keeper(&self) -> ListKeeper {
        ListKeeper::new(self.cursor.membership.cluster(), &self.list)
    }

    /// Omits the values from the pages that the learner hasn't sent yet.
    pub(crate) fn without_values(self) -> KeyOrderPager {
        KeyOrderPager { list: self.list.keys_only(), ..self }
    }

    /// A second pager over the same remaining pages.
    pub(crate) fn fork(&self) -> KeyOrderPager {
        KeyOrderPager {
            cursor: self.cursor.clone(),
            list: self.list.fork(),
            lookahead: self.lookahead.clone(),
        }
    }

    /// Reads the next page. Don't call this function again after it has returned a page with a
    /// header.
    ///
    /// `share` is the response's part of the gateway's memory budget. The first call charges it for
    /// the first page and for the buffers of all later pages, so later pages never fail for lack of
    /// memory.
    pub(crate) async fn next(&mut self, mut share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
        if self.cursor.last.is_some() {
            return self.read_page(None).await;
        }

        let page = if self.cursor.request.serializable {
            Box::pin(self.first_local_page(share.as_deref_mut())).await?
        } else {
            self.read_page(share.as_deref_mut()).await?
        };
        if let Some(share) = share
            && page.header.is_none()
        {
            let page_bytes = page.kvs.iter().map(memory_bytes).sum();
            share.add_buffer(self.later_bytes(page_bytes).await?)?;
        }
        Ok(page)
    }

    /// The memory that the rest of the read needs, in addition to `page_bytes` of its first page.
    async fn later_bytes(&self, page_bytes: usize) -> Result<usize, EtcdError> {
        if !self.list.has_last_page() {
            return Ok(PAGE_BYTES.get().saturating_sub(page_bytes) + self.cursor.reply_bytes);
        }

        // All entries have arrived, so this doesn't wait. The lookahead is charged already.
        let mut rest = self.list.fork();
        let mut bytes = 0;
        while let Some(kv) = rest.next().await?.map(key_value) {
            bytes += memory_bytes(&kv);
        }
        Ok(bytes)
    }

    /// Whether `kv` makes a first page of `page_bytes` half full, while the learner has more.
    ///
    /// With large values, a page takes several replies. If the read has to wait for memory, it
    /// should find that out before it fetches them, because it would have to fetch them again.
    fn turns_out_long(&self, page_bytes: usize, kv: &KeyValue) -> bool {
        let half_bytes = PAGE_BYTES.get() / 2;
        page_bytes < half_bytes && page_bytes + memory_bytes(kv) >= half_bytes && !self.list.has_last_page()
    }

    /// Claims the memory for everything after `kv`, so that the request waits at most once. `kv`
    /// follows `page_bytes` of the first page.
    async fn claim_rest(&self, share: &mut Share, page_bytes: usize, kv: &KeyValue) -> Result<(), EtcdError> {
        // If the lookahead hasn't arrived yet, assume that it is as large as this entry.
        let lookahead_bytes = if self.list.has_last_page() { 0 } else { memory_bytes(kv) };
        share.prepare_buffer(self.later_bytes(page_bytes).await? + lookahead_bytes)
    }

    /// Reads the first page of a serializable read. Retries until the learner has reached the
    /// high-water mark, which is the highest revision that this gateway has reported to a client.
    async fn first_local_page(&mut self, mut share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
        let start = self.cursor.clone();
        loop {
            let mark = start.membership.poller().high_water().get();
            let page = self.read_page(share.as_deref_mut()).await;
            let is_behind = match (parse_revision(start.request.revision), &page) {
                (None, Ok(_)) => self.cursor.request.revision < etcd_revision(mark),
                // The revision may exist, although this learner hasn't reached it yet. For example,
                // etcd's STM (software transactional memory) reads at a revision that another
                // member has just reported. Retry if the mark or a quorum read shows that the
                // revision exists.
                (Some(wanted), Err(EtcdError::Future)) => {
                    wanted <= mark || confirm_revision(&start.client, start.membership.poller(), wanted).await
                }
                _ => false,
            };

            if !is_behind {
                return page;
            }
            local_revision(&start.client, start.membership.poller()).await?;
            *self = start.clone().pager();
        }
    }

    /// Returns the next entry that matches the revision filters. The cursor advances past the
    /// entries that don't match, but not past the returned entry.
    async fn next_match(&mut self) -> Result<Option<KeyValue>, EtcdError> {
        if let Some(kv) = self.lookahead.take() {
            return Ok(Some(kv));
        }
        while let Some(kv) = self.list.next().await?.map(key_value) {
            if matches_filters(&self.cursor.request, &kv) {
                return Ok(Some(kv));
            }
            self.cursor.advance(&kv.key);
        }
        Ok(None)
    }

    async fn read_page(&mut self, mut share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
        let mut page = RangeResponse::default();
        let mut bytes = 0;
        let is_first_page_of_sort = self.cursor.last.is_none() && !is_key_order(&self.cursor.request);
        if self.cursor.request.count_only {
            self.cursor.count = self.list.count().await?;
        }

        while let Some(kv) = self.next_match().await? {
            if let Some(share) = &mut share {
                let is_charged = share.add_buffer(memory_bytes(&kv)).is_ok();
                if !is_charged || self.turns_out_long(bytes, &kv) {
                    self.claim_rest(share, bytes, &kv).await?;
                }
            }

            // The first page of a sorted read is fetched with values, but later pages can be
            // fetched without them, which is cheaper. If the selection makes the learner omit most
            // records, the first page might never fill up. The learner would then read every value
            // in the range. So end the first page early.
            let ends_early_for_sort =
                is_first_page_of_sort && bytes > 0 && self.list.skipped() > 0 && !self.list.has_last_page();
            let cursor = &mut self.cursor;
            let is_full =
                ends_early_for_sort || bytes >= PAGE_BYTES.get() || Some(page.kvs.len()) == cursor.chunk_keys;
            if is_full && cursor.remaining > 0 {
                self.lookahead = Some(kv);
                break;
            }

            cursor.advance(&kv.key);
            if cursor.remaining == 0 {
                page.more = true;
                break;
            }
            cursor.remaining -= 1;
            bytes += memory_bytes(&kv);
            page.kvs.push(kv);
        }

        let KeyOrderPager { cursor, list, lookahead } = self;
        if let Some(keys) = &mut cursor.chunk_keys
            && page.encoded_len() < SMALL_CHUNK_BYTES
        {
            *keys = keys.saturating_mul(2);
        }

        // Later pages are read at this page's revision.
        let revision = list.revision().unwrap_or_default();
        cursor.membership.poller().high_water().raise(revision);
        cursor.request.revision = etcd_revision(revision);
        cursor.header.revision = cursor.header.revision.max(cursor.request.revision);

        // A response that ends at its limit must still report the number of keys in the whole
        // range. Counting them is a new read, which fails once the revision is compacted. So count
        // as early as possible, right after the first page.
        let has_limit = cursor.request.limit > 0 && cursor.remaining <= i64::MAX.cast_unsigned();
        if cursor.total.is_none() && (page.more || (lookahead.is_some() && has_limit)) {
            // If the learner has omitted records, it is unknown how many of them precede the
            // cursor. Count the whole range then, instead of only its unread part.
            cursor.total = Some(if list.skipped() > 0 {
                cursor.count_keys(cursor.keys.clone()).await?
            } else {
                cursor.count + cursor.count_keys(cursor.unread_keys()).await?
            });
        }

        // Only the last page has a header and a count.
        if lookahead.is_none() {
            page.header = Some(cursor.header);
            page.count = to_i64(cursor.total.unwrap_or(cursor.count + list.skipped()));
        }
        Ok(page)
    }
}
