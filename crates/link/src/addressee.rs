//! Finds out which role an inbound connection is for, when several roles share one address.
//!
//! The connection's first bytes name the role. With TLS, the name is the server name (SNI) in the
//! ClientHello. Without TLS, it is in the *greeting*, the first frame of Synod's own handshake.
//! This module only peeks at those bytes and verifies nothing. The role's thread then runs the
//! whole handshake as usual.

use std::io;

use rustls::server::Acceptor;
use synod_protocol::{NodeId, wire};

use crate::handshake::HTTP_PREFIX;
use crate::socket::Socket;
use crate::tls::{HTTP, holder};

/// The most bytes to peek at. This exceeds the size of a TLS ClientHello and of any greeting.
const MAX_PEEKED_BYTES: usize = 16 << 10;

/// The node and the protocol that an inbound connection asks for in its first bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Addressee {
    /// The name of the requested node, such as `a1`, if the bytes name a node. The `tls` module
    /// calls this name the certificate's holder.
    holder: Option<String>,
    /// Whether the peer requests HTTP.
    pub is_web: bool,
}

impl Addressee {
    /// Waits for the socket's first bytes and parses them. Malformed bytes yield an addressee that
    /// matches no node.
    pub async fn of(socket: &mut Socket) -> io::Result<Addressee> {
        let mut known = 0;
        loop {
            let bytes = socket.peek_more(known, MAX_PEEKED_BYTES).await?;
            match Addressee::parse(&bytes) {
                // Peek again, unless the stream has ended or the limit is reached.
                None if (known + 1..MAX_PEEKED_BYTES).contains(&bytes.len()) => known = bytes.len(),
                found => return Ok(found.unwrap_or_default()),
            }
        }
    }

    /// Whether the connection is for this node.
    pub fn is(&self, node: NodeId) -> bool {
        self.holder == Some(holder(node))
    }

    /// Parses the first bytes of a connection. Returns `None` if more bytes are needed.
    fn parse(mut bytes: &[u8]) -> Option<Addressee> {
        let (first, rest) = bytes.split_first_chunk()?;
        let length = u32::from_le_bytes(*first) as usize;

        if first == HTTP_PREFIX {
            return Some(Addressee { holder: None, is_web: true });
        }
        if length <= wire::CAP_BEFORE_HELLO {
            let holder = wire::addressee_of_greeting(rest.get(..length)?).map(holder);
            return Some(Addressee { holder, is_web: false });
        }

        // A TLS connection ends up here: its first four bytes, read as a frame length above, give a
        // length that no greeting can have.
        let mut tls = Acceptor::default();
        while !bytes.is_empty() && tls.read_tls(&mut bytes).is_ok() {}
        let Ok(accepted) = tls.accept().transpose()? else { return Some(Addressee::default()) };
        let hello = accepted.client_hello();
        Some(Addressee {
            holder: hello.server_name().and_then(|name| name.split('.').next()).map(Into::into),
            is_web: hello.alpn().is_some_and(|mut names| names.any(|name| name == HTTP)),
        })
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::transport::handshake::{Greeting, Hello};
    use synod_protocol::{AcceptorId, ClientId, Cluster, LearnerId};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Sends the bytes one by one, and closes the connection.
    async fn addressee(bytes: &[u8]) -> Addressee {
        let port = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut caller = TcpStream::connect(port.local_addr().unwrap()).await.unwrap();
        caller.set_nodelay(true).unwrap();
        let mut socket = Socket::Tcp(port.accept().await.unwrap().0);
        let send = async move {
            for byte in bytes {
                caller.write_all(&[*byte]).await.unwrap();
                tokio::task::yield_now().await;
            }
        };
        let (found, ()) = tokio::join!(Addressee::of(&mut socket), send);
        let mut unread = Vec::new();
        socket.into_stream().unwrap().read_to_end(&mut unread).await.unwrap();
        assert_eq!(unread, bytes);
        found.unwrap()
    }

    #[tokio::test]
    async fn a_greeting_names_its_role_however_slowly_it_arrives() {
        let (from, to) = (NodeId::from(ClientId(7)), NodeId::from(LearnerId(1)));
        let hello = Hello::new(from, to, &Cluster::example((1, 1, 1), ""));
        for greeting in [Greeting::Hello(hello), Greeting::AskRosters { from }] {
            let mut frame = Vec::new();
            wire::encode_greeting_to(to, &greeting, &mut frame);
            assert_eq!(wire::decode_greeting(&frame[4..]).unwrap().0, greeting);
            let found = addressee(&frame).await;
            assert!(found.is(to) && !found.is(AcceptorId(1).into()) && !found.is_web);
            assert_eq!(addressee(&frame[..frame.len() - 1]).await, Addressee::default());
        }
        assert!(addressee(b"GET /livez").await.is_web);
        assert_eq!(addressee(b"no protocol at all").await, Addressee::default());
    }
}
