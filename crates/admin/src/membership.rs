//! Cluster membership: discovers the roster that is in effect, and changes it by reconfiguration.
//!
//! A cluster file may be out of date, so commands begin with [`discover`], which asks the listed
//! processes for the current roster. [`reconfigure`] applies an [`Edit`] to that roster.

mod edit;
mod gateways;
mod laggards;
mod last_history;
mod lost_host;
mod reconfiguration;
mod self_replacement;

use std::time::Duration;

use synod_protocol::{AcceptorId, Cluster, ClusterId, Location, NodeId, ProposerId, Rosters};
use tokio::time::Instant;

use crate::rpc::RpcError;
use crate::scoped_cluster::ScopedCluster;
pub use edit::{AcceptorList, Edit, EditError, MemberAddress, next_roster, parse_node};
pub use gateways::{current_gateways, gateway_address};
pub use last_history::{LastHistory, wait_for_backfill};
pub use lost_host::{HostError, HostReplacement};
pub use reconfiguration::amend_roster;
pub use reconfiguration::reconfigure;
pub use self_replacement::{Confirmation, Obstacle};

/// Timeout for one reply.
pub const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for one reply in cases that have a fallback, such as using the members in the cluster
/// file.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Why member discovery or a reconfiguration failed.
#[derive(Debug, thiserror::Error)]
pub enum ReconfigurationError {
    /// The edit can't be applied to the current members.
    #[error("{0}; nothing was changed")]
    Edit(#[from] EditError),
    /// No process reports the roster.
    #[error(
        "cannot get the member list from any process in the cluster file; nothing was changed\n\
         hint: check that the cluster is running and formed. If all members have moved, put one current \
         address into the cluster file"
    )]
    Unknown,
    /// The cluster file or the certificate doesn't match the running cluster.
    #[error("{0}")]
    Mismatch(#[source] RpcError),
    /// A new address is on another host, but a cluster without TLS connects only to loopback
    /// addresses.
    #[error(
        "{0} is on another host, which would be unreachable because this cluster has no `tls` setting; nothing was changed"
    )]
    OtherHost(String),
    /// The reconfiguration has stopped making progress.
    #[error(
        "the membership change made no progress for {0:?} ({1}), but may still take effect\n\
         hint: check with `synod admin members`, or run this command again"
    )]
    Stuck(Duration, String),
    /// The next roster tolerates fewer failures than the current one.
    #[error(
        "this change would reduce the number of acceptors that may fail from {now} to {next}; nothing was \
         changed\n\
         hint: to accept that, add --survive {next}"
    )]
    Fewer {
        /// The number of acceptor failures that the current roster tolerates.
        now: usize,
        /// The number of acceptor failures that the next roster would tolerate.
        next: usize,
    },
    /// In the next roster, fewer learners than acceptors could be lost.
    #[error(
        "this change would reduce the number of learners that may be lost from {now} to {next}, and only \
         learners hold the older writes; nothing was changed\n\
         hint: add a learner in the same command, or accept the risk with --survive {next}"
    )]
    FewerLearners {
        /// The number of learners that the current roster can lose.
        now: usize,
        /// The number of learners that the next roster could lose.
        next: usize,
    },
    /// A new acceptor doesn't answer.
    #[error(
        "{acceptor} doesn't answer at {address} ({error}); nothing was changed\n\
         hint: start it at that address with an empty data directory"
    )]
    NoAnswer {
        /// The new acceptor.
        acceptor: AcceptorId,
        /// The new acceptor's address.
        address: String,
        /// The request's error.
        error: RpcError,
    },
    /// A new acceptor has old data.
    #[error("{acceptor} can't join: {why}; nothing was changed\nhint: start it with an empty data directory")]
    NotEmpty {
        /// The new acceptor.
        acceptor: AcceptorId,
        /// The acceptor's reason for refusing.
        why: String,
    },
    /// Some acceptors don't answer or are far behind. The fields are a description, and the
    /// acceptors' names.
    #[error(
        "{0}, so the membership was not changed\nhint: start those acceptors, or add --without {1} to continue without them"
    )]
    Waits(String, String),
    /// Another reconfiguration is in progress, to the roster with this number.
    #[error(
        "another membership change, to version {0}, is in progress\n\
         hint: run this command again when `synod admin members` shows that it is done"
    )]
    Other(u64),
    /// The leader refused, or a new member runs a release that is too old.
    #[error("the membership change was refused: {why}; nothing was changed")]
    Refused {
        /// The leader, or the first proposer if the change was refused before a leader was asked.
        leader: ProposerId,
        /// The reason for the refusal.
        why: String,
    },
    /// No proposer led within the timeout.
    #[error(
        "the cluster has had no leader for {0:?}, and only a leader changes members ({1})\n\
         hint: try again when the cluster has a leader. If a quorum of acceptors is permanently lost, use \
         `synod admin recover`, as described in runbooks.md"
    )]
    NoLeader(Duration, String),
}

/// The discovered membership of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The cluster file's content, updated with the discovered members.
    pub cluster: Cluster,
    /// The cluster id.
    pub id: ClusterId,
    /// The roster that is in effect, and the next roster if there is one.
    pub rosters: Rosters,
}

