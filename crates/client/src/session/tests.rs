//! Tests of the session against scripted peers. `random` tests it against a cluster that loses,
//! repeats and reorders messages.

mod congestion;
mod distant_learner;
mod frugality;
mod home;
mod latency_probe;
#[path = "../../tests/support/machine.rs"]
mod machine;
mod narrow_links;
mod outcomes;
mod queries;
mod random;
mod routing;
mod timeouts;
mod value_limit;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{Command, Opened, Operation, Outcome, Reply, SessionId, commands};
use synod_protocol::message::{
    Attach, Consistency, Message, Propose, ProposeRefusal, ToClient, ToLearner, ToProposer,
};
use synod_protocol::{Cluster, NodeId, ProposerId, Revision, Slot};

use super::{Effect, Randomness, Session};
use crate::outcome::{At, CallError, CallResult, Failure, Response};

/// The outcome of a put.
const PUT: Outcome = Outcome::Put { revision: Revision(9) };

const SESSION: SessionId = SessionId { slot: Slot(7), position: 0 };

pub(super) fn cluster() -> Cluster {
    Cluster::example((3, 3, 3), "[limits]\nsession_window = 4\nvalue_bytes = 1000")
}

fn p(id: u16) -> NodeId {
    ProposerId(id).into()
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// A session, its clock, and the effects that it has produced.
struct Harness {
    session: Session<u32>,
    now: Duration,
    /// Nodes that can't be dialed.
    dead: BTreeSet<NodeId>,
    /// Nodes that connect and never answer.
    silent: BTreeSet<NodeId>,
    /// Nodes whose handshakes take until the test ends them.
    slow: BTreeSet<NodeId>,
    /// Nodes that refuse the client's cluster file.
    mismatched: BTreeSet<NodeId>,
    sent: Vec<(NodeId, Message)>,
    /// The slow nodes that were dialed.
    dialed: Vec<NodeId>,
    hung_up: Vec<NodeId>,
    ended: Vec<(u32, CallResult)>,
}

/// A proposed command: its sequence number, its low-water mark, and its operation as text.
type Proposed = (u64, u64, String);

impl Harness {
    fn new() -> Harness {
        Harness::with(cluster().limits)
    }

    fn with(limits: Limits) -> Harness {
        let cluster = Cluster { limits, ..cluster() };
        Harness {
            session: Session::new(&cluster, ms(5_000), Randomness { seed: 1, nonce: 50 }),
            now: ms(1),
            dead: BTreeSet::new(),
            silent: BTreeSet::new(),
            slow: BTreeSet::new(),
            mismatched: BTreeSet::new(),
            sent: Vec::new(),
            dialed: Vec::new(),
            hung_up: Vec::new(),
            ended: Vec::new(),
        }
    }

    /// Creates a harness with an open session, so that writes are sent at once.
    fn open() -> Harness {
        Harness::open_with(cluster().limits)
    }

    fn open_with(limits: Limits) -> Harness {
        let mut harness = Harness::with(limits);
        harness.put(0, "first");
        harness.step();
        harness.opened();
        harness.reply(1, PUT);
        assert_eq!(harness.ended(), vec![(0, ok(PUT))]);
        harness.sent.clear();
        harness
    }

    fn put(&mut self, request: u32, value: &str) {
        let put = Operation::Put { key: Bytes::from("k"), value: Bytes::from(value.to_string()) };
        self.session.call(request, put, self.now + ms(5_000));
    }

    fn get(&mut self, request: u32) {
        let deadline = self.now + ms(5_000);
        self.session.read(request, Bytes::from("k"), Consistency::Linearizable, deadline);
    }

    /// Steps until the session has no more effects.
    fn step(&mut self) {
        loop {
            self.session.step(self.now);
            let effects = self.session.take_effects();
            if effects.is_empty() {
                return;
            }
            for effect in effects {
                match effect {
                    Effect::Dial(node) if self.dead.contains(&node) => {
                        self.session.on_link_down(node, "refused".into(), self.now);
                    }
                    Effect::Dial(node) if self.slow.contains(&node) => self.dialed.push(node),
                    Effect::Dial(node) if self.mismatched.contains(&node) => {
                        self.session.on_mismatch(node, "another file".into());
                        self.session.on_link_down(node, "refused".into(), self.now);
                    }
                    Effect::Dial(node) => self.session.on_link_up(node, self.now),
                    Effect::HangUp(node) => self.hung_up.push(node),
                    Effect::Ask(node) if self.silent.contains(&node) => {}
                    Effect::Ask(node) => self.session.on_keepalive_reply(node, self.now),
                    Effect::Send(to, message) => self.sent.push((to, message)),
                    Effect::Ended(request, ended) => self.ended.push((request, ended)),
                }
            }
        }
    }

    /// Lets time pass, and steps whenever the session wants to wake.
    fn advance(&mut self, time: Duration) {
        let end = self.now + time;
        self.step();
        let mut wakes = 0;
        while let Some(wake) = self.session.next_wake(self.now).filter(|wake| *wake <= end) {
            wakes += 1;
            assert!(wakes < 10_000, "it keeps waking at {wake:?}");
            self.now = self.now.max(wake);
            self.step();
        }
        self.now = end;
        self.step();
    }

    fn deliver(&mut self, from: NodeId, message: ToClient) {
        self.session.on_message(from, message, self.now);
        self.step();
    }

    fn learner(&self) -> NodeId {
        self.session.router.attached_learner().unwrap().into()
    }

    fn opened(&mut self) {
        let nonce = self.session.lifecycle.last_nonce();
        self.deliver(self.learner(), ToClient::Opened(Opened { nonce, session: Some(SESSION) }));
    }

    fn reply(&mut self, sequence: u64, outcome: Outcome) {
        let reply = Reply { session: SESSION, sequence, slot: Slot(9), outcome };
        self.deliver(self.learner(), ToClient::Replies(vec![reply]));
    }

    fn refuse(&mut self, from: NodeId, tag: u64, reason: ProposeRefusal) {
        self.deliver(from, ToClient::Refused { tag, reason });
    }

    fn not_leader(&mut self, from: NodeId, tag: u64, leader: Option<u16>) {
        self.refuse(from, tag, ProposeRefusal::NotLeader { leader: leader.map(ProposerId) });
    }

    fn ended(&mut self) -> Vec<(u32, CallResult)> {
        std::mem::take(&mut self.ended)
    }

    /// Takes the proposals that were sent: the receiver, the tag and the commands of each.
    fn proposals(&mut self) -> Vec<(NodeId, u64, Vec<Proposed>)> {
        let mut found = Vec::new();
        self.sent.retain(|(to, message)| {
            let propose = match message {
                Message::Proposer(ToProposer::Propose(propose)) => propose,
                Message::Learner(ToLearner::Forward(propose)) => propose,
                _ => return true,
            };
            found.push((*to, propose.tag, decode(propose)));
            false
        });
        found
    }

    fn attachments(&mut self) -> Vec<(NodeId, Attach)> {
        let mut found = Vec::new();
        self.sent.retain(|(to, message)| {
            let Message::Learner(ToLearner::Attach(attach)) = message else { return true };
            found.push((*to, attach.clone()));
            false
        });
        found
    }
}

fn decode(propose: &Propose) -> Vec<Proposed> {
    let describe = |command: Option<Command<'_>>| match command.unwrap() {
        Command::Open { .. } => (0, 0, "open".to_string()),
        Command::Call(call) => {
            let what = match call.operation {
                Operation::Put { value, .. } => String::from_utf8(value.to_vec()).unwrap(),
                Operation::Delete { .. } => "delete".into(),
                Operation::KeepAlive => "keep alive".into(),
                Operation::Close => "close".into(),
                other => panic!("no test asks for {other:?}"),
            };
            (call.sequence, call.lowest, what)
        }
        Command::Expire { .. } | Command::Lapse { .. } => panic!("clients end nothing of others"),
        Command::Signed { .. } => panic!("no test acts for a user"),
    };
    commands(propose.commands.bytes()).map(describe).collect()
}

