//! Applies the user's actions to the sandbox, which is the simulated cluster of the interactive
//! Paxos lessons. One action is called a *move*. A move can:
//!
//! - deliver, drop or duplicate a message;
//! - kill, start, pause or resume a process;
//! - partition two nodes from each other, or reconnect them;
//! - wipe an acceptor's disk, or admit its new disk to the cluster;
//! - send a client's request;
//! - advance the clock of one process.
//!
//! A *moment* is one step of a lesson, and consists of one or more moves. A *visible* message is a
//! message that the diagram shows, and that only a move delivers.

use std::collections::BTreeSet;

use synod_protocol::message::{
    Consistency, FormStep, Formation, Message, ProposeRefusal, ReconfigReply, ReconfigRequest, ToAcceptor,
    ToClient, ToProposer,
};
use synod_protocol::trace::explain::Explanation;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{AcceptorId, Ballot, ClientId, DiskId, LearnerId, NodeId, Roster};

use super::Sandbox;
use super::narration::{self, BeforeDelivery, Delivered};
use crate::play::actor::{Actor, Disk, Sent};
use crate::play::envelope::{Envelope, Fate};
use crate::play::mistake::Mistake;
use crate::play::moment::{Deed, Mark, Moment, merge};
use crate::play::moves::{Delivery, InvalidMove, Move};

/// The client id under which the sandbox requests membership changes, as an operator would.
const OPERATOR: ClientId = ClientId(u64::MAX - 1);

/// A `wait` move fires no more timers of a process after this many milliseconds have passed.
const MAX_WAIT_MS: u64 = 2_000;

/// The time in the diagram between two moves of the same moment.
const MOVE_SPACING: f64 = 0.28;

impl Sandbox {
    /// Plays one moment, given as moves separated by spaces, and returns its commentary. An error
    /// says what is wrong with a move. After an error, the sandbox must be discarded, because
    /// earlier moves of the moment have already taken effect.
    pub(crate) fn play(&mut self, moment: &str) -> Result<Moment, String> {
        self.at += 1.0;
        self.played.push(moment.to_string());
        let (start, was_broken) = (self.at, self.broken.is_some());

        let mut narrated: Vec<Moment> = Vec::new();
        for text in moment.split_whitespace() {
            let next: Move = text.parse().map_err(|error: InvalidMove| error.to_string())?;
            narrated.push(self.apply(&next).map_err(|why| format!("`{text}` can't happen now: {why}"))?);
            self.at += MOVE_SPACING;
        }
        self.at = self.at.max(start + MOVE_SPACING) - MOVE_SPACING;

        // If this moment has caused two values to be chosen for one slot, narrate that instead of
        // the individual moves.
        let narrated = merge(narrated).ok_or("a moment needs a move")?;
        Ok(match self.broken.clone().filter(|_| !was_broken) {
            Some(why) => Moment {
                what: format!("{} accepts, and agreement is broken.", narrated.who),
                why,
                mark: Mark::Broken,
                ..narrated
            },
            None => narrated,
        })
    }

    /// Plays several moments in order.
    pub(crate) fn play_all(&mut self, moments: &[String]) -> Result<Vec<Moment>, String> {
        let play =
            |moment: &String| self.play(moment).map_err(|why| format!("moment {}: {why}", self.played.len()));
        moments.iter().map(play).collect()
    }

    fn apply(&mut self, next: &Move) -> Result<Moment, String> {
        if let Some(unknown_node) = self.unknown_node(next) {
            return Err(format!("there is no {unknown_node} here"));
        }
        match next {
            Move::Deliver { from, to, number, delivery } => self.deliver(*from, *to, *number, *delivery),
            Move::Kill(node) => self.on_kill(*node),
            Move::Start(node) => self.on_start(*node),
            Move::Pause(node) | Move::Resume(node) => self.on_pause(*node, matches!(next, Move::Pause(_))),
            Move::Wipe(_) | Move::Replace(_) if self.cast.two_phase => {
                Err("disks can't be lost or replaced in two-phase commit".into())
            }
            Move::Wipe(acceptor) => Ok(self.on_wipe(*acceptor)),
            Move::Replace(acceptor) => self.on_replace(*acceptor),
            Move::Wait(node) => self.on_wait(*node),
            Move::Probe(proposer) => self.on_probe((*proposer).into()),
            Move::Cut(one, other) => self.on_cut(*one, *other),
            Move::Mend(one, other) => self.on_mend(*one, *other),
            Move::Put(client, value) => Ok(self.on_put(*client, value)),
            Move::Read(client, learner) => Ok(self.on_read(*client, *learner, Consistency::Linearizable)),
            Move::Peek(client, learner) => Ok(self.on_read(*client, *learner, Consistency::Stale)),
        }
    }

