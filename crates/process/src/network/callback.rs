//! Authentication by callback, for clusters without TLS (like XMPP's server dialback). A *caller*
//! is a process that has dialed this one. If a caller claims to be a member, this process makes a
//! *callback*: it dials each known address of that member, and asks whether the member made this
//! dial attempt. A random number in the caller's hello (its first frame) identifies the attempt.
//!
//! This is needed because without TLS, any caller can claim any ID. Messages from proposers and
//! learners change votes and truncate the log, so they must count only if they come from a process
//! at the member's address.
//!
//! Callbacks are rate-limited, so a flood of impostors can't cause a flood of callbacks. One
//! callback verifies up to `MAX_CALLBACK_DIALS` callers with the same ID, so the real member
//! doesn't wait for a separate callback for each impostor.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::transport::handshake::{DialAttempt, Hello, MAX_CALLBACK_DIALS, SocketAddr, StopOrder};

use crate::host::ConnectionId;

/// Minimum time from the reply to one callback until the next one to the same address.
const CALLBACK_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of callers that wait for a callback. Beyond that, the oldest caller's
/// connection is closed.
const MAX_WAITING: usize = 1_024;

/// An inbound connection that has sent its hello.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) connection: ConnectionId,
    pub(super) address: SocketAddr,
    pub(super) hello: Hello,
    /// Set if the caller has connected only to order this acceptor to stop, because its disk was
    /// rolled back.
    pub(super) stop: Option<StopOrder>,
}

#[derive(Debug)]
struct Waiting {
    caller: Caller,
    /// When the caller times out.
    deadline: Duration,
    /// The member's addresses whose callback hasn't ended yet. Any of them may still confirm the
    /// attempt.
    addresses: Vec<String>,
    /// Whether a process has denied making the attempt.
    is_denied: bool,
}

/// A callback that is due.
pub(super) struct DueCallback {
    pub(super) to: NodeId,
    pub(super) address: String,
    /// The inbound connections to verify, and their attempts in the same order.
    pub(super) connections: Vec<ConnectionId>,
    pub(super) attempts: Vec<DialAttempt>,
}

/// The outcome of all callbacks for one caller.
pub(super) enum Verification {
    /// The member made the attempt.
    Confirmed,
    /// No address confirmed the attempt, and at least one address denied it.
    Denied,
    /// No address replied.
    Unreachable,
}

#[derive(Debug, Default)]
pub(super) struct Callbacks {
    /// The waiting callers. They are ordered by age, because the host numbers inbound connections
    /// in ascending order.
    waiting: BTreeMap<ConnectionId, Waiting>,
    /// When each node may next be called back at each address. `Duration::MAX` while a callback to
    /// that address is pending.
    next_at: BTreeMap<(NodeId, String), Duration>,
}

impl Callbacks {
    /// Queues a caller until the callbacks to `addresses` have confirmed or denied its ID. Returns
    /// when the process must next wake up.
    pub(super) fn enqueue(
        &mut self,
        now: Duration,
        caller: Caller,
        addresses: Vec<String>,
        deadline: Duration,
    ) -> Duration {
        let mut wake_at = Duration::MAX;
        for address in &addresses {
            let next_at = *self.next_at.entry((caller.hello.from, address.clone())).or_insert(now);
            wake_at = wake_at.min(next_at).min(deadline);
        }
        self.waiting.insert(caller.connection, Waiting { caller, deadline, addresses, is_denied: false });
        wake_at
    }

    /// Removes a caller. Returns whether it was waiting.
    pub(super) fn remove(&mut self, connection: ConnectionId) -> bool {
        self.waiting.remove(&connection).is_some()
    }

    /// Removes the oldest caller if too many wait.
    pub(super) fn pop_excess(&mut self) -> Option<ConnectionId> {
        if self.waiting.len() <= MAX_WAITING {
            return None;
        }
        self.waiting.pop_first().map(|(oldest, _)| oldest)
    }

    /// Removes the oldest caller if it has timed out.
    pub(super) fn pop_expired(&mut self, now: Duration) -> Option<ConnectionId> {
        self.waiting
            .first_entry()
            .filter(|oldest| oldest.get().deadline <= now)
            .map(|oldest| oldest.remove_entry().0)
    }

    /// Returns a callback for each address that has waiting callers and whose rate limit allows
    /// one. Marks those callbacks as pending.
    pub(super) fn take_due(&mut self, now: Duration) -> Vec<DueCallback> {
        let mut due = Vec::new();
        self.next_at.retain(|(to, address), next_at| {
            if now < *next_at {
                return true;
            }

            let waits = |one: &&Waiting| one.caller.hello.from == *to && one.addresses.contains(address);
            let attempt = |Waiting { caller, .. }: &Waiting| {
                (caller.connection, DialAttempt { number: caller.hello.call, address: caller.address })
            };
            let (connections, attempts): (Vec<_>, _) =
                self.waiting.values().filter(waits).take(MAX_CALLBACK_DIALS).map(attempt).unzip();
            if connections.is_empty() {
                return false;
            }

            due.push(DueCallback { to: *to, address: address.clone(), connections, attempts });
            *next_at = Duration::MAX;
            true
        });
        due
    }

    /// When [`Callbacks::take_due`] must run next.
    pub(super) fn due_at(&self) -> Duration {
        self.next_at.values().min().copied().unwrap_or(Duration::MAX)
    }

    /// Applies the reply from `address` to one caller. `confirmed` lists the attempts that the
    /// member made, or is `None` if it didn't reply. Returns the caller and the outcome once its
    /// verification has ended.
    pub(super) fn verify(
        &mut self,
        connection: ConnectionId,
        address: &str,
        confirmed: Option<&[u64]>,
    ) -> Option<(Caller, Verification)> {
        let mut one = self.waiting.remove(&connection)?;
        one.addresses.retain(|other| other != address);
        // Any reply sets this flag. The flag is read only if no address has confirmed the attempt,
        // and in that case every reply was a denial.
        one.is_denied |= confirmed.is_some();

        if confirmed.is_some_and(|confirmed| confirmed.contains(&one.caller.hello.call)) {
            Some((one.caller, Verification::Confirmed))
        } else if !one.addresses.is_empty() {
            self.waiting.insert(connection, one);
            None
        } else if one.is_denied {
            Some((one.caller, Verification::Denied))
        } else {
            Some((one.caller, Verification::Unreachable))
        }
    }

    /// Records that a callback has ended. Returns when the next callback to that address may start.
    pub(super) fn finish(&mut self, now: Duration, to: NodeId, address: String) -> Duration {
        self.next_at.insert((to, address), now + CALLBACK_INTERVAL);
        now + CALLBACK_INTERVAL
    }
}
