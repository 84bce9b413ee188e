//! Enforces each tenant's memory quota, `held_bytes`, which covers its requests, watches and
//! responses. A tenant, or `Caller`, is a user or the address of an anonymous client. The quota
//! upholds rules A8 (no user can take all memory) and I14 (memory stays within its limits).
//!
//! A request or a watch that would exceed the quota is rejected. That also bounds the number of
//! requests that wait for the [response budget](super::response_budget), from which large responses
//! get their memory.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::Response;
use tokio::sync::SemaphorePermit;
use tonic::body::Body;

use super::CallerLimiter;
pub(crate) use super::quota_total::Lasting;
use super::request_size::LARGE_MESSAGE_BYTES;
use crate::error::EtcdError;

/// The fixed amount of memory that is charged for each request and each watch. This amount also
/// covers small messages, so a message up to this size causes no further charge.
pub(crate) const SMALL_MESSAGE_BYTES: usize = 2 << 10;
/// The size of a [`CallOverhead`]. With `SMALL_MESSAGE_BYTES`, one covers a waiting put or get, and
/// two cover a waiting list.
const CALL_OVERHEAD_BYTES: usize = 3_500;
/// While memory is scarce, a large write counts this many times towards the write window.
const SCARCE_WRITE_FACTOR: usize = 4;

/// Counts the tasks and library buffers of one RPC, from its arrival until this value is dropped.
///
/// They count only against the [total](super::quota_total), which protects the process. Charging
/// them to the tenant's quota would reduce the number of RPCs that a given `held_bytes` allows,
/// even with plenty of memory.
#[derive(Debug, Default)]
pub(crate) struct CallOverhead(Option<Arc<CallerLimiter>>);

impl CallOverhead {
    pub(crate) fn of(limiter: &Arc<CallerLimiter>) -> Result<CallOverhead, EtcdError> {
        let mut overhead = CallOverhead::default();
        overhead.charge_to(limiter).map(|()| overhead)
    }

    /// Attributes the overhead to this tenant, instead of any earlier one. Fails if memory is
    /// scarce and the tenant has many RPCs already.
    pub(crate) fn charge_to(&mut self, limiter: &Arc<CallerLimiter>) -> Result<(), EtcdError> {
        if self.0.as_ref().is_some_and(|charged| Arc::ptr_eq(charged, limiter)) {
            return Ok(());
        }

        *self = CallOverhead(Some(Arc::clone(limiter)));
        let before = limiter.overhead_bytes.fetch_add(CALL_OVERHEAD_BYTES, Relaxed);
        let fits = limiter.shared.quota_total.record_overhead(before, before + CALL_OVERHEAD_BYTES);
        if fits { Ok(()) } else { Err(EtcdError::Busy) }
    }
}

impl Drop for CallOverhead {
    fn drop(&mut self) {
        if let Some(limiter) = &self.0 {
            let before = limiter.overhead_bytes.fetch_sub(CALL_OVERHEAD_BYTES, Relaxed);
            limiter.shared.quota_total.record_overhead(before, before - CALL_OVERHEAD_BYTES);
        }
    }
}

/// Memory that counts against a tenant's quota until this value is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    limiter: Arc<CallerLimiter>,
    bytes: usize,
    /// A large response's share of the response budget, or a [`LastingReservation`].
    share: Option<Box<dyn Debug + Send + Sync>>,
}

/// The memory of one watch or long-lived RPC. It counts against its tenant's quota until this value
/// is dropped.
#[derive(Debug)]
pub(crate) struct LastingReservation {
    limiter: Arc<CallerLimiter>,
    kind: Lasting,
    bytes: usize,
}

impl LastingReservation {
    /// Wraps this in a reservation, which can be attached to a response.
    pub(crate) fn into_reservation(self) -> Reservation {
        self.limiter.empty_reservation().with_share(self)
    }
}

impl Drop for LastingReservation {
    fn drop(&mut self) {
        self.limiter.lasting[self.kind as usize].fetch_sub(self.bytes, Relaxed);
        self.limiter.shared.quota_total.remove_lasting(self.kind, self.bytes);
    }
}

/// Bytes that keep a reservation alive for as long as any slice of them is in use.
struct ReservedBytes<H> {
    bytes: Bytes,
    _reservation: H,
}

