//! The results of the policy that chooses a process's cluster, and the error message for each
//! reason to wait or to refuse.

use std::collections::BTreeSet;
use std::fmt;

use crate::identity::{ClusterName, Profile, Sightings};
use crate::ids::ClusterId;

/// The action that the policy prescribes for a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Continue without a change.
    Stay,
    /// Use this cluster, either as the first cluster or instead of the current one.
    Move(ClusterId, Ground),
    /// Wait, because later answers may settle the question.
    Wait(Reason),
    /// Refuse, because only an operator can resolve the situation.
    Refuse(Reason),
}

impl Verdict {
    /// The clusters whose lineage the client should fetch, because the verdict might change if one
    /// of them turns out to be restored or recovered. These are the clusters that a
    /// `SilentAddresses` or `TakenAddresses` verdict rejects, if their roster is known but names no
    /// source.
    pub fn lacking_sources(&self) -> Vec<Profile> {
        let (Verdict::Wait(reason) | Verdict::Refuse(reason)) = self else { return Vec::new() };
        let passed_over = match reason {
            Reason::SilentAddresses(cluster, _) => vec![&**cluster],
            Reason::TakenAddresses(_, Found(found)) => found.iter().map(|(cluster, _)| cluster).collect(),
            _ => Vec::new(),
        };
        passed_over
            .into_iter()
            .filter(|it| it.rosters.now.is_known() && it.sources().is_empty())
            .cloned()
            .collect()
    }
}

/// The reason why a process moves to a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ground {
    /// The process's data belongs to the cluster.
    Data,
    /// The cluster has most of the configured addresses.
    MostAddresses,
    /// The cluster has only a minority of the configured addresses, but no better cluster answers.
    FewAddresses,
    /// The cluster is the successor of the process's current cluster.
    Successor,
    /// The cluster has taken over the addresses of the process's current cluster, which can't
    /// serve.
    Replacement,
}

/// The reason why a process waits or refuses. In a variant with two clusters, the process's own
/// cluster comes first.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The answers so far aren't enough for a verdict.
    #[error("too few members have answered to identify the cluster")]
    TooFewAnswers,
    /// The best cluster that answered has only a minority of the configured addresses, and these
    /// other addresses are silent. The intended cluster may be at the silent addresses, and only be
    /// slow to answer.
    #[error(
        "only a minority of the addresses lead to cluster {}, and there is no answer from {}. To use that \
         cluster, use its own cluster file, or list only its members as endpoints",
        .0,
        .1.join(", ")
    )]
    SilentAddresses(Box<Profile>, Vec<String>),
    /// The best cluster has neither the name in the cluster file nor most of the file's addresses.
    #[error(
        "the cluster file is for {0}, but its addresses lead to {1}. List only current members of the \
         cluster that you want to use"
    )]
    OtherName(ClusterName, Found),
    /// Two clusters fit equally well.
    #[error(
        "the addresses lead to several clusters: {0}. List only current members of the cluster that you \
         want to use"
    )]
    Tie(Found),
    /// The client's cluster can't serve, and other clusters answer at its addresses.
    #[error(
        "this client's cluster, {0}, is unavailable, and the client won't switch to another cluster that \
         answers at its addresses: {1}. Bring the original cluster back, or restart the client with the \
         other cluster's file or endpoints"
    )]
    TakenAddresses(Box<Profile>, Found),
    /// A process that answered belongs to a different cluster.
    #[error("{}", .1.instead_of(.0))]
    ForeignCluster(Box<Profile>, Box<Profile>),
    /// A proposer or learner belongs to this cluster, but the acceptors' answers show that another
    /// cluster is in use. The process is left over from before a restore.
    #[error("it belongs to cluster {0}, but the acceptors belong to another cluster")]
    LeftOver(ClusterId),
    /// A server's data directories belong to different clusters.
    #[error("this server's data directories belong to different clusters, {0} and {1}: check its mounts")]
    MixedData(Box<Profile>, Box<Profile>),
    /// A server's cluster is, or would become, a twin of this cluster.
    #[error("cluster {0} lists this server as a member")]
    Twin(Box<Profile>),
}

/// Clusters, each with the addresses at which it answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found(Vec<(Profile, Vec<String>)>);

impl Found {
    pub(super) fn at<'a>(
        addresses: &BTreeSet<&str>,
        clusters: impl Iterator<Item = &'a Profile>,
        seen: &Sightings,
    ) -> Found {
        let locate = |cluster: &Profile| {
            let at = addresses.iter().copied().filter(|address| seen.is_at(cluster, address));
            (cluster.clone(), at.map(String::from).collect())
        };
        Found(clusters.map(locate).collect())
    }
}

impl fmt::Display for Found {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let each = self.0.iter().map(|(cluster, addresses)| format!("{cluster} at {}", addresses.join(", ")));
        f.write_str(&Vec::from_iter(each).join(", and "))
    }
}
