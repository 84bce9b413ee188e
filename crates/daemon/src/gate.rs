//! A server's own say in who may use its roles' ports, after TLS and before a role's admission.

use std::net::IpAddr;

use futures::future::BoxFuture;
use synod_link::Evidence;
use synod_protocol::NodeId;
use synod_protocol::member_key::{PublicFacts, Trailer};
use synod_protocol::transport::handshake::HandshakeRefusal;

/// One who has sent a hello.
#[derive(Clone, Debug)]
pub struct Caller {
    /// Who it says that it is.
    pub from: NodeId,
    /// The role that it calls.
    pub to: NodeId,
    /// Where it calls from.
    pub address: IpAddr,
    /// What it has shown.
    pub evidence: Evidence,
}

/// What a caller gets.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// All that its role or an operator may do.
    Full,
    /// What a client may do that hasn't logged in.
    Anonymous,
    /// Only this reply. The text is for the log.
    Refused(HandshakeRefusal, &'static str),
}

/// Decides on callers. Each role's thread asks it.
pub trait Gate: Send + Sync {
    /// What this caller gets.
    fn admit(&self, caller: Caller) -> BoxFuture<'_, Access>;

    /// Whether metrics are for one who has `dialed` this host's address from `address`.
    fn shows_metrics(&self, address: IpAddr, dialed: IpAddr) -> bool;

    /// What anybody is told with the roster. Its request may end with a `trailer`.
    fn facts(&self, trailer: Option<Trailer>) -> BoxFuture<'_, PublicFacts>;
}