    /// A node that the move names, but that doesn't exist in this sandbox.
    fn unknown_node(&self, next: &Move) -> Option<NodeId> {
        let named: Vec<NodeId> = match next {
            Move::Deliver { from, to, .. } | Move::Cut(from, to) | Move::Mend(from, to) => vec![*from, *to],
            Move::Kill(node)
            | Move::Start(node)
            | Move::Pause(node)
            | Move::Resume(node)
            | Move::Wait(node) => {
                vec![*node]
            }
            Move::Wipe(acceptor) | Move::Replace(acceptor) => vec![(*acceptor).into()],
            Move::Probe(proposer) => vec![(*proposer).into()],
            Move::Put(client, _) => vec![(*client).into()],
            Move::Read(client, learner) | Move::Peek(client, learner) => {
                vec![(*client).into(), (*learner).into()]
            }
        };
        let nodes = self.cast.nodes();
        named.into_iter().find(|node| !nodes.contains(node))
    }

    /// Delivers, drops or duplicates a message in flight from `from` to `to`. `number` selects the
    /// message, where 1 is the oldest.
    fn deliver(
        &mut self,
        from: NodeId,
        to: NodeId,
        number: usize,
        delivery: Delivery,
    ) -> Result<Moment, String> {
        let waits =
            |envelope: &Envelope| (envelope.from, envelope.to) == (from, to) && envelope.end.is_none();
        let found = self.envelopes.iter().enumerate().filter(|(_, envelope)| waits(envelope)).nth(number - 1);
        let (index, envelope) =
            found.ok_or_else(|| format!("no such message is on its way from {from} to {to}"))?;
        let (message, summary, drinks, sent) =
            (envelope.message.clone(), envelope.summary, envelope.drinks.clone(), envelope.sent);

        if self.is_paused(to) && delivery != Delivery::Lost {
            return Err(format!("{to} is paused; resume it first"));
        }
        if delivery == Delivery::Lost {
            self.envelopes[index].end = Some((self.at, Fate::Lost));
            self.deliver_background();
            let what = format!("A message from {from} to {to} is lost.");
            let why = "Messages may always be lost, delayed or duplicated. The sender isn’t told.";
            return Ok(Moment::new(to, Mark::Fault, Explanation::new(what, why)).doing(Deed::LosesMessage));
        }
        if !self.runs(to) {
            self.envelopes[index].end = Some((self.at, Fate::Lost));
            let explanation = Explanation::new(
                format!("{to} is dead: the message is lost."),
                "The others will try again, or do without it.",
            );
            return Ok(Moment::new(to, Mark::Fault, explanation).doing(Deed::LosesMessage));
        }

        let before = BeforeDelivery {
            status: self.status(to),
            applied: self.applied(to),
            chosen: self.chosen.keys().copied().collect(),
        };
        let replies = match &message {
            Message::Client(message) => {
                let first = self.envelopes.len();
                let client = self.clients.get_mut(&to).expect("moves name only the cast");
                let waited = client.order.is_some();
                let sent = client.receive(message);
                if waited && client.order.is_none() {
                    self.served_at = Some(self.at);
                }
                if let ToClient::Refused { tag, reason: ProposeRefusal::NotLeader { .. } } = message
                    && self.cast.two_phase
                {
                    client.give_up(*tag);
                }
                self.send_messages(to, sent);
                first..self.envelopes.len()
            }
            _ => {
                let mut message = message.clone();
                if let Some(mistake) = self.mistake {
                    mistake.corrupt_promise(to, &mut message);
                }
                self.step(to, |actor| actor.receive(from, message))
            }
        };

        // The receiver's response shows whether it has refused the message.
        let fate = self.find_message(&replies, |reply| match (summary, reply) {
            (_, MessageSummary::Nack { .. }) => Some(Fate::Refused),
            (MessageSummary::Propose | MessageSummary::Forward, MessageSummary::Refused { reason }) => {
                let is_redirect = matches!(reason, ProposeRefusal::NotLeader { .. });
                Some(if is_redirect { Fate::Redirected } else { Fate::Refused })
            }
            _ => None,
        });
        let fate = fate.map_or(Fate::Arrived, |(fate, _)| fate);
        self.envelopes[index].end = Some((self.at, fate));
        self.deliver_background();

        if delivery == Delivery::Twice {
            let drink_names = self.envelopes[index].drink_names.clone();
            let copy =
                Envelope { from, to, message, summary, drinks: drinks.clone(), drink_names, sent, end: None };
            self.envelopes.push(copy);
        }

        let delivered = Delivered { envelope: index, from, to, summary, drinks, replies, before };
        if self.cast.two_phase {
            return Ok(narration::two_phase::delivery(self, &delivered));
        }
        let mut moment = narration::delivery(self, &delivered);
        if let Some(leader) = self.continue_replacement() {
            moment.what += &format!(" Then {leader} goes on with the change of members.");
        }
        Ok(moment)
    }