fn ok(outcome: Outcome) -> CallResult {
    Ok(At { value: Response::Outcome(outcome), slot: Slot(9) })
}

fn call(sequence: u64, lowest: u64, what: &str) -> Proposed {
    (sequence, lowest, what.to_string())
}

fn is_no_quorum(ended: &[(u32, CallResult)], request: u32) -> bool {
    matches!(ended, [(found, Err(CallError::Failed(Failure::NoQuorum { .. })))] if *found == request)
}

#[test]
fn the_first_write_opens_a_session_and_reads_need_none() {
    let mut harness = Harness::new();
    harness.get(1);
    harness.step();
    assert!(matches!(&harness.sent[..], [(_, Message::Learner(ToLearner::Read(reads)))] if reads.len() == 1));
    harness.put(2, "a");
    harness.step();
    assert_eq!(
        harness.proposals().iter().map(|(.., proposed)| proposed.clone()).collect::<Vec<_>>(),
        vec![vec![(0, 0, "open".to_string())]]
    );
    assert!(matches!(&harness.attachments()[..], [(_, Attach::Nonce(50))]));
    harness.opened();
    assert_eq!(harness.proposals()[0].2, vec![call(1, 1, "a")]);
    assert_eq!(
        harness.attachments(),
        Vec::new(),
        "the learner that reported the opening has attached the session"
    );
}

