//! The stage: a small cluster of the roles that ship, moved by hand.
//!
//! A message that matters waits at its receiver's door until somebody lets it arrive, or loses it.
//! Everything else (probes, heartbeats, subscriptions) travels by itself, and never overtakes a
//! message that waits between the same two processes. A heartbeat arrives only where it changes
//! nothing that is seen. All this is allowed in an asynchronous network, so whatever happens here
//! may happen to a real cluster.
//!
//! The same moves always give the same picture. Absent on purpose: time, and random numbers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use synod_acceptor::{Acceptor, Record};
use synod_learner::Learner;
use synod_proposer::Proposer;
use synod_protocol::brief::{Brief, Briefed};
use synod_protocol::message::{Accept, Message, ProposerStatus, ToAcceptor};
use synod_protocol::{AcceptorId, Ballot, Cluster, ClusterId, LearnerId, NodeId, Rosters, Slot, Value};
use synod_store::{MemoryStorage, StateMachine};

use super::actor::{Actor, Disk, Sent, values};
use super::cast::{Cast, Formed};
use super::guest::{Guest, drinks, openings};
use super::lanes::Lanes;
use super::letter::is_shown;
pub(super) use super::letter::{Fate, Letter};
use super::mistake::Mistake;
use super::two_phase::{Coordinator, Participant};

/// Chatter that may follow from one move: more would be a loop.
const MOST_CHATTER: usize = 10_000;

/// A process's place.
#[derive(Default)]
pub(crate) struct Seat {
    /// The process, while it runs.
    pub(crate) actor: Option<Actor>,
    /// Its disk, which outlives it.
    pub(crate) disk: Option<Disk>,
    /// What a crash leaves to an acceptor that saves nothing.
    unsaved: Option<Disk>,
    /// How often it was started.
    pub(super) lives: u64,
    pub(crate) is_paused: bool,
}

/// A message that nobody needs to see, and how many letters were sent before it.
struct Chatter {
    from: NodeId,
    to: NodeId,
    message: Message,
    before: usize,
}

/// The stage.
pub(crate) struct Stage {
    pub(crate) cast: Cast,
    pub(crate) cluster: Cluster,
    pub(super) id: ClusterId,
    pub(crate) seats: BTreeMap<NodeId, Seat>,
    pub(crate) guests: BTreeMap<NodeId, Guest>,
    pub(crate) letters: Vec<Letter>,
    chatter: VecDeque<Chatter>,
    /// Pairs whose messages are lost, the lower id first.
    pub(crate) cuts: BTreeSet<(NodeId, NodeId)>,
    pub(crate) lanes: Lanes,
    /// What is chosen, and at which ballot.
    pub(crate) chosen: BTreeMap<Slot, (Ballot, Value)>,
    /// When a client last got its drink.
    pub(super) served_at: Option<f64>,
    pub(super) mistake: Option<Mistake>,
    /// How that mistake got two values chosen for one slot.
    pub(super) broken: Option<String>,
    /// All moments so far.
    pub(super) played: Vec<String>,
    /// The present time: one for each moment.
    pub(crate) at: f64,
}