impl<H> AsRef<[u8]> for ReservedBytes<H> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns the same bytes, which keep `reservation` alive until they are dropped.
pub(crate) fn keep_with(bytes: Bytes, reservation: impl Send + 'static) -> Bytes {
    Bytes::from_owner(ReservedBytes { bytes, _reservation: reservation })
}

impl CallerLimiter {
    pub(crate) fn empty_reservation(self: &Arc<Self>) -> Reservation {
        Reservation { limiter: Arc::clone(self), bytes: 0, share: None }
    }

    /// Waits until the tenant may begin a *scan*: a read whose replies can't be charged before they
    /// arrive, and are dropped or charged as soon as they do. An example is a lagging watcher's
    /// fetch from the history. A scan must never wait for a client or for the response budget.
    pub(crate) async fn begin_scan(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        Some([self.scans.acquire().await.ok()?, self.shared.scans.acquire().await.ok()?])
    }

    /// Like [`CallerLimiter::begin_scan`], for one pass of a sorted read. A pass takes far longer
    /// than other scans, so it has permits of its own, and a tenant runs only one at a time.
    pub(crate) async fn begin_sort(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        Some([self.sorts.acquire().await.ok()?, self.shared.sorts.acquire().await.ok()?])
    }

    /// Waits until the tenant may send a large write of `bytes` to the cluster. The quota counts a
    /// request once, but a write in flight is copied several times on its way into the log.
    pub(crate) async fn begin_write(&self, bytes: usize) -> Option<[SemaphorePermit<'_>; 2]> {
        let factor = if self.shared.quota_total.is_scarce() { SCARCE_WRITE_FACTOR } else { 1 };
        let bytes = bytes.saturating_mul(factor).min(self.shared.tenant_write_bytes) as u32;
        Some([
            self.writes.acquire_many(bytes).await.ok()?,
            self.shared.writes.acquire_many(bytes).await.ok()?,
        ])
    }

    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Result<Reservation, EtcdError> {
        let mut reservation = self.empty_reservation();
        reservation.grow(bytes).map(|()| reservation)
    }

    /// Reserves the memory of a new watch or long-lived RPC, or returns `None` if there is no room.
    pub(crate) async fn reserve_lasting(
        self: &Arc<Self>,
        kind: Lasting,
        bytes: usize,
    ) -> Option<LastingReservation> {
        let (own, total) = (&self.lasting[kind as usize], &self.shared.quota_total);
        if !total.finds_memory(kind, own.load(Relaxed), bytes).await {
            return None;
        }

        let max_bytes = if kind.is_watch() { self.watch_quota_bytes() } else { self.shared.quota_bytes };
        if self.charged_bytes().saturating_add(bytes) > max_bytes {
            return None;
        }

        own.fetch_add(bytes, Relaxed);
        total.add_lasting(kind, bytes);
        Some(LastingReservation { limiter: Arc::clone(self), kind, bytes })
    }

    /// All memory that counts against the tenant's quota.
    pub(super) fn charged_bytes(&self) -> usize {
        self.reserved_bytes.load(Relaxed) + self.lasting_bytes()
    }

    #[inline]
    fn lasting_bytes(&self) -> usize {
        self.lasting.iter().map(|bytes| bytes.load(Relaxed)).sum()
    }

    /// Watches leave an eighth of the quota free, so that their tenant can still send requests.
    fn watch_quota_bytes(&self) -> usize {
        self.shared.quota_bytes / 8 * 7
    }
}

/// The bytes that a reservation of this size adds to its tenant's large reservations.
fn large_part(bytes: usize) -> usize {
    if bytes < LARGE_MESSAGE_BYTES { 0 } else { bytes }
}

impl Reservation {
    fn grow_within(&mut self, bytes: usize, max_bytes: usize) -> bool {
        let max_bytes = max_bytes.saturating_sub(self.limiter.lasting_bytes());
        let more = |total: usize| total.checked_add(bytes).filter(|total| *total <= max_bytes);
        let Ok(before) = self.limiter.reserved_bytes.fetch_update(Relaxed, Relaxed, more) else {
            return false;
        };

        self.set_bytes(self.bytes + bytes);
        let fits = self.limiter.shared.quota_total.record(before, before + bytes);
        if !fits {
            self.shrink(bytes);
        }
        fits
    }

