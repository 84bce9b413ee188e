//! What the policy decides, and the words for each reason.

use std::collections::BTreeSet;
use std::fmt;

use crate::identity::{ClusterName, Profile, Sightings};
use crate::ids::ClusterId;

/// What a caller does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It goes on as it is.
    Stay,
    /// It takes this cluster, as its first or in place of its own.
    Move(ClusterId, Ground),
    /// Later answers may decide.
    Wait(Reason),
    /// Only a person can decide.
    Refuse(Reason),
}

impl Verdict {
    /// The clusters that a client has passed over, but might take if it knew their sources.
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

/// Why a caller takes a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ground {
    /// Its data names that cluster.
    Data,
    /// That has most of the addresses that the caller was given.
    MostAddresses,
    /// That has only few of them, but no better one answers.
    FewAddresses,
    /// That was recovered from the caller's cluster.
    Successor,
    /// That has the addresses of the caller's cluster, which can't serve.
    Replacement,
}

/// Why a caller waits or refuses. Of two clusters, the caller's own comes first.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// Nothing is known that would decide.
    #[error("too few members have answered")]
    TooFewAnswers,
    /// This cluster has never been at these silent addresses, so a slow one may be there.
    #[error(
        "few of the addresses lead to {}, and no answer has come from {}; if that cluster is meant, use its own \
         cluster file, or only its members as endpoints",
        .0,
        .1.join(", ")
    )]
    SilentAddresses(Box<Profile>, Vec<String>),
    /// No cluster has the file's name, or most of its addresses.
    #[error(
        "the cluster file is for {0}, but its addresses lead to {1}; none is used: name only current members of the \
         cluster that you mean"
    )]
    OtherName(ClusterName, Found),
    /// Two clusters fit equally.
    #[error(
        "the addresses lead to several clusters: {0}; none is used: name only current members of the cluster that \
         you mean"
    )]
    Tie(Found),
    /// The caller's cluster doesn't serve, and others answer at its addresses.
    #[error(
        "this client keeps to {0}, which doesn't serve, and refuses another cluster: {1}; bring its own cluster \
         back, or restart it with the other one's cluster file or endpoints"
    )]
    TakenAddresses(Box<Profile>, Found),
    /// A process belongs to another cluster than the caller.
    #[error("{}", .1.instead_of(.0))]
    ForeignCluster(Box<Profile>, Box<Profile>),
    /// A proposer or learner still belongs to this cluster, whose acceptors are gone.
    #[error("it belongs to cluster {0}, not to the acceptors'")]
    LeftOver(ClusterId),
    /// A server's directories disagree.
    #[error("this server's data directories belong to different clusters, {0} and {1}: check its mounts")]
    MixedData(Box<Profile>, Box<Profile>),
    /// A server's cluster is, or would be, a twin of this one.
    #[error("{0} takes this server for its member")]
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
