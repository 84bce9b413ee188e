//! Decides when a process stops, after it has found its cluster's successor (rule S13).
//!
//! Another cluster is a successor only at the address of a current member. But a process that has
//! just started may have an outdated roster, and a test restore may run on a host that was retired
//! since. So the process first gives the other members time to correct its roster. It stops at once
//! if a quorum has confirmed the roster, because only then could it serve a client.

use std::time::Duration;

use synod_protocol::transport::handshake::Members;
use synod_protocol::{ClusterId, Halt, HaltCause, NodeId, Roster};

/// How long a process waits for a newer roster. That is two rounds of member discovery.
const GRACE: Duration = Duration::from_secs(2);
/// The time between two checks, which is far too short for an election.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster that may have replaced this process's cluster.
#[derive(Debug)]
pub(super) struct Successor {
    /// The member for which it has answered, and where.
    node: NodeId,
    address: String,
    members: Members,
    found_at: Duration,
}

impl Successor {
    pub(super) fn new(now: Duration, node: NodeId, address: String, members: Members) -> Successor {
        Successor { node, address, members, found_at: now }
    }

    /// The address at which it answers.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// The reason to stop for a process of the cluster `own`, if that has a member at the address.
    pub(super) fn halt(&self, own: ClusterId, roster: &Roster) -> Option<Halt> {
        // The cluster file may spell the address differently from the roster.
        let mut spellings = roster.addresses.get(&self.node).into_iter().chain([&self.address]);
        if spellings.any(|address| roster.arrived_after_restore(address, &self.members.rosters.now)) {
            return None;
        }
        self.members.supersedes(own, roster).map(|fact| HaltCause::Displaced.because(fact))
    }

    /// Whether it is time to stop.
    pub(super) fn is_due(&self, now: Duration, is_roster_confirmed: bool) -> bool {
        is_roster_confirmed || now >= self.found_at + GRACE
    }
}
