//! The sandbox: the small simulated cluster of the interactive Paxos lessons. It runs the real
//! acceptor, proposer and learner code, and the user steps through it manually. For comparison, it
//! can run two-phase commit instead. Only this module and its submodule `actions` change the
//! sandbox's state. The code that draws, narrates and grades a run only reads that state.
//!
//! The sandbox has some terms of its own:
//!
//! - A *move* is one action of the user, such as delivering a message or killing a process.
//! - A *moment* is one step of a lesson, and consists of one or more moves.
//! - The values are *drinks*, such as tea or coffee. A client *orders* a drink by sending a put.
//! - The *lanes* are the timelines of the processes in the diagram.
//!
//! There are two kinds of messages. A *visible* message stays in flight until a move delivers or
//! drops it. *Background* messages (pre-votes, heartbeats, subscriptions) are delivered
//! automatically, but never overtake a visible message between the same two processes. A heartbeat
//! is dropped if it would change anything that the user sees. A real network may delay and drop
//! messages in the same way, so any run of the sandbox could also happen in a real cluster.
//!
//! The sandbox deliberately uses neither real time nor random numbers, so the same moves always
//! give the same picture.

mod actions;
mod autoplay;
pub(super) mod narration;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use synod_acceptor::{Acceptor, Record};
use synod_learner::Learner;
use synod_proposer::Proposer;
use synod_protocol::message::{Accept, Message, PhaseName, ProposerStatus, ToAcceptor, ToProposer};
use synod_protocol::trace::summary::{MessageSummary, Summarize};
use synod_protocol::{AcceptorId, Ballot, Cluster, ClusterId, LearnerId, NodeId, Rosters, Slot, Value};
use synod_store::{MemoryStorage, StateMachine};

use super::actor::{Actor, Disk, Sent, values};
use super::cast::{Cast, Formed};
use super::client::{Client, NO_OP, drink_names, drinks, with_article};
use super::envelope::{Envelope, Fate, accept_of, is_shown};
use super::lanes::{Lanes, Vote};
use super::mistake::Mistake;
use super::moment::{join_with_and, names};
use super::two_phase::{Coordinator, Participant};

/// Maximum number of background messages after one move. Exceeding it indicates a livelock.
const MAX_BACKGROUND_MESSAGES: usize = 10_000;

/// A process of the sandbox. This struct remains when the process is killed or restarted.
#[derive(Default)]
pub(crate) struct Process {
    /// The running role. `None` while the process is dead.
    pub(crate) actor: Option<Actor>,
    /// The process's disk, which survives a crash.
    pub(crate) disk: Option<Disk>,
    /// Set only for an acceptor into which a lesson has injected the bug that it saves nothing.
    /// Each crash resets that acceptor's disk to this initial state.
    initial_disk: Option<Disk>,
    /// How many times the process was started.
    incarnation: u64,
    pub(crate) is_paused: bool,
    /// A proposer's status after its latest step.
    status: Option<ProposerStatus>,
}

/// A message that isn't shown, and is delivered automatically.
struct BackgroundMessage {
    from: NodeId,
    to: NodeId,
    message: Message,
    /// The number of visible messages that were sent before this message.
    before: usize,
}

/// A cluster whose messages, faults and clocks are controlled by moves.
pub(crate) struct Sandbox {
    /// The number of processes of each role, and whether they run Paxos or two-phase commit.
    cast: Cast,
    cluster: Cluster,
    id: ClusterId,
    processes: BTreeMap<NodeId, Process>,
    clients: BTreeMap<NodeId, Client>,
    /// All visible messages so far, in the order in which they were sent.
    envelopes: Vec<Envelope>,
    background: VecDeque<BackgroundMessage>,
    /// The pairs of nodes between which all new messages are lost. The lower id comes first.
    cuts: BTreeSet<(NodeId, NodeId)>,
    lanes: Lanes,
    /// The chosen value of each slot, and the ballot at which it was first chosen.
    chosen: BTreeMap<Slot, (Ballot, Value)>,
    /// The time at which a client last received the reply to its put.
    served_at: Option<f64>,
    /// The deliberate bug that a lesson has injected, if any.
    mistake: Option<Mistake>,
    /// Set when the deliberate bug has caused two values to be chosen for one slot. The text
    /// describes the conflicting votes.
    broken: Option<String>,
    /// The moves of each moment that has been played, as text such as `kill-a2`.
    played: Vec<String>,
    /// The current time in the diagram. It advances by 1 for each moment. If a moment has several
    /// moves, each move after the first adds a fraction (`MOVE_SPACING`).
    at: f64,
}

