//! Relays: the TCP proxies that let the user partition a cluster that was started with `--relays`.
//! Each relay listens at a member's address, and forwards to that member's daemon, which listens on
//! another port.
//!
//! A partition divides the members into *sides* that can't reach each other. All connections to a
//! member go through the same relay. So the relay identifies the process that has opened each
//! connection (called the *caller* in this module), and blocks the connection if the caller and the
//! member are on different sides. A client reaches all sides, unless the command
//! `synod-supervisor exec` has placed it on one side (see [`Guests`]).
//!
//! While a daemon is paused or starved of CPU, its callers keep closing their connections and
//! reconnecting. The daemon doesn't close its end, so half-closed connections would pile up in the
//! relay. The relay therefore limits their number.
//!
//! An alternative design gives each process its own proxies to dial, and blocks the addresses in
//! the roster. Synod's fault-injection test (the torture test) works that way. But that design
//! requires forming the cluster with proxy addresses in its roster, so it doesn't work for an
//! existing cluster. It would also lock out clients that learn the members' addresses from the
//! roster.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use synod_console::{eprintln, file_limit};
use synod_protocol::NodeId;
use tokio::io::{AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::callers::{Caller, Callers, Pids};
use super::partition::Partition;
use super::sockets::Ends;
use super::{ACCEPT_RETRY_DELAY, Guests};

/// The maximum number of connections that a relay sets up at once. Further connections wait in the
/// kernel's backlog.
const MAX_OPENING: usize = 16;
/// The maximum number of half-closed connections per relay. On such a connection, the caller has
/// finished sending, and the relay waits for the daemon's last reply.
const MAX_HALF_CLOSED: usize = 8;
/// How long a daemon may take to accept a connection, or to send its last reply on a half-closed
/// connection.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(2);

/// Relays that listen, but don't forward yet.
#[derive(Default)]
pub(crate) struct Relays(Vec<Relay>);

struct Relay {
    node: NodeId,
    listener: TcpListener,
    /// The address at which the daemon listens.
    target: String,
    half_closed: Semaphore,
}

impl Relays {
    /// Listens at `address` for `node`, whose daemon listens at `target`.
    pub(crate) async fn add(&mut self, node: NodeId, address: &str, target: String) -> io::Result<()> {
        self.0.push(Relay {
            node,
            listener: TcpListener::bind(address).await?,
            target,
            half_closed: Semaphore::new(MAX_HALF_CLOSED),
        });
        Ok(())
    }

    /// Starts forwarding all traffic that `partition` allows, until the runtime shuts down. `pids`
    /// returns the current process id of each daemon.
    pub(crate) fn start(
        self,
        partition: &watch::Receiver<Partition>,
        guests: Guests,
        pids: impl Fn() -> Pids + Send + Sync + 'static,
    ) {
        // Raise the limit on open files, because this process needs two file descriptors for every
        // connection in the cluster.
        file_limit::raise_limit();

        let callers = Arc::new(Callers::new(guests, pids));
        for relay in self.0 {
            tokio::spawn(Arc::new(relay).serve(partition.clone(), Arc::clone(&callers)));
        }
    }
}

impl Relay {
    async fn serve(self: Arc<Relay>, partition: watch::Receiver<Partition>, callers: Arc<Callers>) {
        let mut has_warned = false;
        let opening = Arc::new(Semaphore::new(MAX_OPENING));
        while let Ok(permit) = Arc::clone(&opening).acquire_owned().await {
            match self.listener.accept().await {
                Ok((dialer, _)) => {
                    tokio::spawn(Arc::clone(&self).forward(
                        dialer,
                        permit,
                        partition.clone(),
                        Arc::clone(&callers),
                    ));
                }
                Err(error) => {
                    if !has_warned {
                        eprintln!(
                            "the relay of {} cannot accept a connection: {error}; check the limit of \
                             open files with `ulimit -Hn`",
                            self.node
                        );
                        has_warned = true;
                    }
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Forwards one connection. Whenever the partition changes, forwarding pauses while the relay
    /// checks on which side the caller is. Forwarding continues only if the caller can still reach
    /// this relay's member.
    async fn forward(
        self: Arc<Relay>,
        mut dialer: TcpStream,
        opening: OwnedSemaphorePermit,
        mut partition: watch::Receiver<Partition>,
        callers: Arc<Callers>,
    ) -> Option<()> {
        let accepted_at = Instant::now();
        let ends = Ends { caller: dialer.peer_addr().ok()?, listener: dialer.local_addr().ok()? };
        let is_cut_by = |partition: Partition| {
            let callers = &callers;
            let node = self.node;
            async move {
                if partition.is_whole() {
                    return Some(false);
                }
                let caller = callers.find(ends, accepted_at).await?;
                Some(matches!(caller, Caller::Member(from) if partition.separates(from, node)))
            }
        };

        // If the partition blocks a new connection, discard its data and never answer. Close the
        // socket as soon as the caller gives up or the partition changes. Otherwise sockets would
        // pile up, because a partition may last for hours.
        let present = partition.borrow_and_update().clone();
        if is_cut_by(present).await? {
            drop(opening);
            let mut nowhere = tokio::io::sink();
            tokio::select! {
                _ = copy(&mut dialer, &mut nowhere) => return None,
                _ = partition.changed() => return None,
            }
        }

        let Ok(Ok(daemon)) = timeout(DAEMON_TIMEOUT, TcpStream::connect(&self.target)).await else {
            // The daemon is unreachable. The relay has already accepted the connection and can't
            // refuse it any more, so it resets the connection.
            return dialer.set_zero_linger().ok();
        };
        drop(opening);

        let mut forwarding = std::pin::pin!(self.copy_both_ways(dialer, daemon));
        let mut is_cut = false;
        loop {
            tokio::select! {
                biased;
                changed = partition.changed() => changed.ok()?,
                ended = &mut forwarding, if !is_cut => return ended.ok(),
            }
            let present = partition.borrow_and_update().clone();
            is_cut = is_cut_by(present).await?;
        }
    }

    /// Copies bytes in both directions, until the daemon closes its connection or a copy fails.
    /// After the caller has finished sending, this continues for at most `DAEMON_TIMEOUT`.
    async fn copy_both_ways(&self, mut dialer: TcpStream, mut daemon: TcpStream) -> io::Result<()> {
        dialer.set_nodelay(true)?;
        daemon.set_nodelay(true)?;
        let (mut from_dialer, mut to_dialer) = dialer.split();
        let (mut from_daemon, mut to_daemon) = daemon.split();

        let requests = async {
            copy(&mut from_dialer, &mut to_daemon).await?;
            to_daemon.shutdown().await?;

            // The caller has finished sending. Give the daemon time for a last reply, unless too
            // many connections are already waiting for one.
            if let Ok(_permit) = self.half_closed.try_acquire() {
                sleep(DAEMON_TIMEOUT).await;
            }
            Ok(())
        };
        tokio::select! {
            biased;
            replies = copy(&mut from_daemon, &mut to_dialer) => replies.map(drop),
            ended = requests => ended,
        }
    }
}
