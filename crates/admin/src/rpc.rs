//! Requests that go to a single process and need no client session. Examples are requests for the
//! process's status, health or trace events, for a step of formation, and for a reconfiguration.
//!
//! Many of these requests are *control messages* (`Control`), which the oldest releases don't
//! support. So most of those functions check the process's protocol version first.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use synod_client::Bytes;
use synod_link::host;
use synod_link::{Frame, Link, LinkError, Outbox, Received, Scope};
use synod_protocol::message::{
    FormStep, Formation, Message, Promise, QueryReply, QueryResult, RangeQuery, ReconfigReply,
    ReconfigRequest, Status, ToAcceptor, ToClient, ToLearner, ToProposer,
};
use synod_protocol::trace::events::{TraceMessage, TraceReply, TraceRequest};
use synod_protocol::transport::handshake::{HandshakeRefusal, Hello};
use synod_protocol::wire::Payload;
use synod_protocol::{
    AcceptorId, ClientId, Cluster, ClusterId, Control, Freshness, HealthReport, NodeId, Profile, ProposerId,
    Slot, StallReport, VersionReport,
};

use crate::scoped_cluster::ScopedCluster;

/// Timeout of a status request, for connecting and then for each reply. It allows for several round
/// trips between continents.
pub const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

/// Why a request got no reply.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    /// The process has another cluster file.
    #[error("the cluster file doesn't match the running cluster, so nothing was done: {0}")]
    Mismatch(HandshakeRefusal),
    /// The connection could not be made, or broke.
    #[error(transparent)]
    Link(LinkError),
    /// The connection is open, but no reply came within this timeout.
    #[error("connected, but no answer within {0:?}")]
    Silent(Duration),
    /// The connection was closed before the answer.
    #[error("closed the connection before it answered")]
    Closed,
}

impl RpcError {
    /// Whether the process neither answered nor refused the connection.
    pub(crate) fn is_timeout(&self) -> bool {
        matches!(self, RpcError::Silent(_) | RpcError::Link(LinkError::NoHello(_)))
    }

    /// The kind of the socket's error, if the socket has failed.
    pub(crate) fn io_kind(&self) -> Option<io::ErrorKind> {
        if let RpcError::Link(LinkError::Io(error)) = self { Some(error.kind()) } else { None }
    }

    /// Whether the process has refused our cluster file or certificate.
    pub fn is_mismatch(&self) -> bool {
        matches!(self, RpcError::Mismatch(_)) || matches!(self, RpcError::Link(error) if error.is_mismatch())
    }

    /// Whether the connection was accepted, but the TLS handshake failed.
    pub(crate) fn is_tls_failure(&self) -> bool {
        matches!(self, RpcError::Link(error) if error.is_tls_failure())
    }
}

impl From<LinkError> for RpcError {
    fn from(error: LinkError) -> RpcError {
        match error {
            LinkError::Refused(refused) if refused.is_mismatch() => RpcError::Mismatch(refused),
            LinkError::Closed => RpcError::Closed,
            other => RpcError::Link(other),
        }
    }
}

impl ScopedCluster {
    /// Connects to `node`. Connecting may take `timeout`, and so may the wait for each reply to
    /// begin.
    pub async fn connect(&self, node: NodeId, timeout: Duration) -> Result<Connection, RpcError> {
        Connection::open(self.scope(), self, node, timeout).await
    }

