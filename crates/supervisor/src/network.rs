//! Network fault injection on one host, in the manner of Toxiproxy. Each process, and each host of
//! clients, dials the others through TCP proxies of its own.
//!
//! The two directions of a link are controlled separately, so partitions can be asymmetric. The
//! proxies forward bytes without parsing them, and need no root. They run on a thread of their own,
//! which ends when the last clone of [`Network`] is dropped.
//!
//! A cluster that stays has `relays` instead, which leave its addresses as they are.

mod callers;
mod guests;
mod partition;
mod pipe;
mod relays;
mod shared_reading;
mod sockets;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::SmallRng;
use synod_protocol::{ClientId, Cluster, NodeId};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

pub(crate) use guests::Guests;
pub(crate) use partition::Partition;
pub(crate) use relays::Relays;

/// Pause after a failed accept, for instance when this process has no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(10);

/// The host from which the cluster is formed and reconfigured. The roster gets this host's proxy
/// addresses, and every process dials those too. They would bypass every partition, so these links
/// are normally [closed](Network::set_admin_links_open).
pub const ADMIN_HOST: NodeId = NodeId::Client(ClientId(u64::MAX));

/// How one direction of a link forwards bytes. The default is a healthy link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Milliseconds that all bytes are delayed.
    pub delay_ms: u64,
    /// Maximum random extra delay of a chunk, in milliseconds. As in TCP, chunks are never
    /// reordered.
    pub jitter_ms: u64,
    /// Bandwidth in bytes per second; 0 is unlimited.
    pub bytes_per_s: u64,
    /// A partition: nothing arrives, and no error is reported. Connections stay open, and new ones
    /// are never answered. Bytes in flight arrive after the partition, as if TCP had retransmitted
    /// them.
    pub silent: bool,
    /// Average number of bytes after which a connection is reset, even within a frame; 0: never.
    pub reset_bytes: u64,
}

impl Conditions {
    /// A partition.
    pub const SILENT: Conditions =
        Conditions { delay_ms: 0, jitter_ms: 0, bytes_per_s: 0, silent: true, reset_bytes: 0 };
}

/// One direction of a link: sender and receiver.
pub type Direction = (NodeId, NodeId);

/// The links of one cluster.
#[derive(Clone, Debug)]
pub struct Network(Arc<Links>);

#[derive(Debug)]
struct Links {
    parties: Vec<NodeId>,
    directions: BTreeMap<Direction, watch::Sender<Conditions>>,
    addresses: BTreeMap<Direction, SocketAddr>,
    /// The proxies' thread ends when this is dropped.
    _open: oneshot::Sender<()>,
}

