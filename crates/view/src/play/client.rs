//! A sandbox client: it puts a drink ("orders" it), and reads it back. Its session is open from
//! the start, so each put has a sequence number and retries are deduplicated.

use bytes::Bytes;
use synod_protocol::command::{BatchBuilder, Call, Command, Operation, SessionId, commands};
use synod_protocol::message::{
    Attach, Consistency, Message, Propose, ProposeRefusal, Read, ReadOutcome, ToClient, ToLearner, ToProposer,
};
use synod_protocol::{ClientId, LearnerId, NodeId, ProposerId, Slot, Value};

use super::actor::Sent;

/// The key that all orders set.
const KEY: &[u8] = b"drink";

/// The name of the value that fills a gap in the log.
pub(crate) const NO_OP: &str = "no-op";

/// A client.
pub(crate) struct Client {
    id: ClientId,
    pub(super) session: SessionId,
    proposers: Vec<ProposerId>,
    /// The index of the proposer that it asks next.
    at: usize,
    /// The number of its latest order.
    sequence: u64,
    /// What it has ordered and not got.
    pub(crate) order: Option<String>,
    /// What it got last.
    pub(crate) got: Option<String>,
    /// What it read last: the drink, if there was one.
    pub(crate) read: Option<Option<String>>,
    /// All of its reads. A read's id is its index here.
    pub(super) reads: Vec<PendingRead>,
    /// Whether a coordinator has aborted its latest order.
    pub(crate) was_refused: bool,
    /// The acceptors that are dead since its latest order.
    pub(super) dead: Vec<NodeId>,
    /// The most acceptors that were dead from an order to its answer.
    pub(super) served_without: Option<usize>,
}

/// A read that was sent to a learner.
pub(super) struct PendingRead {
    pub(super) learner: NodeId,
    /// Whether an old answer is allowed.
    pub(super) is_peek: bool,
    /// A drink, or `nothing`.
    pub(super) answer: Option<String>,
}

/// The command that orders a drink.
pub(crate) fn order(session: SessionId, sequence: u64, drink: &str) -> Value {
    let operation = Operation::Put { key: KEY, value: drink.as_bytes() };
    let mut batch = BatchBuilder::default();
    batch.push(&Command::Call(Call { session, sequence, lowest: sequence, operation }));
    batch.finish().0
}

impl Client {
    /// The client with this number begins with the proposer of the same number.
    pub(crate) fn new(id: ClientId, proposers: Vec<ProposerId>) -> Client {
        let position = id.0 as u32 - 1;
        let at = position as usize % proposers.len();
        let session = SessionId { slot: Slot::ZERO, position };
        Client {
            id,
            session,
            proposers,
            at,
            sequence: 0,
            order: None,
            got: None,
            read: None,
            reads: Vec::new(),
            was_refused: false,
            dead: Vec::new(),
            served_without: None,
        }
    }

    /// Orders a drink.
    pub(crate) fn put(&mut self, value: String) -> Sent {
        self.sequence += 1;
        (self.order, self.got, self.read) = (Some(value), None, None);
        self.was_refused = false;
        self.ask()
    }

    /// Has waited long enough: sends its order to the next proposer.
    pub(crate) fn wait(&mut self) -> Sent {
        if self.order.is_some() {
            self.at = (self.at + 1) % self.proposers.len();
        }
        self.ask()
    }

    /// A coordinator has aborted the order with this number.
    pub(super) fn give_up(&mut self, sequence: u64) {
        if sequence == self.sequence && self.order.take().is_some() {
            self.was_refused = true;
        }
    }

    fn ask(&self) -> Sent {
        let Some(value) = &self.order else { return Sent::new() };
        let propose = Propose { tag: self.sequence, commands: order(self.session, self.sequence, value) };
        vec![(self.proposers[self.at].into(), Message::Proposer(ToProposer::Propose(propose)))]
    }

    /// Asks a learner for the drink that was ordered last.
    pub(crate) fn read(&mut self, learner: LearnerId, consistency: Consistency) -> Sent {
        self.read = None;
        let reads = [Read { id: self.reads.len() as u64, key: KEY, consistency }].into_iter().collect();
        self.reads.push(PendingRead {
            learner: learner.into(),
            is_peek: consistency == Consistency::Stale,
            answer: None,
        });
        vec![(learner.into(), Message::Learner(ToLearner::Read(reads)))]
    }

    /// Attaches the session to a learner, which then sends the replies.
    pub(crate) fn attach(&self, learner: LearnerId) -> Sent {
        let pending = self.order.iter().map(|_| self.sequence).collect();
        let attach = Attach::Session { session: self.session, pending };
        vec![(learner.into(), Message::Learner(ToLearner::Attach(attach)))]
    }

    /// A message arrives. If it says who leads, the order goes there at once.
    pub(crate) fn receive(&mut self, message: &ToClient) -> Sent {
        match message {
            ToClient::Replies(replies) if replies.iter().any(|reply| reply.sequence == self.sequence) => {
                self.got = self.order.take().or(self.got.take());
                self.served_without = self.served_without.max(Some(self.dead.len()));
            }
            ToClient::ReadReplies(replies) => {
                for reply in replies.iter() {
                    if let ReadOutcome::Value(record) = &reply.outcome {
                        let drink = record.as_ref().map(|record| text(&record.value));
                        self.reads[reply.id as usize].answer =
                            Some(drink.clone().unwrap_or("nothing".to_string()));
                        self.read = Some(drink);
                    }
                }
            }
            ToClient::Refused { reason: ProposeRefusal::NotLeader { leader: Some(leader) }, .. } => {
                if let Some(at) = self.proposers.iter().position(|proposer| proposer == leader) {
                    self.at = at;
                    return self.ask();
                }
            }
            _ => {}
        }
        Sent::new()
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The drinks in these values: `tea`, `tea and coffee`; [`NO_OP`] for a no-op.
pub(crate) fn drinks<'a>(values: impl IntoIterator<Item = &'a Value>) -> String {
    drink_names(values).join(" and ")
}

pub(crate) fn drink_names<'a>(values: impl IntoIterator<Item = &'a Value>) -> Vec<String> {
    let ordered = |bytes: &Bytes| {
        let drink = |command| match command {
            Some(Command::Call(Call { operation, .. })) => {
                operation.key_and_value().map(|(_, value)| text(value))
            }
            _ => None,
        };
        commands(bytes).filter_map(drink).collect::<Vec<_>>()
    };
    values
        .into_iter()
        .flat_map(|value| if value.is_noop() { vec![NO_OP.to_string()] } else { ordered(value.bytes()) })
        .collect()
}

/// The drinks of one value as they stand in a sentence: `tea`, `a no-op`.
pub(crate) fn with_article(drinks: &str) -> String {
    if drinks == NO_OP { format!("a {NO_OP}") } else { drinks.to_string() }
}

impl Client {
    /// Its id.
    pub(crate) fn id(&self) -> NodeId {
        self.id.into()
    }
}
