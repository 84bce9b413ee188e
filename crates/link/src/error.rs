//! The errors of a connection.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use synod_protocol::transport::handshake::{HandshakeRefusal, Hello};
use synod_protocol::wire::WireError;
use synod_protocol::{Introduction, NodeId};

use crate::tls::{CredentialsError, Mismatch};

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
    /// No hello in time.
    #[error("no hello within {0:?}")]
    NoHello(Duration),
    /// The other side closed the connection instead of saying hello.
    #[error(
        "the connection was closed before the hello; perhaps another release runs there, or only one side has `tls` in its cluster file"
    )]
    ClosedEarly,
    /// The other side closed the connection.
    #[error("closed by the other side")]
    Closed,
    /// The other side sent a greeting that is invalid at this point.
    #[error("the other side sent an unexpected greeting")]
    OutOfTurn,
    /// The other side is on another host.
    #[error(
        "{0} is on another host, and connections aren't encrypted: nothing was sent; `synod admin certificates` makes what encryption needs; if \
         you trust the network, --insecure (SYNOD_INSECURE=true) allows it"
    )]
    OtherHost(SocketAddr),
    /// This process has no usable certificate.
    #[error("{0}")]
    Keys(#[from] CredentialsError),
    /// The certificate of the caller has another name.
    #[error(
        "a caller says that it is {0}, and its certificate is another one's, or doesn't name that member's host"
    )]
    OtherName(NodeId),
}

/// The caller's external certificate names its own address, but not the host of the member that it
/// claims to be.
#[derive(Debug, thiserror::Error)]
#[error("a caller says that it is {}, and its certificate doesn't name the host of such a member", .0.from)]
pub(crate) struct UnlistedHost(pub(crate) Hello, pub(crate) Option<Introduction>);

impl LinkError {
    /// The hello of a caller that has proved its host, which is no known member's.
    #[doc(hidden)]
    pub fn hello_of_unlisted_host(&self) -> Option<(&Hello, Option<&Introduction>)> {
        let LinkError::Io(error) = self else { return None };
        error
            .get_ref()?
            .downcast_ref()
            .map(|UnlistedHost(hello, introduction)| (hello, introduction.as_ref()))
    }

    /// Like [`LinkError::is_mismatch`], for a caller that can wait. Another member at an address is
    /// no reason to give up: names lead to their former hosts for a while after a restart.
    #[doc(hidden)]
    pub fn is_lasting(&self) -> bool {
        self.is_mismatch() && !matches!(self, LinkError::Refused(HandshakeRefusal::WrongAddress { .. }))
    }

    /// Whether the caller's cluster file or certificate doesn't fit, so that waiting won't help.
    pub fn is_mismatch(&self) -> bool {
        match self {
            LinkError::Refused(HandshakeRefusal::Certificate { .. }) | LinkError::Keys(_) => true,
            LinkError::Refused(refused) => refused.is_mismatch(),
            LinkError::Io(error) => error.get_ref().is_some_and(|cause| cause.is::<Mismatch>()),
            _ => false,
        }
    }
}
