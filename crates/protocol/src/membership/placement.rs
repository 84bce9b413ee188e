//! Placement: the site of each member, and the priorities that determine which proposers are
//! preferred as leader.
//!
//! The cluster file gives the initial [`Placement`]. Operators override it with [`PlacementEdits`],
//! a map of last-writer-wins registers (Shapiro et al., 2011). Processes gossip these edits, and
//! keep them in their data directories. Safety doesn't depend on the placement, so it needs no
//! consensus and isn't part of a roster. It can therefore be changed even while there is no leader.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, ProposerId};
use crate::quorum::QuorumSystem;

/// The maximum length of a site's name, in bytes.
const MAX_SITE_BYTES: usize = 63;

/// The name of a site: a group of hosts that may fail together, such as a data centre.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct Site(String);

impl TryFrom<String> for Site {
    type Error = String;

    fn try_from(name: String) -> Result<Site, String> {
        let is_valid = (1..=MAX_SITE_BYTES).contains(&name.len())
            && name.trim() == name
            && !name.contains(char::is_control);
        if !is_valid {
            return Err(format!(
                "{name:?} can't name a site: use 1 to {MAX_SITE_BYTES} bytes, without control characters or \
                 spaces at the ends, such as \"east\""
            ));
        }
        Ok(Site(name))
    }
}

impl std::fmt::Display for Site {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(&self.0)
    }
}

/// The site and priority of one member, as set by the cluster file or by an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Location {
    /// The member's site.
    pub site: Option<Site>,
    /// A proposer's priority. A higher number is preferred as leader. `None` counts as 0.
    pub priority: Option<u32>,
}

impl Location {
    /// A location with this site and priority.
    pub fn new(site: Option<Site>, priority: Option<u32>) -> Location {
        Location { site, priority }
    }

    /// This location, with its missing values taken from `fallback`.
    #[must_use]
    pub fn or(&self, fallback: &Location) -> Location {
        Location::new(self.site.clone().or(fallback.site.clone()), self.priority.or(fallback.priority))
    }
}

/// The members' sites and priorities.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Placement(BTreeMap<NodeId, Location>);

impl FromIterator<(NodeId, Location)> for Placement {
    fn from_iter<I: IntoIterator<Item = (NodeId, Location)>>(locations: I) -> Placement {
        Placement(locations.into_iter().filter(|(_, location)| *location != Location::default()).collect())
    }
}

impl Placement {
    /// The location of `node`, which is empty if none was configured.
    pub fn location(&self, node: NodeId) -> Location {
        self.0.get(&node).cloned().unwrap_or_default()
    }

    /// The site of `node`.
    pub fn site(&self, node: NodeId) -> Option<&Site> {
        self.0.get(&node)?.site.as_ref()
    }

    /// The priority of `proposer`.
    pub fn priority(&self, proposer: ProposerId) -> u32 {
        self.0.get(&proposer.into()).and_then(|location| location.priority).unwrap_or(0)
    }

    /// This placement, overridden by `edits`.
    #[must_use]
    pub fn with(&self, edits: &PlacementEdits) -> Placement {
        let edited = edits.members.iter().map(|(node, (_, edit))| (*node, edit.or(&self.location(*node))));
        self.0.clone().into_iter().chain(edited).collect()
    }

