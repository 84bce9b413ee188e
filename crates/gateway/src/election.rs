//! etcd's Election service, on the wait queue of the client library: the candidate whose key was
//! created first is the leader.

use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use synod_client::txn::{Action, Comparison, Predicate, Txn};
use synod_client::{CallError, Committed, KeyRange, KeyValue, LeaseId, Observer};
use tonic::Status;

use crate::api::etcdserverpb::ResponseHeader;
use crate::api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use crate::authentication::identity::Login;
use crate::context::CallContext;
use crate::convert::{etcd_lease_id, etcd_revision, key_value, parse_lease_id, parse_revision, require_key};
use crate::error::EtcdError;
use crate::limits::CallerLimiter;
use crate::limits::response_budget::{Share, begin_probe};

fn no_leader() -> EtcdError {
    EtcdError::Other(Status::unknown("election: no leader"))
}

fn no_leader_key() -> EtcdError {
    EtcdError::Other(Status::unknown("\"leader\" field must be provided"))
}

impl CallContext {
    pub(crate) async fn campaign(
        &self,
        request: CampaignRequest,
        login: Option<Login>,
    ) -> Result<CampaignResponse, EtcdError> {
        let CampaignRequest { name, lease, value } = request;
        let (ticket, lease, revision) = self.acquire(&name, lease, Some(value), login).await?;
        let leader = LeaderKey {
            name,
            key: ticket.key,
            rev: etcd_revision(ticket.made),
            lease: etcd_lease_id(Some(lease)),
        };
        Ok(CampaignResponse { header: self.header(revision), leader: Some(leader) })
    }

    pub(crate) async fn proclaim(&self, request: ProclaimRequest) -> Result<ProclaimResponse, EtcdError> {
        let leader = request.leader.ok_or_else(no_leader_key)?;
        let lease = self.proclaimed_lease(&leader).await?;
        let put = Action::Put { key: leader.key.clone(), value: request.value, lease };
        match self.update_leader_key(leader, put).await? {
            (header, true) => Ok(ProclaimResponse { header }),
            (_, false) => Err(EtcdError::Other(Status::unknown("election: not leader"))),
        }
    }

    /// The lease of a leader's key after a Proclaim: the one in the request, or else the current
    /// one. A lease that would take the key out of its queue is refused, since there would be two
    /// leaders.
    async fn proclaimed_lease(&self, leader: &LeaderKey) -> Result<Option<LeaseId>, EtcdError> {
        let key = &leader.key;
        let requested = parse_lease_id(leader.lease);
        if requested.is_some_and(|lease| self.queue_of(key).key(lease) == key) {
            return Ok(requested);
        }

        let Some(before) = self.record_created_at(key, leader.rev).await? else { return Ok(requested) };
        let lease = requested.or(before.lease);
        self.check_stays_queued(key, &before, lease).await?;
        Ok(lease)
    }

    pub(crate) async fn resign(&self, request: ResignRequest) -> Result<ResignResponse, EtcdError> {
        let leader = request.leader.ok_or_else(no_leader_key)?;
        let delete = Action::Delete(KeyRange::one(leader.key.clone()));
        let (header, _was_leader) = self.update_leader_key(leader, delete).await?;
        Ok(ResignResponse { header })
    }

    /// Changes a leader's key, if it still has the creation revision that Campaign returned.
    async fn update_leader_key(
        &self,
        leader: LeaderKey,
        action: Action<Bytes>,
    ) -> Result<(Option<ResponseHeader>, bool), EtcdError> {
        require_key(&leader.key)?;
        let created_matches =
            Predicate::Created(Comparison::Equal, parse_revision(leader.rev).unwrap_or_default());
        let txn = Txn::new().when(KeyRange::one(leader.key), created_matches).then(action);
        loop {
            let Committed { held: succeeded, revision, seen } =
                self.under_current_quota(|| self.client.txn(txn.clone())).await?.value;
            // A transaction that has changed nothing, and whose results are lost, runs again.
            if let Some(revision) = revision.or(seen.map(|results| results.revision)) {
                return Ok((self.header(revision), succeeded));
            }
        }
    }

    pub(crate) async fn leader(&self, request: LeaderRequest) -> Result<LeaderResponse, EtcdError> {
        let (first, revision) = self.client.wait_queue(&request.name).leader().await?;
        let kv = first.map(key_value).ok_or_else(no_leader)?;
        Ok(LeaderResponse { header: self.header(revision), kv: Some(kv) })
    }
}

/// Waits for the next leader. A change wakes all observers of an election at once, so their reads
/// take turns, as the first reads of lists do (I14).
async fn next_leader(
    observer: &mut Observer,
    limiter: &CallerLimiter,
    share: &mut Share,
) -> Result<KeyValue, CallError> {
    loop {
        observer.wait_for_change().await?;
        let _probe = Box::pin(begin_probe(limiter, share, false)).await;
        if let Some(leader) = observer.read_new_ticket().await? {
            return Ok(leader);
        }

        // An election may have no leader for a long time, so keep no memory meanwhile.
        share.release();
    }
}

/// Streams the current leader, and each later one.
pub(crate) fn observe(
    ctx: Arc<CallContext>,
    request: &LeaderRequest,
) -> impl Stream<Item = Result<LeaderResponse, Status>> + use<> {
    let name = Bytes::copy_from_slice(&request.name);
    // Boxed, because `try_unfold` has room for two copies, and there may be many observers (I14).
    let observer = Box::new(ctx.client.wait_queue(&name).observe());
    futures::stream::try_unfold((ctx, name, observer, None), |(ctx, name, mut observer, written)| async {
        drop(written);
        let mut share = Share::new(&ctx.limiter);
        // The value counts until it is written, and the next one is asked for.
        let leader = loop {
            let leader =
                next_leader(&mut observer, &ctx.limiter, &mut share).await.map_err(EtcdError::from)?;
            if share.add_broadcast(leader.record.value.len()).is_ok() {
                break leader;
            }
            drop(leader);
            Box::pin(share.wait_to_retry(0)).await?;
            *observer = ctx.client.wait_queue(&name).observe();
        };

        let header = ctx.header(leader.record.stamp.modified);
        Ok(Some((
            LeaderResponse { header, kv: Some(key_value(leader)) },
            (ctx, name, observer, Some(share.into_reservation())),
        )))
    })
}
