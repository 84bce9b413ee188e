//! Tracks this process's outbound handshakes. Each handshake sends one frame, the *greeting*, to
//! one address, and waits a limited time for one reply.
//!
//! The usual greeting is a *hello*, which identifies this process and has a random *dial number*.
//! Without TLS, the peer verifies a hello with a *callback*: it dials back, and asks whether this
//! process really sent that number. So the latest dial numbers are remembered.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use synod_protocol::transport::handshake::{Greeting, SocketAddr};
use synod_protocol::{DiskPositions, NodeId};

use crate::host::ConnectionId;

/// The timeout of a hello is never shortened to less than this.
pub(super) const HEAD_START: Duration = Duration::from_millis(250);
/// The round trips that a handshake takes. The hello needs two: one to connect, and one for the
/// exchange. Without TLS, the peer dials back to verify the sender's ID (a *callback*), which needs
/// two more.
pub(super) const HELLO_ROUND_TRIPS: u32 = 4;

/// The number of dial attempts that are remembered. A process makes fewer attempts than this within
/// any timeout, so none is forgotten too early.
const MAX_RECENT_DIALS: usize = 1_024;
/// After this process has learned that another process uses its ID, it reports that duplicate in
/// its hellos for this long.
const DUPLICATE_REPORT_TIME: Duration = Duration::from_secs(10);

/// The reply to a greeting, or the reason why there is none.
pub(super) type Reply = Result<Greeting, String>;

/// What a handshake is for.
#[derive(Debug, PartialEq)]
pub(super) enum Purpose {
    /// To open a connection for messages. Holds the disk positions that were known before the
    /// handshake started, against which an acceptor's reply is checked for a rollback.
    Link(DiskPositions),
    /// To order an acceptor to stop.
    Stop,
    /// To find out whether a duplicate of this process runs at the address that the roster has for
    /// this process's ID.
    SelfCheck,
    /// To fetch the roster.
    Members,
    /// To ask the node whether these inbound connections really come from it.
    Callback(Vec<ConnectionId>),
}

/// The target and the purpose of a handshake.
#[derive(Debug)]
pub(super) struct Handshake {
    pub(super) to: NodeId,
    pub(super) address: String,
    pub(super) purpose: Purpose,
}

#[derive(Debug)]
struct Pending {
    handshake: Handshake,
    started_at: Duration,
    timeout: Duration,
}

#[derive(Debug, Default)]
pub(super) struct Handshakes {
    pending: BTreeMap<ConnectionId, Pending>,
    /// A counter that increases with each handshake and each dial number.
    count: u64,
    /// Makes the dial numbers unpredictable.
    secret: u128,
    /// The number and the target of the latest dial attempts.
    recent_dials: VecDeque<(u64, NodeId)>,
    /// The latest dial by a duplicate of this process: its source address, and when this process
    /// learned of it.
    duplicate: Option<(SocketAddr, Duration)>,
}

impl Handshakes {
    pub(super) fn new(secret: u128) -> Handshakes {
        Handshakes { secret, ..Handshakes::default() }
    }

    pub(super) fn get(&self, connection: ConnectionId) -> Option<&Handshake> {
        self.pending.get(&connection).map(|pending| &pending.handshake)
    }

    /// Registers a handshake, and returns the id of its connection.
    pub(super) fn start(&mut self, handshake: Handshake, now: Duration, timeout: Duration) -> ConnectionId {
        self.count += 1;
        let connection = ConnectionId::outbound(self.count);
        self.pending.insert(connection, Pending { handshake, started_at: now, timeout });
        connection
    }

    /// Removes the pending handshake on `connection`, if any, and returns it with its start time.
    pub(super) fn finish(&mut self, connection: ConnectionId) -> Option<(Handshake, Duration)> {
        self.pending.remove(&connection).map(|pending| (pending.handshake, pending.started_at))
    }

    /// The connection, the start time and the timeout of each pending handshake.
    pub(super) fn timeouts(&self) -> Vec<(ConnectionId, Duration, Duration)> {
        self.pending
            .iter()
            .map(|(connection, pending)| (*connection, pending.started_at, pending.timeout))
            .collect()
    }

    /// The connection on which a hello or a stop order to `peer` is pending.
    pub(super) fn dial_to(&self, peer: NodeId) -> Option<ConnectionId> {
        self.pending.iter().find_map(|(connection, Pending { handshake, .. })| {
            let is_dial = matches!(handshake.purpose, Purpose::Link(_) | Purpose::Stop);
            (is_dial && handshake.to == peer).then_some(*connection)
        })
    }

    /// The nodes that haven't answered a hello that started before `moment`.
    pub(super) fn hellos_before(&self, moment: Duration) -> impl Iterator<Item = NodeId> {
        let earlier = self.pending.values().filter(move |pending| pending.started_at < moment);
        earlier.filter(|it| matches!(it.handshake.purpose, Purpose::Link(_))).map(|it| it.handshake.to)
    }

    /// Whether a request for the roster of `to` is pending at `address`. Requests that started
    /// before `since` are ignored.
    pub(super) fn is_fetching_members(&self, to: NodeId, address: &str, since: Duration) -> bool {
        self.pending.values().filter(|it| it.started_at >= since).any(|Pending { handshake, .. }| {
            handshake.to == to && handshake.purpose == Purpose::Members && handshake.address == address
        })
    }

    /// Lowers the timeout of the pending hello to `to`.
    pub(super) fn shorten_hello(&mut self, to: NodeId, timeout: Duration) {
        let hello = self.pending.values_mut().find(|pending| {
            let Handshake { to: target, purpose, .. } = &pending.handshake;
            *target == to && matches!(purpose, Purpose::Link(_)) && timeout < pending.timeout
        });
        if let Some(pending) = hello {
            pending.timeout = timeout;
        }
    }

    /// Returns the dial number for a new attempt to dial `to`, and remembers it for the callback.
    pub(super) fn new_dial_number(&mut self, to: NodeId) -> u64 {
        self.count += 1;
        // Don't use the generator `Random`: a peer that sees one of its numbers could compute the
        // next one.
        let number = BuildHasherDefault::<DefaultHasher>::new().hash_one((self.secret, self.count));
        self.recent_dials.push_back((number, to));
        if self.recent_dials.len() > MAX_RECENT_DIALS {
            self.recent_dials.pop_front();
        }
        number
    }

    /// Whether this process has recently dialed `to` with this number.
    pub(super) fn has_dialed(&self, number: u64, to: NodeId) -> bool {
        self.recent_dials.iter().rev().any(|own| *own == (number, to))
    }

    pub(super) fn record_duplicate(&mut self, now: Duration, address: SocketAddr) {
        self.duplicate = Some((address, now));
    }

    /// The address from which another process has recently dialed with this process's id.
    pub(super) fn duplicate(&self, now: Duration) -> Option<SocketAddr> {
        self.duplicate.filter(|(_, at)| now < *at + DUPLICATE_REPORT_TIME).map(|(address, _)| address)
    }
}

/// Describes why a handshake didn't get the expected reply.
pub(super) fn failure_reason(reply: Reply) -> String {
    match reply {
        Err(why) => why,
        Ok(Greeting::Refused(refused)) => refused.to_string(),
        Ok(_) => "the other side sent an unexpected handshake message".into(),
    }
}
