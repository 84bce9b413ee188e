//! Performs the handshake of an inbound connection, and delivers the connection to a role's inbox.
//!
//! A server first determines which role the peer wants to reach, and moves the socket to that
//! role's thread. The rest of the handshake is the same as in a daemon. HTTP probes, and
//! connections to a role that isn't running, are answered on the server's own thread.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use synod_link::{Accepted, Addressee, Detached, LinkError, LocalPort, Socket, host, with_timeout};
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal, Hello};
use synod_protocol::{Cluster, Introduction, NodeId};
use tokio::sync::broadcast;
use tokio::task::JoinSet;
use tokio::time::Duration;
use tracing::debug;

use crate::data_dir::open::disk_waits;
use crate::gate::{Access, Caller, Gate};
use crate::http;
use crate::inbox::{Chore, Inbound, InboxHandle};
use crate::probes::Probes;

/// How many hellos (the first messages of handshakes) are buffered for a slow subscriber of
/// `Reception::hellos`.
const KEPT_HELLOS: usize = 32;

/// The state that the handshakes at all ports of a process share.
pub(crate) struct Reception {
    /// The current cluster. If the certificates were configured with etcd's flags, such as
    /// `--peer-cert-file`, a peer's certificate is checked against its host in this cluster.
    cluster: Mutex<Arc<Cluster>>,
    /// The names of `--host-whitelist`.
    hosts: Arc<[String]>,
    probes: Probes,
    gate: OnceLock<Arc<dyn Gate>>,
    hellos: broadcast::Sender<(Hello, Option<Introduction>)>,
}

impl Reception {
    pub(crate) fn new(cluster: Cluster, hosts: Arc<[String]>, probes: Probes) -> Arc<Reception> {
        Arc::new(Reception {
            cluster: Mutex::new(cluster.into()),
            hosts,
            probes,
            gate: OnceLock::new(),
            hellos: broadcast::Sender::new(KEPT_HELLOS),
        })
    }

    pub(crate) fn set_gate(&self, gate: Arc<dyn Gate>) {
        self.gate.get_or_init(|| gate);
    }

    pub(crate) fn is_server(&self) -> bool {
        self.probes.is_server()
    }

    pub(crate) fn probes(&self) -> &Probes {
        &self.probes
    }

    pub(crate) fn hellos(&self) -> broadcast::Receiver<(Hello, Option<Introduction>)> {
        self.hellos.subscribe()
    }

    fn on_hello(&self, hello: &Hello, introduction: Option<&Introduction>) {
        let has_cluster = hello.standing.cluster.or(introduction.and_then(|it| it.cluster)).is_some();
        if has_cluster && !matches!(hello.from, NodeId::Client(_)) {
            // There may be no subscriber.
            let _ = self.hellos.send((hello.clone(), introduction.cloned()));
        }
    }

    pub(crate) fn cluster(&self) -> Arc<Cluster> {
        Arc::clone(&self.cluster.lock())
    }

    pub(crate) fn set_cluster(&self, cluster: Cluster) {
        *self.cluster.lock() = cluster.into();
    }

    /// Runs the handshake of an inbound connection to one of `roles`.
    pub(crate) async fn receive(
        self: Arc<Self>,
        roles: Arc<[InboxHandle]>,
        (mut socket, from): (Socket, SocketAddr),
    ) {
        let exchange = async {
            let mut role = &roles[0];
            if self.is_server() {
                let addressee = Addressee::of(&mut socket).await?;
                // If the peer names none of these roles, use the first running role, because any
                // role can report the roster. The acceptor comes first, and is the best choice
                // because it has the roster on its disk.
                let named = roles.iter().find(|role| addressee.is(role.node()));
                role = named.or_else(|| roles.iter().find(|role| role.is_open())).unwrap_or(role);
                if !addressee.is_web {
                    return self.hand_over(role, socket.detach()?, from).await;
                }
            }

            let accepted = synod_link::accept_socket(&self.cluster(), role.node(), socket).await?;
            self.deliver(role, accepted, from).await
        };
        self.run(&roles[0], from, exchange).await;
    }

    /// Runs the handshakes of this process's own connections to `role`.
    pub(crate) async fn receive_local(self: Arc<Self>, role: InboxHandle, mut port: LocalPort) {
        while let Some(socket) = port.accept().await {
            let reception = Arc::clone(&self);
            let role = role.clone();
            host::spawn(async move {
                let from = (Ipv4Addr::LOCALHOST, 0).into();
                reception.run(&role, from, reception.hand_over(&role, socket, from)).await;
            });
        }
    }

