//! The memory quota for a caller's requests, watches and responses: `held_bytes` (A8, I14).
//!
//! Requests and watches are refused at the quota. Responses that can be read again may use only
//! half of it. Beyond that, a response needs one of a few overdraft permits. Without one, it is
//! dropped, and read again once a permit is free.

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

/// The memory charged for each call and each watch. Messages up to this size aren't charged
/// separately.
pub(crate) const SMALL_MESSAGE_BYTES: usize = 2 << 10;
/// How long a response waits for an overdraft permit. The client may never read the responses that
/// hold them.
const OVERDRAFT_TIMEOUT: Duration = Duration::from_secs(60);

/// Memory that is charged to a caller until this is dropped.
#[derive(Debug)]
pub(crate) struct Reservation {
    limiter: Arc<CallerLimiter>,
    bytes: usize,
    overdraft: Option<OwnedSemaphorePermit>,
    /// A large response also counts against the budget of the process.
    share: Option<Box<Share>>,
}

/// The memory of one transaction's read results. They count twice, since the response is a second
/// copy, and may take half of the quota that way. The results of a committed transaction can't be
/// refused without harm, so one transaction of a caller at a time may go on beside the quota, until
/// its response alone would take three quarters.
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

/// The memory of a download. It may stall for long, so a caller's downloads share one overdraft,
/// and leave the others to its reads.
pub(crate) struct DownloadReservation {
    reservation: Reservation,
    turn: Option<OwnedSemaphorePermit>,
}

impl DownloadReservation {
    /// Reserves more memory, or waits for the overdraft.
    pub(crate) async fn grow(&mut self, bytes: usize) -> Result<(), EtcdError> {
        if self.turn.is_some() || self.reservation.grow_refetchable(bytes) {
            return Ok(());
        }
        let turn = Arc::clone(&self.reservation.limiter.download_overdraft).acquire_owned();
        self.turn = tokio::time::timeout(OVERDRAFT_TIMEOUT, turn).await.map_err(|_| EtcdError::Busy)?.ok();
        self.reservation.wait_for_overdraft().await
    }
}

/// Bytes whose reservation lasts for as long as any slice of them is in use.
struct ReservedBytes<H> {
    bytes: Bytes,
    _reservation: H,
}

impl<H> AsRef<[u8]> for ReservedBytes<H> {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Keeps `reservation` until these bytes are dropped.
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

    /// Waits until a watcher that lags may fetch its next events.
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

    /// Reserves memory for a watch. Watches leave an eighth of the quota, so that their caller can
    /// still make calls.
    pub(crate) fn grow_for_watch(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, self.limiter.shared.quota_bytes / 8 * 7)
    }

    /// Reserves memory for data that can be read again. A large response leaves space for small
    /// ones.
    pub(crate) fn grow_refetchable(&mut self, bytes: usize) -> bool {
        bytes <= SMALL_MESSAGE_BYTES || self.grow_for_response(bytes)
    }

    /// Like [`Reservation::grow_refetchable`], for one of many responses: a small one counts too.
    pub(crate) fn grow_for_response(&mut self, bytes: usize) -> bool {
        self.grow_within(bytes, (self.limiter.shared.quota_bytes / 2).saturating_sub(self.bytes + bytes))
    }

    /// Reserves memory for a response, or takes an overdraft permit. If both fail, drop the
    /// response and [wait](Reservation::wait_for_overdraft).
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

    /// Keeps what is needed of `share` for as long as this reservation.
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

    /// Keeps the reservation until the response is written. Its large frames take turns.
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