    /// Connects to `node` by trying both its address in this cluster file and its address in the
    /// current `members`, as a client does. The file may be outdated, but behind a tunnel or NAT
    /// only the file's address works.
    pub(crate) async fn connect_member(
        &self,
        members: &Cluster,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Connection, RpcError> {
        let scope = self.scope().clone();
        let (link, _) = scope.dial_member(self, members, (ClientId(host::random()), node), timeout).await?;
        Ok(Connection { link, scope, timeout })
    }

    /// Asks `node` for its status.
    pub async fn status(&self, node: NodeId, timeout: Duration) -> Result<Status, RpcError> {
        self.connect(node, timeout).await?.status().await
    }

    /// Sends a step of formation to `acceptor`. Returns the acceptor's state afterwards, and its
    /// reason if it has refused the step.
    pub async fn form(
        &self,
        acceptor: AcceptorId,
        step: FormStep,
        timeout: Duration,
    ) -> Result<(Formation, Option<String>), RpcError> {
        self.connect(acceptor.into(), timeout).await?.form(step).await
    }

    /// Asks `proposer` to start a reconfiguration, or to report its progress. The request is
    /// idempotent.
    pub async fn reconfigure(
        &self,
        proposer: ProposerId,
        reconfig: ReconfigRequest,
        timeout: Duration,
    ) -> Result<ReconfigReply, RpcError> {
        let request = host::random();
        let message = Message::Proposer(ToProposer::Change { request, wish: Box::new(reconfig) });
        let extract = |reply| match reply {
            ToClient::Change { request: reply_id, change } if reply_id == request => Some(change),
            other => ignore_unrelated(&other),
        };
        self.connect(proposer.into(), timeout).await?.call(&message, extract).await
    }
}

/// A connection to one process, for a sequence of requests.
#[derive(Debug)]
pub struct Connection {
    link: Link,
    scope: Scope,
    timeout: Duration,
}

impl Connection {
    pub(crate) async fn open(
        scope: &Scope,
        cluster: &Cluster,
        node: NodeId,
        timeout: Duration,
    ) -> Result<Connection, RpcError> {
        let hello = Hello::new(ClientId(host::random()), node, cluster);
        let link = scope.dial(cluster, &hello, timeout).await?;
        Ok(Connection { link, scope: scope.clone(), timeout })
    }

    /// Asks the process for its status.
    pub async fn status(&mut self) -> Result<Status, RpcError> {
        let request = host::random();
        let message = Message::ask_status(self.link.hello.from, request);
        let reply = self.call(&message, |reply| match reply {
            ToClient::Status { request: reply_id, status } if reply_id == request => Some(status),
            other => ignore_unrelated(&other),
        });
        reply.await
    }

    pub(crate) async fn form(&mut self, step: FormStep) -> Result<(Formation, Option<String>), RpcError> {
        let request = host::random();
        let message = Message::Acceptor(ToAcceptor::Form { request, step });
        let reply = self.call(&message, |reply| match reply {
            ToClient::Formed { request: reply_id, formation, refused } if reply_id == request => {
                Some((formation, refused))
            }
            other => ignore_unrelated(&other),
        });
        reply.await
    }

    /// The newest version of the protocol that the process speaks.
    pub(crate) fn protocol(&self) -> u32 {
        self.link.reader.protocol()
    }

    /// Requests the process's release and cluster version.
    pub async fn versions(&mut self) -> Result<VersionReport, RpcError> {
        Ok(self.versions_and_stall().await?.0)
    }

    /// Like [`Connection::versions`]. If the process is a stalled learner, also returns the reason
    /// why it applies no slots.
    pub(crate) async fn versions_and_stall(
        &mut self,
    ) -> Result<(VersionReport, Option<StallReport>), RpcError> {
        let mut stall = None;
        let report = self.control(&Control::AskVersions, |reply| {
            if let Control::Stall(report) = &reply {
                stall = Some(report.clone());
            }
            if let Control::Versions(report) = reply { Some(report) } else { None }
        });
        Ok((report.await?, stall))
    }

    /// Requests the process's health report, which also has the sites and priorities that the
    /// process knows.
    pub async fn health(&mut self) -> Result<HealthReport, RpcError> {
        let extract = |reply| if let Control::Health(report) = reply { Some(*report) } else { None };
        self.control(&Control::AskHealth, extract).await
    }

    /// Describes a corruption in the process's files that isn't repaired yet, if there is one.
    pub async fn corruption(&mut self) -> Result<Option<String>, RpcError> {
        Ok(self.health().await?.scrub.and_then(|scrub| scrub.unrepaired.into_iter().next()))
    }