    /// Continues a handshake on the role's thread, if the role runs.
    async fn hand_over(
        self: &Arc<Self>,
        role: &InboxHandle,
        socket: Detached,
        from: SocketAddr,
    ) -> Result<(), LinkError> {
        let waits_for_disk = disk_waits().contains_key(&role.node());
        let spawner = if waits_for_disk { None } else { role.loaded().await };

        // The task gets only a weak reference to the socket, and takes ownership of the socket when
        // it starts running. If the role's thread is stuck, the task neither runs nor gets dropped.
        // Had it owned the socket from the start, the socket would stay open after the handshake
        // has timed out.
        let socket = Arc::new(Mutex::new(Some(socket)));
        let offered = Arc::downgrade(&socket);
        let reception = Arc::clone(self);
        let role = role.clone();
        let finish_handshake = async move {
            let socket = offered.upgrade().and_then(|it| it.lock().take()).ok_or(LinkError::ClosedEarly)?;
            let accepted =
                Box::pin(synod_link::accept_detached(&reception.cluster(), role.node(), socket)).await?;
            Box::pin(reception.deliver(&role, accepted, from)).await
        };

        let Some(spawner) = spawner else { return finish_handshake.await };
        let mut task = JoinSet::new();
        spawner.spawn_in(&mut task, finish_handshake);
        // The task is cancelled if the role ends.
        task.join_next().await.and_then(Result::ok).unwrap_or(Ok(()))
    }

    async fn deliver(
        &self,
        role: &InboxHandle,
        accepted: Accepted,
        from: SocketAddr,
    ) -> Result<(), LinkError> {
        let node = role.node();
        match accepted {
            Accepted::Greeted(greeting, mut caller) => {
                if let Greeting::Hello(hello) = &greeting {
                    self.on_hello(hello, caller.introduction());
                }

                let waiting = disk_waits().get(&node).cloned();
                if waiting.is_some() || role.loaded().await.is_none() {
                    let why = waiting.unwrap_or(HandshakeRefusal::NotServed { refused_by: node, from: node });
                    return caller.reply(&Greeting::Refused(why)).await;
                }

                match (self.gate.get(), &greeting) {
                    (Some(gate), Greeting::Hello(hello)) => {
                        let evidence = caller.evidence().clone();
                        match gate
                            .admit(Caller { from: hello.from, to: node, address: from.ip(), evidence })
                            .await
                        {
                            Access::Full => {}
                            Access::Anonymous => caller.set_anonymous(),
                            Access::Refused(refusal, why) => {
                                role.chore(Chore::Refused(format!("{} at {from}: {why}", hello.from)));
                                return caller.reply(&Greeting::Refused(refusal)).await;
                            }
                        }
                    }
                    (Some(gate), Greeting::AskRosters { .. }) => {
                        let facts = gate.facts(caller.trailer().cloned()).await;
                        caller.tell(facts);
                    }
                    _ => {}
                }

                role.send(Inbound::Greeted(role.next_connection(), from, greeting.into(), caller));
            }
            Accepted::Web(stream) => {
                let dialed = stream.writer().local_address()?.ip();
                let is_barred = self.gate.get().is_some_and(|gate| !gate.shows_metrics(from.ip(), dialed));
                http::serve(&self.cluster(), &self.hosts, stream, from, is_barred, &self.probes).await
            }
        }
        Ok(())
    }

    /// Runs a handshake with a timeout. A failure is passed to `role`'s event loop, which logs it.
    async fn run(
        &self,
        role: &InboxHandle,
        from: SocketAddr,
        exchange: impl Future<Output = Result<(), LinkError>>,
    ) {
        let timeout = Duration::from_millis(self.cluster().tuning.hello_timeout_ms);
        match with_timeout(timeout, exchange).await {
            Ok(()) => {}
            // The peer only checked whether the port is open, as a health check does.
            Err(LinkError::ClosedEarly) => debug!("a peer disconnected during the handshake"),
            // A short-lived client may exit while it is still connecting to processes that it
            // didn't need.
            Err(LinkError::Io(error))
                if matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof
                        | ErrorKind::ConnectionReset
                        | ErrorKind::BrokenPipe
                        | ErrorKind::NotConnected
                ) =>
            {
                debug!(%error, "a peer disconnected during the handshake");
            }
            Err(error) => {
                error
                    .hello_of_unlisted_host()
                    .inspect(|(hello, introduction)| self.on_hello(hello, *introduction));
                role.chore(Chore::Refused(format!("{error} (from {from})")));
            }
        }
    }
}
