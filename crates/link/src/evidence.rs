//! What a caller has shown in its handshake, for a server that decides by more than certificates.

use std::net::IpAddr;
use std::sync::Weak;

use rustix::net::Shutdown;
use synod_protocol::NodeId;
use synod_protocol::member_key::MemberKey;

use crate::socket::WriteHalf;

/// It doesn't keep the connection open, and can end it from any thread.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The address that the caller has dialed. Absent if it is in this very process.
    pub dialed: Option<IpAddr>,
    /// The key after its hello.
    pub key: Option<MemberKey>,
    /// The members whose hosts its external certificate names, if it had to name any.
    pub named: Vec<NodeId>,
    pub(crate) socket: Weak<WriteHalf>,
}

impl Evidence {
    /// Whether the connection still exists.
    pub fn is_connected(&self) -> bool {
        self.socket.strong_count() > 0
    }

    /// Ends the connection.
    pub fn disconnect(&self) {
        if let Some(socket) = self.socket.upgrade() {
            // The caller may have ended it just now.
            let _ = socket.shut_down(Shutdown::Both);
        }
    }
}
