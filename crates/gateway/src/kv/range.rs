//! Serves the Range and RangeStream RPCs, which read one key or a range of keys. Unless the request
//! sets `serializable`, a read is linearizable (rule S10: it sees every write that was acknowledged
//! before it began).
//!
//! A response counts against two memory limits:
//!
//! - Its `Share` is its part of the *response budget*, a limit for all tenants together.
//! - Its `Reservation` is its part of its tenant's *memory quota*. A response that doesn't fit into
//!   the quota needs one of the tenant's few *overdraft permits*.

use bytes::Bytes;
use futures::future::join;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use hyper::Response;
use prost::Message;
use synod_client::{KeyValue, ReadResult};
use synod_protocol::metamorphic::Cap;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::api::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader};
use crate::context::CallContext;
use crate::convert::{key_range, key_value, parse_revision};
use crate::error::EtcdError;
use crate::grpc;
use crate::kv::pagination::{KEY_OVERHEAD_BYTES, KeyOrderPager, PAGE_BYTES, RangeCursor, memory_bytes};
use crate::kv::range_options::{
    build_range_response, is_filtered, is_key_order, is_partial, read_consistency, validate_range,
};
use crate::kv::sorted_range::{PASS_BYTES, SortedPager};
use crate::limits::memory_quota::{Reservation, SMALL_MESSAGE_BYTES};
use crate::limits::response_budget::Share;

/// Maximum bytes of keys and values in a response that is collected in memory.
const MAX_BYTES: usize = 512 << 20;
/// A Range response is *long* if it has more pages than this. If memory allows, a shorter response
/// is buffered completely before it is sent.
const BUFFERED_PAGES: Cap<usize> = Cap::size(8, 1..=2);
/// The number of further pages that a long Range response buffers if memory allows. Buffered pages
/// don't have to be read twice (see `long_response`).
const OPTIONAL_PAGES: Cap<usize> = Cap::size(24, 0..=2);
/// The size of the parts in which a long response is encoded. A part is small enough to stay in the
/// CPU cache.
const PART_BYTES: Cap<usize> = Cap::size(256 << 10, 100..=220);
/// How many times a read restarts at a newer revision, if compactions keep removing the revision
/// that it is reading.
const MAX_RESTARTS: usize = 32;
/// A sorted read whose limit is at most this number needs little memory, so it doesn't wait for an
/// overdraft permit before it starts.
const SMALL_SORT_KEYS: Cap<i64> = Cap::size(16, 1..=2);

/// Reads the remaining pages of a range, in the order that the request specifies.
pub(crate) enum RangePager {
    KeyOrderPager(Box<KeyOrderPager>),
    SortedPager(Box<SortedPager>),
}

impl RangePager {
    pub(crate) fn new(cursor: RangeCursor) -> RangePager {
        if is_key_order(cursor.request()) || cursor.request().count_only {
            RangePager::KeyOrderPager(cursor.pager().into())
        } else {
            RangePager::SortedPager(SortedPager::new(cursor).into())
        }
    }

    /// Reads the next page, as [`KeyOrderPager::next`] does.
    pub(crate) async fn next(&mut self, share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
        match self {
            RangePager::KeyOrderPager(rest) => rest.next(share).await,
            RangePager::SortedPager(rest) => rest.next(share).await,
        }
    }

    /// Reads the next page for a caller that keeps all pages in memory. The page therefore counts
    /// towards the `result_bytes` of `share`, and not towards its temporary buffers.
    pub(crate) async fn next_result(&mut self, share: &mut Share) -> Result<RangeResponse, EtcdError> {
        let page = self.next(Some(share)).await?;
        if page.header.is_some() {
            share.rewind(share.result_bytes());
        }
        share.add_result(page.kvs.iter().map(memory_bytes).sum())?;
        Ok(page)
    }

    /// A second pager over the same remaining pages.
    fn second_pass(&self) -> RangePager {
        match self {
            RangePager::KeyOrderPager(rest) => RangePager::KeyOrderPager(rest.fork().into()),
            RangePager::SortedPager(rest) => RangePager::SortedPager(rest.clone()),
        }
    }

    /// Returns a stream of the remaining pages. The stream survives a compaction even if the client
    /// reads slowly, because a `ListKeeper` makes the learner retain the revision. Only a pager in
    /// key order needs a new keeper here, since a sorted pager has its own.
    pub(crate) fn stream(self) -> impl Stream<Item = Result<RangeResponse, Status>> {
        let keeper = self.in_key_order().map(KeyOrderPager::keeper);
        stream::try_unfold(Some((self, keeper)), |rest| async {
            let Some((mut pager, keeper)) = rest else { return Ok(None) };
            let page = pager.next(None).await?;
            if let Some((keeper, pager)) = keeper.as_ref().zip(pager.in_key_order()) {
                keeper.follow(pager.list());
            }
            let rest = page.header.is_none().then_some((pager, keeper));
            Ok(Some((page, rest)))
        })
    }

