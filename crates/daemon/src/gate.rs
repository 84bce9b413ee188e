//! A hook with which a server authorizes inbound connections to its roles' ports. It runs after the
//! TLS handshake, and before the role's own admission checks.

use std::net::IpAddr;

use futures::future::BoxFuture;
use synod_link::Evidence;
use synod_protocol::NodeId;
use synod_protocol::member_key::{PublicFacts, Trailer};
use synod_protocol::transport::handshake::HandshakeRefusal;

/// A peer that has connected, and has sent its hello (the first message of the handshake).
#[derive(Clone, Debug)]
pub struct Caller {
    /// The identity that the peer claims.
    pub from: NodeId,
    /// The role that the peer wants to reach.
    pub to: NodeId,
    /// The peer's IP address.
    pub address: IpAddr,
    /// The credentials that the peer presented.
    pub evidence: Evidence,
}

/// The access that an inbound peer is granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Access {
    /// The peer has no restrictions beyond those of its role. A client may do all that an operator
    /// may.
    Full,
    /// The peer is treated as an unauthenticated client.
    Anonymous,
    /// The peer receives only this refusal. The string is the reason for the log.
    Refused(HandshakeRefusal, &'static str),
}

/// Authorizes inbound peers. It is called from the threads of all roles.
pub trait Gate: Send + Sync {
    /// Determines the access of `caller`.
    fn admit(&self, caller: Caller) -> BoxFuture<'_, Access>;

    /// Whether to serve metrics to a client that connected from `address` to the local address
    /// `dialed`.
    fn shows_metrics(&self, address: IpAddr, dialed: IpAddr) -> bool;

    /// The public information that this server adds to its reply when any peer asks for the roster.
    /// `trailer` is the optional last part of the peer's request.
    fn facts(&self, trailer: Option<Trailer>) -> BoxFuture<'_, PublicFacts>;
}