impl Sandbox {
    /// A formed cluster in which nothing has happened yet.
    pub(crate) fn new(cast: Cast, mistake: Option<Mistake>) -> Sandbox {
        let formed = Formed::new(cast.acceptors, cast.proposers, cast.learners);
        let mut sandbox = Sandbox {
            cast,
            id: formed.id,
            processes: BTreeMap::new(),
            clients: BTreeMap::new(),
            envelopes: Vec::new(),
            background: VecDeque::new(),
            cuts: BTreeSet::new(),
            lanes: Lanes::default(),
            chosen: BTreeMap::new(),
            served_at: None,
            mistake,
            broken: None,
            played: Vec::new(),
            at: 0.0,
            cluster: formed.cluster.clone(),
        };

        for node in sandbox.cast.nodes() {
            match node {
                NodeId::Client(client) => {
                    let proposers = sandbox.cluster.proposers.keys().copied().collect();
                    sandbox.clients.insert(node, Client::new(client, proposers));
                }
                NodeId::Acceptor(acceptor) => {
                    let mut disk = formed.disk(acceptor);
                    if cast.first_slot > Slot::FIRST {
                        // This lesson begins at a later slot than slot 1. Make it look as if the
                        // earlier part of the log had been applied by the learners and then
                        // truncated.
                        disk.0.apply(&Record::Truncated { floor: cast.first_slot });
                    }
                    let initial_disk = (mistake == Some(Mistake::Forgets(node))).then(|| disk.clone());
                    sandbox
                        .processes
                        .insert(node, Process { disk: Some(disk), initial_disk, ..Process::default() });
                }
                NodeId::Proposer(_) | NodeId::Learner(_) => {
                    sandbox.processes.insert(node, Process::default());
                }
            }
        }

        // Start the processes in the order of their ids: acceptors, proposers, learners. Each
        // process thus starts after the processes to which it opens connections.
        for node in sandbox.processes.keys().copied().collect::<Vec<_>>() {
            sandbox.start(node);
        }
        sandbox
    }

    /// A learner's state before the first put. The clients' sessions are already open.
    fn initial_state(&self) -> StateMachine<MemoryStorage> {
        let mut machine = StateMachine::new(self.cluster.limits, MemoryStorage::default());
        for (nonce, client) in (1..).zip(self.clients.values()) {
            machine.assume_session(nonce, client.session);
        }
        if self.cast.first_slot > Slot::FIRST {
            machine.apply(Slot::FIRST, &Value::NOOP);
        }
        machine
    }

    /// Starts a process from its disk, and connects it to its peers.
    fn start(&mut self, node: NodeId) {
        let (machine, rosters) = (self.initial_state(), self.rosters());
        let (cluster, id) = (&self.cluster, self.id);
        let acceptors = || cluster.acceptors.keys().copied().collect();
        let process = self.processes.get_mut(&node).expect("only processes of the cast start");
        process.incarnation += 1;
        let (incarnation, disk) = (process.incarnation, process.disk.clone());

        let two_phase = self.cast.two_phase;
        let (actor, sent) = match node {
            NodeId::Acceptor(acceptor) => {
                let disk = disk.unwrap_or_else(|| Disk::empty(acceptor));
                if two_phase {
                    Actor::participant(Participant::new(disk.0.clone()), disk, id)
                } else {
                    let config = synod_acceptor::Config::new(acceptor, cluster);
                    Actor::acceptor(Acceptor::new(config, disk.0.clone()), disk, id)
                }
            }
            NodeId::Proposer(proposer) if two_phase => {
                let disk = disk.unwrap_or_else(|| Disk::empty(AcceptorId(proposer.0)));
                let role = Coordinator::new(proposer, acceptors(), disk.0.clone(), self.cast.first_slot);
                Actor::coordinator(role, disk, id)
            }
            NodeId::Proposer(proposer) => Actor::proposer(
                Proposer::new(synod_proposer::Config::new(proposer, incarnation, cluster)),
                id,
            ),
            NodeId::Learner(learner) => {
                let config = synod_learner::Config::new(learner, incarnation, cluster);
                Actor::learner(Learner::recovered(config, machine, Some(id)), id)
            }
            NodeId::Client(_) => unreachable!("clients are no processes"),
        };
        process.actor = Some(actor);

        self.clients.values_mut().for_each(|client| client.dead.retain(|dead| *dead != node));
        self.send_messages(node, sent);
        self.step(node, |actor| actor.learn(&rosters));
        for peer in self.peers(node) {
            self.link(node, peer, true);
        }
        self.deliver_background();
        self.observe(node);
    }

