//! Serves etcd's Maintenance service: alarms, status, defragmentation and hashes. Snapshot and
//! MoveLeader are in submodules.
//!
//! Alarms are [derived](crate::membership::condition) from the current state and aren't stored, so
//! there is nothing to disarm.

mod bbolt;
mod move_leader;
pub(crate) mod snapshot;

use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, try_join};
use synod_client::{At, CallError, Consistency, Failure, KeyRange, Refusal, Slot};
use tokio::time::timeout;
use tonic::Status;
use xxhash_rust::xxh3::Xxh3Default;

use crate::api::etcdserverpb::alarm_request::AlarmAction;
use crate::api::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, StatusRequest, StatusResponse,
};
use crate::context::{Audience, CallContext};
use crate::convert::{etcd_revision, parse_enum, parse_revision, to_i64};
use crate::error::EtcdError;
use crate::membership::condition::Condition;
use crate::version::{CLUSTER_VERSION, VERSION};

/// How long Alarm and Status requests wait for their reads during a CORRUPT alarm. That alarm means
/// that the learners' states have diverged.
const DIVERGED_TIMEOUT: Duration = Duration::from_secs(2);

impl CallContext {
    pub(crate) async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, EtcdError> {
        let action = parse_enum("action", request.action)?;
        let checked = async {
            match action {
                AlarmAction::Get => self.admit(Audience::Identified, Consistency::Linearizable).await?,
                AlarmAction::Activate | AlarmAction::Deactivate => _ = self.check_root().await?,
            }
            self.membership.poller().refresh_unless_busy().await;
            self.current_revision().await
        };
        let revision = self.unless_all_diverged(checked).await?;

        let wanted = parse_enum::<AlarmType>("alarm", request.alarm)?;
        if action == AlarmAction::Activate {
            return Err(EtcdError::Other(Status::unimplemented(
                "alarms can't be activated manually: Synod raises and clears them automatically",
            )));
        }

        let mut alarms = Condition::of(&self.membership).await.alarms;
        alarms.retain(|alarm| wanted == *alarm || wanted == AlarmType::None && action == AlarmAction::Get);
        let member_id = self.membership.member_id();
        Ok(AlarmResponse {
            header: self.header(revision.unwrap_or_else(|| self.membership.poller().high_water().get())),
            alarms: alarms.into_iter().map(|alarm| AlarmMember { member_id, alarm: alarm.into() }).collect(),
        })
    }

    /// Returns the result of `reads`. A learner that suspects divergence stops serving, so during a
    /// CORRUPT alarm there may be no learner that answers. The reads then get a short timeout,
    /// after which this function returns `None`.
    ///
    /// With `None`, the client's permissions haven't been checked. The response may then reveal
    /// only what `/health` shows to everyone.
    async fn unless_all_diverged<T>(
        &self,
        reads: impl Future<Output = Result<T, EtcdError>>,
    ) -> Result<Option<T>, EtcdError> {
        if Condition::of_cluster(&self.membership).is_corrupt() {
            return timeout(DIVERGED_TIMEOUT, reads).await.ok().transpose();
        }
        reads.await.map(Some)
    }

    pub(crate) async fn status(&self, StatusRequest {}: StatusRequest) -> Result<StatusResponse, EtcdError> {
        let (status, condition) =
            join(self.unless_all_diverged(self.status_of_cluster()), Condition::of(&self.membership)).await;
        let mut status = status?.unwrap_or_else(|| StatusResponse {
            header: self.header(self.membership.poller().high_water().get()),
            version: VERSION.into(),
            db_size: to_i64(self.membership.poller().bytes()),
            ..StatusResponse::default()
        });

        let id = self.membership.member_id();
        status.errors.extend(
            condition.alarms.iter().map(|alarm| format!("memberID:{id} alarm:{} ", alarm.as_str_name())),
        );
        status.errors.extend(condition.defects);

        status.db_size_quota = to_i64(self.membership.poller().quota_bytes());
        Ok(status)
    }

