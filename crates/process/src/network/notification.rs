//! What the network tells its role.

use synod_protocol::transport::handshake::SocketAddr;
use synod_protocol::transport::timeouts::Timeouts;
use synod_protocol::{ClientId, ClusterId, ClusterVersion, Halt, NodeId, Placement, Rosters};

/// Something that the role must learn of.
#[derive(Debug)]
pub(crate) enum Notification {
    /// This cluster was adopted.
    Cluster(ClusterId),
    /// The cluster version has risen.
    ClusterVersion(ClusterVersion),
    /// Another process has sent its rosters.
    Rosters(Rosters),
    /// The connection with a peer is up (`true`), or has ended.
    Link(NodeId, bool),
    /// A transfer to or from a peer has made progress (`true`), or has ended.
    Transfer(NodeId, bool),
    /// A client has connected from this address.
    Caller(ClientId, SocketAddr),
    /// Sites or priorities have changed.
    Placement(Placement),
    /// Round trips or syncs have changed.
    Timeouts(Timeouts),
    /// The process must end, for this reason.
    Halt(Halt),
}
