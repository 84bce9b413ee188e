//! A network that can be made bad, between the processes of one host. Each process, and each host
//! of clients, dials the others through TCP proxies of its own.
//!
//! A link is named by who dials whom, and each of its two ways by who sends to whom. So a process
//! may hear others that don't hear it. The proxies understand nothing of what they carry. They have
//! a thread of their own, which ends with the last clone of [`Network`]. It needs no root.

mod pipe;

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

/// Pause after a failed accept, for instance when this process has no more file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(10);

/// The host from which a cluster is formed. Everybody also dials the addresses in the roster, which
/// are this host's. They would lead around every cut, so they are [closed](Network::open_founder).
pub const FOUNDER: NodeId = NodeId::Client(ClientId(u64::MAX));

/// How one way of a link carries bytes. The default: without delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Milliseconds that all bytes are delayed.
    pub delay_ms: u64,
    /// Most milliseconds that a piece is delayed in addition. The order stays the same, as in TCP.
    pub jitter_ms: u64,
    /// Bytes carried per second; 0: no limit.
    pub bytes_per_s: u64,
    /// Nothing arrives, and nobody is told: connections stay up, and new ones are never answered.
    /// Bytes on the way arrive later, as if TCP had sent them again.
    pub silent: bool,
    /// Average number of bytes after which a connection is reset, even within a frame; 0: never.
    pub reset_bytes: u64,
}

impl Conditions {
    /// Nothing arrives.
    pub const SILENT: Conditions =
        Conditions { delay_ms: 0, jitter_ms: 0, bytes_per_s: 0, silent: true, reset_bytes: 0 };
}

/// Who sends to whom.
pub type Way = (NodeId, NodeId);

/// The links of one cluster.
#[derive(Clone, Debug)]
pub struct Network(Arc<Links>);

#[derive(Debug)]
struct Links {
    parties: Vec<NodeId>,
    ways: BTreeMap<Way, watch::Sender<Conditions>>,
    addresses: BTreeMap<Way, SocketAddr>,
    /// The proxies' thread ends when this is dropped.
    _open: oneshot::Sender<()>,
}

