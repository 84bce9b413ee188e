//! Checks the health of *announced* members: those that were added with `etcdctl member add`, but
//! don't vote yet. They aren't among the roster's members. They appear only in etcd's member list,
//! which is stored as text in the roster.
//!
//! A member that was added as a voter counts as unhealthy until it votes. A member that was added
//! with `--learner` is healthy if it answers and reports no problem.

use futures::future::join_all;
use serde::Deserialize;
use synod_protocol::{AcceptorId, LearnerId, Roster};

use super::problem::embedded;
use super::query_process;
use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

#[derive(Default, Deserialize)]
struct MemberList {
    members: Vec<Member>,
}

#[derive(Deserialize)]
struct Member {
    id: u64,
    number: u16,
    peer_urls: Vec<String>,
    is_learner: bool,
}

/// Returns the name of each unhealthy announced member, with the reason.
pub(super) async fn troubles(cluster: &ScopedCluster, roster: &Roster) -> Vec<(String, String)> {
    let list: MemberList =
        roster.annotation().and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default();
    let announced = list.members.iter().filter(|member| roster.announces(AcceptorId(member.number)));
    join_all(announced.map(|member| trouble(cluster, member))).await.into_iter().flatten().collect()
}

async fn trouble(cluster: &ScopedCluster, member: &Member) -> Option<(String, String)> {
    let url = member.peer_urls.first()?;
    let learner = LearnerId(member.number);
    let cluster = cluster.with_node(learner.into(), url.rsplit("://").next()?.trim_end_matches('/'));
    let answer = async { query_process(cluster.connect(learner.into(), STATUS_TIMEOUT).await?).await };
    let why = match answer.await {
        Ok(answer) if member.is_learner => embedded(&answer.report?.troubles.first()?.reason),
        Ok(_) => "it was added, and has no vote yet".into(),
        Err(_) => format!(
            "it was added, and doesn't answer: start it, correct its URL with `etcdctl member update`, or run `etcdctl member remove {:x}`",
            member.id
        ),
    };
    Some((format!("the member at {}", url.escape_debug()), why))
}