/// Discovers the current members, with the processes of the cluster file as seeds. Each reply may
/// take `timeout`.
pub async fn discover(file: &Cluster, timeout: Duration) -> Result<Membership, ReconfigurationError> {
    let began = Instant::now();
    let file = ScopedCluster::of(file).affiliated();

    let Some(known) = file.discover_members(timeout).await else {
        if let Some(why) = file.scope().affiliation().and_then(|own| own.doubt()) {
            return Err(ReconfigurationError::Mismatch(RpcError::Link(std::io::Error::other(why).into())));
        }

        // Discovery doesn't report why a process has refused a connection. Repeat the handshakes to
        // find out whether the cluster file or the certificate is wrong.
        let remaining = timeout.saturating_sub(began.elapsed());
        let handshakes = file.poller_of_members(remaining).once(|_| async { Ok(()) }).await;
        let mismatch =
            handshakes.into_iter().filter_map(|(_, reply)| reply.err()).find(RpcError::is_mismatch);
        return Err(mismatch.map_or(ReconfigurationError::Unknown, ReconfigurationError::Mismatch));
    };

    let id = known.cluster.ok_or(ReconfigurationError::Unknown)?;
    let cluster = file.locate_members(&known.rosters, timeout).await.to_cluster();
    Ok(Membership { cluster, id, rosters: known.rosters })
}

/// Returns the cluster with its current members, or as the file describes it if discovery fails.
pub async fn current_cluster(file: &Cluster) -> Cluster {
    current_members(&ScopedCluster::of(file)).await.0.to_cluster()
}

/// Like `current_cluster`, but also returns the current roster and any next roster. If discovery
/// fails, it returns `Rosters::default()` for them.
pub(crate) async fn current_members(file: &ScopedCluster) -> (ScopedCluster, Rosters) {
    let file = file.affiliated();
    match discover(&file, SHORT_TIMEOUT).await {
        Ok(found) => (file.with_cluster(&found.cluster), found.rosters),
        Err(_) => (file, Rosters::default()),
    }
}

/// Renders the members as a table. If a reconfiguration is in progress, `next` is the serial number
/// of the next roster.
pub fn describe(Membership { id, rosters, .. }: &Membership, next: Option<u64>) -> String {
    let now = &rosters.now;
    let quorums = &now.quorums;
    let mut text = format!(
        "cluster {id}, members number {}: {} of {} acceptors may fail (quorums {} and {})\n",
        now.number,
        quorums.failures_survived(),
        quorums.count(),
        quorums.phase1(),
        quorums.phase2()
    );

    let width = now.nodes().map(|(_, address)| address.len()).max().unwrap_or(0);
    for (node, address) in now.nodes() {
        let disk = match node {
            NodeId::Acceptor(id) => now.disks.get(id).map(|disk| format!("  disk {disk}")),
            NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_) => None,
        };
        text += &format!("\n{node:<4} {address:<width$}{}", disk.unwrap_or_default());
    }
    if let Some(number) = next {
        text += &format!("\n\na change to members number {number} is under way");
    }
    text
}

/// Rewrites the text of a cluster file with the members of `cluster`, and their sites and
/// priorities. Comments are lost.
pub fn cluster_file(text: &str, cluster: &Cluster) -> Result<String, toml::de::Error> {
    let mut file: toml::Table = text.parse()?;
    let table = |nodes: Vec<(u16, NodeId, &String)>| {
        let node = |(id, node, address): (u16, NodeId, &String)| {
            let Location { site, priority, .. } = cluster.settings.placement.location(node);
            let keys = [
                ("id", Some(toml::Value::Integer(id.into()))),
                ("address", Some(toml::Value::String(address.clone()))),
                ("site", site.map(|site| toml::Value::String(site.to_string()))),
                ("priority", priority.map(|priority| toml::Value::Integer(priority.into()))),
            ];
            keys.into_iter().filter_map(|(key, value)| Some((key.to_string(), value?))).collect()
        };
        toml::Value::Array(nodes.into_iter().map(|one| toml::Value::Table(node(one))).collect())
    };

    let quorum = [("phase1", cluster.quorums.phase1()), ("phase2", cluster.quorums.phase2())];
    let quorum = quorum.map(|(key, size)| (key.to_string(), toml::Value::Integer(size as i64)));
    let changes = [
        ("members", toml::Value::Integer(cluster.members as i64)),
        ("quorum", toml::Value::Table(toml::Table::from_iter(quorum))),
        (
            "acceptors",
            table(cluster.acceptors.iter().map(|(id, address)| (id.0, (*id).into(), address)).collect()),
        ),
        (
            "proposers",
            table(cluster.proposers.iter().map(|(id, address)| (id.0, (*id).into(), address)).collect()),
        ),
        (
            "learners",
            table(cluster.learners.iter().map(|(id, address)| (id.0, (*id).into(), address)).collect()),
        ),
    ];

    file.extend(changes.map(|(key, value)| (key.to_string(), value)));
    if file.contains_key("gateways") || !cluster.gateways.is_empty() {
        file.insert("gateways".into(), cluster.gateways.clone().into());
    }
    Ok(file.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_no_proposer_because_none_may_have_been_asked() {
        let leader = ProposerId(1);
        let text = ReconfigurationError::Refused { leader, why: "l4 is too old".into() }.to_string();
        assert!(text.contains("l4 is too old") && !text.contains(&leader.to_string()), "{text}");
    }
}