    /// Checks, for each site of `members`, whether the cluster would survive the loss of that site.
    /// The result for a site is `None` if the cluster could still elect a leader and serve.
    /// Otherwise it is the reason why the cluster couldn't.
    ///
    /// Only `usable` members count as survivors. Members without a site don't count, because they
    /// may be at the lost site.
    pub fn site_losses(
        &self,
        members: impl IntoIterator<Item = NodeId>,
        quorums: &QuorumSystem,
        usable: impl Fn(NodeId) -> bool,
    ) -> BTreeMap<Site, Option<String>> {
        let placed: Vec<_> = members.into_iter().filter_map(|node| Some((node, self.site(node)?))).collect();
        let needed = quorums.phase1().max(quorums.phase2());

        let obstacle = |lost: &Site| {
            let count_survivors = |is_of_role: fn(&NodeId) -> bool| {
                placed
                    .iter()
                    .filter(|(node, site)| *site != lost && is_of_role(node) && usable(*node))
                    .count()
            };
            let acceptors = count_survivors(|node| matches!(node, NodeId::Acceptor(_)));
            if acceptors < needed {
                Some(format!("it leaves {acceptors} of the {needed} acceptors needed"))
            } else if count_survivors(|node| matches!(node, NodeId::Proposer(_))) == 0 {
                Some("it leaves no proposer".into())
            } else if count_survivors(|node| matches!(node, NodeId::Learner(_))) == 0 {
                Some("it leaves no learner".into())
            } else {
                None
            }
        };

        let sites: BTreeSet<&Site> = placed.iter().map(|(_, site)| *site).collect();
        sites.into_iter().map(|site| (site.clone(), obstacle(site))).collect()
    }
}

/// The changes that operators have made to the placement of a running cluster. Each entry has its
/// own *revision*, which counts its edits and is unrelated to the store's revision. In a merge, the
/// entry with the higher revision wins.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PlacementEdits {
    /// The revision and the location of each edited member.
    members: BTreeMap<NodeId, (u64, Location)>,
    /// The revision of this entry, and the member ID of the gateway that the latest `MoveLeader`
    /// request of the etcd API chose as the leader.
    gateway: (u64, Option<u64>),
}

impl PlacementEdits {
    /// Whether no operator has changed anything.
    pub fn is_empty(&self) -> bool {
        *self == PlacementEdits::default()
    }

    /// The members whose locations override the cluster file, with those locations.
    pub fn overrides(&self) -> impl Iterator<Item = (NodeId, &Location)> {
        let all = self.members.iter().map(|(node, (_, location))| (*node, location));
        all.filter(|(_, location)| **location != Location::default())
    }

    /// The values that override the cluster file for `node`.
    pub fn location(&self, node: NodeId) -> Location {
        self.members.get(&node).map(|(_, location)| location.clone()).unwrap_or_default()
    }

    /// Overrides the cluster file for `node`. Where `location` has no value, the file's value
    /// applies.
    pub fn set(&mut self, node: NodeId, location: Location) {
        let (revision, old) = self.members.entry(node).or_default();
        (*revision, *old) = (revision.saturating_add(1), location);
    }

    /// The member ID of the gateway that the etcd API should report as the leader, for as long as
    /// that gateway is running.
    pub fn leading_gateway(&self) -> Option<u64> {
        self.gateway.1
    }

    /// Sets [`PlacementEdits::leading_gateway`].
    pub fn set_leading_gateway(&mut self, member_id: u64) {
        self.gateway = (self.gateway.0.saturating_add(1), Some(member_id));
    }

    /// Adopts the entries of `other` that are newer. Returns whether there were any.
    pub fn merge(&mut self, other: &PlacementEdits) -> bool {
        let mut has_changed = other.gateway > self.gateway;
        self.gateway = self.gateway.max(other.gateway);
        for (node, edit) in &other.members {
            if self.members.get(node) < Some(edit) {
                self.members.insert(*node, edit.clone());
                has_changed = true;
            }
        }
        has_changed
    }

    /// The contents of the file that stores these edits: their encoding, followed by its checksum.
    pub fn to_file(&self) -> Vec<u8> {
        let encoded = crate::codec::encode_opaque(self);
        [&encoded[..], &crate::codec::checksum_of(&[&encoded]).to_le_bytes()].concat()
    }

