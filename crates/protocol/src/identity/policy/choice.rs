//! The first choice of a caller without data, among the clusters that answer at its addresses.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::verdict::{Found, Reason, Verdict};
use crate::identity::{ClusterName, Profile, Relation, Sightings, relation};
use crate::ids::NodeId;

/// How well a cluster fits a caller's name and addresses. Earlier fields count more.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Fit {
    has_no_successor: bool,
    has_name: bool,
    /// Whether other clusters have left it the addresses for a quorum.
    may_have_quorum: bool,
    addresses: usize,
}

/// The successor of `own`, whose roster has these addresses.
pub(super) fn successor_of<'a>(
    seen: &'a Sightings,
    own: &Profile,
    addresses: &BTreeSet<&str>,
) -> Option<&'a Profile> {
    seen.clusters()
        .find(|other| relation(own, other, seen.count_at(other, addresses) > 0) == Relation::Successor)
}

fn fit(seen: &Sightings, cluster: &Profile, name: Option<&ClusterName>, addresses: &BTreeSet<&str>) -> Fit {
    let roster = &cluster.rosters.now;
    let listed = if roster.is_known() { &cluster.addresses() } else { addresses };
    let left = roster.nodes().filter(|(node, address)| {
        matches!(node, NodeId::Acceptor(_)) && !seen.is_taken_from(cluster, address)
    });

    Fit {
        has_no_successor: successor_of(seen, cluster, listed).is_none(),
        has_name: cluster.may_be_called(name),
        may_have_quorum: !roster.is_known()
            || seen.has_quorum(cluster)
            || left.count() >= roster.quorums.phase1(),
        addresses: seen.share_of(cluster, addresses),
    }
}

/// The cluster that fits this name and these addresses best, among those that `is_eligible`
/// accepts. Otherwise the verdict to wait or to refuse.
pub(super) fn choose_cluster<'a>(
    seen: &'a Sightings,
    name: Option<&ClusterName>,
    addresses: &BTreeSet<&str>,
    is_eligible: impl Fn(&Profile) -> bool,
) -> Result<&'a Profile, Verdict> {
    let eligible = seen.clusters().filter(|it| seen.count_at(it, addresses) > 0 && is_eligible(it));
    let mut ranked = Vec::from_iter(eligible.map(|it| (Reverse(fit(seen, it, name, addresses)), it)));
    ranked.sort_by(|one, other| one.0.cmp(&other.0));
    let found = || Found::at(addresses, ranked.iter().map(|(_, cluster)| *cluster), seen);

    match (&ranked[..], name) {
        ([], _) => Err(Verdict::Wait(Reason::TooFewAnswers)),
        ([(fit, best), ..], Some(name)) if !fit.0.has_name && !seen.has_most_of(best, addresses) => {
            Err(Verdict::Refuse(Reason::OtherName(name.clone(), found())))
        }
        ([(best, _), (second, _), ..], _) if best == second => Err(Verdict::Refuse(Reason::Tie(found()))),
        ([(_, best), ..], _) => Ok(best),
    }
}
