//! Etcd's maintenance service. Most of it has nothing to do here: there are no alarms, since a full
//! disk ends by itself once there is room, and nothing is ever defragmented.

use std::time::Duration;

use futures::future::select_ok;
use synod_client::Keys;
use synod_operator::ask;
use synod_protocol::LearnerId;
use synod_protocol::message::{self, Consistency};
use tonic::Status;
use xxhash_rust::xxh3::Xxh3Default;

use crate::Gateway;
use crate::api::etcdserverpb::alarm_request::AlarmAction;
use crate::api::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, HashKvRequest, HashKvResponse,
    HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, StatusRequest, StatusResponse,
};
use crate::convert::{named, told};
use crate::failed::Failed;
use crate::members::TERM;

/// The version of etcd whose clients find here all that they look for.
pub(crate) const VERSION: &str = "3.6.5";

/// How long learners may take to tell their size.
const PATIENCE: Duration = Duration::from_secs(2);

impl Gateway {
    pub(crate) async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Failed> {
        if request.action() == AlarmAction::Activate {
            return Err(Failed(Status::unimplemented(
                "there are no alarms: nothing has to be disarmed here",
            )));
        }
        Ok(AlarmResponse { header: self.header(self.now().await?), alarms: Vec::new() })
    }

    pub(crate) async fn status(&self, StatusRequest {}: StatusRequest) -> Result<StatusResponse, Failed> {
        let answer = self.own.record("", Consistency::Linearizable).await?;
        let slot = answer.slot.0;
        let size = self.size().await?;
        Ok(StatusResponse {
            header: self.header(answer.value.revision),
            version: VERSION.into(),
            db_size: size,
            db_size_in_use: size,
            leader: self.members.leader(),
            raft_index: slot,
            raft_applied_index: slot,
            raft_term: TERM,
            ..StatusResponse::default()
        })
    }

    /// How many bytes the keys and values take, as the first learner says that answers.
    async fn size(&self) -> Result<i64, Failed> {
        let cluster = &self.members.cluster;
        let ask = |learner: &LearnerId| Box::pin(ask::status(cluster, (*learner).into(), PATIENCE));
        let (status, _) = select_ok(cluster.learners.keys().map(ask)).await.map_err(|error| {
            Failed(Status::unavailable(format!("no learner tells how much room the keys take: {error}")))
        })?;
        let message::Status::Learner(learner) = status else {
            unreachable!("learners tell the status of a learner")
        };
        Ok(learner.bytes.try_into().unwrap_or(i64::MAX))
    }

    pub(crate) async fn defragment(
        &self,
        DefragmentRequest {}: DefragmentRequest,
    ) -> Result<DefragmentResponse, Failed> {
        self.check_root().await?;
        // As etcd, without a header.
        Ok(DefragmentResponse::default())
    }

    pub(crate) async fn hash(&self, HashRequest {}: HashRequest) -> Result<HashResponse, Failed> {
        let HashKvResponse { header, hash, .. } = self.hash_kv(HashKvRequest { revision: 0 }).await?;
        Ok(HashResponse { header, hash })
    }

    /// A hash of all keys at a revision: the same from every gateway.
    pub(crate) async fn hash_kv(&self, request: HashKvRequest) -> Result<HashKvResponse, Failed> {
        self.check_root().await?;
        let now = self.now().await?;
        let revision = named(request.revision).unwrap_or(now);
        let mut list = self.client.list(Keys::all()).at(revision);
        let mut hash = Xxh3Default::new();
        while let Some(found) = list.next().await? {
            let (stamp, value) = (found.record.stamp, &found.record.value);
            hash.update(&(found.key.len() as u64).to_le_bytes());
            hash.update(&found.key);
            hash.update(&stamp.modified.0.to_le_bytes());
            hash.update(value);
        }
        Ok(HashKvResponse {
            header: self.header(now),
            hash: hash.digest() as u32,
            compact_revision: -1,
            hash_revision: told(revision),
        })
    }

    pub(crate) async fn move_leader(&self, request: MoveLeaderRequest) -> Result<MoveLeaderResponse, Failed> {
        if request.target_id == self.members.leader() {
            return Ok(MoveLeaderResponse::default());
        }
        Err(Failed(Status::unimplemented("all gateways are equal: there is no leader to move")))
    }
}
