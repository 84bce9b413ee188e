//! A fake cluster in this process: proposers and learners on real sockets over one tiny state
//! machine, and faults on demand.

#![allow(dead_code, reason = "each test file uses its part")]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use synod_link::{Frame, FrameReader, LinkError, PendingLink, Received};
use synod_protocol::command::{Command, SessionId, commands};
use synod_protocol::message::Query;
use synod_protocol::message::{
    AcceptorStatus, Attach, AttachState, FormStep, Formation, Message, Propose, ProposeRefusal, QueryReply,
    QueryResult, RangePage, ReadOutcome, ReadReply, Status, ToAcceptor, ToClient, ToLearner, ToProposer,
};
use synod_protocol::trace::events::TraceMessage;
use synod_protocol::transport::handshake::{Greeting, Hello};
use synod_protocol::wire::Payload;
use synod_protocol::{
    AcceptorId, Ballot, Cluster, ClusterId, Control, DiskId, LearnerId, NodeId, ProposerId, Slot,
    VersionReport,
};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};

use super::machine::Machine;

/// A connected client, as a fake learner knows it.
type Peer = mpsc::UnboundedSender<ToClient>;

pub(crate) struct State {
    pub(crate) machine: Machine,
    /// The number of the leading proposer; 0: nobody leads.
    pub(crate) leader: u16,
    /// Nodes that read every message and never answer.
    pub(crate) silent: Vec<NodeId>,
    /// How many proposals to refuse as busy.
    pub(crate) busy: u32,
    /// How many proposals to lose.
    pub(crate) lose: u32,
    /// Whether calls are lost. Openings of sessions aren't.
    pub(crate) lose_calls: bool,
    /// Proposals taken.
    pub(crate) taken: u64,
    pub(crate) formations: BTreeMap<AcceptorId, Formation>,
    attached: BTreeMap<(NodeId, SessionId), Peer>,
    nonces: BTreeMap<(NodeId, u128), Peer>,
}

#[derive(Clone)]
pub(crate) struct Fake {
    pub(crate) cluster: Cluster,
    pub(crate) text: String,
    state: Arc<Mutex<State>>,
    /// Closes every connection of a node when its number changes.
    cuts: Arc<BTreeMap<NodeId, watch::Sender<u64>>>,
}