    /// Changes how long later requests wait for their replies.
    pub(crate) fn set_timeout(&mut self, timeout: Duration) {
        self.timeout = timeout;
    }

    /// Sends the process additional addresses at which it may find these members, and waits until
    /// it has received them. This is for members that have moved while no quorum can record their
    /// new addresses.
    pub async fn expect_at(&mut self, places: &[(NodeId, String)]) -> Result<(), RpcError> {
        for (node, address) in places {
            self.push_control(&Control::AlsoAt(*node, address.clone()));
        }
        self.status().await.map(drop)
    }

    /// Requests the control messages of the process's trace.
    pub(crate) async fn control_trace(&mut self) -> Result<Vec<synod_protocol::ControlEvent>, RpcError> {
        let extract = |reply| if let Control::ControlTrace(events) = reply { Some(events) } else { None };
        self.control(&Control::AskControlTrace, extract).await
    }

    /// Asks a learner how recent its state is.
    pub async fn freshness(&mut self) -> Result<Freshness, RpcError> {
        let extract = |reply| if let Control::Freshness(freshness) = reply { Some(freshness) } else { None };
        self.control(&Control::AskFreshness, extract).await
    }

    /// Requests a chunk of an acceptor's votes above the slot `after`. The request changes nothing.
    /// Returns `None` if the acceptor doesn't belong to a cluster yet.
    pub async fn votes(&mut self, after: Slot) -> Result<Option<Promise>, RpcError> {
        if self.cluster().is_none() {
            return Ok(None);
        }
        self.push_control(&Control::AskVotes(after));
        let reply = self.receive_as(self.timeout, |frame| match frame {
            Received::Frame(Frame::Message(ToProposer::Promise(votes), _)) => Some(votes),
            _ => None,
        });
        reply.await.map(Some)
    }

    /// Queues a control message, which is sent before the next request.
    pub fn push_control(&mut self, control: &Control) {
        self.link.outbox.push_control(control);
    }

    /// Sends a control message, and waits for a control message that `extract` accepts.
    pub(crate) async fn control<A>(
        &mut self,
        control: &Control,
        mut extract: impl FnMut(Control) -> Option<A>,
    ) -> Result<A, RpcError> {
        let reply = self.exchange(
            |outbox| outbox.push_control(control),
            |received| if let Received::Control(control, _) = received { extract(*control) } else { None },
        );
        reply.await
    }

    /// Requests the process's status. From a learner, also requests the cards of all gateways that
    /// are connected to it. A *card* is the record with which a gateway registers at a learner. The
    /// request registers the sender under `card`.
    pub async fn status_and_cards(&mut self, card: &Bytes) -> Result<(Status, Vec<Bytes>), RpcError> {
        let (node, mut cards) = (self.link.hello.from, Vec::new());
        if let NodeId::Learner(_) = node {
            let query = RangeQuery::gateways(card.clone());
            self.link.outbox.push(&Message::Learner(ToLearner::Look(query)));
        }

        // Only a learner sends cards, so wait for the status.
        let message = Message::ask_status(node, 0);
        let status = self.call(&message, |reply| match reply {
            ToClient::Status { status, .. } => Some(status),
            ToClient::Seen(QueryReply { sight: QueryResult::Part(part), .. }) => {
                cards.extend(part.found.into_iter().map(|found| found.key));
                None
            }
            other => ignore_unrelated(&other),
        });
        Ok((status.await?, cards))
    }

    /// Completes when the connection breaks, and returns the reason. Cancel-safe.
    pub async fn closed(&mut self) -> RpcError {
        loop {
            match self.link.reader.message::<ToClient>().await {
                Ok(late) => drop(ignore_unrelated::<()>(&late)),
                Err(error) => return error.into(),
            }
        }
    }

    /// The process at the other end.
    pub fn peer(&self) -> NodeId {
        self.link.hello.from
    }

    /// The cluster to which the process belongs.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.link.hello.standing.cluster
    }