    /// A membership change proceeds with the leader's heartbeats, which the user doesn't see. So
    /// once nothing is in flight, time passes for a leader that is changing the members. Returns
    /// that leader, if it has sent a visible message.
    fn continue_replacement(&mut self) -> Option<NodeId> {
        if self.waiting().next().is_some() {
            return None;
        }
        let is_changing = |node: &NodeId| self.status(*node).is_some_and(|it| it.next_roster.is_some());
        let leader = self.leaders().into_iter().filter(|node| self.is_up(*node)).find(is_changing)?;
        self.advance_clock(leader, self.envelopes.len());
        self.waiting().next().map(|_| leader)
    }

    fn on_kill(&mut self, node: NodeId) -> Result<Moment, String> {
        if !self.runs(node) {
            return Err(format!("{node} is already dead"));
        }
        self.kill(node);
        let at = self.at;
        if let Some((_, end, _)) = self.lanes.leads.get_mut(&node).and_then(|leads| leads.last_mut()) {
            end.get_or_insert(at);
        }
        self.record_downtime(node, true);
        self.attach();

        let why = match node {
            _ if self.mistake == Some(Mistake::Forgets(node)) => {
                "It has saved nothing: its promise and its accepted proposals are gone."
            }
            NodeId::Acceptor(_) if !self.is_member(node) => {
                "It wasn't a member, so no majority counted on it."
            }
            NodeId::Acceptor(_) if self.cast.two_phase => "A participant keeps its yes on its disk.",
            NodeId::Acceptor(_) => {
                "An acceptor keeps its promise and its accepted proposals in stable storage."
            }
            NodeId::Proposer(_) if self.cast.two_phase => "Its disk remains. Does anybody wait for it?",
            NodeId::Proposer(_) => {
                "A proposer may abandon a proposal at any time. What was accepted stays with the acceptors."
            }
            NodeId::Learner(_) | NodeId::Client(_) => {
                "The acceptors and other learners still have everything that it knew."
            }
        };
        Ok(Moment::new(node, Mark::Fault, Explanation::new(format!("{node} is killed."), why))
            .doing(Deed::IsKilled))
    }

    fn on_start(&mut self, node: NodeId) -> Result<Moment, String> {
        if self.runs(node) {
            return Err(format!("{node} is already running"));
        }
        self.start(node);
        self.record_downtime(node, false);
        self.attach();

        let empty = self.processes[&node].disk.as_ref().is_some_and(|disk| disk.0.cluster().is_none());
        let why = match node {
            _ if self.mistake == Some(Mistake::Forgets(node)) => {
                "It believes that it has never promised anything."
            }
            NodeId::Acceptor(_) if empty => "Its disk is empty, so it may neither promise nor accept.",
            NodeId::Acceptor(_) if self.cast.two_phase => {
                "It checks on its disk whether it said yes and still needs the decision."
            }
            NodeId::Acceptor(_) => {
                "It reads its promise and its accepted proposals from its disk, and goes on where it stopped."
            }
            NodeId::Proposer(_) if self.cast.two_phase => "It aborts any order that it hadn't decided.",
            NodeId::Proposer(_) => narration::PROPOSER_RESTARTS,
            NodeId::Learner(_) | NodeId::Client(_) => "It asks the others for what it missed.",
        };
        Ok(Moment::new(node, Mark::Plain, Explanation::new(format!("{node} starts again."), why))
            .doing(Deed::Starts))
    }

