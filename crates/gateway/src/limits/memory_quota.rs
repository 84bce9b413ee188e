//! Enforces each tenant's memory quota, `held_bytes`, which covers its requests, watches and
//! responses. A tenant, or `Caller`, is a user or the address of an anonymous client. The quota
//! upholds rules A8 (no user can take all memory) and I14 (memory stays within its limits).
//!
//! A request or a watch that would exceed the quota is rejected. A response can wait instead, if
//! its data is *refetchable*, that is, can be read from the cluster again. Such responses may fill
//! only half of the quota. A response that doesn't fit needs an *overdraft* permit, which allows it
//! to exceed the limit. Each tenant has a few such permits. If none is free, the gateway drops the
//! response's data, waits for a permit, and reads the data again.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::Response;
use synod_protocol::command::Refusal;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tonic::body::Body;

use super::CallerLimiter;
use super::response_budget::Share;
use crate::error::EtcdError;

/// The fixed amount of memory that is charged for each request and each watch. This amount also
/// covers small messages, so a message up to this size causes no further charge.
pub(crate) const SMALL_MESSAGE_BYTES: usize = 2 << 10;
/// How long a response waits for an overdraft permit. The wait needs a limit because the client may
/// never read the responses that hold the permits.
const OVERDRAFT_TIMEOUT: Duration = Duration::from_secs(60);

/// Memory that counts against a tenant's quota until this value is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    limiter: Arc<CallerLimiter>,
    bytes: usize,
    overdraft: Option<OwnedSemaphorePermit>,
    /// A large response's share of the response budget, which is a separate memory limit for all
    /// tenants together.
    share: Option<Box<Share>>,
}

/// The memory for one transaction's read results.
///
/// The transaction may already be committed, so rejecting its results is a last resort:
///
/// - Results up to a quarter of the quota are charged to the quota, if they fit. The charge is
///   twice their size, because the encoded response is a second copy.
/// - Otherwise the transaction waits for an overdraft permit. Each tenant has one such permit for
///   transactions.
/// - Results above three quarters of the quota are rejected.
///
/// For example, with a quota of 64 MiB, results above 16 MiB need the permit, and results above 48
/// MiB are rejected.
pub(crate) struct TxnReservation {
    reservation: Reservation,
    /// The bytes of the results so far.
    bytes: usize,
}

impl TxnReservation {
    pub(crate) async fn grow(&mut self, bytes: usize) -> Result<(), Refusal> {
        let TxnReservation { reservation, bytes: total } = self;
        *total += bytes;
        let quota_bytes = reservation.limiter.shared.quota_bytes;
        if *total > quota_bytes / 4 * 3 {
            return Err(Refusal::MEMORY_QUOTA_EXCEEDED);
        }
        if reservation.overdraft.is_none()
            && (*total > quota_bytes / 4 || reservation.grow(2 * bytes).is_err())
        {
            let permit = Arc::clone(&reservation.limiter.txn_overdraft).acquire_owned();
            let permit = tokio::time::timeout(OVERDRAFT_TIMEOUT, permit).await;
            reservation.overdraft = permit.map_err(|_| Refusal::MEMORY_QUOTA_EXCEEDED)?.ok();
        }
        Ok(())
    }
}

/// The memory for a snapshot download. A download may stall for a long time, so all downloads of a
/// tenant share one overdraft permit, and leave the other permits to the tenant's reads.
pub(crate) struct DownloadReservation {
    reservation: Reservation,
    turn: Option<OwnedSemaphorePermit>,
}

impl DownloadReservation {
    /// Reserves more memory. If that fails, waits for the overdraft permit that the downloads
    /// share.
    pub(crate) async fn grow(&mut self, bytes: usize) -> Result<(), EtcdError> {
        if self.turn.is_some() || self.reservation.grow_refetchable(bytes) {
            return Ok(());
        }
        let turn = Arc::clone(&self.reservation.limiter.download_overdraft).acquire_owned();
        self.turn = tokio::time::timeout(OVERDRAFT_TIMEOUT, turn).await.map_err(|_| EtcdError::Busy)?.ok();
        self.reservation.wait_for_overdraft().await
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
        Reservation { limiter: Arc::clone(self), bytes: 0, overdraft: None, share: None }
    }

    pub(crate) fn txn_reservation(self: &Arc<Self>) -> TxnReservation {
        TxnReservation { reservation: self.empty_reservation(), bytes: 0 }
    }

    pub(crate) fn download_reservation(self: &Arc<Self>) -> DownloadReservation {
        DownloadReservation { reservation: self.empty_reservation(), turn: None }
    }

