//! What a host observes for its role, besides messages, timers, connections and rosters.

use std::net::SocketAddr;

use crate::handover::Pace;
use crate::ids::{ClientId, ClusterId, NodeId};
use crate::membership::placement::Placement;
use crate::transport::timeouts::Timeouts;
use crate::version::ClusterVersion;

/// An observation of the host. A role ignores those that don't concern it.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// A quorum of acceptors has reported this cluster id. It comes once, before any connection.
    Cluster(ClusterId),
    /// The process has learned of this cluster version, which is higher than any before.
    ClusterVersion(ClusterVersion),
    /// A client has connected from this address.
    Client(ClientId, SocketAddr),
    /// A [transfer](crate::transport#transfers) has made progress, or has ended. While it is under
    /// way, the peer is alive, and replies are late but not lost.
    Transfer {
        /// The sender or the receiver.
        peer: NodeId,
        /// Whether it goes on.
        is_under_way: bool,
    },
    /// A connection to a daemon has just opened. Without this event, no connection allows
    /// [quiescence](crate::transport#quiescence), as in the model and the lessons.
    Quiescence {
        /// The daemon.
        peer: NodeId,
        /// Whether the connection allows it.
        is_allowed: bool,
    },
    /// The members' sites and priorities have changed.
    Placement(&'a Placement),
    /// Round trips have changed. Timers that are set from here on must use these timeouts.
    Timeouts(Timeouts),
    /// A [measured](super::TimerKind::Measured) timer is about to fire, and the process runs at
    /// this pace.
    Pace(Pace),
    /// Messages are about to be handled. The function returns the microseconds since 1970. This
    /// time is only recorded: no behaviour of a role may depend on it.
    Clock(&'a dyn Fn() -> u64),
    /// The process was asked to stop. It goes on while the role
    /// [delays that](super::RoleState::delays_stop).
    Stop,
}
