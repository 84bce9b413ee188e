//! Tracks the members and their addresses, and the state of member discovery.
//!
//! A process may miss a reconfiguration while it is down or partitioned. It suspects that in any of
//! these cases:
//!
//! - Unknown nodes dial it.
//! - It reaches no quorum of the acceptors that it knew.
//! - It is an acceptor, and no member dials it any more.
//!
//! It then runs a round of *discovery*: it asks every address that it knows for the roster. A reply
//! from one live process is enough. The unknown nodes that dialed it aren't asked, because they
//! could name any members. Discovery is also how a removed process learns of its removal, and
//! stops.
//!
//! When a member moves, the roster lists its new address before the member is started there. So its
//! former addresses stay valid until it has answered at the new address.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use synod_protocol::{AcceptorId, Cluster, NodeId, Roster, Rosters};

/// The time between two rounds of discovery, unless a newer roster is suspected.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two rounds, however many inbound peers claim to know a newer roster.
const MIN_DISCOVERY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(super) struct Membership {
    /// The cluster file, updated with the currently known members.
    cluster: Cluster,
    /// The rosters that the role knows.
    rosters: Rosters,
    /// A further roster whose members the role must reach, because they are about to join or have
    /// just left.
    other: Option<Arc<Roster>>,
    /// The addresses from earlier rosters, for members that haven't answered at their new address
    /// yet.
    former_addresses: BTreeMap<NodeId, Vec<String>>,
    /// For each member, the address at which an operator has said that it runs. The entry is kept
    /// until the member answers at its address in the roster.
    expected: BTreeMap<NodeId, String>,
    /// The address at which each member last answered. That may be the cluster file's address
    /// instead of the roster's.
    reached: BTreeMap<NodeId, String>,
    /// Used when this acceptor is being removed. Another acceptor confirms the removal by reporting
    /// that a roster without this acceptor is in effect. This map has the highest such roster
    /// number from each acceptor.
    confirmed_removals: BTreeMap<AcceptorId, u64>,
    /// Whether this process has been a member since its start.
    was_member: bool,
    /// When a round of discovery was last due.
    last_round_at: Duration,
    /// Whether this process has had reason to suspect a newer roster since the last round.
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

    /// Stores the role's rosters, and `cluster`, which is the cluster file updated with their
    /// members. Returns whether this process (`own`) has been removed.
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

    /// Sets the nodes to dial while this process isn't yet sure which cluster it belongs to. These
    /// are the nodes in the `reported` roster, and those in `file`.
    pub(super) fn set_candidates(&mut self, file: &Cluster, reported: &Roster) {
        let mut union = reported.clone();
        for (node, address) in file.nodes() {
            union.addresses.entry(node).or_insert_with(|| address.into());
        }
        self.cluster = file.with_rosters(&Rosters::formed(union), None);
    }

    /// All addresses at which `node` may be, starting with the one in the cluster file. Any of them
    /// may be wrong. The file's address is wrong after the node has moved. The roster's address is
    /// wrong during a move, or after all hosts got new addresses.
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

    /// Records that a member has answered at `address`. If that is its address in the roster, any
    /// move is complete. Its former addresses are then forgotten, because a process that still runs
    /// there is a duplicate.
    pub(super) fn on_reached(&mut self, node: NodeId, address: &str) {
        self.reached.insert(node, address.into());
        if self.rosters.now.addresses.get(&node).is_some_and(|in_force| in_force == address) {
            self.former_addresses.remove(&node);
            self.expected.remove(&node);
        }
    }

    /// Adds an address at which an operator expects a member to be.
    pub(super) fn expect_at(&mut self, node: NodeId, address: &str) {
        if self.cluster.address(node).is_some() {
            self.expected.insert(node, address.into());
        }
    }

    /// Whether a member of the current roster last answered at this address.
    pub(super) fn has_reached(&self, address: &str) -> bool {
        self.reached.iter().any(|(node, at)| at == address && self.rosters.now.contains(*node))
    }

    /// Records that `from` has confirmed this acceptor's removal: it reports that `roster`, which
    /// leaves out this acceptor, is in effect. Returns the acceptors of `roster` whose confirmation
    /// is still missing. A confirmation of a later roster counts too.
    pub(super) fn confirm_removal(&mut self, from: NodeId, roster: &Roster) -> Vec<AcceptorId> {
        if let NodeId::Acceptor(from) = from {
            let confirmed = self.confirmed_removals.entry(from).or_default();
            *confirmed = roster.number.max(*confirmed);
        }
        let is_unconfirmed = |id: &AcceptorId| self.confirmed_removals.get(id) < Some(&roster.number);
        roster.quorums.acceptors().filter(is_unconfirmed).collect()
    }

    /// Makes the next round of discovery come early, for example because a refused peer claims a
    /// newer roster.
    pub(super) fn suspect_stale(&mut self) {
        self.is_suspected_stale = true;
    }

    pub(super) fn discovery_due_at(&self) -> Duration {
        self.last_round_at + if self.is_suspected_stale { MIN_DISCOVERY_INTERVAL } else { DISCOVERY_INTERVAL }
    }

    /// Starts a round of discovery if one is due. Returns `None` if none is due, and otherwise
    /// whether `suspect_stale` was called since the last round.
    pub(super) fn start_discovery_round(&mut self, now: Duration) -> Option<bool> {
        if now < self.discovery_due_at() {
            return None;
        }
        self.last_round_at = now;
        Some(std::mem::take(&mut self.is_suspected_stale))
    }
}
