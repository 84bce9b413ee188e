//! Decides when a process stops, after it has found its cluster's successor (rule S13).
//!
//! Another cluster is a successor only at the address of a current member. But a process that has
//! just started may have an outdated roster, and a test restore may run on a host that was retired
//! since. So the process first gives the other members time to correct its roster. It stops at once
//! if a quorum has confirmed the roster, because only then could it serve a client.

use std::time::Duration;

use synod_protocol::{Halt, HaltCause};

/// How long a process waits for a newer roster. That is two rounds of member discovery.
const GRACE: Duration = Duration::from_secs(2);
/// The time between two checks, which is far too short for an election.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A cluster that has replaced this process's cluster, provided that the roster is current.
#[derive(Debug)]
pub(super) struct Successor {
    address: String,
    /// The message with which the process stops.
    fact: String,
    found_at: Duration,
}

impl Successor {
    pub(super) fn new(now: Duration, address: String, fact: String) -> Successor {
        Successor { address, fact, found_at: now }
    }

    /// The address at which it answers.
    pub(super) fn address(&self) -> &str {
        &self.address
    }

    /// The reason to stop, once it is time.
    pub(super) fn halt(&self, now: Duration, is_roster_confirmed: bool) -> Option<Halt> {
        let is_due = is_roster_confirmed || now >= self.found_at + GRACE;
        is_due.then(|| HaltCause::Displaced.because(self.fact.clone()))
    }
}
