//! The members and their addresses, and the state of member discovery.
//!
//! A process may have been down or partitioned during a reconfiguration. Then unknown nodes dial
//! it, or it reaches no quorum of the acceptors that it knew; an acceptor that was removed
//! meanwhile isn't dialed at all. Such a process asks every address that it knows for the roster.
//! One live process is enough. Unknown callers aren't asked, since they could name any members.
//! Upholds M10.
//!
//! A roster names a member's new address before the member is started there. So the member's former
//! addresses count too, until it has answered at the new one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use synod_protocol::{AcceptorId, Cluster, NodeId, Roster, Rosters};

/// Time between two rounds of discovery while this process is isolated.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum time between two rounds, however many callers claim to know a newer roster.
const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Membership {
    /// The cluster with the members known at the moment.
    cluster: Cluster,
    /// The rosters that the role knows.
    rosters: Rosters,
    /// Another roster whose members the role must reach.
    other: Option<Arc<Roster>>,
    /// The addresses that earlier rosters gave to members that haven't answered at their new one.
    former_addresses: BTreeMap<NodeId, Vec<String>>,
    /// Where an operator has said that a member is, until it answers at its roster's address.
    expected: BTreeMap<NodeId, String>,
    /// Where each member has answered last. The cluster file may know better than the roster.
    reached: BTreeMap<NodeId, String>,
    /// The number of the newest roster that each acceptor has reported as in force, among the
    /// rosters that leave out this acceptor.
    confirmed_removals: BTreeMap<AcceptorId, u64>,
    /// Whether this process has been a member since its start.
    was_member: bool,
    /// When a round of discovery was last due.
    last_round_at: Duration,
    /// Whether a refused caller has claimed a newer roster since then.
    is_suspected_stale: bool,
}

impl Membership {
    pub(super) fn new(file: &Cluster, now: Duration) -> Membership {
        Membership {
            cluster: file.clone(),
            rosters: Rosters::default(),
            other: None,
            former_addresses: BTreeMap::new(),
            expected: BTreeMap::new(),
            reached: BTreeMap::new(),
            confirmed_removals: BTreeMap::new(),
            was_member: false,
            last_round_at: now,
            is_suspected_stale: false,
        }
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) fn rosters(&self) -> &Rosters {
        &self.rosters
    }

    /// All rosters whose members the role must reach.
    pub(super) fn all(&self) -> impl Iterator<Item = &Arc<Roster>> {
        self.rosters.all().chain(&self.other)
    }

    #[inline]
    pub(super) fn differs(&self, rosters: &Rosters, other: Option<&Arc<Roster>>) -> bool {
        self.rosters != *rosters || self.other.as_ref() != other
    }

    /// Takes over the role's rosters, and the `cluster` with their members. Returns whether `own`
    /// has been removed.
    pub(super) fn update(
        &mut self,
        own: NodeId,
        cluster: Cluster,
        rosters: &Rosters,
        other: Option<&Arc<Roster>>,
    ) -> bool {
        for (node, address) in self.rosters.now.nodes() {
            if rosters.now.addresses.get(node) != Some(address) {
                self.former_addresses.entry(*node).or_default().push(address.clone());
                self.reached.remove(node);
            }
        }
        self.former_addresses.retain(|node, _| rosters.now.contains(*node));

        self.cluster = cluster;
        self.rosters = rosters.clone();
        self.other = other.cloned();
        self.was_member |= rosters.now.contains(own);
        self.was_member && !self.all().any(|roster| roster.contains(own))
    }

    /// Before a cluster is adopted: the nodes to dial are those of `reported` and those of `file`.
    pub(super) fn set_candidates(&mut self, file: &Cluster, reported: &Roster) {
        let mut union = reported.clone();
        for (node, address) in file.nodes() {
            union.addresses.entry(node).or_insert_with(|| address.into());
        }
        self.cluster = file.with_rosters(&Rosters::formed(union), None);
    }

    /// The addresses at which a listed node may be, the cluster file's first. Each may be wrong:
    /// the file's after a move, the roster's during a move or after all hosts got new addresses.
    pub(super) fn addresses(&self, file: &Cluster, node: NodeId) -> Vec<String> {
        let in_force = self.rosters.now.addresses.get(&node).map(String::as_str);
        let current = [file.address(node), self.cluster.address(node), in_force];
        let expected = self.expected.get(&node).map(String::as_str);
        let former = self.former_addresses.get(&node).into_iter().flatten().map(String::as_str);

        let mut addresses = Vec::new();
        for address in current.into_iter().flatten().chain(expected).chain(former) {
            if !addresses.iter().any(|known| known == address) {
                addresses.push(address.to_string());
            }
        }
        addresses
    }

    /// A member has answered at `address`. If that is the roster's, its move is over, and a process
    /// at a former address is a duplicate.
    pub(super) fn on_reached(&mut self, node: NodeId, address: &str) {
        self.reached.insert(node, address.into());
        if self.rosters.now.addresses.get(&node).is_some_and(|in_force| in_force == address) {
            self.former_addresses.remove(&node);
            self.expected.remove(&node);
        }
    }

    /// Adds an address of a member.
    pub(super) fn expect_at(&mut self, node: NodeId, address: &str) {
        if self.cluster.address(node).is_some() {
            self.expected.insert(node, address.into());
        }
    }

    /// Whether a member of the roster in force has answered last at this address.
    pub(super) fn has_reached(&self, address: &str) -> bool {
        self.reached.iter().any(|(node, at)| at == address && self.rosters.now.contains(*node))
    }

    /// `from` reports that `roster`, which leaves out this acceptor, is in force. Returns the
    /// acceptors of that roster that haven't reported it, or a later one, yet.
    pub(super) fn confirm_removal(&mut self, from: NodeId, roster: &Roster) -> Vec<AcceptorId> {
        if let NodeId::Acceptor(from) = from {
            let confirmed = self.confirmed_removals.entry(from).or_default();
            *confirmed = roster.number.max(*confirmed);
        }
        let is_unconfirmed = |id: &AcceptorId| self.confirmed_removals.get(id) < Some(&roster.number);
        roster.quorums.acceptors().filter(is_unconfirmed).collect()
    }

    /// A refused caller claims a newer roster, so the next round of discovery comes early.
    pub(super) fn suspect_stale(&mut self) {
        self.is_suspected_stale = true;
    }

    pub(super) fn discovery_due_at(&self) -> Duration {
        self.last_round_at + if self.is_suspected_stale { MIN_DISCOVERY_INTERVAL } else { DISCOVERY_INTERVAL }
    }

    /// Starts a round if one is due, and then returns whether the roster was suspected to be stale.
    pub(super) fn start_discovery_round(&mut self, now: Duration) -> Option<bool> {
        if now < self.discovery_due_at() {
            return None;
        }
        self.last_round_at = now;
        Some(std::mem::take(&mut self.is_suspected_stale))
    }
}