    /// Decodes the output of [`PlacementEdits::to_file`]. Returns `None` if it is corrupt.
    pub fn from_file(content: &[u8]) -> Option<PlacementEdits> {
        let (encoded, checksum) = content.split_last_chunk()?;
        let is_intact = crate::codec::checksum_of(&[encoded]) == u64::from_le_bytes(*checksum);
        is_intact.then(|| crate::codec::decode(encoded)).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cluster;

    /// Acceptors, proposers and learners at these sites; an empty name is no site.
    fn file(sites: [&[&str]; 3]) -> String {
        let mut text = "name = \"x\"\n".to_string();
        for (table, sites) in ["acceptors", "proposers", "learners"].into_iter().zip(sites) {
            for (id, site) in (1..).zip(sites) {
                text += &format!("[[{table}]]\nid = {id}\naddress = \"{table}:{id}\"\n");
                text += &if site.is_empty() { String::new() } else { format!("site = \"{site}\"\n") };
            }
        }
        text
    }

    fn expendable(sites: [&[&str]; 3], down: &str) -> Vec<String> {
        let text = file(sites);
        let cluster = Cluster::parse(&text, &[]).unwrap();
        let members = cluster.nodes().map(|(node, _)| node);
        let losses =
            cluster.settings.placement.site_losses(members, &cluster.quorums, |it| it.to_string() != down);
        losses.into_iter().filter(|(_, why)| why.is_none()).map(|(site, _)| site.0).collect()
    }

    #[test]
    fn a_site_may_be_lost_if_a_quorum_a_proposer_and_a_learner_are_elsewhere() {
        let (five, two): (&[&str], &[&str]) = (&["e", "e", "w", "w", "x"], &["e", "w"]);
        assert_eq!(expendable([five, two, two], ""), ["e", "w", "x"]);
        assert_eq!(expendable([five, two, two], "a1"), ["e", "x"]);
        assert_eq!(expendable([five, two, two], "a5"), ["x"]);
        assert_eq!(expendable([five, two, two], "p2"), ["w", "x"]);
        assert_eq!(expendable([five, two, &["w"]], ""), ["e", "x"]);
        assert_eq!(expendable([&["e", "e", "w"], two, two], ""), ["w"]);
        assert_eq!(expendable([&["e", "w", ""], two, two], ""), [""; 0], "a3 may be at either site");
    }

    #[test]
    fn mistakes_in_the_cluster_file_are_named() {
        let text = file([&["e"], &["e"], &["e"]]);
        for (from, to, named) in [
            ("site = \"e\"", "site = \"\"", "can't name a site"),
            ("site = \"e\"", "site = \"a\\nb\"", "can't name a site"),
            ("site = \"e\"", "priority = 1", "only proposers"),
            ("\"proposers:1\"", "\"proposers:1\"\npriority = -1", "priority"),
        ] {
            let error = Cluster::parse(&text.replacen(from, to, 1), &[]).unwrap_err().to_string();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn edits_override_the_file_converge_in_any_order_and_survive_in_a_file() {
        let (p1, site) = (ProposerId(1), |name: &str| Some(Site(name.into())));
        let file = Placement::from_iter([(p1.into(), Location::new(site("e"), Some(1)))]);
        let (mut one, mut other) = (PlacementEdits::default(), PlacementEdits::default());
        one.set(p1.into(), Location::new(None, Some(7)));
        other.set(p1.into(), Location::new(None, Some(5)));
        other.set_leading_gateway(9);
        assert!(one.merge(&other) && other.merge(&one) && !one.merge(&other));
        assert_eq!((&one, file.with(&one).location(p1.into())), (&other, Location::new(site("e"), Some(7))));
        other.set(p1.into(), Location::default());
        assert!(one.merge(&other));
        assert_eq!(file.with(&one), file);
        let mut content = one.to_file();
        assert_eq!(PlacementEdits::from_file(&content), Some(one));
        content[9] ^= 1;
        assert_eq!((PlacementEdits::from_file(&content), PlacementEdits::from_file(b"")), (None, None));
    }
}