    fn on_pause(&mut self, node: NodeId, pause: bool) -> Result<Moment, String> {
        let runs = self.runs(node);
        let process = self.processes.get_mut(&node).filter(|process| runs && process.is_paused != pause);
        let Some(process) = process else {
            return Err(format!("{node} {}", if pause { "doesn't run" } else { "isn't paused" }));
        };
        process.is_paused = pause;
        self.record_downtime(node, pause);
        self.deliver_background();
        let explanation = match pause {
            true => Explanation::new(
                format!("{node} is paused."),
                "It won't notice the pause, and will resume with the same state.",
            ),
            false => Explanation::new(format!("{node} resumes."), "For it, no time has passed."),
        };
        Ok(Moment::new(node, if pause { Mark::Fault } else { Mark::Plain }, explanation))
    }

    /// Records for the diagram that a process has died or was paused (`gone` is true), or that it
    /// runs again.
    fn record_downtime(&mut self, node: NodeId, gone: bool) {
        let at = self.at;
        let spans = self.lanes.gone.entry(node).or_default();
        match spans.last_mut().filter(|(_, end)| end.is_none()) {
            Some((_, end)) if !gone => *end = Some(at),
            None if gone => spans.push((at, None)),
            Some(_) | None => {}
        }
    }

    fn on_wipe(&mut self, acceptor: AcceptorId) -> Moment {
        let node = NodeId::from(acceptor);
        self.kill(node);
        if let Some(process) = self.processes.get_mut(&node) {
            process.disk = Some(Disk::empty(acceptor));
        }
        self.start(node);
        self.record_downtime(node, false);
        let at = self.at;
        self.lanes.promises.entry(node).or_default().push((at, Ballot::NONE));

        let explanation = Explanation::new(
            format!("The disk of {node} is lost. It starts with an empty one."),
            "It has forgotten its promises and its accepted proposals. If it kept voting, a chosen value could be lost.",
        );
        Moment::new(node, Mark::Fault, explanation)
    }

    /// Asks the leader, as the operator would, for a membership change that adds an acceptor's new
    /// disk to the roster.
    ///
    /// If the disk is still empty, this first initializes it with the cluster's identity and a new
    /// disk id (`FormStep::Join`). The disk isn't in the roster yet, so its votes don't count.
    fn on_replace(&mut self, acceptor: AcceptorId) -> Result<Moment, String> {
        let node = NodeId::from(acceptor);
        if !self.runs(node) {
            return Err(format!("{node} is dead; start it first"));
        }
        let process = &self.processes[&node];

        let now = self.rosters().now;
        let formation = process.disk.as_ref().map(|disk| disk.0.head().formation.clone());
        let disk = match formation {
            Some(Formation::Open { disk, .. }) if now.is_member((acceptor, disk)) => {
                return Err(format!("{node} is already a member"));
            }
            Some(Formation::Open { disk, .. }) => disk,
            _ => {
                let disk = DiskId(1_000 * u64::from(acceptor.0) + process.incarnation);
                let rosters = Box::new(self.rosters());
                self.form(node, FormStep::Join { disk, cluster: self.id, rosters });
                self.reconnect(node);
                disk
            }
        };

        let mut next = Roster { number: now.number + 1, ..(*now).clone() };
        next.disks.insert(acceptor, disk);
        let change = ReconfigRequest { next, without: BTreeSet::new() };
        let mut answer = ReconfigReply::NotLeading { leader: None };
        for proposer in self.leaders() {
            answer = self.request_reconfiguration(proposer, change.clone()).unwrap_or(answer);
            self.deliver_background();
        }
        self.continue_replacement();

        let explanation = match answer {
            _ if self.rosters().now.is_member((acceptor, disk)) => Explanation::new(
                format!("{node} is replaced: its new disk is a member, and its old one no longer counts."),
                "A majority has accepted the new membership. That majority already held every chosen value.",
            ),
            ReconfigReply::UnderWay(progress) if progress.slots > 0 || !progress.silent.is_empty() => {
                Explanation::new(
                    format!("The leader brings the new disk of {node} up to date."),
                    "The new disk doesn't count towards a majority yet. Orders are served as before.",
                )
            }
            ReconfigReply::UnderWay(_) | ReconfigReply::Done { .. } => Explanation::new(
                format!("The leader proposes new members, with the new disk of {node}."),
                "Until a majority has accepted them, a value needs a majority of the old and of the new members.",
            ),
            ReconfigReply::NotLeading { .. } => Explanation::new(
                "There is no leader to replace the disk.",
                "Let time pass for a proposer first, so that it becomes the leader.",
            ),
            ReconfigReply::Other(_) => Explanation::new(
                "The leader is still busy with another membership change.",
                "One change at a time. Let its messages arrive, then ask again.",
            ),
            ReconfigReply::Refused { why } => Explanation::new(format!("{node} can't be replaced."), why),
        };
        Ok(Moment::new(node, Mark::Plain, explanation))
    }

