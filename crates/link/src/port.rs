//! Listens at a name: at each of its addresses that this host has, also at those that come later.
//! Earlier addresses stay open, since a caller may not know better yet.

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::task::Poll;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use crate::names;

/// Time between two look-ups of the own name.
const PAUSE: Duration = Duration::from_secs(2);

/// Where a process takes connections.
#[derive(Debug)]
pub struct Port {
    /// `host:port`, if the host's addresses may change.
    name: Option<String>,
    looked_up_at: Instant,
    listeners: Vec<(SocketAddr, TcpListener)>,
    /// Connections taken so far. The listeners take turns.
    taken: usize,
}

impl Port {
    /// Listens at `host:port`.
    ///
    /// # Errors
    /// If this host has none of the addresses, or another process listens at one of them.
    pub async fn open(address: &str) -> io::Result<Port> {
        let name = names::fixed(address).is_none().then(|| address.to_string());
        let mut port = Port { name, looked_up_at: Instant::now(), listeners: Vec::new(), taken: 0 };
        let mut failed = io::Error::from(ErrorKind::AddrNotAvailable);
        for found in names::look_up(address).await? {
            match port.add(found).await {
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::AddrInUse && found.port() != 0 => return Err(error),
                Err(error) => failed = error,
            }
        }
        if port.listeners.is_empty() {
            return Err(failed);
        }
        if port.name.is_some() && port.listeners.iter().all(|(own, _)| own.ip().is_loopback()) {
            let own = port.address();
            warn!(
                "other hosts can't reach this process: here {address} means {own}, a loopback address; give the name this host's \
                 real address in /etc/hosts, or set --listen 0.0.0.0:{}",
                own.port()
            );
        }
        Ok(port)
    }

    /// Takes connections where this listens.
    ///
    /// # Errors
    /// If the system doesn't tell its address.
    pub fn of(listener: TcpListener) -> io::Result<Port> {
        let listeners = vec![(listener.local_addr()?, listener)];
        Ok(Port { name: None, looked_up_at: Instant::now(), listeners, taken: 0 })
    }

    /// The first of its addresses.
    pub fn address(&self) -> SocketAddr {
        self.listeners[0].0
    }

    /// The next connection. Cancel-safe.
    ///
    /// # Errors
    /// If the system can't hand one over now.
    pub async fn accept(&mut self) -> io::Result<(TcpStream, SocketAddr)> {
        self.taken += 1;
        loop {
            let count = self.listeners.len();
            let accepted = poll_fn(|context| {
                let each = (0..count).map(|turn| &self.listeners[(self.taken + turn) % count].1);
                each.map(|listener| listener.poll_accept(context))
                    .find(Poll::is_ready)
                    .unwrap_or(Poll::Pending)
            });
            let Some(name) = &self.name else { return accepted.await };
            let looked_up = async {
                sleep_until(self.looked_up_at + PAUSE).await;
                names::look_up(name).await
            };
            let found = tokio::select! {
                accepted = accepted => return accepted,
                found = looked_up => found.unwrap_or_default(),
            };
            self.looked_up_at = Instant::now();
            for address in found {
                // One that this host doesn't have yet is tried again.
                if self.add(address).await.unwrap_or(false) {
                    info!(%address, "its name has a new address: takes connections there too");
                }
            }
        }
    }

    /// Listens at this address too. Returns whether it is new.
    async fn add(&mut self, mut address: SocketAddr) -> io::Result<bool> {
        // The system may have chosen the port.
        address.set_port(self.listeners.first().map_or(address, |(first, _)| *first).port());
        if self.listeners.iter().any(|(own, _)| *own == address) {
            return Ok(false);
        }
        let listener = TcpListener::bind(address).await?;
        self.listeners.push((listener.local_addr()?, listener));
        Ok(true)
    }
}
