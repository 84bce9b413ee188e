//! Automatic bootstrap: one server's part in forming a new cluster, with the same steps as
//! `synod admin form`. Each empty acceptor is first *prepared*, which is unrelated to Paxos's
//! Prepare: it records the formation, but doesn't vote yet. When all are prepared, they are
//! *opened*, and the cluster exists.
//!
//! The server forms a cluster only after checking that none exists. If one does exist, an empty
//! acceptor may be a member that has lost its votes. Such an acceptor must not count towards a
//! quorum (rule S12).

use std::time::Duration;

use futures::future::join_all;
use synod_admin::ScopedCluster;
use synod_admin::bootstrap::{FormError, UnattendedFormation};
use synod_admin::rpc::RpcError;
use synod_client::{Client, Options};
use synod_gateway::member_list::{MemberList, Report};
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::message::{FormStep, Formation, Status};
use synod_protocol::{AcceptorId, Cluster, Profile, Roster, Slot, wire};
use tracing::{info, warn};

use super::twin::REPLY_TIMEOUT;
use crate::wait::Wait;

/// How long an acceptor may take to answer a step.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a new cluster may take to elect a leader and apply its initial quota.
const QUOTA_TIMEOUT: Duration = Duration::from_secs(120);

/// The progress of a formation, as one server sees it.
#[derive(Debug)]
pub(crate) enum Founding {
    /// This server hasn't taken part in any formation yet.
    Untouched,
    /// This member's acceptor is prepared, but no cluster is known to list its disk. The formation
    /// may have been abandoned long ago. Only in etcd mode.
    Prepared,
    /// An acceptor has been prepared, but the formation isn't complete.
    Begun,
    /// The cluster exists, and this server can run in it.
    Done,
    /// The other members run the reported cluster, whose roster doesn't contain this server's disk.
    Without(Report),
}

/// Carries out a formation on behalf of one initial member of the new cluster.
pub(crate) struct Founder<'a> {
    /// The addresses of the initial members. Connections to them accept any cluster, because this
    /// server belongs to no cluster yet, and must notice if one exists.
    pub(crate) cluster: ScopedCluster,
    pub(crate) formation: UnattendedFormation,
    /// The member list, which supplies names for messages. Present only in etcd mode.
    pub(crate) list: Option<&'a MemberList>,
}

/// Whether the cluster `own` was formed automatically by its servers ([`Founder::of_file`]), rather
/// than by an operator.
///
/// The ID of such a cluster is derived from its name and the roster with which it was formed, so
/// this function recomputes the ID and compares it. Membership changes may have replaced that first
/// roster. So two candidates are tried: the current roster, and a roster built from the cluster
/// `file`, which may still list the initial members.
pub(crate) fn is_unattended(file: &Cluster, own: &Profile) -> bool {
    let mut disks = own.rosters.now.disks.clone();
    disks.retain(|id, _| file.acceptors.contains_key(id));

    let is_first = |roster: &Roster| roster.cluster(wire::hash_of(&file.name), &file.limits) == own.id;
    is_first(&own.rosters.now) || is_first(&Roster::first(file, disks))
}