impl Network {
    /// Links from every process in `listeners` and every one of `others` to each process in
    /// `listeners`, which listens at the given address. `seed` decides jitter and resets.
    ///
    /// # Errors
    /// If there are no more ports or threads.
    pub fn open(listeners: &BTreeMap<NodeId, String>, others: &[NodeId], seed: u64) -> io::Result<Network> {
        let parties: Vec<NodeId> = listeners.keys().chain(others).copied().collect();
        let ways: BTreeMap<Way, _> = between(&[&parties[..], &[FOUNDER]].concat())
            .map(|way| (way, watch::Sender::new(Conditions::default())))
            .collect();
        let mut addresses = BTreeMap::new();
        let mut doors = Vec::new();
        for (from, to) in ways.keys().copied() {
            let Some(target) = listeners.get(&to).cloned() else { continue };
            let listener = TcpListener::bind(("127.0.0.1", 0))?;
            listener.set_nonblocking(true)?;
            addresses.insert((from, to), listener.local_addr()?);
            let (there, back) = (ways[&(from, to)].subscribe(), ways[&(to, from)].subscribe());
            let seed = seed.wrapping_add(doors.len() as u64) << 32;
            doors.push((listener, Proxy { target, there, back, seed }));
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (open, closed) = oneshot::channel::<()>();
        let run = move || {
            runtime.block_on(async {
                for (listener, door) in doors {
                    tokio::spawn(door.serve(listener));
                }
                // Waits until the network is dropped: nothing is ever sent.
                let _dropped = closed.await;
            });
        };
        std::thread::Builder::new().name("network".into()).spawn(run)?;
        Ok(Network(Arc::new(Links { parties, ways, addresses, _open: open })))
    }

    /// The address at which `from` dials `to`; `None` without such a link.
    pub fn address(&self, from: NodeId, to: NodeId) -> Option<SocketAddr> {
        self.0.addresses.get(&(from, to)).copied()
    }

    /// The text of the cluster's file for `from`: the others are behind their proxies.
    pub fn view(&self, from: NodeId, cluster: &Cluster, text: &str) -> String {
        let proxies = cluster.nodes().filter_map(|(to, address)| Some((address, self.address(from, to)?)));
        proxies.fold(text.into(), |text, (address, proxy)| {
            text.replace(&format!("\"{address}\""), &format!("\"{proxy}\""))
        })
    }

    /// All nodes that have links, but the founder.
    pub fn parties(&self) -> &[NodeId] {
        &self.0.parties
    }

    /// Sets the conditions of these ways. Others stay as they are.
    pub fn set(&self, ways: impl IntoIterator<Item = Way>, conditions: Conditions) {
        for way in ways {
            if let Some(sender) = self.0.ways.get(&way) {
                sender.send_replace(conditions);
            }
        }
    }

    /// Opens or closes the links of the [`FOUNDER`]. They are open at first.
    pub fn open_founder(&self, is_open: bool) {
        let ways = self.parties().iter().flat_map(|node| [(FOUNDER, *node), (*node, FOUNDER)]);
        self.set(ways, Conditions { reset_bytes: u64::from(!is_open), ..Conditions::default() });
    }

    /// Makes all ways carry everything without delay again.
    pub fn heal(&self) {
        self.set(between(self.parties()), Conditions::default());
    }
}

/// All ways between nodes of `parties`.
pub fn between(parties: &[NodeId]) -> impl Iterator<Item = Way> {
    let pairs = parties.iter().flat_map(|from| parties.iter().map(|to| (*from, *to)));
    pairs.filter(|(from, to)| from != to)
}

/// The listener at which one node dials another.
#[derive(Clone, Debug)]
struct Proxy {
    target: String,
    there: watch::Receiver<Conditions>,
    back: watch::Receiver<Conditions>,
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
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }

    async fn connect(mut self, mut dialer: TcpStream) {
        let ended = self.carry(&mut dialer).await;
        if let Err(error) = ended {
            tracing::trace!(%error, target = self.target, "a connection was reset");
            // The connection may be closed already.
            let _closed = dialer.set_zero_linger();
        }
    }

    /// Connects the dialer with its target, until both have ended. An error must reach both, so the
    /// connection is then reset.
    async fn carry(&mut self, dialer: &mut TcpStream) -> io::Result<()> {
        let is_silent = self.there.borrow().silent || self.back.borrow().silent;
        if is_silent {
            // While the link is silent, the call isn't heard. Whoever still waits for an answer
            // afterwards has to call again.
            let heard = |conditions: &Conditions| !conditions.silent;
            let gone = |_| io::Error::from(io::ErrorKind::ConnectionReset);
            self.there.wait_for(heard).await.map_err(gone)?;
            self.back.wait_for(heard).await.map_err(gone)?;
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        let round_trip_ms = self.there.borrow().delay_ms + self.back.borrow().delay_ms;
        if round_trip_ms > 0 {
            sleep(Duration::from_millis(round_trip_ms)).await;
        }
        let mut target = TcpStream::connect(&self.target).await?;
        dialer.set_nodelay(true)?;
        target.set_nodelay(true)?;
        let random = |salt| SmallRng::seed_from_u64(self.seed ^ salt);
        let ((from_dialer, to_dialer), (from_target, to_target)) = (dialer.split(), target.split());
        let carried = tokio::try_join!(
            pipe::carry(from_dialer, to_target, self.there.clone(), random(0)),
            pipe::carry(from_target, to_dialer, self.back.clone(), random(1 << 63)),
        );
        if carried.is_err() {
            let _closed = target.set_zero_linger();
        }
        carried.map(|_| ())
    }
}

#[cfg(test)]
mod tests;