    /// The permits with which watch events may exceed the quota.
    pub(crate) fn watch_overdrafts(&self) -> &Arc<Semaphore> {
        &self.watch_overdrafts
    }

    /// Waits until a lagging watcher may fetch its next events from the history. Returns the
    /// tenant's permit and the process-wide permit.
    pub(crate) async fn begin_history_fetch(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        Some([self.history_fetches.acquire().await.ok()?, self.shared.history_fetches.acquire().await.ok()?])
    }

    pub(crate) fn reserve(self: &Arc<Self>, bytes: usize) -> Result<Reservation, EtcdError> {
        let mut reservation = self.empty_reservation();
        reservation.grow(bytes).map(|()| reservation)
    }
}

impl Reservation {
    fn grow_within(&mut self, bytes: usize, max_bytes: usize) -> bool {
        let more = |total: usize| total.checked_add(bytes).filter(|total| *total <= max_bytes);
        let fits = self.limiter.reserved_bytes.fetch_update(Relaxed, Relaxed, more).is_ok();
        self.bytes += if fits { bytes } else { 0 };
        fits
    }

    /// Reserves more memory, or fails at the quota.
    pub(crate) fn grow(&mut self, bytes: usize) -> Result<(), EtcdError> {
        if self.grow_within(bytes, self.limiter.shared.quota_bytes) { Ok(()) } else { Err(EtcdError::Busy) }
    }

    /// Makes this a reservation of exactly `bytes`, or fails at the quota.
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<(), EtcdError> {
        if bytes > self.bytes {
            return self.grow(bytes - self.bytes);
        }
        if bytes < self.bytes {
            self.limiter.reserved_bytes.fetch_sub(self.bytes - bytes, Relaxed);
            self.bytes = bytes;
        }
        Ok(())
    }

    /// Reserves memory for a watch. Watches leave an eighth of the quota free, so that their tenant
    /// can still send requests.
    pub(crate) fn grow_for_watch(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, self.limiter.shared.quota_bytes / 8 * 7)
    }

    /// Reserves memory for data that can be read again, and returns whether the data fits. Data up
    /// to `SMALL_MESSAGE_BYTES` always fits, and isn't charged.
    pub(crate) fn grow_refetchable(&mut self, bytes: usize) -> bool {
        bytes <= SMALL_MESSAGE_BYTES || self.grow_for_response(bytes)
    }

    /// Like [`Reservation::grow_refetchable`], but also charges small data. Use this if one request
    /// can hold many small pieces of data at once.
    ///
    /// Responses may fill only half of the quota. Within that half, a reservation must also leave
    /// as much space free as it takes itself, so that other responses still fit. For example, with
    /// a quota of 64 MiB, one response can reserve at most 16 MiB.
    pub(crate) fn grow_for_response(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, (self.limiter.shared.quota_bytes / 2).saturating_sub(self.bytes + bytes))
    }

    /// Reserves memory for a response, or else acquires an overdraft permit. If this returns false,
    /// drop the response and [wait](Reservation::wait_for_overdraft) for a permit.
    pub(crate) fn grow_or_overdraw(&mut self, bytes: usize) -> bool {
        self.grow_refetchable(bytes) || {
            self.overdraft = self
                .overdraft
                .take()
                .or_else(|| Arc::clone(&self.limiter.overdrafts).try_acquire_owned().ok());
            self.overdraft.is_some()
        }
    }

    /// Releases the memory, but not the overdraft permit.
    pub(crate) fn release_bytes(&mut self) {
        self.limiter.reserved_bytes.fetch_sub(std::mem::take(&mut self.bytes), Relaxed);
    }

    /// Releases this reservation, and waits for an overdraft permit.
    pub(crate) async fn wait_for_overdraft(&mut self) -> Result<(), EtcdError> {
        *self = self.limiter.empty_reservation();
        let overdraft =
            tokio::time::timeout(OVERDRAFT_TIMEOUT, Arc::clone(&self.limiter.overdrafts).acquire_owned())
                .await;
        self.overdraft = overdraft.map_err(|_| EtcdError::Busy)?.ok();
        Ok(())
    }

    /// Returns the unneeded part of `share` to the response budget, and keeps the rest until this
    /// reservation is dropped.
    pub(crate) fn with_share(mut self, mut share: Share) -> Reservation {
        share.trim();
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
                        reservation.limiter.take_turn(bytes).await;
                    }
                    Ok(frame.map_data(|bytes| keep_with(bytes, reservation)))
                }
            })))
        })
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release_bytes();
    }
}
