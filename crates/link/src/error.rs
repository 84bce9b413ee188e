//! `LinkError`: the ways in which a connection between two processes can fail.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use synod_protocol::transport::handshake::{HandshakeRefusal, Hello};
use synod_protocol::wire::WireError;
use synod_protocol::{Introduction, NodeId};

use crate::tls::{CredentialsError, Mismatch, UnexpectedName};

/// Why a connection wasn't established, or has ended.
#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    /// The socket failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The other side sent bytes that aren't a message.
    #[error("{0}")]
    Wire(#[from] WireError),
    /// Refused during the handshake, by either side.
    #[error("{0}")]
    Refused(HandshakeRefusal),
    /// The other side didn't send its hello (its first frame, which identifies it) in time.
    #[error("no handshake reply within {0:.1?}")]
    NoHello(Duration),
    /// The other side closed the connection before it sent its hello.
    #[error(
        "the connection was closed before the handshake; check that both sides run compatible releases \
         and have the same `tls` setting"
    )]
    ClosedEarly,
    /// The other side closed the connection.
    #[error("closed by the other side")]
    Closed,
    /// The other side's first frame is of a kind that is invalid at this point of the handshake.
    #[error("the other side sent an unexpected handshake message")]
    OutOfTurn,
    /// The other side is on another host, and the connection isn't encrypted.
    #[error(
        "refused to connect to {0} without encryption, because it is on another host. Create certificates \
         with `synod admin certificates`, or pass --insecure (SYNOD_INSECURE=true) if you trust the \
         network"
    )]
    OtherHost(SocketAddr),
    /// This process has no usable certificate.
    #[error("{0}")]
    Keys(#[from] CredentialsError),
    /// The connecting peer's certificate doesn't match the node that it claims to be.
    #[error(
        "a peer claims to be {0}, but its certificate is for another identity, or doesn't name that \
         member's host"
    )]
    OtherName(NodeId),
}

/// The error for a connecting peer that claims to be a member, but runs on a different host than
/// the roster lists for that member. The peer has a certificate that an operator made for etcd.
/// That certificate names the IP address from which the peer connects, but not the listed host.
#[derive(Debug, thiserror::Error)]
#[error("a peer claims to be {}, but its certificate doesn't name that member's host", .0.from)]
pub(crate) struct UnlistedHost(pub(crate) Hello, pub(crate) Option<Introduction>);

/// The error for a peer that has replied to the greeting in HTTP.
#[derive(Debug, thiserror::Error)]
#[error("the other side is an HTTP or gRPC server, such as a gateway for etcd clients")]
pub(crate) struct HttpReply;

impl LinkError {
    /// Whether the other side has replied in HTTP, as a gateway does.
    pub fn is_http_reply(&self) -> bool {
        matches!(self, LinkError::Io(error) if error.get_ref().is_some_and(|cause| cause.is::<HttpReply>()))
    }

    /// Whether the peer's certificate names another process than the one that was dialed.
    pub fn is_unexpected_name(&self) -> bool {
        matches!(self, LinkError::Io(error) if error.get_ref().is_some_and(|cause| cause.is::<UnexpectedName>()))
    }

    /// Whether the connection was accepted, but the TLS handshake failed.
    pub fn is_tls_failure(&self) -> bool {
        match self {
            LinkError::Refused(HandshakeRefusal::Certificate { .. }) => true,
            LinkError::Io(error) => error.kind() == io::ErrorKind::InvalidData && !self.is_http_reply(),
            _ => false,
        }
    }

    /// If a peer was refused because it runs on a host that the roster doesn't list
    /// (`UnlistedHost`), returns the peer's hello and its description of its cluster. `None` for
    /// any other error.
    pub fn hello_of_unlisted_host(&self) -> Option<(&Hello, Option<&Introduction>)> {
        let LinkError::Io(error) = self else { return None };
        error
            .get_ref()?
            .downcast_ref()
            .map(|UnlistedHost(hello, introduction)| (hello, introduction.as_ref()))
    }

    /// Whether the error will persist even if the client waits. This is [`LinkError::is_mismatch`],
    /// except that finding the wrong member at an address doesn't count. That may fix itself,
    /// because host names resolve to their former hosts for a while after a restart.
    pub fn is_lasting(&self) -> bool {
        self.is_mismatch() && !matches!(self, LinkError::Refused(HandshakeRefusal::WrongAddress { .. }))
    }

    /// Whether a cluster file or a certificate doesn't match the other side's, so that retrying
    /// won't help.
    pub fn is_mismatch(&self) -> bool {
        match self {
            LinkError::Refused(HandshakeRefusal::Certificate { .. }) | LinkError::Keys(_) => true,
            LinkError::Refused(refused) => refused.is_mismatch(),
            LinkError::Io(error) => error.get_ref().is_some_and(|cause| cause.is::<Mismatch>()),
            _ => false,
        }
    }
}
