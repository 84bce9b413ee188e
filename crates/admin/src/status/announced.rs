//! Checks the health of *announced* members: those that were added with `etcdctl member add`, but
//! don't vote yet. They aren't among the roster's members. They appear only in etcd's member list,
//! which is stored as text in the roster.
//!
//! A member that was added as a voter counts as unhealthy until it votes. A member that was added
//! with `--learner` is healthy if it answers and reports no problem.

use futures::future::join_all;
use synod_protocol::{AcceptorId, LearnerId, Roster};

use super::member_list::{self, Member};
use super::problem::embedded;
use super::query_process;
use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

/// Returns the name of each unhealthy announced member, with the reason.
pub(super) async fn troubles(cluster: &ScopedCluster, roster: &Roster) -> Vec<(String, String)> {
    let members = member_list::members(roster);
    let announced = members.iter().filter(|member| roster.announces(AcceptorId(member.number)));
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
