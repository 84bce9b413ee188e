//! Decides when a process stops, after it has found its cluster's successor (rule S13).
//!
//! Another cluster is a successor only at the address of a current member. But a process that has
//! just started may have an outdated roster, and a test restore may run on a host that was retired
//! since. So the process first gives the other members time to correct its roster. It stops at once
//! if a quorum has confirmed the roster, because only then could it serve a client.

use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::transport::handshake::Members;

/// How long a process waits for a newer roster. That is two rounds of member discovery.
const GRACE: Duration = Duration::from_secs(2);
/// The time between two checks, which is far too short for an election.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster that has replaced this process's cluster, provided that the roster is current.
#[derive(Debug)]
pub(super) struct Successor {
    /// The member for which it has answered, and where.
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) members: Members,
    found_at: Duration,
}

impl Successor {
    pub(super) fn new(now: Duration, node: NodeId, address: String, members: Members) -> Successor {
        Successor { node, address, members, found_at: now }
    }

    /// Whether it is time to stop.
    pub(super) fn is_due(&self, now: Duration, is_roster_confirmed: bool) -> bool {
        is_roster_confirmed || now >= self.found_at + GRACE
    }
}
