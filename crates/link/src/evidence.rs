//! The credentials that an inbound peer presented in its handshake. In etcd mode, a certificate
//! alone may not show whether the peer is a member, so the server decides that from all of this
//! evidence.

use std::net::IpAddr;
use std::sync::Weak;

use rustix::net::Shutdown;
use synod_protocol::NodeId;
use synod_protocol::member_key::MemberKey;

use crate::socket::WriteHalf;

/// The credentials that an inbound peer presented, and a weak handle on its connection. The handle
/// doesn't keep the connection open, and can close it from any thread.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The local IP address that the peer connected to. `None` if the peer is in this process.
    pub dialed: Option<IpAddr>,
    /// The secret that the peer sent to prove that it can read a member's data directory.
    pub key: Option<MemberKey>,
    /// The members whose hosts appear in the peer's certificate, if that is a certificate that an
    /// operator made for etcd. Empty if the certificate wasn't required to name a member's host.
    pub named: Vec<NodeId>,
    pub(crate) socket: Weak<WriteHalf>,
}

impl Evidence {
    /// Whether the connection still exists.
    pub fn is_connected(&self) -> bool {
        self.socket.strong_count() > 0
    }

    /// Closes the connection.
    pub fn disconnect(&self) {
        if let Some(socket) = self.socket.upgrade() {
            // The peer may have just closed the connection itself.
            let _ = socket.shut_down(Shutdown::Both);
        }
    }
}