impl Fake {
    /// A cluster of 3 acceptors, 3 proposers and 3 learners, led by p1, at ports of its own.
    pub(crate) async fn start() -> Fake {
        let (mut text, mut listeners) = (String::from("name = \"fake\"\n"), Vec::new());
        for table in ["acceptors", "proposers", "learners"] {
            for id in 1..=3_u16 {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let address = listener.local_addr().unwrap();
                text += &format!("[[{table}]]\nid = {id}\naddress = \"{address}\"\n");
                let node = match table {
                    "acceptors" => AcceptorId(id).into(),
                    "proposers" => ProposerId(id).into(),
                    _ => LearnerId(id).into(),
                };
                listeners.push((node, listener));
            }
        }
        let state = State {
            machine: Machine::default(),
            leader: 1,
            silent: Vec::new(),
            busy: 0,
            lose: 0,
            lose_calls: false,
            taken: 0,
            formations: (1..=3).map(|id| (AcceptorId(id), Formation::Empty)).collect(),
            attached: BTreeMap::new(),
            nonces: BTreeMap::new(),
        };
        let cuts = listeners.iter().map(|(node, _)| (*node, watch::Sender::new(0))).collect();
        let fake = Fake {
            cluster: Cluster::parse(&text, &[]).unwrap(),
            text,
            state: Arc::new(Mutex::new(state)),
            cuts: Arc::new(cuts),
        };
        for (node, listener) in listeners {
            let fake = fake.clone();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(fake.clone().serve(node, stream));
                }
            });
        }
        fake
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Closes every connection of `node`.
    pub(crate) fn cut(&self, node: impl Into<NodeId>) {
        self.cuts[&node.into()].send_modify(|count| *count += 1);
    }

    async fn serve(self, node: NodeId, stream: TcpStream) {
        let mut cut = self.cuts[&node].subscribe();
        let Ok((Greeting::Hello(hello), caller)) = PendingLink::accept(&self.cluster, node, stream).await
        else {
            return;
        };
        assert!(matches!(hello.from, NodeId::Client(_)));
        let own = Hello::new(node, hello.from, &self.cluster);
        let Ok(mut link) = caller.accept_hello(hello, own).await else { return };
        let (sender, mut answers) = mpsc::unbounded_channel();
        loop {
            tokio::select! {
                _ = cut.changed() => return,
                message = receive(&mut link.reader, node) => match message {
                    Ok(Asked::Message(message)) => self.on_message(node, *message, &sender),
                    Ok(Asked::Trace) => {
                        link.outbox.push_trace(&TraceMessage::Events(Box::default()));
                        let _gone = link.outbox.drain().await;
                    }
                    Ok(Asked::Versions) => {
                        link.outbox.push_control(&Control::Versions(VersionReport::new("fake", None, true)));
                        let _gone = link.outbox.drain().await;
                    }
                    Err(_) => return,
                },
                answer = answers.recv() => {
                    let mut answer = answer;
                    while let Some(message) = answer {
                        link.outbox.push(&Message::Client(message));
                        answer = answers.try_recv().ok();
                    }
                    // The reader notices when the client is gone.
                    let _gone = link.outbox.drain().await;
                }
            }
        }
    }

    fn on_message(&self, node: NodeId, message: Message, from: &Peer) {
        let mut state = self.state();
        if state.silent.contains(&node) {
            return;
        }
        let answer = match (node, message) {
            (NodeId::Acceptor(id), Message::Acceptor(message)) => state.on_acceptor(id, message),
            (NodeId::Proposer(id), Message::Proposer(ToProposer::Propose(propose))) => {
                if id.0 == state.leader { state.take(propose) } else { Some(state.not_leader(propose.tag)) }
            }
            (_, Message::Learner(message)) => state.on_learner(node, message, from),
            _ => None,
        };
        // The client may be gone.
        answer.into_iter().for_each(|answer| drop(from.send(answer)));
    }
}

enum Asked {
    Message(Box<Message>),
    Trace,
    Versions,
}

/// The next request to `node`.
async fn receive(reader: &mut FrameReader, node: NodeId) -> Result<Asked, LinkError> {
    match node {
        NodeId::Acceptor(_) => next(reader, Message::Acceptor).await,
        NodeId::Proposer(_) => next(reader, Message::Proposer).await,
        NodeId::Learner(_) => next(reader, Message::Learner).await,
        NodeId::Client(_) => next(reader, Message::Client).await,
    }
}

async fn next<M: Payload>(reader: &mut FrameReader, message: fn(M) -> Message) -> Result<Asked, LinkError> {
    loop {
        match reader.receive().await? {
            Received::Frame(Frame::Message(body, _)) => return Ok(Asked::Message(message(body).into())),
            Received::Frame(Frame::Aside(_)) => return Ok(Asked::Trace),
            Received::Control(control, _) if *control == Control::AskVersions => return Ok(Asked::Versions),
            _ => {}
        }
    }
}

impl State {
    fn not_leader(&self, tag: u64) -> ToClient {
        let leader = Some(self.leader).filter(|id| *id != 0).map(ProposerId);
        ToClient::Refused { tag, reason: ProposeRefusal::NotLeader { leader } }
    }

    fn take(&mut self, propose: Propose) -> Option<ToClient> {
        let opens = matches!(commands(propose.commands.bytes()).next(), Some(Some(Command::Open { .. })));
        if self.lose > 0 || (self.lose_calls && !opens) {
            self.lose = self.lose.saturating_sub(1);
            return None;
        }
        if self.busy > 0 {
            self.busy -= 1;
            return Some(ToClient::Refused {
                tag: propose.tag,
                reason: ProposeRefusal::Busy { retry_ms: 5 },
            });
        }
        self.taken += 1;
        let applied = self.machine.apply(propose.commands.bytes());
        for opened in applied.opened {
            let waits = |(_, nonce): &(NodeId, u128)| *nonce == opened.nonce;
            let found: Vec<_> = self.nonces.keys().copied().filter(waits).collect();
            for key in found {
                let Some(peer) = self.nonces.remove(&key) else { continue };
                let _gone = peer.send(ToClient::Opened(opened.clone()));
                self.attached.insert((key.0, opened.session.unwrap()), peer);
            }
        }
        let mut by_session: BTreeMap<SessionId, Vec<_>> = BTreeMap::new();
        applied
            .replies
            .into_iter()
            .for_each(|reply| by_session.entry(reply.session).or_default().push(reply));
        for (session, replies) in by_session {
            for ((learner, _), peer) in self.attached.iter().filter(|((_, id), _)| *id == session) {
                if !self.silent.contains(learner) {
                    let _gone = peer.send(ToClient::Replies(replies.clone()));
                }
            }
        }
        None
    }

