//! Ranks the clusters that answer at the configured addresses, so that a process without data can
//! choose its first cluster.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::verdict::{Found, Reason, Verdict};
use crate::identity::{ClusterName, Profile, Relation, Sightings, relation};
use crate::ids::NodeId;

/// How well a cluster fits the configured name and addresses. Fields are compared in order, and
/// greater is better.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Fit {
    has_no_successor: bool,
    has_name: bool,
    /// Whether the cluster has a quorum, or could still get one. An acceptor counts as lost only if
    /// another cluster answers at its address.
    may_have_quorum: bool,
    /// The number of configured addresses at which the cluster answers. An address in its roster
    /// counts too, unless another cluster answers there.
    addresses: usize,
}

/// Finds a successor of `own` that answers at one of `addresses`, which are the addresses of the
/// members of `own`.
pub(super) fn successor_of<'a>(
    seen: &'a Sightings,
    own: &Profile,
    addresses: &BTreeSet<&str>,
) -> Option<&'a Profile> {
    // No member dials the last learner. So the members would neither prevent a restore at its
    // address nor stop for it, and such a restore is only a copy.
    let roster = &own.rosters.now;
    let mut dialed = addresses.clone();
    if let Some(last) = roster.learners().last().and_then(|id| roster.addresses.get(&id.into()))
        && roster.nodes().filter(|(_, address)| *address == last).count() == 1
    {
        dialed.remove(last.as_str());
    }

    seen.clusters().find(|other| {
        let is_restore = other.rosters.now.succession().is_some_and(|it| !it.is_recovery);
        let mut addresses = if is_restore { &dialed } else { addresses }.clone();
        addresses.retain(|address| !roster.arrived_after_restore(address, &other.rosters.now));
        relation(own, other, seen.count_at(other, &addresses) > 0) == Relation::Successor
    })
}

fn fit(seen: &Sightings, cluster: &Profile, name: Option<&ClusterName>, addresses: &BTreeSet<&str>) -> Fit {
    let roster = &cluster.rosters.now;
    let listed = if roster.is_known() { &cluster.addresses() } else { addresses };
    let remaining_acceptors = roster.nodes().filter(|(node, address)| {
        matches!(node, NodeId::Acceptor(_)) && !seen.is_taken_from(cluster, address)
    });

    Fit {
        has_no_successor: successor_of(seen, cluster, listed).is_none(),
        has_name: cluster.may_be_called(name),
        may_have_quorum: !roster.is_known()
            || seen.has_quorum(cluster)
            || remaining_acceptors.count() >= roster.quorums.phase1(),
        addresses: seen.share_of(cluster, addresses),
    }
}

/// Chooses the cluster that best fits this name and these addresses, among the clusters that
/// `is_eligible` accepts. If there is no acceptable choice, the error is the verdict to wait or to
/// refuse.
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
