//! etcd's Lease service. The gateway keeps no lease state: lease expiry is decided by the cluster
//! (D22, D24).

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use futures::{Stream, StreamExt};
use synod_client::{Consistency, KeyRange, LeaseId, LeaseInfo};
use synod_link::host;
use synod_protocol::metamorphic::Cap;
use tonic::{Code, Status};

use crate::api::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use crate::context::CallContext;
use crate::convert::{etcd_lease_id, parse_lease_id};
use crate::error::EtcdError;
use crate::grpc::Requests;

/// The range of TTLs. A shorter TTL is raised, and a longer one is refused.
const TTL_SECONDS: std::ops::RangeInclusive<i64> = 2..=9_000_000_000;
/// Maximum number of renewals in one batch.
const RENEWAL_BATCH: Cap<usize> = Cap::size(1_024, 1..=3);

impl CallContext {
    pub(crate) async fn lease_grant(
        &self,
        request: LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse, EtcdError> {
        if request.ttl > *TTL_SECONDS.end() {
            return Err(EtcdError::new(Code::OutOfRange, "too large lease TTL"));
        }
        let ttl = request.ttl.max(*TTL_SECONDS.start());
        let duration = Duration::from_secs(ttl.unsigned_abs());
        let id = parse_lease_id(request.id).unwrap_or_else(new_lease_id);
        self.client.grant_as(id, duration).await?;
        let header = self.header(self.current_revision().await?);
        Ok(LeaseGrantResponse { header, id: etcd_lease_id(Some(id)), ttl, error: String::new() })
    }

    pub(crate) async fn lease_revoke(
        &self,
        request: LeaseRevokeRequest,
    ) -> Result<LeaseRevokeResponse, EtcdError> {
        let id = parse_lease_id(request.id).ok_or_else(EtcdError::no_lease)?;
        if !self.client.revoke(id).await? {
            return Err(EtcdError::no_lease());
        }
        Ok(LeaseRevokeResponse { header: self.header(self.current_revision().await?) })
    }

    pub(crate) async fn lease_time_to_live(
        &self,
        request: LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse, EtcdError> {
        self.check_login(Consistency::Linearizable).await?;
        let found = match parse_lease_id(request.id) {
            Some(id) => self.client.granted(id).await?,
            None => None,
        };
        let header = self.header(self.current_revision().await?);
        let response =
            LeaseTimeToLiveResponse { header, id: request.id, ..LeaseTimeToLiveResponse::default() };
        let Some(LeaseInfo { lease, ttl_ms, idle_ms, .. }) = found else {
            return Ok(LeaseTimeToLiveResponse { ttl: -1, ..response });
        };
        let mut keys = Vec::new();
        if request.keys {
            let mut attached = self.client.list(KeyRange::all()).attached_to(lease);
            while let Some(found) = attached.next().await? {
                keys.push(found.key);
            }
        }
        let (ttl, granted_ttl) = (seconds(ttl_ms.saturating_sub(idle_ms)), seconds(ttl_ms));
        Ok(LeaseTimeToLiveResponse { ttl, granted_ttl, keys, ..response })
    }

    pub(crate) async fn lease_leases(
        &self,
        LeaseLeasesRequest {}: LeaseLeasesRequest,
    ) -> Result<LeaseLeasesResponse, EtcdError> {
        self.check_login(Consistency::Linearizable).await?;
        let leases = self.client.leases().await?;
        let leases = leases.iter().map(|info| LeaseStatus { id: etcd_lease_id(Some(info.lease)) }).collect();
        Ok(LeaseLeasesResponse { header: self.header(self.current_revision().await?), leases })
    }

    /// Renews a batch of leases. TTLs aren't cached, since an id may be granted again with another
    /// TTL.
    async fn renew(
        &self,
        batch: Vec<LeaseKeepAliveRequest>,
    ) -> Result<Vec<LeaseKeepAliveResponse>, EtcdError> {
        let leases: Vec<LeaseId> = batch.iter().filter_map(|request| parse_lease_id(request.id)).collect();
        let expired = &self.client.renew(&leases).await?;
        let ttls = try_join_all(batch.iter().map(|request| async move {
            let Some(id) = parse_lease_id(request.id).filter(|id| !expired.contains(id)) else {
                return Ok(0);
            };
            Ok(self.client.granted(id).await?.map_or(0, |granted| seconds(granted.ttl_ms)))
        }));
        let (ttls, revision) = futures::future::try_join(ttls, self.current_revision()).await?;
        let header = self.header(revision);
        let response = |(LeaseKeepAliveRequest { id }, ttl)| LeaseKeepAliveResponse { header, id, ttl };
        Ok(batch.into_iter().zip(ttls).map(response).collect())
    }
}

/// Serves a LeaseKeepAlive stream.
pub(crate) fn keep_alive(
    ctx: Arc<CallContext>,
    requests: Requests<LeaseKeepAliveRequest>,
) -> impl Stream<Item = Result<LeaseKeepAliveResponse, Status>> {
    let state = (ctx, requests.ready_chunks(RENEWAL_BATCH.get()));
    let responses = futures::stream::unfold(state, |(ctx, mut requests)| async {
        let mut batch = requests.next().await?;
        // The requests end with their first error.
        let error = batch.pop_if(|last| last.is_err()).and_then(Result::err);
        let mut responses = match ctx.renew(batch.into_iter().flatten().collect()).await {
            Ok(responses) => responses.into_iter().map(Ok).collect(),
            Err(EtcdError(status)) => vec![Err(status)],
        };
        responses.extend(error.map(Err));
        Some((futures::stream::iter(responses), (ctx, requests)))
    });
    responses.flatten()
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
