//! Range and RangeStream: reads of one key or of many. They are linearizable unless the request
//! says `serializable` (S10).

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
/// Pages that are buffered before a response counts as long.
const BUFFERED_PAGES: Cap<usize> = Cap::size(8, 1..=2);
/// Further pages that a unary response buffers while its caller's quota has space.
const OPTIONAL_PAGES: Cap<usize> = Cap::size(24, 0..=2);
/// The size of the parts in which a long response is encoded. They stay in the CPU's cache.
const PART_BYTES: Cap<usize> = Cap::size(256 << 10, 100..=220);
/// How often a read of the current revision begins again because of compactions.
const MAX_RESTARTS: usize = 32;
/// A sorted read with at most this limit starts without an overdraft.
const SMALL_SORT_KEYS: Cap<i64> = Cap::size(16, 1..=2);

/// The remaining pages of a range.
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

    /// The next page, as in [`KeyOrderPager::next`].
    pub(crate) async fn next(&mut self, share: Option<&mut Share>) -> Result<RangeResponse, EtcdError> {
        match self {
            RangePager::KeyOrderPager(rest) => rest.next(share).await,
            RangePager::SortedPager(rest) => rest.next(share).await,
        }
    }

    /// The next page of a range that is collected in memory.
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

    /// The remaining pages. They outlast a compaction, however slowly they are read. A sorted
    /// pager has a keeper of its own.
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
        // A get always brings its value.
        if request.range_end.is_empty() && parse_revision(request.revision).is_none() && !is_partial(&request)
        {
            let key = request.key.clone();
            let mark = request.serializable.then(|| self.membership.poller().high_water().get());
            let ReadResult { record, revision } =
                self.client.record(key.clone(), read_consistency(&request)).await?.value;
            // A paginated read waits for a learner that lags.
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

    /// Reads a range and its header together, so that they share a quorum read.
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

    /// Collects all pages, as a transaction needs them.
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
                let text = "the answer is too large: ask for the keys outside a transaction, or for a part with limit";
                return Err(EtcdError::new(Code::ResourceExhausted, text));
            }
        }
    }

    /// Starts a paginated read.
    pub(crate) async fn pager(&self, request: RangeRequest) -> Result<RangePager, EtcdError> {
        Ok(RangePager::new(self.cursor(request).await?))
    }

    /// Starts a paginated read, and returns its first page too. At an older revision, that shares a
    /// quorum read with the header.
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

    /// The header of a range, as far as its pages don't tell it.
    async fn range_header(&self, request: &RangeRequest) -> Result<ResponseHeader, EtcdError> {
        if key_range(&request.key, &request.range_end).is_empty() {
            // The cluster checks no rights for an empty range.
            self.check_login(read_consistency(request)).await?;
        }
        // The header of a historical read has the current revision.
        let revision = if request.revision > 0 {
            self.revision(read_consistency(request)).await?
        } else {
            Default::default()
        };
        Ok(self.header(revision).unwrap_or_default())
    }

    /// Returns a short response whole, or the start of a long one and a pager for its rest. The
    /// reservation and `share` cover what is buffered.
    pub(crate) async fn begin_range(
        &self,
        request: RangeRequest,
        share: &mut Share,
    ) -> Result<(RangeResponse, Option<RangePager>, Reservation), EtcdError> {
        let mut reservation = self.limiter.empty_reservation();
        // Sorting allocates its memory before the first page.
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
                // A compaction has overtaken the revision at which the first page was read.
                Err(EtcdError::Compacted) if request.revision <= 0 && restarts.next().is_some() => {
                    reservation.release_bytes();
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Buffers the first pages. Returns `None` if the caller's memory quota doesn't allow that.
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

    /// A page may exceed its size by one value.
    pub(super) fn max_page_bytes(&self) -> usize {
        PAGE_BYTES.get() + self.value_limit() as usize
    }

    /// Serves Range, whose response is one message.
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

    /// The response to a long range. The message's length precedes it, so whatever can't be
    /// buffered is read twice: once to measure it, and once to send it.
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
            // The first pages were charged twice, which covers the one that doesn't fit.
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

    /// Serves RangeStream, with one message per page. The reservation covers its buffers.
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
        // A sorted read takes much more than its pages.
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

/// Splits a page into parts that concatenate to it, so that each is encoded only when it is sent.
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
        if kvs.len() == 0 {
            part = RangeResponse { kvs: part.kvs, ..std::mem::take(&mut page) };
        }
        (part != RangeResponse::default()).then_some(part)
    })
}