    async fn status_of_cluster(&self) -> Result<StatusResponse, EtcdError> {
        // Find out whether the cluster is loading a backup. Such a cluster refuses reads of every
        // key except the empty key, so try to read another key.
        let other_key = self.admin_client.record("\0", Consistency::Stale).map(Ok);
        let (At { value: revision, slot: Slot(slot) }, other_key) =
            try_join(self.refresh_status(Audience::Users), other_key).await?;

        let poller = self.membership.poller();
        let size = to_i64(poller.bytes());
        let has_leader = poller.has_leader();
        let mut errors = Vec::from_iter((!has_leader).then(|| EtcdError::NoLeader.message()));
        // The load may have ended after `other_key` was read, while `refresh_status` was still
        // waiting. So read again before reporting that the cluster is loading.
        if other_key.is_err()
            && let Err(CallError::Failed(Failure::Refused(refusal @ Refusal::Restoring))) =
                self.admin_client.record("\0", Consistency::Stale).await
        {
            errors.push(refusal.to_string());
        }

        Ok(StatusResponse {
            // `status` fills this in.
            db_size_quota: 0,
            header: self.header(revision),
            errors,
            storage_version: CLUSTER_VERSION.into(),
            downgrade_info: Some(Default::default()),
            version: VERSION.into(),
            db_size: size,
            db_size_in_use: size,
            leader: if has_leader { self.membership.leader() } else { 0 },
            is_learner: self.membership.is_learner(),
            raft_index: slot,
            raft_applied_index: slot,
            raft_term: poller.term(),
        })
    }

    /// Makes the learners reclaim disk space. All learners do so, because the size in a Status
    /// response may come from any of them. Tools check that size right after defragmenting, so the
    /// request waits until the learners have finished.
    ///
    /// As in etcd, the request fails if the client's deadline passes first, but the work continues.
    pub(crate) async fn defragment(
        &self,
        DefragmentRequest {}: DefragmentRequest,
    ) -> Result<DefragmentResponse, EtcdError> {
        self.check_root().await?;
        let slot = self.refresh_status(Audience::Users).await?.slot;

        let cluster = self.membership.poller().with_members(self.membership.cluster());
        let result = synod_admin::defragment(&cluster, slot).await;
        self.membership.poller().refresh().await;
        // Use `FailedPrecondition`, so that etcd's clients show the reason instead of retrying
        // until their deadline.
        result.map_err(|error| EtcdError::Other(Status::failed_precondition(error.to_string())))?;

        // As in etcd, the response has no header.
        Ok(DefragmentResponse::default())
    }

    pub(crate) async fn hash(&self, HashRequest {}: HashRequest) -> Result<HashResponse, EtcdError> {
        let HashKvResponse { header, hash, .. } = self.hash_kv(HashKvRequest { revision: 0 }).await?;
        Ok(HashResponse { header, hash })
    }

    /// Returns a hash of all keys at a revision. Every gateway computes the same hash.
    pub(crate) async fn hash_kv(&self, request: HashKvRequest) -> Result<HashKvResponse, EtcdError> {
        self.check_root().await?;
        let _job = self.limiter.begin_job().await;
        let current = self.current_revision().await?;
        let revision = parse_revision(request.revision).unwrap_or(current);

        let mut list = self.client.list(KeyRange::all()).at(revision);
        let mut hash = Xxh3Default::new();
        while let Some(found) = list.next().await? {
            let (stamp, value) = (found.record.stamp, &found.record.value);
            hash.update(&(found.key.len() as u64).to_le_bytes());
            hash.update(&found.key);
            hash.update(&stamp.modified.0.to_le_bytes());
            hash.update(value);
        }

        Ok(HashKvResponse {
            header: self.header(current),
            hash: hash.digest() as u32,
            compact_revision: -1,
            hash_revision: etcd_revision(revision),
        })
    }
}
