//! The import's requests to its source, the etcd cluster: reading the keys at one revision in
//! pages, and querying, renewing and listing leases.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures::stream;
use synod_client::{KeyRange, LeaseId};
use synod_gateway::api::etcdserverpb::{
    KeyValue, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest, LeaseLeasesResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use synod_gateway::convert::{etcd_lease_id, parse_lease_id, to_i64};
use synod_protocol::metamorphic::Cap;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::etcd_client::EtcdClient;

/// Maximum number of keys in a page. Pages grow up to this limit if their keys and values are
/// small. A few large pages are cheaper than many small ones, because etcd counts all remaining
/// keys for each page.
const PAGE_KEYS: Cap<i64> = Cap::size(20_000, 2..=9);
const FIRST_PAGE_KEYS: i64 = 64;
/// The target size of a page's keys and values.
const PAGE_BYTES: usize = 8 << 20;
/// A page above this size is dropped without being read, and requested again with fewer keys.
const MAX_PAGE_BYTES: Cap<usize> = Cap::size(32 << 20, 300..=3_000);

pub(super) fn range_of(prefix: Bytes) -> KeyRange {
    if prefix.is_empty() { KeyRange::all() } else { KeyRange::prefix(prefix) }
}

/// Returns the gRPC status code and message, if `error` is a failed request to etcd.
pub(super) fn status(error: &anyhow::Error) -> Option<(Code, &str)> {
    error.downcast_ref::<Status>().map(|status| (status.code(), status.message()))
}

/// Whether a request failed because etcd doesn't have the requested revision.
pub(super) fn is_compacted(error: &anyhow::Error) -> bool {
    matches!(status(error), Some((Code::OutOfRange, _)))
}

/// Returns a response header with etcd's current revision. If `revision` isn't 0, fails unless etcd
/// can still read that revision.
pub(super) async fn header(source: &EtcdClient, keys: &KeyRange, revision: i64) -> Result<ResponseHeader> {
    let one =
        KeyRange::one(if keys.first.is_empty() { Bytes::from_static(&[0]) } else { keys.first.clone() });
    let response =
        source.range(&one, RangeRequest { revision, count_only: true, ..Default::default() }).await?;
    Ok(response.header.unwrap_or_default())
}

/// Reads the keys of a range from etcd at one revision, a page at a time.
#[derive(Debug)]
pub(super) struct Pages {
    remaining: Option<KeyRange>,
    revision: i64,
    limit: i64,
    /// The number of keys that have been read so far.
    count: i64,
}

pub(super) struct Page {
    /// The part of the range that this page covers.
    pub(super) keys: KeyRange,
    pub(super) kvs: Vec<KeyValue>,
    /// The progress message to print once the page is copied.
    pub(super) progress: String,
}

impl Pages {
    pub(super) fn new(keys: &KeyRange, revision: i64) -> Pages {
        Pages {
            remaining: Some(keys.clone()),
            revision,
            limit: FIRST_PAGE_KEYS.min(PAGE_KEYS.get()),
            count: 0,
        }
    }

    async fn fetch(&mut self, source: &EtcdClient, keys: &KeyRange) -> Result<RangeResponse> {
        let is_too_large = |(code, text): (Code, &str)| {
            matches!(code, Code::OutOfRange | Code::ResourceExhausted)
                && (text.contains("too large") || text.contains("larger than"))
        };
        loop {
            let request = RangeRequest { revision: self.revision, limit: self.limit, ..Default::default() };
            let max_bytes = if self.limit > 1 { MAX_PAGE_BYTES.get() } else { usize::MAX };
            match source.with_max_response(max_bytes).range(keys, request).await {
                Err(error) if self.limit > 1 && status(&error).is_some_and(is_too_large) => {
                    self.limit = (self.limit / 16).max(1)
                }
                page => return page,
            }
        }
    }

    /// Reads the next page. After an error, calling this again retries the same page.
    pub(super) async fn next(&mut self, source: &EtcdClient) -> Result<Option<Page>> {
        let Some(remaining) = self.remaining.clone() else { return Ok(None) };
        let revision = self.revision;
        let page = self.fetch(source, &remaining).await?;
        let next = page.kvs.last().filter(|_| page.more).and_then(|last| KeyRange::one(last.key.clone()).end);

        // Choose the next page's key limit from the average size in this page. The limit grows at
        // most fourfold per page.
        let bytes: usize = page.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
        let fitting = to_i64((PAGE_BYTES * page.kvs.len() / bytes.max(1)) as u64);
        self.limit = fitting.min(4 * self.limit).clamp(1, PAGE_KEYS.get());

        let all = self.count + page.count;
        self.count += to_i64(page.kvs.len() as u64);
        self.remaining = next.clone().map(|first| KeyRange { first, end: remaining.end.clone() });
        Ok(Some(Page {
            keys: KeyRange { first: remaining.first, end: next.or(remaining.end) },
            kvs: page.kvs,
            progress: format!("{} keys copied of {all}, as of revision {revision}", self.count),
        }))
    }
}

/// The granted TTL and the earliest expiry of a lease that exists in etcd.
#[derive(Clone, Copy, Debug)]
pub(super) struct Life {
    pub(super) ttl: Duration,
    /// The lease won't expire before this moment.
    pub(super) until: Instant,
}

fn seconds(number: i64) -> Duration {
    Duration::from_secs(number.clamp(0, i64::from(u32::MAX) * 4).unsigned_abs())
}

/// Queries a lease's TTL and remaining time. Returns `None` if the lease has ended.
pub(super) async fn life(source: &EtcdClient, lease: LeaseId) -> Result<Option<Life>> {
    let (request, asked_at) =
        (LeaseTimeToLiveRequest { id: etcd_lease_id(Some(lease)), keys: false }, Instant::now());
    let LeaseTimeToLiveResponse { ttl, granted_ttl, header, .. } =
        source.read("/etcdserverpb.Lease/LeaseTimeToLive", request).await?;
    source.check_cluster(header.as_ref())?;
    Ok((granted_ttl > 0).then(|| Life { ttl: seconds(granted_ttl), until: asked_at + seconds(ttl) }))
}

/// Renews a lease. Returns `None` if it has ended.
pub(super) async fn renew(source: &EtcdClient, lease: LeaseId) -> Result<Option<Life>> {
    let request = LeaseKeepAliveRequest { id: etcd_lease_id(Some(lease)) };
    let asked_at = Instant::now();
    let mut responses = source.stream("/etcdserverpb.Lease/LeaseKeepAlive", stream::iter([request])).await?;
    let response: Option<LeaseKeepAliveResponse> = responses.message().await?;
    let ttl = seconds(response.ok_or_else(|| Status::unavailable("etcd didn't answer a lease renewal"))?.ttl);
    Ok((!ttl.is_zero()).then(|| Life { ttl, until: asked_at + ttl }))
}

pub(super) async fn leases(source: &EtcdClient) -> Result<BTreeSet<LeaseId>> {
    let all: LeaseLeasesResponse =
        source.read("/etcdserverpb.Lease/LeaseLeases", LeaseLeasesRequest {}).await?;
    source.check_cluster(all.header.as_ref())?;
    Ok(all.leases.iter().filter_map(|lease| parse_lease_id(lease.id)).collect())
}