    /// The running processes that `node` has a connection with, or could connect to.
    fn peers(&self, node: NodeId) -> Vec<NodeId> {
        let is_peer = |peer: &NodeId| *peer != node && self.are_peers(node, *peer);
        let runs = |peer: &NodeId| self.processes[peer].actor.is_some() && !self.is_cut(node, *peer);
        self.processes.keys().copied().filter(is_peer).filter(runs).collect()
    }

    /// Whether one of the two processes opens a connection to the other.
    pub(super) fn are_peers(&self, one: NodeId, other: NodeId) -> bool {
        self.cluster.dials(one, other) || self.cluster.dials(other, one)
    }

    /// The newest rosters on any acceptor's disk.
    fn rosters(&self) -> Rosters {
        let mut rosters = Rosters::default();
        for disk in self.processes.values().filter_map(|process| process.disk.as_ref()) {
            rosters.merge(&disk.0.head().rosters.in_force());
        }
        rosters
    }

    /// Notifies both ends that their connection has been established (`up`) or lost.
    fn link(&mut self, one: NodeId, other: NodeId, up: bool) {
        for (node, peer) in [(one, other), (other, one)] {
            self.step(node, |actor| actor.link(peer, up));
        }
    }

    /// Kills a process, and closes its connections.
    fn kill(&mut self, node: NodeId) {
        let peers = self.peers(node);
        if let Some(process) = self.processes.get_mut(&node) {
            (process.actor, process.is_paused) = (None, false);
            if process.initial_disk.is_some() {
                process.disk = process.initial_disk.clone();
                self.lanes.promises.entry(node).or_default().push((self.at, Ballot::NONE));
            }
        }

        self.background.retain(|background| background.from != node && background.to != node);
        for peer in peers {
            self.step(peer, |actor| actor.link(node, false));
        }
        self.deliver_background();
    }

    /// Whether `node` is alive, even if it is paused. Clients are always alive.
    pub(crate) fn runs(&self, node: NodeId) -> bool {
        self.processes.get(&node).is_none_or(|process| process.actor.is_some())
    }

    pub(super) fn is_paused(&self, node: NodeId) -> bool {
        self.processes.get(&node).is_some_and(|process| process.is_paused)
    }