impl<'a> Founder<'a> {
    /// Creates a `Founder` that prepares all acceptors in a cluster file.
    pub(crate) fn of_file(cluster: &Cluster) -> Founder<'a> {
        let formation = UnattendedFormation { formation: wire::hash_of(&cluster.name), ..Default::default() };
        Founder { cluster: ScopedCluster::any(cluster), formation, list: None }
    }

    /// Queries all processes to determine the progress of the formation.
    pub(crate) async fn survey(&self) -> Founding {
        let (founding, has_empty) = self.query_once().await;

        // The acceptors reply at different moments, so one that replied "empty" may have been
        // prepared just afterwards. Warn only if a second query still finds an empty acceptor.
        if matches!(founding, Founding::Done) && has_empty && self.query_once().await.1 {
            warn!(
                hint = "run `synod status` to see how to repair the empty acceptor",
                "not forming a new cluster: one already exists, but has an empty acceptor that cannot vote"
            );
        }
        founding
    }

    /// Queries each process once. Returns the progress of the formation, and whether any acceptor
    /// is empty.
    async fn query_once(&self) -> (Founding, bool) {
        let members = self.cluster.poller_of_members(REPLY_TIMEOUT);
        let mut disks = Vec::new();
        let mut has_keys = false;
        for (_, status) in members.once(|mut connection| async move { connection.status().await }).await {
            match status {
                Ok(Status::Acceptor(status)) => disks.push(status.formation),
                Ok(Status::Learner(status)) => has_keys |= status.applied > Slot::ZERO,
                Ok(_) | Err(_) => {}
            }
        }

        let founding = if disks.iter().any(|disk| matches!(disk, Formation::Prepared { .. })) {
            Founding::Begun
        } else if has_keys || disks.iter().any(|disk| disk.cluster().is_some()) {
            Founding::Done
        } else {
            Founding::Untouched
        };
        (founding, disks.contains(&Formation::Empty))
    }

    /// Checks that the initial members' acceptors answer within `limit`. If some don't, returns a
    /// `Wait` that names them. Returns `None` if all answer. Also returns `None` if an acceptor has
    /// a conflicting configuration, so that `step` goes on and reports that conflict.
    pub(crate) async fn call_roll(&self, limit: Duration) -> Option<Wait> {
        let others = self.cluster.acceptors.keys().copied().filter(|id| Some(*id) != self.formation.only);
        let ask = |id| async move { (id, self.cluster.form(id, FormStep::Query, limit).await) };
        let replies = join_all(Vec::from_iter(others.map(ask))).await;

        let errors = Vec::from_iter(replies.into_iter().filter_map(|(id, reply)| Some((id, reply.err()?))));
        if errors.is_empty() || errors.iter().any(|(_, error)| error.is_mismatch()) {
            return None;
        }

        let describe =
            |(id, error): (AcceptorId, RpcError)| match self.list.and_then(|list| list.by_number(id.0)) {
                Some(member) => format!("{} at {} ({error})", member.name, member.peer_urls[0]),
                None => format!("{id} at {} ({error})", self.cluster.acceptors[&id]),
            };
        let remedy =
            if self.formation.is_for_load { Remedy::RestoreWithoutSilent } else { Remedy::FormWithoutSilent };
        Some(Wait::SilentFounders(
            errors.into_iter().map(describe).collect(),
            remedy,
            Deployment::of(&self.cluster.name),
        ))
    }

    /// Applies `--initial-quota-bytes`. Only a server that has just formed the cluster does this,
    /// so that neither a restart nor a replaced disk changes the quota of an existing cluster.
    async fn set_initial_quota(&self) {
        let bytes = self.cluster.settings.initial_quota_bytes;
        if bytes == 0 {
            return;
        }

        let client = Client::connect(self.cluster.to_cluster(), Options { deadline: QUOTA_TIMEOUT });
        match client.limit_total_bytes(bytes).await {
            Ok(()) => info!(bytes, "set the initial storage quota"),
            Err(error) => {
                warn!(bytes, %error, "could not set the initial storage quota; set it with `synod admin limit`");
            }
        }
        // A session that isn't closed expires by itself.
        let _ = client.close().await;
    }

    /// Takes the next step of the formation. Returns the reason to wait before the following step.
    pub(crate) async fn step(&self) -> Wait {
        if let Some(silent) = self.call_roll(STEP_TIMEOUT).await {
            return silent;
        }

        match self.formation.step(&self.cluster).await {
            Ok(Some(id)) if self.list.is_none() => {
                info!(
                    %id,
                    hint = "if you want to restore a backup, do so before any client writes",
                    "formed a new cluster with an empty store"
                );
                self.set_initial_quota().await;
                Wait::Formation
            }
            Ok(_) => Wait::Formation,
            Err(error @ FormError::Mixed(_)) => Wait::Disagreement(error.to_string()),
            Err(FormError::Mismatch(error)) if self.list.is_some() => Wait::OtherFlags(error.to_string()),
            Err(FormError::LostDisk(empty)) if self.list.is_some() => {
                Wait::StepRefused(format!("the cluster is already formed, but {empty} has an empty disk"))
            }
            Err(error) => Wait::StepRefused(error.to_string()),
        }
    }
}
