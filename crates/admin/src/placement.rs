//! Implements `synod admin place`, which reads and changes the *placement* of a running cluster:
//! the site of each member, and each proposer's priority in elections.
//!
//! Each process takes the initial placement from its cluster file. Operators' changes are stored as
//! *edits*, which override the cluster files. A change first reads the edits from a quorum of
//! acceptors, and then writes newer edits to a quorum, as in the ABD register (Attiya, Bar-Noy and
//! Dolev, 1995). Gossip spreads the edits to the other processes.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use futures::stream::{FuturesUnordered, Stream, StreamExt};
use serde::Serialize;
use synod_protocol::{Cluster, Control, HealthReport, Location, NodeId, Placement, PlacementEdits, Site};
use tokio::time::{Instant, timeout_at};

use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

/// Once a quorum of acceptors has answered, the other members get as long again as the quorum took,
/// plus this time. For example, if the quorum took 100 ms, they get another 600 ms.
const GRACE: Duration = Duration::from_millis(500);

/// Why sites or priorities weren't changed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlaceError {
    /// The cluster has no such member.
    #[error("there is no member {0}; nothing was changed\nhint: `synod admin members` lists the members")]
    NoMember(NodeId),
    /// A priority was given for an acceptor or a learner.
    #[error("{0} can't have a priority, since only proposers lead; nothing was changed")]
    NoProposer(NodeId),
    /// Too few acceptors have reported their edits. The fields are the number needed, and the
    /// number that answered.
    #[error(
        "this change needs {0} acceptors that run this release, but only {1} answered; nothing was changed\n\
         hint: run `synod status` to see which are down or run an older release"
    )]
    NoQuorum(usize, usize),
    /// Too few acceptors have recorded the change. The fields are the number needed, and the number
    /// that recorded it.
    #[error(
        "only {1} of the required {0} acceptors recorded the change, which may still take effect\nhint: run this command again"
    )]
    Unfinished(usize, usize),
}

/// Which sites a cluster may lose. Its `Display` is a sentence for operators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct SiteTolerance {
    /// The sites whose loss the cluster tolerates, one at a time.
    pub may_lose: Vec<Site>,
    /// The sites that the cluster can't lose, each with the reason.
    pub needs: BTreeMap<Site, String>,
    /// The members without a site. They may be at any site, so they never count as survivors of a
    /// site's loss.
    pub unplaced: Vec<String>,
}

impl SiteTolerance {
    /// Computes the tolerance of `cluster`, counting only the `usable` members. Returns `None` if
    /// no member has a site.
    pub fn new(
        cluster: &Cluster,
        placement: &Placement,
        usable: impl Fn(NodeId) -> bool,
    ) -> Option<SiteTolerance> {
        let members = || cluster.nodes().map(|(node, _)| node);
        let unplaced = members().filter(|node| placement.site(*node).is_none()).map(|node| node.to_string());
        let mut tolerance = SiteTolerance { unplaced: unplaced.collect(), ..SiteTolerance::default() };
        for (site, obstacle) in placement.site_losses(members(), &cluster.quorums, usable) {
            match obstacle {
                Some(why) => drop(tolerance.needs.insert(site, why)),
                None => tolerance.may_lose.push(site),
            }
        }
        (tolerance.unplaced.len() < members().count()).then_some(tolerance)
    }

    /// Moves each site from `may_lose` to `needs` if `obstacle` returns a reason why the site can't
    /// be lost.
    pub(crate) fn without(mut self, obstacle: impl Fn(&Site) -> Option<&'static str>) -> SiteTolerance {
        for site in std::mem::take(&mut self.may_lose) {
            match obstacle(&site) {
                Some(why) => drop(self.needs.insert(site, why.into())),
                None => self.may_lose.push(site),
            }
        }
        self
    }
}

impl Display for SiteTolerance {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.may_lose.iter().map(Site::to_string).collect();
        match names.as_slice() {
            [] => write!(f, "no site may be lost")?,
            [only] => write!(f, "{only} may be lost")?,
            _ => write!(f, "any one of {} may be lost", names.join(", "))?,
        }
        self.needs.iter().try_for_each(|(site, why)| write!(f, "; not {site}: {why}"))?;
        match self.unplaced.as_slice() {
            [] => Ok(()),
            unplaced => write!(f, "; not counted, because they have no site: {}", unplaced.join(", ")),
        }
    }
}

/// Combines the processes' reports into one placement. If their cluster files disagree about a
/// member, that member's own file wins. This matches the elections, in which each proposer uses the
/// priority from its own file.
pub(crate) fn combine(cluster: &Cluster, reports: &BTreeMap<NodeId, HealthReport>) -> Placement {
    let in_files = |(node, _)| {
        let all = reports.get(&node).into_iter().chain(reports.values());
        let location =
            all.fold(Location::default(), |known, report| known.or(&report.placement.location(node)));
        let own_priority = reports.get(&node).map(|own| own.placement.location(node).priority);
        (node, Location::new(location.site, own_priority.unwrap_or(location.priority)))
    };

    cluster
        .nodes()
        .chain(cluster.observers())
        .map(in_files)
        .collect::<Placement>()
        .with(&merged_edits(reports))
}