    fn on_learner(&mut self, node: NodeId, message: ToLearner, from: &Peer) -> Option<ToClient> {
        match message {
            ToLearner::Attach(Attach::Nonce(nonce)) => match self.machine.session_of(nonce) {
                Some(session) => {
                    self.attached.insert((node, session), from.clone());
                    let opened = synod_protocol::command::Opened { nonce, session: Some(session) };
                    Some(ToClient::Opened(opened))
                }
                None => {
                    self.nonces.insert((node, nonce), from.clone());
                    Some(ToClient::Attached { session: None, state: AttachState::Behind })
                }
            },
            ToLearner::Attach(Attach::Session { session, pending }) => {
                if !self.machine.sessions().contains(&session) {
                    return Some(ToClient::Attached { session: Some(session), state: AttachState::Ended });
                }
                self.attached.insert((node, session), from.clone());
                Some(ToClient::Replies(self.machine.cached_replies(session, &pending)))
            }
            ToLearner::Read(reads) => {
                let as_of = self.machine.as_of();
                let answer = |read: synod_protocol::message::Read<'_>| {
                    let record = self.machine.record(read.key);
                    ReadReply { id: read.id, as_of, outcome: ReadOutcome::Value(record) }
                };
                Some(ToClient::ReadReplies(reads.iter().map(answer).collect()))
            }
            ToLearner::Look(query) if query.decode() == Query::ValueLimit => {
                let as_of = self.machine.as_of();
                let page = RangePage { revision: as_of.revision, count: 0, found: Vec::new(), next: None };
                Some(ToClient::Seen(QueryReply {
                    id: query.id,
                    slot: as_of.slot,
                    sight: QueryResult::Part(page),
                }))
            }
            ToLearner::Forward(propose) if self.leader != 0 => self.take(propose),
            ToLearner::Forward(propose) => Some(self.not_leader(propose.tag)),
            _ => None,
        }
    }

    fn on_acceptor(&mut self, id: AcceptorId, message: ToAcceptor) -> Option<ToClient> {
        match message {
            ToAcceptor::Form { request, step } => {
                let formation = self.formations.get_mut(&id).unwrap();
                let refused = on_step(formation, step);
                Some(ToClient::Formed { request, formation: formation.clone(), refused })
            }
            ToAcceptor::Status { request } => {
                let status = AcceptorStatus {
                    formation: self.formations[&id].clone(),
                    promised: Ballot::NONE,
                    silent: true,
                    floor: Slot(1),
                    held: Slot::ZERO,
                    highest: Slot::ZERO,
                    full: false,
                };
                Some(ToClient::Status { request, status: Status::Acceptor(status) })
            }
            _ => None,
        }
    }
}

fn on_step(formation: &mut Formation, step: FormStep) -> Option<String> {
    match (step, formation.clone()) {
        (FormStep::Query, _) => None,
        (FormStep::Prepare { formation: named, disk }, Formation::Empty) => {
            *formation = Formation::Prepared { formation: named, disk };
            None
        }
        (FormStep::Open { formation: named, .. }, Formation::Prepared { formation: ours, disk })
            if named == ours =>
        {
            *formation = Formation::Open { disk, cluster: ClusterId(ours) };
            None
        }
        _ => Some("not in this state".into()),
    }
}

pub(crate) fn prepared(formation: u128, disk: u64) -> Formation {
    Formation::Prepared { formation, disk: DiskId(disk) }
}
