//! A TCP listener for a host name. The name may resolve to several IP addresses, and the listener
//! binds each of them that belongs to this host. It resolves the name again periodically, and binds
//! any new addresses. Old addresses stay bound, because a peer may still have them cached.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use crate::dns;
use crate::host::{self, Host};
use crate::memory::MemoryListener;
use crate::socket::{Socket, virtual_address};

/// Time between two lookups of the listener's own name.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(2);

/// The listening sockets of a process.
#[derive(Debug)]
pub struct Listener {
    /// The `host:port` to resolve periodically. `None` if the addresses can't change.
    name: Option<String>,
    resolved_at: Instant,
    sockets: Vec<(SocketAddr, TcpListener)>,
    /// The number of calls to `accept` so far. It selects the socket that is polled first, so that
    /// the sockets take turns.
    accepts: usize,
    /// The listener of a virtual host (a simulated machine in a test). If it is set, `sockets` is
    /// empty.
    in_memory: Option<MemoryListener>,
}

impl Listener {
    /// Listens at `host:port`.
    ///
    /// # Errors
    /// If this host has none of the addresses, or another process listens at one of them.
    pub async fn bind(address: &str) -> io::Result<Listener> {
        let name = dns::resolve_literal(address).is_none().then(|| address.to_string());
        let mut listener =
            Listener { name, resolved_at: Instant::now(), sockets: Vec::new(), accepts: 0, in_memory: None };

        if host::is_virtual() {
            let host = Host::current();
            listener.in_memory =
                Some(MemoryListener::bind(host.network(), host.address(), virtual_address(address)?)?);
            return Ok(listener);
        }

        let mut failed = io::Error::from(ErrorKind::AddrNotAvailable);
        for found in dns::resolve(address).await? {
            match listener.add(found).await {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::AddrInUse && found.port() != 0 => return Err(error),
                Err(error) => failed = error,
            }
        }
        if listener.sockets.is_empty() {
            return Err(failed);
        }

        if listener.name.is_some() && listener.sockets.iter().all(|(own, _)| own.ip().is_loopback()) {
            let own = listener.address();
            warn!(
                %address,
                resolved = %own,
                hint = %format_args!("map the name to this host's real address in /etc/hosts, or set --listen 0.0.0.0:{}", own.port()),
                "other hosts can't reach this process, because its host name resolves to a loopback address"
            );
        }
        Ok(listener)
    }

    /// Wraps a socket that is already listening.
    ///
    /// # Errors
    /// If the operating system can't report the socket's address.
    pub fn from_listener(listener: TcpListener) -> io::Result<Listener> {
        let sockets = vec![(listener.local_addr()?, listener)];
        Ok(Listener { name: None, resolved_at: Instant::now(), sockets, accepts: 0, in_memory: None })
    }

    /// The first address on which the listener listens.
    pub fn address(&self) -> SocketAddr {
        self.in_memory.as_ref().map_or_else(|| self.sockets[0].0, MemoryListener::address)
    }

    /// Like [`Listener::accept`], but also works on a virtual host.
    pub async fn accept_socket(&mut self) -> io::Result<(Socket, SocketAddr)> {
        let Some(listener) = &mut self.in_memory else {
            return self.accept().await.map(|(stream, peer)| (Socket::Tcp(stream), peer));
        };
        let socket = listener.accept().await;
        let peer = socket.peer;
        Ok((Socket::Memory(socket), peer))
    }

    /// The next connection. Cancel-safe.
    ///
    /// # Errors
    /// If the operating system fails to accept a connection.
    pub async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        self.accepts += 1;
        loop {
            let count = self.sockets.len();
            let accepted = poll_fn(|context| {
                let each = (0..count).map(|offset| &self.sockets[(self.accepts + offset) % count].1);
                each.map(|listener| listener.poll_accept(context))
                    .find(Poll::is_ready)
                    .unwrap_or(Poll::Pending)
            });

            // While waiting for a connection, resolve the name periodically to find new addresses.
            let Some(name) = &self.name else { return accepted.await };
            let resolved = async {
                sleep_until(self.resolved_at + RESOLVE_INTERVAL).await;
                dns::resolve(name).await
            };
            let found = tokio::select! {
                accepted = accepted => return accepted,
                found = resolved => found.unwrap_or_default(),
            };

            self.resolved_at = Instant::now();
            for address in found {
                // Binding fails if this host doesn't have the address yet. It is then tried again
                // after the next lookup.
                if self.add(address).await.unwrap_or(false) {
                    info!(%address, "this process's host name resolves to a new address; listening there too");
                }
            }
        }
    }

    /// Listens at this address too. Returns whether it is new.
    async fn add(&mut self, mut address: SocketAddr) -> io::Result<bool> {
        // All sockets use the same port as the first one, even if the operating system chose that
        // port.
        address.set_port(self.sockets.first().map_or(address, |(first, _)| *first).port());
        if self.sockets.iter().any(|(own, _)| *own == address) {
            return Ok(false);
        }
        let listener = TcpListener::bind(address).await?;
        self.sockets.push((listener.local_addr()?, listener));
        Ok(true)
    }
}