fn merged_edits(reports: &BTreeMap<NodeId, HealthReport>) -> PlacementEdits {
    let mut edits = PlacementEdits::default();
    reports.values().for_each(|report| _ = edits.merge(&report.edits));
    edits
}

/// Sends `edits`, if there are any, to all members. Returns the reports of the members that answer.
async fn exchange(cluster: &ScopedCluster, edits: &PlacementEdits) -> BTreeMap<NodeId, HealthReport> {
    let ask = |(node, _)| async move {
        let mut connection = cluster.connect(node, STATUS_TIMEOUT).await.ok()?;
        if !edits.is_empty() {
            connection.push_control(&Control::Placement(edits.clone()));
        }
        Some((node, connection.health().await.ok()?))
    };
    let replies: FuturesUnordered<_> = cluster.nodes().map(ask).collect();
    collect_reports(replies, quorum(cluster)).await
}

fn quorum(cluster: &Cluster) -> usize {
    cluster.quorums.phase1().max(cluster.quorums.phase2())
}

/// Collects the reports. Once `needed` acceptors have reported that their edits are on disk, the
/// remaining members get only a short time, so that an unreachable site doesn't delay the result.
async fn collect_reports(
    mut replies: impl Stream<Item = Option<(NodeId, HealthReport)>> + Unpin,
    needed: usize,
) -> BTreeMap<NodeId, HealthReport> {
    let began = Instant::now();
    let mut reports = BTreeMap::new();
    while count_acceptors(&reports, |report| report.are_edits_durable) < needed {
        let Some(reply) = replies.next().await else { return reports };
        reports.extend(reply);
    }

    let deadline = Instant::now() + began.elapsed() + GRACE;
    while let Ok(Some(reply)) = timeout_at(deadline, replies.next()).await {
        reports.extend(reply);
    }
    reports
}

fn count_acceptors(reports: &BTreeMap<NodeId, HealthReport>, counts: fn(&HealthReport) -> bool) -> usize {
    reports.iter().filter(|(node, report)| matches!(node, NodeId::Acceptor(_)) && counts(report)).count()
}

/// The sites and priorities that the members of `cluster` report. Returns `None` if no member sends
/// a report.
pub async fn placement(cluster: &Cluster) -> Option<Placement> {
    let cluster = &ScopedCluster::of(cluster);
    let reports = exchange(cluster, &PlacementEdits::default()).await;
    (!reports.is_empty()).then(|| combine(cluster, &reports))
}

/// Gives `members` the site and the priority that are set in `location`, and returns the new
/// placement. If `location` has neither, the members go back to the values in their cluster files.
pub async fn place(
    cluster: &Cluster,
    members: &[NodeId],
    location: &Location,
) -> Result<Placement, PlaceError> {
    for &node in members {
        if cluster.address(node).is_none() {
            return Err(PlaceError::NoMember(node));
        } else if location.priority.is_some() && !matches!(node, NodeId::Proposer(_)) {
            return Err(PlaceError::NoProposer(node));
        }
    }

    let is_reset = *location == Location::default();
    edit_placement(cluster, |edits| {
        for &node in members {
            edits.set(node, if is_reset { Location::default() } else { location.or(&edits.location(node)) });
        }
    })
    .await
}

/// Applies `change` to the cluster's edits, and returns the new placement.
pub async fn edit_placement(
    cluster: &Cluster,
    change: impl FnOnce(&mut PlacementEdits),
) -> Result<Placement, PlaceError> {
    let cluster = &ScopedCluster::of(cluster);
    let needed = quorum(cluster);
    let before = exchange(cluster, &PlacementEdits::default()).await;
    let answered = count_acceptors(&before, |_| true);
    if answered < needed {
        return Err(PlaceError::NoQuorum(needed, answered));
    }

    let mut edits = merged_edits(&before);
    change(&mut edits);
    let after = exchange(cluster, &edits).await;
    match count_acceptors(&after, |report| report.are_edits_durable) {
        recorded if recorded < needed => Err(PlaceError::Unfinished(needed, recorded)),
        _ => Ok(combine(cluster, &after)),
    }
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use synod_protocol::{AcceptorId, ProposerId};

    use super::*;

    #[tokio::test]
    async fn a_member_that_never_answers_is_not_awaited_once_a_quorum_has() {
        let mut report = HealthReport::default();
        report.are_edits_durable = true;
        let nodes = [AcceptorId(1).into(), AcceptorId(2).into(), ProposerId(1).into()];
        let replies = stream::iter(nodes.map(|node| Some((node, report.clone())))).chain(stream::pending());
        let reports = tokio::time::timeout(60 * GRACE, collect_reports(replies, 2)).await.unwrap();
        assert_eq!(Vec::from_iter(reports.into_keys()), nodes);
    }
}