    fn in_key_order(&self) -> Option<&KeyOrderPager> {
        match self {
            RangePager::KeyOrderPager(pager) => Some(pager),
            RangePager::SortedPager(_) => None,
        }
    }
}

impl CallContext {
    /// Reads a range into one response in memory.
    pub(crate) async fn range(
        &self,
        request: RangeRequest,
        share: &mut Share,
    ) -> Result<RangeResponse, EtcdError> {
        validate_range(&request)?;

        // A single key can be read with `Client::record`. But that method always fetches the value,
        // so use it only if the response needs the whole record.
        if request.range_end.is_empty() && parse_revision(request.revision).is_none() && !is_partial(&request)
        {
            let key = request.key.clone();
            let mark = request.serializable.then(|| self.membership.poller().high_water().get());
            let ReadResult { record, revision } =
                self.client.record(key.clone(), read_consistency(&request)).await?.value;
            // A serializable read must not be older than `mark`, the highest revision that this
            // gateway has reported. If the learner is behind that revision, fall back to a
            // paginated read, which waits for the learner to catch up.
            if mark.is_none_or(|mark| revision >= mark) {
                let found = record.map(|record| KeyValue { key, record });
                let mut response = build_range_response(&request, found.into_iter().map(key_value).collect());
                share.add_result(response.kvs.iter().map(memory_bytes).sum())?;
                response.header = self.header(revision);
                return Ok(response);
            }
        }

        Box::pin(self.collect_range(&request, share)).await
    }

    /// Reads a range's pages and its response header concurrently, so that both share one quorum
    /// read.
    async fn collect_range(
        &self,
        request: &RangeRequest,
        share: &mut Share,
    ) -> Result<RangeResponse, EtcdError> {
        let pager = RangePager::new(RangeCursor::new(self, request.clone(), ResponseHeader::default()));
        let (header, response) = join(self.range_header(request), Self::collect_pages(pager, share)).await;
        let (mut header, response) = (header?, response?);
        header.revision = header.revision.max(response.header.unwrap_or_default().revision);
        Ok(RangeResponse { header: Some(header), ..response })
    }

    /// Collects all pages into one response, as a transaction requires.
    async fn collect_pages(mut pager: RangePager, share: &mut Share) -> Result<RangeResponse, EtcdError> {
        let mut kvs = Vec::new();
        let mut bytes = 0;
        loop {
            let page = pager.next_result(share).await?;
            bytes += page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
            kvs.extend(page.kvs);
            if page.header.is_some() {
                return Ok(RangeResponse { kvs, ..page });
            }
            if bytes > MAX_BYTES {
                let text = "the response is too large: read the keys outside a transaction, or set a limit";
                return Err(EtcdError::new(Code::ResourceExhausted, text));
            }
        }
    }

    /// Starts a paginated read.
    pub(crate) async fn pager(&self, request: RangeRequest) -> Result<RangePager, EtcdError> {
        Ok(RangePager::new(self.cursor(request).await?))
    }

    /// Starts a paginated read, and returns its first page along with the pager.
    ///
    /// A linearizable read of an older revision needs a quorum read for its header, and another for
    /// its first page. If the range is in key order, both run concurrently and share one quorum
    /// read.
    async fn first_page(
        &self,
        request: RangeRequest,
        share: &mut Share,
    ) -> Result<(RangeResponse, RangePager), EtcdError> {
        if request.revision <= 0 || request.serializable || !is_key_order(&request) {
            let mut pager = self.pager(request).await?;
            return Ok((pager.next(Some(share)).await?, pager));
        }

        validate_range(&request)?;
        let mut pager = Box::new(RangeCursor::new(self, request.clone(), ResponseHeader::default()).pager());
        let (header, first) = join(self.range_header(&request), pager.next(Some(share))).await;
        let (header, mut first) = (header?, first?);
        pager.set_header(header, &mut first);
        Ok((first, RangePager::KeyOrderPager(pager)))
    }

    async fn cursor(&self, request: RangeRequest) -> Result<RangeCursor, EtcdError> {
        validate_range(&request)?;
        let header = self.range_header(&request).await?;
        Ok(RangeCursor::new(self, request, header))
    }

