//! etcd's Lease service. The gateway keeps no lease state: lease expiry is decided by the cluster
//! (D22, D24).

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture, join4};
use futures::stream::FuturesOrdered;
use futures::{FutureExt, Stream, StreamExt, TryStreamExt, stream};
use synod_client::{CallError, Consistency, Failure, KeyRange, LeaseId, LeaseInfo, Refusal};
use synod_link::host;
use synod_protocol::command::{Operation, encode_lease_ids};
use synod_protocol::metamorphic::Cap;
use synod_protocol::selection::{Detail, Selection};
use tokio::task::coop::unconstrained;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use crate::context::{Audience, CallContext};
use crate::convert::{etcd_lease_id, parse_lease_id};
use crate::error::EtcdError;
use crate::grpc::Requests;
use crate::limits::memory_quota::{Reservation, SMALL_MESSAGE_BYTES};
use crate::limits::response_budget::Share;
use crate::metrics::activity::RENEWALS;
use crate::settings::RETRY_PAUSE;

/// The range of TTLs. A shorter TTL is raised, and a longer one is refused.
const TTL_SECONDS: std::ops::RangeInclusive<i64> = 2..=9_000_000_000;
/// Maximum number of renewals in one batch. So many fit a command, whatever the limit of values.
const RENEWAL_BATCH: Cap<usize> = Cap::size(8_192, 1..=3);
/// How long a stream's renewals wait for its earlier ones, and how many batches may overlap.
const OVERLAP_AFTER: Duration = Duration::from_millis(250);
const MAX_OVERLAP: usize = 16;
/// Memory that a renewal takes until its response is written.
const RENEWAL_BYTES: usize = 160;
/// Maximum number of leases that are looked up at once.
const MAX_LOOKUPS: usize = 256;