impl Stage {
    /// A formed cluster in which nothing has happened but the opening of the clients' sessions.
    pub(crate) fn new(cast: Cast, mistake: Option<Mistake>) -> Stage {
        let formed = Formed::new(cast.acceptors, cast.proposers, cast.learners);
        let mut stage = Stage {
            cast,
            id: formed.id,
            seats: BTreeMap::new(),
            guests: BTreeMap::new(),
            letters: Vec::new(),
            chatter: VecDeque::new(),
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
        for node in stage.cast.nodes() {
            match node {
                NodeId::Client(client) => {
                    let proposers = stage.cluster.proposers.keys().copied().collect();
                    stage.guests.insert(node, Guest::new(client, proposers));
                }
                NodeId::Acceptor(acceptor) => {
                    let mut disk = formed.disk(acceptor);
                    // Learners have synced slot 1, so acceptors have dropped it.
                    disk.0.apply(&Record::Truncated { floor: Slot(2) });
                    let unsaved = (mistake == Some(Mistake::Forgets(node))).then(|| disk.clone());
                    stage.seats.insert(node, Seat { disk: Some(disk), unsaved, ..Seat::default() });
                }
                NodeId::Proposer(_) | NodeId::Learner(_) => {
                    stage.seats.insert(node, Seat::default());
                }
            }
        }
        // Acceptors connect to nobody, so they start first. Learners look for proposers, so
        // they start last.
        for node in stage.seats.keys().copied().collect::<Vec<_>>() {
            stage.start(node);
        }
        stage
    }

    fn applied_slot_1(&self) -> StateMachine<MemoryStorage> {
        let mut machine = StateMachine::new(self.cluster.limits, MemoryStorage::default());
        machine.apply(Slot::FIRST, &openings(self.cast.clients));
        machine
    }

    /// Starts a process from its disk, and connects it.
    pub(crate) fn start(&mut self, node: NodeId) {
        let (machine, rosters) = (self.applied_slot_1(), self.rosters());
        let (cluster, id) = (&self.cluster, self.id);
        let acceptors = || cluster.acceptors.keys().copied().collect();
        let seat = self.seats.get_mut(&node).expect("only processes with a seat start");
        seat.lives += 1;
        let (life, disk) = (seat.lives, seat.disk.clone());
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
                Actor::coordinator(Coordinator::new(proposer, acceptors(), disk.0.clone()), disk, id)
            }
            NodeId::Proposer(proposer) => {
                Actor::proposer(Proposer::new(synod_proposer::Config::new(proposer, life, cluster)), id)
            }
            NodeId::Learner(learner) => {
                let config = synod_learner::Config::new(learner, life, cluster);
                Actor::learner(Learner::recovered(config, machine, Some(id)), id)
            }
            NodeId::Client(_) => unreachable!("clients have no seat"),
        };
        seat.actor = Some(actor);
        self.guests.values_mut().for_each(|guest| guest.dead.retain(|dead| *dead != node));
        self.post(node, sent);
        self.turn(node, |actor| actor.learn(&rosters));
        for peer in self.peers(node) {
            self.link(node, peer, true);
        }
        self.settle();
        self.observe(node);
    }

    /// Running processes that `node` has a connection with, or could have.
    pub(super) fn peers(&self, node: NodeId) -> Vec<NodeId> {
        let is_peer = |peer: &NodeId| *peer != node && self.meet(node, *peer);
        let runs = |peer: &NodeId| self.seats[peer].actor.is_some() && !self.is_cut(node, *peer);
        self.seats.keys().copied().filter(is_peer).filter(runs).collect()
    }

    /// Whether two processes talk to each other.
    pub(super) fn meet(&self, one: NodeId, other: NodeId) -> bool {
        self.cluster.dials(one, other) || self.cluster.dials(other, one)
    }

    /// The members, as all acceptors' disks tell together.
    pub(super) fn rosters(&self) -> Rosters {
        let mut rosters = Rosters::default();
        for disk in self.seats.values().filter_map(|seat| seat.disk.as_ref()) {
            rosters.learn(&disk.0.head().rosters.in_force());
        }
        rosters
    }

    /// Tells both ends that their connection is up, or gone.
    pub(crate) fn link(&mut self, one: NodeId, other: NodeId, up: bool) {
        for (node, peer) in [(one, other), (other, one)] {
            self.turn(node, |actor| actor.link(peer, up));
        }
    }

    /// Ends a process. Its connections close.
    pub(crate) fn kill(&mut self, node: NodeId) {
        let peers = self.peers(node);
        if let Some(seat) = self.seats.get_mut(&node) {
            (seat.actor, seat.is_paused) = (None, false);
            if seat.unsaved.is_some() {
                seat.disk = seat.unsaved.clone();
                self.lanes.promises.entry(node).or_default().push((self.at, Ballot::NONE));
            }
        }
        self.chatter.retain(|chatter| chatter.from != node && chatter.to != node);
        for peer in peers {
            self.turn(peer, |actor| actor.link(node, false));
        }
        self.settle();
    }

    pub(crate) fn runs(&self, node: NodeId) -> bool {
        self.seats.get(&node).is_none_or(|seat| seat.actor.is_some())
    }

    pub(crate) fn is_cut(&self, one: NodeId, other: NodeId) -> bool {
        self.cuts.contains(&(one.min(other), one.max(other)))
    }

    /// The learner that tells clients what came of their orders: the first that runs.
    pub(super) fn home(&self) -> Option<LearnerId> {
        self.seats.iter().find_map(|(node, seat)| match node {
            NodeId::Learner(learner) if seat.actor.is_some() => Some(*learner),
            _ => None,
        })
    }

    /// Every client waits at the learner that tells it its answers.
    pub(crate) fn attach(&mut self) {
        let Some(home) = self.home() else { return };
        let sent: Vec<(NodeId, Sent)> =
            self.guests.values().map(|guest| (guest.id(), guest.attach(home))).collect();
        sent.into_iter().for_each(|(client, sent)| self.post(client, sent));
        self.settle();
    }

    /// Lets a process do something. Returns the letters that it sends, as a range of `letters`.
    pub(crate) fn turn(
        &mut self,
        node: NodeId,
        does: impl FnOnce(&mut Actor) -> Sent,
    ) -> std::ops::Range<usize> {
        let first = self.letters.len();
        let Some(seat) = self.seats.get_mut(&node) else { return first..first };
        let Some(actor) = seat.actor.as_mut() else { return first..first };
        let sent = does(actor);
        seat.disk = actor.disk().cloned();
        self.post(node, sent);
        self.observe(node);
        first..self.letters.len()
    }

    /// Sends messages: those that matter are seen, the others travel by themselves.
    pub(crate) fn post(&mut self, from: NodeId, sent: Sent) {
        for (to, message) in sent {
            let mut briefs = Vec::new();
            message.brief(&mut |brief| briefs.push(brief));
            let is_known = self.seats.contains_key(&to) || self.guests.contains_key(&to);
            match briefs.first().copied().filter(|brief| is_shown(*brief)) {
                _ if !is_known => {}
                None => self.chatter.push_back(Chatter { from, to, message, before: self.letters.len() }),
                Some(brief) => {
                    let drinks = self.drinks_of(from, &message, brief);
                    let end = self.is_cut(from, to).then_some((self.at, Fate::Lost));
                    self.letters.push(Letter { from, to, message, brief, drinks, sent: self.at, end });
                }
            }
        }
    }

    /// The drinks that a message is about. An acceptor's answer names only slots.
    fn drinks_of(&self, from: NodeId, message: &Message, brief: Brief) -> String {
        let durable = || Some(&self.seats.get(&from)?.disk.as_ref()?.0);
        match brief {
            Brief::Accepted { slots, .. } => {
                let vote = |slot| durable()?.vote(slot)?.value.in_memory().cloned();
                drinks(&slots.slots().filter_map(vote).collect::<Vec<_>>())
            }
            _ => drinks(&values(message)),
        }
    }

    /// Lets everything arrive that nobody needs to see.
    pub(crate) fn settle(&mut self) {
        for _ in 0..MOST_CHATTER {
            let free = |chatter: &Chatter| {
                let before = self.letters[..chatter.before].iter();
                !before
                    .filter(|letter| (letter.from, letter.to) == (chatter.from, chatter.to))
                    .any(|letter| letter.end.is_none())
            };
            let Some(at) = self.chatter.iter().position(free) else { return };
            let Some(Chatter { from, to, message, .. }) = self.chatter.remove(at) else { return };
            let is_paused = self.seats.get(&to).is_some_and(|seat| seat.is_paused);
            if !self.is_cut(from, to) && !is_paused && self.is_harmless(to, &message) {
                self.turn(to, |actor| actor.hear(from, message));
            }
        }
        unreachable!("processes talk without end");
    }

    /// Whether a message that isn't seen changes nothing that is seen.
    fn is_harmless(&self, to: NodeId, message: &Message) -> bool {
        let ballot = match message {
            Message::Acceptor(
                ToAcceptor::Accept(Accept { ballot, .. }) | ToAcceptor::Reached { ballot, .. },
            ) => ballot,
            _ => return true,
        };
        let Some(disk) = self.seats.get(&to).and_then(|seat| seat.disk.as_ref()) else { return false };
        disk.0.head().promised == *ballot || !self.is_member(to)
    }

    pub(crate) fn status(&mut self, node: NodeId) -> Option<ProposerStatus> {
        self.seats.get_mut(&node)?.actor.as_mut()?.proposer_status()
    }
}
