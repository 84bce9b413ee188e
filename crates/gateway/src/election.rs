//! Etcd's election service: the leader is the first in a line of keys, as in our own elections.

use std::sync::Arc;

use futures::Stream;
use synod_client::txn::{Action, Is, Test, Txn};
use synod_client::{Committed, Keys};
use synod_protocol::message::Consistency;
use tonic::Status;

use crate::Gateway;
use crate::api::etcdserverpb::ResponseHeader;
use crate::api::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use crate::convert::{key_value, lease, lease_number, named, told};
use crate::failed::Failed;

fn no_leader() -> Failed {
    Failed(Status::unknown("election: no leader"))
}

impl Gateway {
    pub(crate) async fn campaign(&self, request: CampaignRequest) -> Result<CampaignResponse, Failed> {
        let CampaignRequest { name, lease, value } = request;
        let (turn, lease) = self.wait_for_turn(&name, lease, value.clone()).await?;
        let (rev, lease) = (told(turn.made), lease_number(Some(lease)));
        let leader = LeaderKey { name, key: turn.key.clone(), rev, lease };
        // It may have stood there before, with another value.
        let known = self.client.record(turn.key, Consistency::Linearizable).await?.value;
        if known.record.is_some_and(|record| record.value != value) {
            self.change(Some(&leader), |_| Action::Put {
                key: leader.key.clone(),
                value,
                lease: crate::convert::lease(lease),
            })
            .await?;
        }
        Ok(CampaignResponse { header: self.header(self.now().await?), leader: Some(leader) })
    }

    pub(crate) async fn proclaim(&self, request: ProclaimRequest) -> Result<ProclaimResponse, Failed> {
        let ProclaimRequest { leader, value } = request;
        let put =
            |leader: &LeaderKey| Action::Put { key: leader.key.clone(), value, lease: lease(leader.lease) };
        let (header, held) = self.change(leader.as_ref(), put).await?;
        if held {
            Ok(ProclaimResponse { header })
        } else {
            Err(Failed(Status::unknown("election: not leader")))
        }
    }

    pub(crate) async fn resign(&self, request: ResignRequest) -> Result<ResignResponse, Failed> {
        let delete = |leader: &LeaderKey| Action::Delete(Keys::one(leader.key.clone()));
        let (header, _was_leader) = self.change(request.leader.as_ref(), delete).await?;
        Ok(ResignResponse { header })
    }

    /// Does something as a leader, if it still is in its place.
    async fn change(
        &self,
        leader: Option<&LeaderKey>,
        action: impl FnOnce(&LeaderKey) -> Action<bytes::Bytes>,
    ) -> Result<(Option<ResponseHeader>, bool), Failed> {
        let leader = leader.ok_or_else(|| Failed(Status::unknown("\"leader\" field must be provided")))?;
        let made = Test::Created(Is::Equal, named(leader.rev).unwrap_or_default());
        let txn = Txn::new().when(Keys::one(leader.key.clone()), made).then(action(leader));
        let Committed { held, revision, .. } = self.client.txn(txn).await?.value;
        let revision = match revision {
            Some(revision) => revision,
            None => self.now().await?,
        };
        Ok((self.header(revision), held))
    }

    pub(crate) async fn leader(&self, request: LeaderRequest) -> Result<LeaderResponse, Failed> {
        let (first, revision) = self.client.line(&request.name).leader().await?;
        let kv = first.map(key_value).ok_or_else(no_leader)?;
        Ok(LeaderResponse { header: self.header(revision), kv: Some(kv) })
    }
}

/// Tells who leads, and each new leader.
pub(crate) fn observe(
    gateway: Arc<Gateway>,
    request: &LeaderRequest,
) -> impl Stream<Item = Result<LeaderResponse, Status>> + use<> {
    let observer = gateway.client.line(&request.name).observe();
    futures::stream::try_unfold((gateway, observer), |(gateway, mut observer)| async {
        let leader = observer.next_place().await.map_err(|error| Failed::from(error).0)?;
        let header = gateway.header(leader.record.stamp.modified);
        Ok(Some((LeaderResponse { header, kv: Some(key_value(leader)) }, (gateway, observer))))
    })
}