    /// The ID of the process's cluster, with the other details that the process gave about that
    /// cluster in the handshake.
    pub fn profile(&self) -> Option<Profile> {
        self.link.profile()
    }

    /// The address of a *namesake*: a second process that has recently claimed the node ID of the
    /// process at the other end. `None` if the process at the other end has reported no namesake.
    pub(crate) fn namesake(&self) -> Option<SocketAddr> {
        self.link.hello.namesake
    }

    /// Requests recent trace events. After an error, open a new connection, because the reply may
    /// still arrive on this one.
    pub async fn events(&mut self, ask: TraceRequest) -> Result<TraceReply, RpcError> {
        let push = |outbox: &mut Outbox| outbox.push_trace(&TraceMessage::Ask(ask));
        let reply = self.exchange(push, |frame| match frame {
            Received::Frame(Frame::Aside(TraceMessage::Events(events))) => Some(*events),
            _ => None,
        });
        reply.await
    }

    /// Requests the process's counters, health and clock, without any trace events.
    pub async fn counters(&mut self) -> Result<TraceReply, RpcError> {
        // No event has a higher sequence number than this.
        self.events(TraceRequest { after: u64::MAX, ..TraceRequest::default() }).await
    }

    /// Sends `message`, and waits for a reply that `extract` accepts.
    pub(crate) async fn call<A>(
        &mut self,
        message: &Message,
        mut extract: impl FnMut(ToClient) -> Option<A>,
    ) -> Result<A, RpcError> {
        let reply = self.exchange(
            |outbox| outbox.push(message),
            |frame| match frame {
                Received::Frame(Frame::Message(message, _)) => extract(message),
                _ => None,
            },
        );
        reply.await
    }

    /// Queues a message, which is sent before the next reply is awaited.
    pub(crate) fn push(&mut self, message: &Message) {
        self.link.outbox.push(message);
    }

    async fn exchange<A>(
        &mut self,
        push: impl FnOnce(&mut Outbox),
        extract: impl FnMut(Received<ToClient>) -> Option<A>,
    ) -> Result<A, RpcError> {
        push(&mut self.link.outbox);
        self.receive(self.timeout, extract).await
    }

    /// Sends the queued messages, and waits for a frame that `extract` accepts. The wait continues
    /// beyond `timeout` for as long as the bytes of a frame keep arriving.
    pub async fn receive<A>(
        &mut self,
        timeout: Duration,
        extract: impl FnMut(Received<ToClient>) -> Option<A>,
    ) -> Result<A, RpcError> {
        self.receive_as(timeout, extract).await
    }

    /// Like [`Connection::receive`], for the messages of any role.
    async fn receive_as<M: Payload, A>(
        &mut self,
        timeout: Duration,
        mut extract: impl FnMut(Received<M>) -> Option<A>,
    ) -> Result<A, RpcError> {
        // Fail if the process isn't in the cluster that this client uses. The client may have
        // switched to another cluster since this connection was opened.
        if let Some(why) = self.scope.affiliation().and_then(|own| own.objection_to(&self.profile()?)) {
            return Err(RpcError::Link(io::Error::other(why).into()));
        }

        let link = &mut self.link;
        loop {
            let reply_or_progress = async {
                link.outbox.drain().await.map_err(LinkError::from)?;
                loop {
                    match link.reader.receive().await? {
                        Received::Progress => return Ok::<_, RpcError>(None),
                        received => {
                            if let Some(reply) = extract(received) {
                                return Ok(Some(reply));
                            }
                        }
                    }
                }
            };
            let reply = tokio::time::timeout(timeout, reply_or_progress).await;
            match reply.map_err(|_| RpcError::Silent(timeout))?? {
                Some(reply) => return Ok(reply),
                None => link.outbox.push_control(&Control::Receiving),
            }
        }
    }
}

/// Logs and drops a reply to another request.
pub(crate) fn ignore_unrelated<A>(other: &ToClient) -> Option<A> {
    tracing::debug!(?other, "ignoring a reply to another request");
    None
}