    /// Sends a reconfiguration request to `proposer` as the operator, and returns the reply.
    fn request_reconfiguration(
        &mut self,
        proposer: NodeId,
        change: ReconfigRequest,
    ) -> Option<ReconfigReply> {
        let ask = Message::Proposer(ToProposer::Change { request: 0, wish: Box::new(change) });
        let mut reply = None;
        self.step(proposer, |actor| {
            let (to_operator, others): (Sent, Sent) =
                actor.receive(OPERATOR.into(), ask).into_iter().partition(|(to, _)| *to == OPERATOR.into());
            reply = to_operator.into_iter().find_map(|(_, message)| match message {
                Message::Client(ToClient::Change { change, .. }) => Some(change),
                _ => None,
            });
            others
        });
        reply
    }

    /// Re-establishes the connections of an acceptor that has just joined the cluster. Its peers
    /// didn't talk to it while its disk was empty.
    fn reconnect(&mut self, node: NodeId) {
        for peer in self.peers(node) {
            self.link(node, peer, false);
            self.link(node, peer, true);
        }
        self.deliver_background();
    }

    fn form(&mut self, node: NodeId, step: FormStep) {
        let message = Message::Acceptor(ToAcceptor::Form { request: 0, step });
        self.step(node, |actor| actor.receive(OPERATOR.into(), message));
    }

    fn on_cut(&mut self, one: NodeId, other: NodeId) -> Result<Moment, String> {
        if one == other || !self.cuts.insert((one.min(other), one.max(other))) {
            return Err("that connection is already cut, or doesn't exist".to_string());
        }
        self.link(one, other, false);
        self.deliver_background();
        let explanation = Explanation::new(
            format!("{one} and {other} can no longer reach each other."),
            "Both are still running. Each may believe that the other is dead.",
        );
        Ok(Moment::new(one, Mark::Fault, explanation))
    }

    fn on_mend(&mut self, one: NodeId, other: NodeId) -> Result<Moment, String> {
        if !self.cuts.remove(&(one.min(other), one.max(other))) {
            return Err("that connection isn't cut".to_string());
        }
        if self.runs(one) && self.runs(other) && self.are_peers(one, other) {
            self.link(one, other, true);
        }
        self.deliver_background();
        let explanation = Explanation::new(
            format!("{one} and {other} hear each other again."),
            "Lost messages are sent again when time passes.",
        );
        Ok(Moment::new(one, Mark::Plain, explanation))
    }

    fn on_put(&mut self, client: ClientId, value: &str) -> Moment {
        let node = NodeId::from(client);
        self.attach();
        let dead = self.acceptors().filter(|acceptor| !self.runs(*acceptor)).collect();
        let client = self.clients.get_mut(&node).expect("moves name only the cast");
        client.dead = dead;
        let sent = client.put(value.to_string());
        let to = sent.first().map_or(node, |(to, _)| *to);
        self.send_messages(node, sent);
        let explanation = Explanation::new(
            format!("{node} orders {value} from {to}."),
            match self.cast.two_phase {
                true => "Only the coordinator takes orders.",
                false => "It may ask any proposer. Only one that leads can help; others say who does.",
            },
        );
        Moment::new(node, Mark::Plain, explanation)
    }