#[test]
fn all_ready_calls_leave_in_one_proposal_within_the_window() {
    let mut harness = Harness::open();
    (1..=6).for_each(|request| harness.put(request, &request.to_string()));
    harness.step();
    let sent = harness.proposals();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].2, vec![call(2, 2, "1"), call(3, 2, "2"), call(4, 2, "3"), call(5, 2, "4")]);
    harness.reply(3, PUT);
    assert_eq!(harness.ended(), vec![(2, ok(PUT))]);
    assert_eq!(harness.proposals(), Vec::new(), "2 isn't answered yet, so 6 is outside the window");
    harness.reply(2, PUT);
    assert_eq!(harness.proposals()[0].2, vec![call(6, 4, "5"), call(7, 4, "6")]);
}

#[test]
fn stale_repeated_and_reordered_replies_end_each_call_once() {
    let mut harness = Harness::open();
    (1..=3).for_each(|request| harness.put(request, &request.to_string()));
    harness.step();
    harness.reply(4, PUT);
    harness.reply(1, PUT);
    harness.reply(4, PUT);
    harness.reply(99, PUT);
    harness.reply(3, Outcome::Deleted { revision: Some(Revision(9)) });
    let foreign =
        Reply { session: SessionId { slot: Slot(3), position: 0 }, sequence: 2, slot: Slot(9), outcome: PUT };
    harness.deliver(harness.learner(), ToClient::Replies(vec![foreign]));
    assert_eq!(harness.ended(), vec![(3, ok(PUT))]);
    harness.reply(2, PUT);
    harness.reply(3, PUT);
    assert_eq!(harness.ended(), vec![(1, ok(PUT)), (2, ok(PUT))]);
}

#[test]
fn an_idle_session_is_renewed_and_a_closed_one_is_ended() {
    let mut harness = Harness::open();
    harness.advance(ms(19_000));
    assert_eq!(harness.proposals(), Vec::new());
    harness.advance(ms(1_500));
    assert_eq!(harness.proposals()[0].2, vec![call(2, 2, "keep alive")]);
    harness.reply(2, Outcome::Renewed);
    harness.put(1, "last");
    harness.session.close(2, harness.now + ms(5_000));
    harness.put(3, "too late");
    harness.step();
    assert_eq!(harness.proposals()[0].2, vec![call(3, 3, "last")]);
    harness.reply(3, PUT);
    assert_eq!(harness.proposals()[0].2, vec![call(4, 4, "close")]);
    harness.reply(4, Outcome::Closed);
    let closed = Err(Failure::Closed.into());
    assert_eq!(harness.ended(), vec![(3, closed), (1, ok(PUT)), (2, ok(Outcome::Closed))]);
    harness.advance(ms(60_000));
    assert_eq!(harness.proposals(), Vec::new(), "nothing is renewed any more");
}