    pub(crate) fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.cuts.contains(&(one.min(other), one.max(other)))
    }

    /// The learner to which all clients attach, which is the first learner that is alive.
    fn attached_learner(&self) -> Option<LearnerId> {
        self.processes.iter().find_map(|(node, process)| match node {
            NodeId::Learner(learner) if process.actor.is_some() => Some(*learner),
            _ => None,
        })
    }

    /// Attaches every client to the `attached_learner`.
    fn attach(&mut self) {
        let Some(attached_learner) = self.attached_learner() else { return };
        let sent: Vec<(NodeId, Sent)> =
            self.clients.values().map(|client| (client.id(), client.attach(attached_learner))).collect();
        sent.into_iter().for_each(|(client, sent)| self.send_messages(client, sent));
        self.deliver_background();
    }

    /// Runs one step of a process. Returns the visible messages that the process has sent, as a
    /// range of indexes into `envelopes`.
    fn step(&mut self, node: NodeId, does: impl FnOnce(&mut Actor) -> Sent) -> Range<usize> {
        let first = self.envelopes.len();
        let Some(process) = self.processes.get_mut(&node) else { return first..first };
        let Some(actor) = process.actor.as_mut() else { return first..first };
        let sent = does(actor);
        process.disk = actor.disk().cloned();
        self.send_messages(node, sent);
        self.observe(node);
        first..self.envelopes.len()
    }

    /// Puts messages into the network. Visible messages wait for a move, and all others are queued
    /// as background messages. Messages to nodes outside the sandbox are dropped.
    fn send_messages(&mut self, from: NodeId, sent: Sent) {
        for (to, message) in sent {
            let mut summaries = Vec::new();
            message.brief(&mut |summary| summaries.push(summary));
            let is_known = self.processes.contains_key(&to) || self.clients.contains_key(&to);
            match summaries.first().copied().filter(|summary| is_shown(*summary)) {
                _ if !is_known => {}
                None => self.background.push_back(BackgroundMessage {
                    from,
                    to,
                    message,
                    before: self.envelopes.len(),
                }),
                Some(summary) => {
                    let drink_names = self.drinks_of(from, &message, summary);
                    let drinks = drink_names.join(" and ");
                    let end = self.is_cut(from, to).then_some((self.at, Fate::Lost));
                    self.envelopes.push(Envelope {
                        from,
                        to,
                        message,
                        summary,
                        drinks,
                        drink_names,
                        sent: self.at,
                        end,
                    });
                }
            }
        }
    }

    /// The names of the values that a message is about. An `Accepted` message contains only slot
    /// numbers, so its values are read from the sender's disk.
    fn drinks_of(&self, from: NodeId, message: &Message, summary: MessageSummary) -> Vec<String> {
        let durable = || Some(&self.processes.get(&from)?.disk.as_ref()?.0);
        match summary {
            MessageSummary::Accepted { slots, .. } => {
                let vote = |slot| durable()?.vote(slot)?.value.in_memory().cloned();
                drink_names(&slots.slots().filter_map(vote).collect::<Vec<_>>())
            }
            _ => drink_names(&values(message)),
        }
    }

    /// Delivers background messages. A background message stays queued while an earlier visible
    /// message with the same sender and receiver is in flight.
    fn deliver_background(&mut self) {
        for _ in 0..MAX_BACKGROUND_MESSAGES {
            let free = |background: &BackgroundMessage| {
                let before = self.envelopes[..background.before].iter();
                !before
                    .filter(|envelope| (envelope.from, envelope.to) == (background.from, background.to))
                    .any(|envelope| envelope.end.is_none())
            };

            let Some(at) = self.background.iter().position(free) else { return };
            let Some(BackgroundMessage { from, to, message, .. }) = self.background.remove(at) else {
                return;
            };
            if !self.is_cut(from, to) && !self.is_paused(to) && self.is_harmless(to, &message) {
                self.step(to, |actor| actor.receive(from, message));
            }
        }
        unreachable!("processes talk without end");
    }

    /// Whether a background message can be delivered without changing anything that the user sees.
    ///
    /// This concerns the leader's background messages to acceptors: heartbeats (an `Accept` without
    /// entries) and disk positions (`Reached`). A heartbeat with a higher ballot, for example,
    /// would raise the acceptor's promise. So these messages are delivered only if their ballot
    /// equals the acceptor's promise, or the acceptor isn't a member.
    fn is_harmless(&self, to: NodeId, message: &Message) -> bool {
        let ballot = match message {
            Message::Acceptor(
                ToAcceptor::Accept(Accept { ballot, .. }) | ToAcceptor::Reached { ballot, .. },
            ) => ballot,
            _ => return true,
        };
        let Some(disk) = self.processes.get(&to).and_then(|process| process.disk.as_ref()) else {
            return false;
        };
        disk.0.head().promised == *ballot || !self.is_member(to)
    }

    /// The status of a running proposer.
    pub(crate) fn status(&self, node: NodeId) -> Option<ProposerStatus> {
        self.processes.get(&node).filter(|process| process.actor.is_some())?.status.clone()
    }

    /// Records in the lanes what a step has changed at `node`: its leadership, its promise and its
    /// votes.
    fn observe(&mut self, node: NodeId) {
        let at = self.at;
        if let Some(process) = self.processes.get_mut(&node) {
            process.status = process.actor.as_mut().and_then(Actor::proposer_status);
        }

        // End the proposer's current period of leadership, or begin a new one.
        if let Some(status) = self.status(node) {
            let leads = self.lanes.leads.entry(node).or_default();
            let is_leading = status.phase == PhaseName::Leading
                || (self.cast.two_phase && status.phase == PhaseName::Preparing);
            let ballot = status.ballot;
            if let Some((_, end, _)) =
                leads.last_mut().filter(|(_, end, led)| end.is_none() && (!is_leading || *led != ballot))
            {
                *end = Some(at);
            }
            if is_leading && leads.last().is_none_or(|(_, end, _)| end.is_some()) {
                leads.push((at, None, ballot));
            }
        }

        if !matches!(node, NodeId::Acceptor(_)) {
            return;
        }
        let Some(disk) = self.processes.get(&node).and_then(|process| process.disk.clone()) else { return };
        let Some(id) = disk.0.head().formation.disk() else { return };
        let promises = self.lanes.promises.entry(node).or_default();
        let promised = disk.0.head().promised;
        if !promised.is_none() && promises.last().is_none_or(|(_, last)| *last != promised) {
            promises.push((at, promised));
        }

        for (slot, voted) in disk.0.votes_above(Slot::ZERO) {
            let Some(value) = voted.value.in_memory().cloned() else { continue };
            let vote = Vote { acceptor: node, disk: id, at, ballot: voted.ballot, slot, value };
            let is_known =
                |known: &Vote| (known.disk, known.ballot, known.slot) == (vote.disk, vote.ballot, vote.slot);
            if !self.lanes.votes.iter().any(is_known) {
                self.lanes.votes.push(vote);
            }
        }

        // Check all votes, not just the new ones. A membership change alters which votes count, so
        // old votes may form a quorum only afterwards.
        for vote in self.lanes.votes.clone() {
            self.note_chosen(&vote);
        }
    }

    /// Records the value of `vote` as chosen if a quorum has voted at its ballot in its slot. In
    /// two-phase commit, a vote records the coordinator's decision, so one vote is enough.
    ///
    /// Panics if a different value is already chosen there, unless the lesson has injected a bug.
    /// (S1 to S6 in the message are the safety rules of Paxos, as listed in `specification.md`.)
    fn note_chosen(&mut self, vote: &Vote) {
        let needed = if self.cast.two_phase { 1 } else { self.cluster.quorums.phase2() };
        if self.is_won(vote.slot, vote.ballot) || self.voters(vote.slot, vote.ballot).len() < needed {
            return;
        }

        let chosen = self.chosen.entry(vote.slot).or_insert_with(|| (vote.ballot, vote.value.clone()));
        let (first, is_same) = (chosen.0, chosen.1 == vote.value);
        self.lanes.won.insert((vote.slot, vote.ballot));
        assert!(is_same || self.mistake.is_some(), "S1-S6: two values are chosen for slot {}", vote.slot);
        if !is_same {
            let [first, second] = [first, vote.ballot].map(|ballot| self.describe_votes(vote.slot, ballot));
            self.broken = Some(format!("Slot {} has two values: {first}, and {second}.", vote.slot));
        }
    }

    /// Whether a quorum has voted in `slot` at `ballot`.
    pub(super) fn is_won(&self, slot: Slot, ballot: Ballot) -> bool {
        self.lanes.won.contains(&(slot, ballot))
    }

    /// The acceptors that have voted in `slot` at `ballot`. A vote counts only if it was cast with
    /// a disk that is in the current roster, so the votes of a replaced disk are left out.
    pub(crate) fn voters(&self, slot: Slot, ballot: Ballot) -> BTreeSet<NodeId> {
        let now = self.rosters().now;
        let counts = |vote: &&Vote| {
            let NodeId::Acceptor(acceptor) = vote.acceptor else { return false };
            (vote.slot, vote.ballot) == (slot, ballot) && now.is_member((acceptor, vote.disk))
        };
        let votes = self.lanes.votes.iter().filter(counts);
        votes.map(|vote| vote.acceptor).collect()
    }

    /// Whether this acceptor's current disk is in the roster. After a wipe, its new disk isn't,
    /// until a membership change admits it.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        let disk =
            self.processes.get(&node).and_then(|process| process.disk.as_ref()?.0.head().formation.disk());
        let NodeId::Acceptor(acceptor) = node else { return false };
        disk.is_some_and(|disk| self.rosters().now.is_member((acceptor, disk)))
    }

    /// The visible messages that are in flight, oldest first.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Envelope> {
        self.envelopes.iter().filter(|envelope| envelope.end.is_none())
    }

    pub(super) fn acceptors(&self) -> impl Iterator<Item = NodeId> {
        self.cluster.quorums.acceptors().map(NodeId::from)
    }

    /// The values that leaders have proposed for `slot`, by ballot.
    pub(super) fn proposals(&self, slot: Slot) -> BTreeMap<Ballot, String> {
        let proposal = |envelope: &Envelope| {
            let Message::Acceptor(ToAcceptor::Accept(accept)) = &envelope.message else { return None };
            let entry = accept.entries.iter().find(|entry| entry.slot == slot)?;
            Some((accept.ballot, drinks([&entry.value])))
        };
        self.envelopes.iter().filter_map(proposal).collect()
    }

    /// The highest slot for which a value was proposed or chosen, or else the first slot.
    pub(super) fn highest_slot(&self) -> Slot {
        let proposed =
            self.envelopes.iter().filter_map(|envelope| Some(accept_of(&envelope.summary)?.1.last));
        proposed.chain(self.chosen.keys().copied()).max().unwrap_or(self.cast.first_slot)
    }

    /// Explains why `ballot` can't reach a quorum in `slot` any more, by listing the acceptors that
    /// have promised higher ballots. Returns `None` if a quorum is still possible.
    pub(super) fn why_cannot_win(&self, slot: Slot, ballot: Ballot) -> Option<String> {
        let voters = self.voters(slot, ballot);
        let mut higher: BTreeMap<Ballot, Vec<NodeId>> = BTreeMap::new();
        for node in self.acceptors().filter(|node| !voters.contains(node)) {
            let promised = self.processes[&node].disk.as_ref()?.0.head().promised;
            if promised > ballot {
                higher.entry(promised).or_default().push(node);
            }
        }
        let left = self.acceptors().count() - higher.values().flatten().count();
        let why = higher.into_iter().map(|(promised, nodes)| format!("{} promised {promised}", names(nodes)));
        (left < self.cluster.quorums.phase2()).then(|| join_with_and(why.collect()))
    }

    pub(super) fn applied(&self, node: NodeId) -> Slot {
        let actor = self.processes.get(&node).and_then(|process| process.actor.as_ref());
        actor.map_or(Slot::ZERO, Actor::applied)
    }

    /// Finds the first message in the range `envelopes` for which `wanted` returns a result.
    /// Returns that result, and the message's values.
    pub(crate) fn find_message<A>(
        &self,
        envelopes: &Range<usize>,
        wanted: impl Fn(&MessageSummary) -> Option<A>,
    ) -> Option<(A, &str)> {
        let mut envelopes = self.envelopes[envelopes.clone()].iter();
        envelopes.find_map(|envelope| Some((wanted(&envelope.summary)?, envelope.drinks.as_str())))
    }

    /// The acceptors whose promises for `ballot` have reached `proposer`.
    pub(crate) fn promisers(&self, proposer: NodeId, ballot: Ballot) -> BTreeSet<NodeId> {
        let reported = |envelope: &&Envelope| {
            envelope.to == proposer
                && matches!(envelope.summary, MessageSummary::Promise { ballot: promised, .. } if promised == ballot)
                && envelope.end.is_some_and(|(_, fate)| fate == Fate::Arrived)
        };
        self.envelopes.iter().filter(reported).map(|envelope| envelope.from).collect()
    }

    /// The proposers that believe that they are the leader.
    pub(crate) fn leaders(&self) -> Vec<NodeId> {
        let leads =
            |spans: &Vec<(f64, Option<f64>, Ballot)>| spans.last().is_some_and(|(_, end, _)| end.is_none());
        self.lanes.leads.iter().filter(|(_, spans)| leads(spans)).map(|(node, _)| *node).collect()
    }

    /// Whether `node` is a Paxos proposer that doesn't consider itself the leader.
    pub(super) fn is_follower(&self, node: NodeId) -> bool {
        matches!(node, NodeId::Proposer(_)) && !self.cast.two_phase && !self.leaders().contains(&node)
    }

    /// The name under which the diagram shows a value. Two-phase commit encodes an abort as a
    /// no-op, so there a no-op is shown as "abort".
    pub(super) fn name(&self, drinks: String) -> String {
        if self.cast.two_phase && drinks == NO_OP { "abort".into() } else { drinks }
    }

    /// Describes the chosen slots for which `is_wanted` is true, as in `a no-op is chosen for slot
    /// 2 and tea is chosen for slot 3`. Returns `None` if there are no such slots.
    pub(super) fn describe_chosen(&self, is_wanted: impl Fn(&Slot) -> bool) -> Option<String> {
        let slots = self.chosen.keys().copied().filter(is_wanted);
        let clauses: Vec<String> = slots
            .map(|slot| format!("{} is chosen for slot {slot}", with_article(&self.drinks_at(slot))))
            .collect();
        (!clauses.is_empty()).then(|| join_with_and(clauses))
    }

    /// The name of the value that is chosen for `slot`, or "unknown".
    pub(crate) fn drinks_at(&self, slot: Slot) -> String {
        self.chosen.get(&slot).map_or("unknown".to_string(), |(_, value)| drinks([value]))
    }

    /// In two-phase commit, a participant that has voted yes must wait for the decision. If `node`
    /// is waiting, this returns the ballot of that transaction.
    pub(crate) fn waits_for(&self, node: NodeId) -> Option<Ballot> {
        let disk = self.processes.get(&node)?.disk.as_ref()?;
        Participant::waits_for(&disk.0)
    }

    /// Describes the votes in `slot` at `ballot`, as in `a1 and a2 accepted proposal 1.p1 (tea)`.
    pub(super) fn describe_votes(&self, slot: Slot, ballot: Ballot) -> String {
        let votes = self.lanes.votes.iter().filter(|vote| (vote.slot, vote.ballot) == (slot, ballot));
        let votes: BTreeMap<NodeId, _> = votes.map(|vote| (vote.acceptor, &vote.value)).collect();
        match votes.values().next() {
            Some(value) => {
                format!("{} accepted proposal {ballot} ({})", names(votes.keys().copied()), drinks([*value]))
            }
            None => format!("no acceptor accepted proposal {ballot}"),
        }
    }

    /// Describes the votes that chose the value of `slot`. If no value is chosen, describes the
    /// votes at the slot's highest ballot.
    pub(super) fn describe_slot(&self, slot: Slot) -> String {
        let highest = self.lanes.votes.iter().filter(|vote| vote.slot == slot).map(|vote| vote.ballot).max();
        match (self.chosen.get(&slot), highest) {
            (Some((ballot, _)), _) => {
                format!("Slot {slot} has its value: {}.", self.describe_votes(slot, *ballot))
            }
            (None, Some(ballot)) => format!("In slot {slot}, only {}.", self.describe_votes(slot, ballot)),
            (None, None) => format!("Slot {slot} has no accepted proposal."),
        }
    }

    /// Describes what the acceptors reported for `slot` in Phase 1 of `ballot`. Promises that
    /// arrived after the proposer became the leader are left out. Also returns whether any of the
    /// described promises reported a vote.
    pub(super) fn describe_phase1(&self, ballot: Ballot, slot: Slot) -> (String, bool) {
        let began =
            self.lanes.leads.values().flatten().find(|lead| lead.2 == ballot).map_or(self.at, |lead| lead.0);

        let (mut reported, mut has_vote) = (BTreeMap::new(), false);
        for envelope in self
            .envelopes
            .iter()
            .filter(|envelope| envelope.end.is_some_and(|(at, fate)| at <= began && fate != Fate::Lost))
        {
            let Message::Proposer(ToProposer::Promise(promise)) = &envelope.message else { continue };
            if promise.ballot == ballot {
                let vote = promise.votes.iter().find(|vote| vote.slot == slot);
                has_vote |= vote.is_some();
                let vote = vote.map_or("no proposal".into(), |vote| {
                    format!("proposal {} ({})", vote.ballot, drinks([&vote.value]))
                });
                reported.insert(envelope.from, format!("{} reported {vote}", envelope.from));
            }
        }

        (format!("For slot {slot}, {}.", join_with_and(reported.into_values().collect())), has_vote)
    }

    pub(super) fn cast(&self) -> Cast {
        self.cast
    }

    pub(super) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    pub(super) fn processes(&self) -> &BTreeMap<NodeId, Process> {
        &self.processes
    }

    pub(super) fn clients(&self) -> &BTreeMap<NodeId, Client> {
        &self.clients
    }

    pub(super) fn envelopes(&self) -> &[Envelope] {
        &self.envelopes
    }

    pub(super) fn lanes(&self) -> &Lanes {
        &self.lanes
    }

    pub(super) fn chosen(&self) -> &BTreeMap<Slot, (Ballot, Value)> {
        &self.chosen
    }

    pub(super) fn served_at(&self) -> Option<f64> {
        self.served_at
    }

    pub(super) fn mistake(&self) -> Option<Mistake> {
        self.mistake
    }

    pub(super) fn broken(&self) -> Option<&String> {
        self.broken.as_ref()
    }

    pub(super) fn at(&self) -> f64 {
        self.at
    }

    #[cfg(test)]
    pub(super) fn played(&self) -> &[String] {
        &self.played
    }
}
