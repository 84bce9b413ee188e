//! Trial connections, which test whether a member could connect to a peer again, and whether a
//! gateway answers.
//!
//! An open connection survives a certificate that the peer would now refuse, and a firewall rule
//! that applies only to new connections. A trial handshake only asks for the roster, so the peer
//! doesn't replace the member's open connection. For that request, the peer verifies the CA and the
//! allowed names, but not that an external certificate names the dialing member's host.

use std::fmt::{self, Display, Formatter};
use std::time::Duration;

use synod_protocol::trace::events::TraceRequest;
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal};
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout_at};

use crate::handshake::send_greeting;
use crate::socket::Socket;
use crate::stream;

/// Asks a member to test whether it could restart, and to reply with its counters afterwards. The
/// result is in its next health report. The wire protocol has no separate message for this, so it
/// is a request for no trace events that nothing else sends. Release 0.1.5 replies at once.
pub const RESTART_TEST: TraceRequest = TraceRequest { after: u64::MAX, every: u64::MAX, slot: None };

const PREFIX: &str = "a new connection to ";
const TIMED_OUT: &str = "timed out";
const FAILED: &str = "failed: ";

/// A trial handshake that has failed.
///
/// It travels as one of the health report's warnings. Release 0.1.6 sends and parses that text, so
/// its wording must not change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedTrial {
    /// The dialed peer.
    pub peer: NodeId,
    /// The error, or `None` if the connection wasn't established in time.
    pub error: Option<String>,
}

impl FailedTrial {
    /// The failed trial that a health report's warning describes, if it describes one.
    pub fn from_warning(warning: &str) -> Option<FailedTrial> {
        let (name, outcome) = warning.strip_prefix(PREFIX)?.split_once(' ')?;
        let (role, id) = name.split_at_checked(1)?;
        let id = id.parse().ok()?;
        let peer = match role {
            "a" => AcceptorId(id).into(),
            "p" => ProposerId(id).into(),
            "l" => LearnerId(id).into(),
            _ => return None,
        };

        let error = if outcome == TIMED_OUT { None } else { Some(outcome.strip_prefix(FAILED)?.into()) };
        Some(FailedTrial { peer, error })
    }
}

impl Display for FailedTrial {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match &self.error {
            Some(error) => write!(f, "{PREFIX}{} {FAILED}{error}", self.peer),
            None => write!(f, "{PREFIX}{} {TIMED_OUT}", self.peer),
        }
    }
}

/// Makes a trial handshake from the member `own` to `peer` at `address`.
///
/// # Errors
/// If no connection can be established within `timeout`, or if either side refuses the other's
/// certificate.
pub async fn try_handshake(
    cluster: &Cluster,
    own: NodeId,
    (peer, address): (NodeId, &str),
    timeout: Duration,
) -> Result<(), FailedTrial> {
    let failed = |error: &dyn Display| FailedTrial { peer, error: Some(error.to_string()) };
    let deadline = Instant::now() + timeout;

    let greeting = Greeting::AskRosters { from: own };
    let sent = timeout_at(deadline, send_greeting(cluster, peer, address, &greeting)).await;
    let link = sent.map_err(|_| FailedTrial { peer, error: None })?.map_err(|error| failed(&error))?;

    // In TLS 1.3, the client learns only with the reply whether its certificate was accepted. A
    // late reply is no failure, because it shows only that the peer is busy.
    match timeout_at(deadline, link.read_greeting()).await {
        Ok(Ok((Greeting::Refused(refusal @ HandshakeRefusal::Certificate { .. }), _))) => {
            Err(failed(&refusal))
        }
        Ok(Err(error)) => Err(failed(&error)),
        Ok(Ok(_)) | Err(_) => Ok(()),
    }
}

/// How long a probe may take to connect. It allows for one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a probe waits for the reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of an HTTP request without TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpProbe {
    /// No connection could be made.
    Unreachable,
    /// The request got no reaction. The kernel also accepts connections for a process that hangs.
    Hung,
    /// The reply has the status 503.
    Unavailable,
    /// Any other reaction. It may be an error, because a TLS port refuses the request.
    Answered,
}

/// Whether the kernel accepts a connection at `address`, but no process reacts when it ends.
/// Nothing is sent, so the process logs no warning, whichever protocol it expects.
pub async fn is_hung(address: &str) -> bool {
    let Ok(Ok(socket)) = tokio::time::timeout(CONNECT_TIMEOUT, Socket::connect(address)).await else {
        return false;
    };

    let (incoming, outgoing) = stream::plain(socket);
    let mut stream = tokio::io::join(incoming, outgoing);
    let close = async {
        stream.shutdown().await?;
        stream.read(&mut [0]).await
    };
    tokio::time::timeout(REPLY_TIMEOUT, close).await.is_err()
}

/// Requests `path` from the process at `address`.
pub async fn probe_http(address: &str, path: &str) -> HttpProbe {
    let Ok(Ok(socket)) = tokio::time::timeout(CONNECT_TIMEOUT, Socket::connect(address)).await else {
        return HttpProbe::Unreachable;
    };

    let (incoming, outgoing) = stream::plain(socket);
    let mut stream = tokio::io::join(incoming, outgoing);
    let mut reply = [0; "HTTP/1.0 200".len()];
    let ask = async {
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        stream.flush().await?;

        // The refusal of a TLS port may be shorter than a status line.
        stream.read_exact(&mut reply[..1]).await?;
        if reply[0] == b'H' {
            stream.read_exact(&mut reply[1..]).await?;
        }
        std::io::Result::Ok(())
    };
    match tokio::time::timeout(REPLY_TIMEOUT, ask).await {
        Err(_) => HttpProbe::Hung,
        Ok(_) if reply.ends_with(b" 503") => HttpProbe::Unavailable,
        Ok(_) => HttpProbe::Answered,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_warnings_of_release_0_1_6_are_understood() {
        for (warning, error) in [
            ("a new connection to l12 timed out", None),
            ("a new connection to l12 failed: a: b", Some("a: b")),
        ] {
            let trial = FailedTrial { peer: LearnerId(12).into(), error: error.map(Into::into) };
            assert_eq!(trial.to_string(), warning);
            assert_eq!(FailedTrial::from_warning(warning), Some(trial));
        }
        assert_eq!(FailedTrial::from_warning("a new connection to é timed out"), None);
    }
}