impl Network {
    /// Opens a link from each node of `listeners` and `others` to each node of `listeners`, which
    /// listens at the given address. `seed` determines jitter and resets.
    ///
    /// # Errors
    /// If there are no more ports or threads.
    pub fn open(listeners: &BTreeMap<NodeId, String>, others: &[NodeId], seed: u64) -> io::Result<Network> {
        let parties: Vec<NodeId> = listeners.keys().chain(others).copied().collect();
        let directions: BTreeMap<Direction, _> = between(&[&parties[..], &[ADMIN_HOST]].concat())
            .map(|direction| (direction, watch::Sender::new(Conditions::default())))
            .collect();
        let mut addresses = BTreeMap::new();
        let mut proxies = Vec::new();
        for (from, to) in directions.keys().copied() {
            let Some(target) = listeners.get(&to).cloned() else { continue };
            let listener = TcpListener::bind(("127.0.0.1", 0))?;
            listener.set_nonblocking(true)?;
            addresses.insert((from, to), listener.local_addr()?);
            let (forward, backward) =
                (directions[&(from, to)].subscribe(), directions[&(to, from)].subscribe());
            let seed = seed.wrapping_add(proxies.len() as u64) << 32;
            proxies.push((listener, Proxy { target, forward, backward, seed }));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (open, closed) = oneshot::channel::<()>();
        let run = move || {
            runtime.block_on(async {
                for (listener, proxy) in proxies {
                    tokio::spawn(proxy.serve(listener));
                }
                // Waits until the network is dropped: nothing is ever sent.
                let _dropped = closed.await;
            });
        };
        std::thread::Builder::new().name("network".into()).spawn(run)?;
        Ok(Network(Arc::new(Links { parties, directions, addresses, _open: open })))
    }

    /// The address at which `from` dials `to`; `None` without such a link.
    pub fn address(&self, from: NodeId, to: NodeId) -> Option<SocketAddr> {
        self.0.addresses.get(&(from, to)).copied()
    }

    /// Rewrites the cluster file's `text` for `from`, so that it dials every other node through a
    /// proxy.
    pub fn cluster_file_for(&self, from: NodeId, cluster: &Cluster, text: &str) -> String {
        self.redirect(from, cluster.nodes(), text)
    }

    /// Replaces the addresses of `nodes` in `text` with the proxies at which `from` dials them.
    pub(crate) fn redirect<'a>(
        &self,
        from: NodeId,
        nodes: impl Iterator<Item = (NodeId, &'a str)>,
        text: &str,
    ) -> String {
        let proxies = nodes.filter_map(|(to, address)| Some((address, self.address(from, to)?)));
        proxies.fold(text.into(), |text: String, (address, proxy)| {
            // A TOML string has either double or single quotes.
            let text = text.replace(&format!("\"{address}\""), &format!("\"{proxy}\""));
            text.replace(&format!("'{address}'"), &format!("'{proxy}'"))
        })
    }

    /// All nodes that have links, except the [`ADMIN_HOST`].
    pub fn parties(&self) -> &[NodeId] {
        &self.0.parties
    }

    /// Sets the conditions of these directions, and leaves all others unchanged.
    pub fn set(&self, directions: impl IntoIterator<Item = Direction>, conditions: Conditions) {
        for direction in directions {
            if let Some(sender) = self.0.directions.get(&direction) {
                sender.send_replace(conditions);
            }
        }
    }

    /// Opens or closes the links of the [`ADMIN_HOST`]. They are open at first.
    pub fn set_admin_links_open(&self, is_open: bool) {
        let directions = self.parties().iter().flat_map(|node| [(ADMIN_HOST, *node), (*node, ADMIN_HOST)]);
        self.set(directions, Conditions { reset_bytes: u64::from(!is_open), ..Conditions::default() });
    }

    /// Removes all faults from the links between the parties.
    pub fn heal(&self) {
        self.set(between(self.parties()), Conditions::default());
    }
}

/// Both directions of each pair of `parties`.
pub fn between(parties: &[NodeId]) -> impl Iterator<Item = Direction> {
    let pairs = parties.iter().flat_map(|from| parties.iter().map(|to| (*from, *to)));
    pairs.filter(|(from, to)| from != to)
}

/// The listener at which one node dials another.
#[derive(Clone, Debug)]
struct Proxy {
    target: String,
    forward: watch::Receiver<Conditions>,
    backward: watch::Receiver<Conditions>,
    seed: u64,
}

impl Proxy {
    async fn serve(mut self, listener: TcpListener) {
        let listener = tokio::net::TcpListener::from_std(listener).expect("it doesn't block");
        loop {
            match listener.accept().await {
                Ok((dialer, _)) => {
                    self.seed += 1;
                    tokio::spawn(self.clone().connect(dialer));
                }
                Err(error) => {
                    tracing::debug!(%error, "a connection wasn't taken");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn connect(mut self, mut dialer: TcpStream) {
        let ended = self.forward_bytes(&mut dialer).await;
        if let Err(error) = ended {
            tracing::trace!(%error, target = self.target, "a connection was reset");
            // The connection may be closed already.
            let _closed = dialer.set_zero_linger();
        }
    }

    /// Connects the dialer to its target, and forwards bytes until both have closed. On an error
    /// both connections are reset, so that both sides notice.
    async fn forward_bytes(&mut self, dialer: &mut TcpStream) -> io::Result<()> {
        let is_silent = self.forward.borrow().silent || self.backward.borrow().silent;
        if is_silent {
            // A connection attempt during a partition never reaches the target. It is reset when
            // the partition heals, so the dialer has to retry.
            let is_audible = |conditions: &Conditions| !conditions.silent;
            let gone = |_| io::Error::from(io::ErrorKind::ConnectionReset);
            self.forward.wait_for(is_audible).await.map_err(gone)?;
            self.backward.wait_for(is_audible).await.map_err(gone)?;
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let round_trip_ms = self.forward.borrow().delay_ms + self.backward.borrow().delay_ms;
        if round_trip_ms > 0 {
            sleep(Duration::from_millis(round_trip_ms)).await;
        }
        let mut target = TcpStream::connect(&self.target).await?;
        dialer.set_nodelay(true)?;
        target.set_nodelay(true)?;
        let random = |salt| SmallRng::seed_from_u64(self.seed ^ salt);
        let ((from_dialer, to_dialer), (from_target, to_target)) = (dialer.split(), target.split());
        let forwarded = tokio::try_join!(
            pipe::forward_bytes(from_dialer, to_target, self.forward.clone(), random(0)),
            pipe::forward_bytes(from_target, to_dialer, self.backward.clone(), random(1 << 63)),
        );
        if forwarded.is_err() {
            let _closed = target.set_zero_linger();
        }
        forwarded.map(|_| ())
    }
}

#[cfg(test)]
mod tests;