    /// Returns the response header of a range. If the request is for the current revision, the
    /// header's revision is only a placeholder, which is replaced when the first page arrives.
    async fn range_header(&self, request: &RangeRequest) -> Result<ResponseHeader, EtcdError> {
        if key_range(&request.key, &request.range_end).is_empty() {
            // The cluster checks no permissions for an empty range, so check authentication here.
            self.check_login(read_consistency(request)).await?;
        }

        // Even for a read of an older revision, the header reports the current revision.
        let revision = if request.revision > 0 {
            self.revision(read_consistency(request)).await?
        } else {
            Default::default()
        };
        Ok(self.header(revision).unwrap_or_default())
    }

    /// Returns the whole response if it is short. For a long response, returns its beginning and a
    /// pager for the rest. The returned reservation and `share` account for the buffered data.
    pub(crate) async fn begin_range(
        &self,
        request: RangeRequest,
        share: &mut Share,
    ) -> Result<(RangeResponse, Option<RangePager>, Reservation), EtcdError> {
        let mut reservation = self.limiter.empty_reservation();
        // A sorted read uses its memory before it returns the first page. Reserving memory
        // afterwards would be too late, so the read waits for an overdraft permit in advance.
        let mut needs_overdraft =
            !is_key_order(&request) && !(1..=SMALL_SORT_KEYS.get()).contains(&request.limit);
        let mut restarts = 0..MAX_RESTARTS;

        loop {
            share.rewind(0);
            if needs_overdraft {
                needs_overdraft = false;
                share.trim();
                reservation.wait_for_overdraft().await?;
            }
            match self.buffer_range(request.clone(), &mut reservation, share).await {
                Ok(Some((first, rest))) => return Ok((first, rest, reservation)),
                Ok(None) => needs_overdraft = true,
                Err(EtcdError::OverBudget) => {
                    reservation.release_bytes();
                    share.wait_to_retry(0).await?;
                }
                // The current revision was compacted during the read. Restart at a newer revision.
                Err(EtcdError::Compacted) if request.revision <= 0 && restarts.next().is_some() => {
                    reservation.release_bytes();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Buffers the first pages, and returns them with a pager for the rest, if there is a rest.
    /// Returns `None` if the pages exceed the tenant's memory quota and no overdraft permit is
    /// free.
    async fn buffer_range(
        &self,
        request: RangeRequest,
        reservation: &mut Reservation,
        share: &mut Share,
    ) -> Result<Option<(RangeResponse, Option<RangePager>)>, EtcdError> {
        let mut try_reserve = |page: &RangeResponse| {
            reservation.grow_or_overdraw(2 * page.encoded_len() + KEY_OVERHEAD_BYTES * page.kvs.len())
        };
        if request.range_end.is_empty() {
            return Ok(Some((self.range(request, share).await?, None)).filter(|(all, _)| try_reserve(all)));
        }

        let mut permit = self.limiter.begin_list().await;
        let (first, mut pager) = self.first_page(request, share).await?;
        let mut first = Some(first);
        let mut kvs = Vec::new();
        for _ in 0..BUFFERED_PAGES.get() {
            let page = match first.take() {
                Some(first) => first,
                None if share.add_optional_buffer(self.max_page_bytes()) => pager.next(None).await?,
                None => break,
            };
            permit.add(page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum());
            if !try_reserve(&page) {
                return Ok(None);
            }
            kvs.extend(page.kvs);
            if page.header.is_some() {
                share.rewind(0);
                share.add_buffer(kvs.iter().map(memory_bytes).sum())?;
                return Ok(Some((RangeResponse { kvs, ..page }, None)));
            }
        }
        Ok(Some((RangeResponse { kvs, ..RangeResponse::default() }, Some(pager))))
    }

    /// The maximum size of a page, which may exceed `PAGE_BYTES` by one value.
    pub(super) fn max_page_bytes(&self) -> usize {
        PAGE_BYTES.get() + self.value_limit() as usize
    }

    /// Serves the Range RPC, whose response is a single message.
    pub(crate) async fn range_unary(&self, request: RangeRequest) -> Result<Response<Body>, Status> {
        let mut share = Share::new(&self.limiter);
        if request.range_end.is_empty() {
            match self.range(request.clone(), &mut share).await {
                Ok(response) => {
                    let bytes @ SMALL_MESSAGE_BYTES.. = response.encoded_len() else {
                        return grpc::unary(&response);
                    };
                    let mut reservation = self.limiter.empty_reservation();
                    if reservation.grow_or_overdraw(bytes) {
                        return Ok(reservation.with_share(share).attach_to_response(grpc::unary(&response)?));
                    }
                }
                Err(EtcdError::OverBudget) => share.wait_to_retry(0).await?,
                Err(error) => return Err(error.into()),
            }
        }

        Box::pin(async {
            let (first, rest, mut reservation) = self.begin_range(request, &mut share).await?;
            let response = match rest {
                Some(rest) => self.long_response(first, rest, &mut reservation, &mut share).await?,
                None => grpc::unary(&first)?,
            };
            Ok(reservation.with_share(share).attach_to_response(response))
        })
        .await
    }

    /// Builds the response to a long range. In gRPC, a message starts with its length. The pages
    /// that can't be buffered are therefore read twice: once to measure them, and once to send
    /// them.
    async fn long_response(
        &self,
        mut buffered: RangeResponse,
        mut rest: RangePager,
        reservation: &mut Reservation,
        share: &mut Share,
    ) -> Result<Response<Body>, Status> {
        for _ in 0..OPTIONAL_PAGES.get() {
            if !share.add_optional_buffer(self.max_page_bytes()) {
                break;
            }
            self.limiter.take_turn(PAGE_BYTES.get()).await;
            let mut page = rest.next(None).await?;
            // Keep the page even if it doesn't fit into the quota. `buffer_range` has reserved
            // twice the size of the earlier pages, so the reservation has space for one more page.
            let fits = reservation.grow_refetchable(page.kvs.iter().map(memory_bytes).sum());
            buffered.kvs.append(&mut page.kvs);
            buffered = RangeResponse { kvs: buffered.kvs, ..page };
            if !fits || buffered.header.is_some() {
                break;
            }
        }

        let mut length = buffered.encoded_len();
        let mut second_pass = stream::empty().boxed();
        if buffered.header.is_none() {
            second_pass = rest.second_pass().stream().boxed();
            let measured = rest.stream().try_fold(0, |sum, page| async move {
                self.limiter.take_turn(PAGE_BYTES.get()).await;
                Ok(sum + page.encoded_len())
            });
            length += measured.await?;
        }

        let prefix = grpc::encode_frame(&(), length)?;
        let pages = stream::iter([Ok(buffered)]).chain(second_pass);
        let parts = pages
            .map_ok(|page| stream::iter(split_page(page).map(|part| Ok(Bytes::from(part.encode_to_vec())))))
            .try_flatten();
        let frames = stream::iter([Ok(prefix)]).chain(parts).boxed();
        Ok(grpc::streaming_frames(frames))
    }

    /// Serves the RangeStream RPC, with one message per page. The returned reservation accounts for
    /// the stream's buffers.
    pub(crate) async fn range_stream(
        &self,
        request: RangeRequest,
    ) -> Result<(impl Stream<Item = Result<RangeStreamResponse, Status>> + use<>, Reservation), Status> {
        validate_range(&request)?;
        if !is_key_order(&request) && request.sort_order != 0 {
            return Err(Status::unimplemented("RangeStream does not support custom sort orders"));
        }
        if is_filtered(&request) {
            return Err(Status::unimplemented("RangeStream does not support revision filters"));
        }

        let mut reservation = self.limiter.empty_reservation();
        // A sorted read needs much more memory than its pages, so it always needs an overdraft
        // permit.
        let is_sorted = !is_key_order(&request);
        if is_sorted || !reservation.grow_or_overdraw(self.streamed_list_bytes()) {
            reservation.wait_for_overdraft().await?;
        }
        let heap_bytes = if is_sorted { PASS_BYTES.get() / 2 } else { 0 };
        let share = Share::for_stream(&self.limiter, self.streamed_list_bytes() + heap_bytes).await?;
        let reservation = reservation.with_share(share);

        let mut cursor = self.cursor(request).await?;
        if !is_sorted {
            cursor.cut_for_stream();
        }
        let pages = RangePager::new(cursor).stream();
        Ok((pages.map_ok(|page| RangeStreamResponse { range_response: Some(page) }), reservation))
    }
}

/// Splits a page into smaller messages, so that each is encoded only when it is sent. Protobuf
/// merges concatenated messages, so the client decodes the parts as the original page.
pub(crate) fn split_page(mut page: RangeResponse) -> impl Iterator<Item = RangeResponse> {
    let mut kvs = std::mem::take(&mut page.kvs).into_iter();
    std::iter::from_fn(move || {
        let mut part = RangeResponse::default();
        let mut bytes = 0;
        while bytes < PART_BYTES.get()
            && let Some(kv) = kvs.next()
        {
            bytes += memory_bytes(&kv);
            part.kvs.push(kv);
        }

        // The last part carries the page's other fields.
        if kvs.len() == 0 {
            part = RangeResponse { kvs: part.kvs, ..std::mem::take(&mut page) };
        }
        (part != RangeResponse::default()).then_some(part)
    })
}