    fn on_read(&mut self, client: ClientId, learner: LearnerId, consistency: Consistency) -> Moment {
        let node = NodeId::from(client);
        let sent =
            self.clients.get_mut(&node).map(|client| client.read(learner, consistency)).unwrap_or_default();
        self.send_messages(node, sent);
        let explanation = match consistency {
            Consistency::Linearizable => Explanation::new(
                format!("{node} asks {learner} for the drink."),
                "The learner must first find out whether it is behind.",
            ),
            Consistency::Stale => Explanation::new(
                format!("{node} asks {learner} for the drink, even an old one."),
                "The learner may answer at once, from what it has.",
            ),
        };
        Moment::new(node, Mark::Plain, explanation)
    }

    /// Lets time pass for one node, until it sends a visible message. For a process, the wait also
    /// ends once `MAX_WAIT_MS` have passed.
    fn on_wait(&mut self, node: NodeId) -> Result<Moment, String> {
        if let Some(client) = self.clients.get_mut(&node) {
            let sent = client.wait();
            let Some((to, _)) = sent.first() else {
                return Err(format!("{node} isn't waiting for an answer"));
            };
            let explanation = Explanation::new(
                format!("{node} has waited long enough, and asks {to}."),
                match self.cast.two_phase {
                    true => "It can’t know whether its order was committed.",
                    false => "The order has a number, so it counts once, however often it is sent.",
                },
            );
            self.attach();
            self.send_messages(node, sent);
            return Ok(Moment::new(node, Mark::Plain, explanation));
        }

        if !self.is_up(node) {
            return Err(format!("{node} doesn't run"));
        }
        let before = self.status(node);
        if self.is_follower(node) {
            // Time must pass for the acceptors too, so fire their next timers. Otherwise they would
            // believe that the leader is alive, and this follower's pre-vote would fail.
            for acceptor in self.cluster.acceptors.keys().copied().collect::<Vec<_>>() {
                if !self.is_cut(node, acceptor.into()) {
                    self.step(acceptor.into(), |actor| {
                        actor.fire().map(|(_, sent)| sent).unwrap_or_default()
                    });
                }
            }
        }

        let first = self.envelopes.len();
        self.advance_clock(node, first);
        let sent = first..self.envelopes.len();
        Ok(if self.cast.two_phase {
            narration::two_phase::wait(self, node, &sent)
        } else {
            narration::wait(self, node, before.as_ref(), &sent)
        })
    }

    /// Lets time pass for a proposer, but not for the acceptors. If the acceptors have recently
    /// heard from a leader, the proposer's pre-vote therefore fails.
    fn on_probe(&mut self, node: NodeId) -> Result<Moment, String> {
        if !self.is_follower(node) || !self.is_up(node) {
            return Err(format!("{node} can't ask who leads: only a running proposer that doesn't lead can"));
        }
        let (before, first) = (self.status(node), self.envelopes.len());
        self.advance_clock(node, first);
        if self.envelopes.len() == first {
            self.lanes.held_back.push((node, self.at));
        }
        Ok(narration::probe(self, node, before.as_ref(), &(first..self.envelopes.len())))
    }

    /// Fires a process's timers until it sends a visible message, or `MAX_WAIT_MS` have passed.
    /// `first` is the number of visible messages before this move.
    fn advance_clock(&mut self, node: NodeId, first: usize) {
        let clock =
            |sandbox: &Sandbox| sandbox.processes[&node].actor.as_ref().map_or(u64::MAX, Actor::clock_ms);
        let end = clock(self).saturating_add(MAX_WAIT_MS);
        while self.envelopes.len() == first && clock(self) < end {
            let mut fired = false;
            self.step(node, |actor| match actor.fire() {
                Some((_, sent)) => {
                    fired = true;
                    sent
                }
                None => Sent::new(),
            });
            self.deliver_background();
            if !fired {
                break;
            }
        }
    }
}
