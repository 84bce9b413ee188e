//! Warns if authentication is enabled although the members' own ports [bypass it](OpenPort).

use synod_protocol::cluster::OpenPort;
use synod_protocol::message::{
    Consistency, Message, QueryReply, QueryResult, RangeQuery, ToClient, ToLearner,
};

use super::{Impact, Problem, ProblemKind};
use crate::rpc::{Connection, RpcError, STATUS_TIMEOUT, ignore_unrelated};
use crate::scoped_cluster::ScopedCluster;

/// The problem is only a warning, because the operator may have accepted it, and because it must
/// not stop a rolling upgrade.
pub(super) async fn problem(cluster: &ScopedCluster) -> Option<Problem> {
    if !OpenPort::exists_in(cluster) {
        return None;
    }

    let replies = cluster.poller(cluster.learners.keys().copied(), STATUS_TIMEOUT).once(requires_login).await;
    replies.into_iter().any(|(_, reply)| matches!(reply, Ok(true))).then(|| {
        let text = "authentication is enabled, but without TLS anybody who can reach a member's own port has \
                    full access";
        ProblemKind::OpenPort.at(Impact::Warning, text).fixed_by("set `tls` in the cluster file")
    })
}

/// Whether the learner says that authentication is enabled. A busy learner may defer the query, so
/// this waits only for the reply to a status request that follows it.
async fn requires_login(mut connection: Connection) -> Result<bool, RpcError> {
    connection.push(&Message::Learner(ToLearner::Look(RangeQuery::user("", Consistency::Stale))));
    let ask_status = Message::ask_status(connection.peer(), 0);
    let reply = connection.call(&ask_status, |reply| match reply {
        ToClient::Seen(QueryReply { sight: QueryResult::Rights(rights), .. }) => Some(rights.login),
        ToClient::Seen(_) | ToClient::Status { .. } => Some(false),
        other => ignore_unrelated(&other),
    });
    reply.await
}
