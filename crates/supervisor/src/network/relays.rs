//! Proxies for a cluster that stays. Each relay listens at a member's own address, and the member's
//! daemon on another port.
//!
//! The torture gives each caller proxies of its own, and a roster of addresses that lead nowhere.
//! That doesn't suit a cluster that was formed earlier, or whose clients learn the addresses from
//! the roster. So a relay finds out who calls. Clients reach both sides of a partition.

use std::io;
use std::sync::Arc;

use synod_console::{eprintln, file_limit};
use synod_protocol::NodeId;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::callers::{Caller, Callers, Ends, Pids};
use super::partition::Partition;
use super::{ACCEPT_RETRY_DELAY, Conditions, Proxy};

/// Relays that listen, but don't forward yet.
#[derive(Default)]
pub(crate) struct Relays(Vec<Relay>);

struct Relay {
    node: NodeId,
    listener: TcpListener,
    /// Where the daemon listens.
    target: String,
}

impl Relays {
    /// Listens at `address` for `node`, whose daemon listens at `target`.
    pub(crate) async fn add(&mut self, node: NodeId, address: &str, target: String) -> io::Result<()> {
        self.0.push(Relay { node, listener: TcpListener::bind(address).await?, target });
        Ok(())
    }

    /// Forwards what `partition` lets through, for as long as the runtime runs.
    pub(crate) fn start(
        self,
        partition: &watch::Receiver<Partition>,
        pids: impl Fn() -> Pids + Send + Sync + 'static,
    ) {
        // Each connection of the whole cluster takes two descriptors here.
        file_limit::raise_limit();

        let callers = Arc::new(Callers::new(pids));
        for relay in self.0 {
            tokio::spawn(Arc::new(relay).serve(partition.clone(), Arc::clone(&callers)));
        }
    }
}

impl Relay {
    async fn serve(self: Arc<Relay>, partition: watch::Receiver<Partition>, callers: Arc<Callers>) {
        let mut has_warned = false;
        loop {
            match self.listener.accept().await {
                Ok((dialer, _)) => {
                    tokio::spawn(Arc::clone(&self).forward(dialer, partition.clone(), Arc::clone(&callers)));
                }
                Err(error) => {
                    if !has_warned {
                        eprintln!(
                            "the relay of {} can't take a connection: {error}; see `ulimit -Hn`",
                            self.node
                        );
                        has_warned = true;
                    }
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    /// Serves one connection. From a change of the partition on, no byte passes until it is known
    /// whether that change concerns the caller.
    async fn forward(
        self: Arc<Relay>,
        mut dialer: TcpStream,
        mut partition: watch::Receiver<Partition>,
        callers: Arc<Callers>,
    ) -> Option<()> {
        let accepted_at = Instant::now();
        let ends =
            Ends { caller: dialer.peer_addr().ok()?.port(), listener: dialer.local_addr().ok()?.port() };
        let is_cut_by = |partition: Partition| {
            let callers = &callers;
            let node = self.node;
            async move {
                if partition.is_whole() {
                    return Some(false);
                }
                let caller = callers.find(ends, accepted_at).await?;
                Some(matches!(caller, Caller::Daemon(from) if partition.separates(from, node)))
            }
        };

        // A call across a cut is never answered. A cut may last for hours, so the socket is kept
        // only until the caller gives up.
        let present = partition.borrow_and_update().clone();
        if is_cut_by(present).await? {
            let mut nowhere = tokio::io::sink();
            tokio::select! {
                _ = tokio::io::copy(&mut dialer, &mut nowhere) => return None,
                _ = partition.changed() => return None,
            }
        }

        let (conditions, forward) = watch::channel(Conditions::default());
        let proxy = Proxy { target: self.target.clone(), backward: forward.clone(), forward, seed: 0 };
        let mut forwarding = std::pin::pin!(proxy.connect(dialer));
        loop {
            tokio::select! {
                biased;
                changed = partition.changed() => changed.ok()?,
                () = &mut forwarding => return Some(()),
            }
            let present = partition.borrow_and_update().clone();
            conditions
                .send_replace(Conditions { silent: is_cut_by(present).await?, ..Conditions::default() });
        }
    }
}