    fn shrink(&mut self, bytes: usize) {
        if bytes > 0 {
            let before = self.limiter.reserved_bytes.fetch_sub(bytes, Relaxed);
            self.limiter.shared.quota_total.record(before, before - bytes);
            self.set_bytes(self.bytes - bytes);
        }
    }

    /// Records the reservation's new size, and its part in the tenant's large reservations.
    #[inline]
    fn set_bytes(&mut self, bytes: usize) {
        let (before, after) = (large_part(self.bytes), large_part(bytes));
        if before != after {
            let change = after.wrapping_sub(before);
            let own_bytes = self.limiter.large_bytes.fetch_add(change, Relaxed);
            self.limiter.shared.quota_total.record_large(own_bytes, own_bytes.wrapping_add(change));
        }
        self.bytes = bytes;
    }

    /// Reserves more memory even beyond the quota, for a small response that must not be refused.
    pub(super) fn force(&mut self, bytes: usize) {
        let before = self.limiter.reserved_bytes.fetch_add(bytes, Relaxed);
        self.limiter.shared.quota_total.record(before, before + bytes);
        self.set_bytes(self.bytes + bytes);
    }

    /// Reserves more memory, or fails at the quota.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), EtcdError> {
        let CallerLimiter { shared, large_bytes, .. } = &*self.limiter;
        let is_admitted = large_part(self.bytes + bytes) == 0
            || shared.quota_total.admits_upload(large_bytes.load(Relaxed), bytes);
        let max_bytes = shared.quota_bytes;
        if is_admitted && self.grow_within(bytes, max_bytes) { Ok(()) } else { Err(EtcdError::Busy) }
    }

    /// Makes this a reservation of exactly `bytes`, or fails at the quota.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), EtcdError> {
        if bytes > self.bytes {
            return self.grow(bytes - self.bytes);
        }
        self.shrink(self.bytes - bytes);
        Ok(())
    }

    /// Reserves memory for a watch's response.
    pub(crate) fn grow_for_watch(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, self.limiter.watch_quota_bytes())
    }

    /// Reserves memory for a page of metrics. A few pages may exceed the quota, so that monitoring
    /// still works when another program on its host has used up the quota.
    pub(crate) fn grow_for_metrics(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, self.limiter.shared.quota_bytes.saturating_add(4 * bytes))
    }

    /// Reserves memory for small responses that can be produced later instead.
    ///
    /// Responses may fill only half of the quota. Within that half, a reservation must also leave
    /// as much space free as it takes itself, so that other responses still fit. For example, with
    /// a quota of 64 MiB, one response can reserve at most 16 MiB.
    pub(crate) fn grow_for_response(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, (self.limiter.shared.quota_bytes / 2).saturating_sub(self.bytes + bytes))
    }

    /// Keeps `share` until this reservation is dropped.
    pub(super) fn with_share(mut self, share: impl Debug + Send + Sync + 'static) -> Reservation {
        self.share = Some(Box::new(share));
        self
    }

    /// Keeps the reservation until these bytes are dropped.
    pub(crate) fn attach_to_bytes(self, bytes: Bytes) -> Bytes {
        keep_with(bytes, self)
    }

    /// Keeps the reservation until the first frame of the response is written.
    pub(crate) fn attach_to_first_frame(self, response: Response<Body>) -> Response<Body> {
        let mut reservation = Some(self);
        response.map(|body| {
            Body::new(body.map_frame(move |frame| match reservation.take() {
                Some(reservation) => frame.map_data(|bytes| reservation.attach_to_bytes(bytes)),
                None => frame,
            }))
        })
    }

    /// Keeps the reservation until the whole response is written. Each large frame of the response
    /// waits for the tenant's turn in fair scheduling.
    pub(crate) fn attach_to_response(self, response: Response<Body>) -> Response<Body> {
        let reservation = Arc::new(self);
        response.map(|body| {
            Body::new(StreamBody::new(BodyStream::new(body).and_then(move |frame| {
                let bytes = frame.data_ref().map_or(0, Bytes::len);
                let reservation = Arc::clone(&reservation);
                async move {
                    if bytes > SMALL_MESSAGE_BYTES {
                        Box::pin(reservation.limiter.take_turn(bytes)).await;
                    }
                    Ok(frame.map_data(|bytes| keep_with(bytes, reservation)))
                }
            })))
        })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink(self.bytes);
    }
}
