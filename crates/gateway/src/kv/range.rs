//! Serves the Range and RangeStream RPCs, which read one key or a range of keys. Unless the request
//! sets `serializable`, a read is linearizable (rule S10: it sees every write that was acknowledged
//! before it began).
//!
//! A response's `Share` is its part of the *response budget*, a memory limit for all tenants
//! together. A read that finds no memory drops its data, waits for its turn, and starts again.

use bytes::Bytes;
use futures::future::join;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use hyper::Response;
use prost::Message;
use synod_client::{KeyValue, ReadResult};
use synod_protocol::Size;
use synod_protocol::metamorphic::Cap;
use tonic::body::Body;
use tonic::{Code, Status};

use crate::api::etcdserverpb::{RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader};
use crate::context::CallContext;
use crate::convert::{key_range, key_value, parse_revision};
use crate::error::EtcdError;
use crate::grpc;
use crate::kv::pagination::{KeyOrderPager, PAGE_BYTES, RangeCursor, memory_bytes};
use crate::kv::range_frames;
use crate::kv::range_options::{
    build_range_response, is_filtered, is_key_order, is_partial, read_consistency, validate_range,
};
use crate::kv::sorted_range::SortedPager;
use crate::limits::memory_quota::{CallOverhead, Reservation, SMALL_MESSAGE_BYTES};
use crate::limits::response_budget::{Share, begin_probe};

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
                let text = format!(
                    "the response is too large: a range in a transaction can return at most {}\n\
                     hint: read the keys outside a transaction, or set a limit on the range",
                    Size(MAX_BYTES as u64)
                );
                return Err(EtcdError::new(Code::ResourceExhausted, &text));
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
        // The future owns the pager, so a reply for which there is no memory is dropped at once,
        // and not only when the header has arrived.
        let first = async move { pager.next(Some(share)).await.map(|first| (first, pager)) };
        let (header, first) = join(self.range_header(&request), first).await;
        let header = header?;
        let (mut first, mut pager) = first?;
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
    /// pager for the rest. `share` accounts for the buffered data.
    pub(crate) async fn begin_range(
        &self,
        request: RangeRequest,
        share: &mut Share,
    ) -> Result<(RangeResponse, Option<RangePager>), EtcdError> {
        let is_list = !request.range_end.is_empty();
        let _overhead = is_list.then(|| CallOverhead::of(&self.limiter)).transpose()?;

        let mut restarts = 0..MAX_RESTARTS;
        loop {
            share.rewind(0);
            match self.buffer_range(request.clone(), share).await {
                Ok(begun) => return Ok(begun),
                // The current revision was compacted during the read. Restart at a newer revision.
                Err(EtcdError::Compacted) if request.revision <= 0 && restarts.next().is_some() => {}
                Err(error) => share.wait_after(error).await?,
            }
        }
    }

    /// Buffers the first pages, and returns them with a pager for the rest, if there is a rest.
    async fn buffer_range(
        &self,
        request: RangeRequest,
        share: &mut Share,
    ) -> Result<(RangeResponse, Option<RangePager>), EtcdError> {
        if request.range_end.is_empty() {
            return Ok((self.range(request, share).await?, None));
        }

        let _probe = begin_probe(&self.limiter, share, request.serializable).await;
        let mut permit = self.limiter.begin_list().await;
        let (mut buffered, mut pager) = self.first_page(request, share).await?;
        for _ in 1..BUFFERED_PAGES.get() {
            if !self.buffer_page(&mut buffered, &mut pager, share).await? {
                break;
            }
        }

        permit.add(buffered.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum());
        let rest = buffered.header.is_none().then_some(pager);
        Ok((buffered, rest))
    }

    /// Appends the next page to `buffered`. Returns false if there is none, or if memory is scarce.
    async fn buffer_page(
        &self,
        buffered: &mut RangeResponse,
        pager: &mut RangePager,
        share: &mut Share,
    ) -> Result<bool, EtcdError> {
        let max_bytes = self.max_page_bytes();
        if buffered.header.is_some() || !share.add_optional_buffer(max_bytes) {
            return Ok(false);
        }

        let mut page = pager.next(None).await?;
        share.remove_buffer(max_bytes.saturating_sub(page.kvs.iter().map(memory_bytes).sum()));
        buffered.kvs.append(&mut page.kvs);
        *buffered = RangeResponse { kvs: std::mem::take(&mut buffered.kvs), ..page };
        Ok(true)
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
                    return Ok(share.into_encoded(bytes).attach_to_response(grpc::unary(&response)?));
                }
                Err(error) => Box::pin(share.wait_after(error)).await?,
            }
        }

        Box::pin(async {
            let (first, rest) = self.begin_range(request, &mut share).await?;
            let Some(rest) = rest else { return short_response(first, share) };
            let response = self.long_response(first, rest, &mut share).await?;
            Ok(share.into_reservation().attach_to_response(response))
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
        share: &mut Share,
    ) -> Result<Response<Body>, Status> {
        for _ in 0..OPTIONAL_PAGES.get() {
            if !self.buffer_page(&mut buffered, &mut rest, share).await? {
                break;
            }
            self.limiter.take_turn(PAGE_BYTES.get()).await;
        }

        let mut length = buffered.encoded_len();
        let mut second_pass = stream::empty().boxed();
        if buffered.header.is_none() {
            second_pass = rest.second_pass().stream().boxed();
            let measured = rest.stream().try_fold(0, |sum, page| async move {
                self.limiter.take_turn(PAGE_BYTES.get()).await;
                self.limiter.note_progress();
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
        Ok(grpc::unary_in_parts(frames))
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

        let _overhead = CallOverhead::of(&self.limiter)?;
        let mut share = Share::new(&self.limiter);
        let (first, pager) = loop {
            match self.begin_stream(request.clone(), &mut share).await {
                Ok(begun) => break begun,
                Err(error) => share.wait_after(error).await?,
            }
        };

        let rest = first.header.is_none().then(|| pager.stream());
        let pages = stream::iter([Ok(first)]).chain(stream::iter(rest).flatten());
        Ok((
            pages.map_ok(|page| RangeStreamResponse { range_response: Some(page) }),
            share.into_reservation(),
        ))
    }

    /// Reads the first page of a RangeStream, which shows how much memory the stream needs.
    async fn begin_stream(
        &self,
        request: RangeRequest,
        share: &mut Share,
    ) -> Result<(RangeResponse, RangePager), EtcdError> {
        let _probe = begin_probe(&self.limiter, share, request.serializable).await;
        let mut cursor = self.cursor(request).await?;
        if is_key_order(cursor.request()) {
            cursor.cut_for_stream();
        }
        let mut pager = RangePager::new(cursor);
        Ok((pager.next(Some(share)).await?, pager))
    }
}

/// Builds the response to a range that is completely in memory.
fn short_response(response: RangeResponse, share: Share) -> Result<Response<Body>, Status> {
    let (bytes, encoded) = match range_frames::held_bytes(&response) {
        Some(bytes) => (bytes, grpc::unary_frames(range_frames::frames(response)?)),
        None => (response.encoded_len(), grpc::unary(&response)?),
    };
    Ok(share.into_encoded(bytes).attach_to_response(encoded))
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