impl CallContext {
    pub(crate) async fn lease_grant(
        &self,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, EtcdError> {
        if request.ttl > *TTL_SECONDS.end() {
            return Err(EtcdError::new(Code::OutOfRange, "too large lease TTL"));
        }
        let ttl = request.ttl.max(*TTL_SECONDS.start());

        let named = parse_lease_id(request.id);
        let (id, (outcome, receipt)) = loop {
            let id = named.unwrap_or_else(new_lease_id);
            let grant = Operation::Grant { lease: id, ttl_ms: ttl.unsigned_abs() * 1_000 };
            match self.write_with_receipt(grant).await {
                // Another grant of the same microsecond has drawn this id.
                Err(CallError::Failed(Failure::Refused(Refusal::LeaseExists))) if named.is_none() => {}
                written => break (id, written?),
            }
        };

        let header = self.header_of_write(outcome, receipt).await?;
        Ok(LeaseGrantResponse { header, id: etcd_lease_id(Some(id)), ttl, error: String::new() })
    }

    pub(crate) async fn lease_revoke(
        &self,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, EtcdError> {
        let id = parse_lease_id(request.id).ok_or_else(EtcdError::no_lease)?;
        Ok(LeaseRevokeResponse { header: self.write(Operation::Revoke { lease: id }).await? })
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, EtcdError> {
        let id = parse_lease_id(request.id);
        let found = OptionFuture::from(id.map(|id| self.client.granted(id)));
        let keys = OptionFuture::from(id.filter(|_| request.keys).map(|id| self.keys_of_lease(id)));
        // Together they share a quorum read.
        let revision = self.revision(Consistency::Linearizable);
        let login = self.admit(Audience::Identified, Consistency::Linearizable);
        let (login, found, keys, revision) = join4(login, found, keys, revision).await;
        login?;

        let header = self.header(revision?);
        let response =
            LeaseTimeToLiveResponse { header, id: request.id, ..LeaseTimeToLiveResponse::default() };
        let Some(LeaseInfo { ttl_ms, idle_ms, .. }) = found.transpose()?.flatten() else {
            return Ok(LeaseTimeToLiveResponse { ttl: -1, ..response });
        };

        let keys = keys.transpose()?.unwrap_or_default();
        let (ttl, granted_ttl) = (seconds(ttl_ms.saturating_sub(idle_ms)), seconds(ttl_ms));
        Ok(LeaseTimeToLiveResponse { ttl, granted_ttl, keys, ..response })
    }

    async fn keys_of_lease(&self, lease: LeaseId) -> Result<Vec<Bytes>, EtcdError> {
        let mut share = Share::new(&self.limiter);
        loop {
            match self.collect_keys(lease, &mut share).await {
                Ok(keys) => return Ok(keys),
                Err(error) => share.wait_after(error).await?,
            }
        }
    }

    async fn collect_keys(&self, lease: LeaseId, share: &mut Share) -> Result<Vec<Bytes>, EtcdError> {
        let mut keys = Vec::new();
        let only_keys = Selection { detail: Detail::Key, ..Selection::ALL };
        let mut attached = self.client.list(KeyRange::all()).attached_to(lease).selecting(only_keys);
        while let Some(found) = attached.next().await? {
            share.add_result(size_of::<Bytes>() + found.key.len())?;
            share.check_quota(share.result_bytes())?;
            keys.push(found.key);
        }
        Ok(keys)
    }

    pub(crate) async fn lease_leases(
        &self,
        LeaseLeasesRequest {}: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, EtcdError> {
        let is_user = match self.check_login(Consistency::Linearizable).await {
            Err(EtcdError::Denied) if self.subject().is_some() => false,
            checked => checked.map(|()| true)?,
        };

        // As in etcd, the caller must be allowed to read all attached keys. The learner checks that
        // for a user. A caller who isn't a user may read no key.
        let _job = self.limiter.begin_job().await;
        let leases = if is_user { &self.client } else { &self.admin_client }.leases().await?;
        if !is_user && leases.iter().any(|info| info.keys > 0) {
            return Err(EtcdError::Denied);
        }

        let leases = leases.iter().map(|info| LeaseStatus { id: etcd_lease_id(Some(info.lease)) }).collect();
        Ok(LeaseLeasesResponse { header: self.header(self.current_revision().await?), leases })
    }

    /// Renews a batch of leases with one command, whose receipt has their TTLs.
    async fn renew(&self, batch: &[i64]) -> Result<Vec<LeaseKeepAliveResponse>, EtcdError> {
        let leases: Vec<LeaseId> = batch.iter().filter_map(|id| parse_lease_id(*id)).collect();
        // As in etcd, no response names a revision at which its lease may have ended already.
        let before = self.membership.poller().high_water().get();
        let (revision, ttls_ms) = if leases.is_empty() {
            (self.current_revision().await?, Vec::new())
        } else {
            match self
                .client
                .write_with_receipt(Operation::Renew { leases: encode_lease_ids(&leases) })
                .await?
            {
                (_, Some(receipt)) => (receipt.revision, receipt.ttls_ms),
                (_, None) => (before, self.look_up_ttls(leases).await?),
            }
        };

        RENEWALS.add(ttls_ms.iter().flatten().count());
        let header = self.header(revision);
        let mut ttls_ms = ttls_ms.into_iter();
        let response = |id| {
            let ttl_ms = parse_lease_id(id).and_then(|_| ttls_ms.next()?);
            LeaseKeepAliveResponse { header, id, ttl: ttl_ms.map_or(0, seconds) }
        };
        Ok(batch.iter().copied().map(response).collect())
    }

    /// The TTLs of leases in milliseconds, for a renewal whose receipt was lost with its learner.
    async fn look_up_ttls(&self, leases: Vec<LeaseId>) -> Result<Vec<Option<u64>>, EtcdError> {
        let ttl_ms = |lease| async move { Ok(self.client.granted(lease).await?.map(|info| info.ttl_ms)) };
        stream::iter(leases).map(ttl_ms).buffered(MAX_LOOKUPS).try_collect().await
    }
}

/// The renewals of one command.
struct Batch {
    leases: Vec<i64>,
    memory: Reservation,
}

impl Batch {
    /// Whether it may grow. A few renewals need no memory beside the call's own.
    fn make_space(&mut self) -> bool {
        let count = self.leases.len();
        count < RENEWAL_BATCH.get()
            && (count * RENEWAL_BYTES < SMALL_MESSAGE_BYTES || self.memory.grow_for_response(RENEWAL_BYTES))
    }
}

/// A LeaseKeepAlive stream. The requests that arrive while one batch is renewed form the next. On
/// slow disks batches overlap, so that no lease ends while its renewal waits here.
struct Renewals {
    ctx: Arc<CallContext>,
    requests: Requests<LeaseKeepAliveRequest>,
    /// What followed the last batch: the end of the requests, or their error.
    end: Option<Result<(), Status>>,
    /// The unanswered batches, and the attempt of each.
    batches: VecDeque<Batch>,
    attempts: FuturesOrdered<BoxFuture<'static, Result<Vec<LeaseKeepAliveResponse>, EtcdError>>>,
    /// The last answered batch, whose memory covers its responses until they are written.
    answered: Option<Batch>,
}

impl Renewals {
    async fn next(&mut self) -> Result<Option<Vec<LeaseKeepAliveResponse>>, Status> {
        self.answered = None;
        loop {
            if self.batches.len() < MAX_OVERLAP {
                self.begin_batch().await;
            }

            // The timers are boxed, so that an idle stream's future is small.
            match Box::pin(timeout(OVERLAP_AFTER, self.attempts.next())).await {
                Err(_) => {}
                Ok(None) => return self.end.take().transpose().map(|_| None),
                // A renewal may be repeated. A client whose requests have ended waits for an answer
                // as in a unary call, and a stream that asks for a leader is ended by its guard.
                Ok(Some(Err(error))) if error.is_outage() && self.end.is_none() => {
                    Box::pin(sleep(RETRY_PAUSE)).await;
                    self.repeat_batches();
                }
                Ok(Some(renewed)) => {
                    self.answered = self.batches.pop_front();
                    return Ok(Some(renewed?));
                }
            }
        }
    }

    /// Renews the leases whose requests have arrived. Waits for one only if there is nothing else.
    async fn begin_batch(&mut self) {
        let mut batch = Batch { leases: Vec::new(), memory: self.ctx.limiter.empty_reservation() };
        if self.batches.is_empty() && self.end.is_none() {
            // Most streams are idle most of the time, and there may be tens of thousands (I14).
            self.batches.shrink_to_fit();
            let first = self.requests.next().await;
            self.add(first, &mut batch);
        }

        self.fill(&mut batch);
        if !batch.leases.is_empty() {
            self.attempt(batch);
        }
    }

    /// Tries all batches again. The last one takes the requests that have found no place.
    fn repeat_batches(&mut self) {
        let mut batches = std::mem::take(&mut self.batches);
        if let Some(last) = batches.back_mut() {
            self.fill(last);
        }

        self.attempts = FuturesOrdered::new();
        batches.into_iter().for_each(|batch| self.attempt(batch));
    }

    fn attempt(&mut self, batch: Batch) {
        let ctx = Arc::clone(&self.ctx);
        let leases = batch.leases.clone();
        self.attempts.push_back(async move { ctx.renew(&leases).await }.boxed());
        self.batches.push_back(batch);
    }

    /// Adds the requests that have arrived.
    fn fill(&mut self, batch: &mut Batch) {
        // The runtime's budget would end each batch after about a hundred requests.
        while self.end.is_none()
            && batch.make_space()
            && let Some(next) = unconstrained(self.requests.next()).now_or_never()
        {
            self.add(next, batch);
        }
    }

    fn add(&mut self, next: Option<Result<LeaseKeepAliveRequest, Status>>, batch: &mut Batch) {
        match next {
            Some(Ok(request)) => batch.leases.push(request.id),
            Some(Err(status)) => self.end = Some(Err(status)),
            None => self.end = Some(Ok(())),
        }
    }
}

/// Serves a LeaseKeepAlive stream.
pub(crate) fn keep_alive(
    ctx: Arc<CallContext>,
    requests: Requests<LeaseKeepAliveRequest>,
) -> impl Stream<Item = Result<Vec<LeaseKeepAliveResponse>, Status>> {
    let renewals = Renewals {
        ctx,
        requests,
        end: None,
        batches: VecDeque::new(),
        attempts: FuturesOrdered::new(),
        answered: None,
    };
    stream::try_unfold(Box::new(renewals), |mut renewals| async {
        Ok(renewals.next().await?.map(|responses| (responses, renewals)))
    })
}

/// A new lease id. Ids rise with time, as etcd's do, so leases are listed in the order of their
/// grants.
fn new_lease_id() -> LeaseId {
    let since = host::unix_time();
    let number = (since.as_micros() as u64) << 12 | u64::from(host::random::<u16>() >> 4);
    LeaseId(NonZeroU64::new(number & i64::MAX.unsigned_abs()).unwrap_or(NonZeroU64::MIN))
}

fn seconds(ms: u64) -> i64 {
    i64::try_from(ms / 1_000).unwrap_or(i64::MAX)
}
