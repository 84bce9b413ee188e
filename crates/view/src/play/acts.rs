//! What a person does to processes: kills, starts, pauses, cuts them off, gives them an empty disk,
//! or lets time pass for one of them.

use std::collections::BTreeSet;

use synod_protocol::message::{
    Change, Consistency, FormStep, Formation, Message, ToAcceptor, ToClient, ToProposer, Wish,
};
use synod_protocol::sentences::Said;
use synod_protocol::{AcceptorId, Ballot, ClientId, DiskId, NodeId, Roster};

use super::actor::{Actor, Disk, Sent};
use super::mistake::Mistake;
use super::moment::{Mark, Moment};
use super::stage::Stage;

/// The operator, who changes members.
const OPERATOR: ClientId = ClientId(u64::MAX - 1);

/// How long `wait` lets time pass for one process if nothing happens, in milliseconds.
const PATIENCE_MS: u64 = 2_000;

impl Stage {
    pub(super) fn on_kill(&mut self, node: NodeId) -> Result<Moment, String> {
        if !self.runs(node) {
            return Err(format!("{node} is dead already"));
        }
        self.kill(node);
        let at = self.at;
        if let Some((_, end, _)) = self.lanes.leads.get_mut(&node).and_then(|leads| leads.last_mut()) {
            end.get_or_insert(at);
        }
        self.gone(node, true);
        self.attach();
        let why = match node {
            _ if self.mistake == Some(Mistake::Forgets(node)) => {
                "It has saved nothing: its promise and its votes are gone."
            }
            NodeId::Acceptor(_) if !self.is_member(node) => "It had no vote that counts.",
            NodeId::Acceptor(_) => "Its disk remains, with its promise and its votes.",
            NodeId::Proposer(_) if self.cast.two_phase => "Its disk remains. Does anybody wait for it?",
            NodeId::Proposer(_) => "It owned nothing that anybody needs.",
            NodeId::Learner(_) | NodeId::Client(_) => {
                "What it knew, the acceptors and other learners know too."
            }
        };
        Ok(Moment::new(node, Mark::Trouble, Said::new(format!("{node} is killed."), why)))
    }

    pub(super) fn on_start(&mut self, node: NodeId) -> Result<Moment, String> {
        if self.runs(node) {
            return Err(format!("{node} runs already"));
        }
        self.start(node);
        self.gone(node, false);
        self.attach();
        let empty = self.seats[&node].disk.as_ref().is_some_and(|disk| disk.0.cluster().is_none());
        let why = match node {
            _ if self.mistake == Some(Mistake::Forgets(node)) => {
                "It believes that it has never promised anything."
            }
            NodeId::Acceptor(_) if empty => "Its disk is empty, so it may not vote.",
            NodeId::Acceptor(_) => {
                "It reads its promise and its votes from its disk, and goes on as if nothing had been."
            }
            NodeId::Proposer(_) if self.cast.two_phase => "Whatever it hadn't decided, it aborts.",
            NodeId::Proposer(_) => "It knows nothing, and needs to know nothing.",
            NodeId::Learner(_) | NodeId::Client(_) => "It asks the others for what it missed.",
        };
        Ok(Moment::new(node, Mark::Plain, Said::new(format!("{node} starts again."), why)))
    }

    pub(super) fn on_pause(&mut self, node: NodeId, pause: bool) -> Result<Moment, String> {
        let runs = self.runs(node);
        let seat = self.seats.get_mut(&node).filter(|seat| runs && seat.is_paused != pause);
        let Some(seat) = seat else {
            return Err(format!("{node} {}", if pause { "doesn't run" } else { "isn't paused" }));
        };
        seat.is_paused = pause;
        self.gone(node, pause);
        self.settle();
        let said = match pause {
            true => Said::new(
                format!("{node} is paused."),
                "It doesn't know. When it goes on, it believes what it believed before.",
            ),
            false => Said::new(format!("{node} goes on."), "For it, no time has passed."),
        };
        Ok(Moment::new(node, if pause { Mark::Trouble } else { Mark::Plain }, said))
    }

    /// Notes on the lanes that a process is gone, or back.
    pub(super) fn gone(&mut self, node: NodeId, gone: bool) {
        let at = self.at;
        let spans = self.lanes.gone.entry(node).or_default();
        match spans.last_mut().filter(|(_, end)| end.is_none()) {
            Some((_, end)) if !gone => *end = Some(at),
            None if gone => spans.push((at, None)),
            Some(_) | None => {}
        }
    }

    pub(super) fn on_wipe(&mut self, acceptor: AcceptorId) -> Moment {
        let node = NodeId::from(acceptor);
        self.kill(node);
        if let Some(seat) = self.seats.get_mut(&node) {
            seat.disk = Some(Disk::empty(acceptor));
        }
        self.start(node);
        self.gone(node, false);
        let at = self.at;
        self.lanes.promises.entry(node).or_default().push((at, Ballot::NONE));
        let said = Said::new(
            format!("The disk of {node} is lost. It starts with an empty one."),
            "It has forgotten its promises and its votes. If it voted on, a chosen value could be lost.",
        );
        Moment::new(node, Mark::Trouble, said)
    }

    /// The operator's next step: the new disk joins, as a member of nothing. Then the leader is
    /// asked for members with this disk, again and again.
    pub(super) fn on_replace(&mut self, acceptor: AcceptorId) -> Result<Moment, String> {
        let node = NodeId::from(acceptor);
        if !self.runs(node) {
            return Err(format!("{node} is dead; start it first"));
        }
        let Some(seat) = self.seats.get(&node) else { return Err(format!("there is no {node}")) };
        let now = self.rosters().now;
        let formation = seat.disk.as_ref().map(|disk| disk.0.head().formation.clone());
        let disk = match formation {
            Some(Formation::Open { disk, .. }) if now.is_member((acceptor, disk)) => {
                return Err(format!("{node} takes part already"));
            }
            Some(Formation::Open { disk, .. }) => disk,
            _ => {
                let disk = DiskId(1_000 * u64::from(acceptor.0) + seat.lives);
                let rosters = Box::new(self.rosters());
                self.form(node, FormStep::Join { disk, cluster: self.id, rosters });
                self.relink(node);
                disk
            }
        };
        let mut heir = Roster { number: now.number + 1, ..(*now).clone() };
        heir.disks.insert(acceptor, disk);
        let wish = Wish { heir, without: BTreeSet::new() };
        let mut answer = Change::NotLeading { leader: None };
        let first = self.letters.len();
        for proposer in self.leaders() {
            answer = self.ask_for(proposer, wish.clone()).unwrap_or(answer);
            self.settle();
            if matches!(answer, Change::UnderWay(_)) && self.letters.iter().all(|letter| letter.end.is_some())
            {
                self.pass(proposer, first);
            }
        }
        let said = match answer {
            _ if self.rosters().now.is_member((acceptor, disk)) => Said::new(
                format!("{node} is replaced: its new disk votes, and its old votes count no more."),
                "A majority has voted for these members. It held everything that was chosen.",
            ),
            Change::UnderWay(progress) if progress.slots > 0 || !progress.silent.is_empty() => Said::new(
                format!("The leader brings the new disk of {node} up to date."),
                "Nothing counts on it yet. Orders are served as before.",
            ),
            Change::UnderWay(_) | Change::Done { .. } => Said::new(
                format!("The leader lets the acceptors vote: shall the new disk of {node} be a member?"),
                "Until a majority has voted for it, a decision needs the old and the new members.",
            ),
            Change::NotLeading { .. } => Said::new(
                "Nobody leads, so nobody can replace it.",
                "Let a proposer lead first: time passes for it.",
            ),
            Change::Other(_) => Said::new(
                "The leader still works on other members.",
                "One change at a time. Let its messages arrive, then ask again.",
            ),
            Change::Refused { why } => Said::new(format!("{node} can't be replaced."), why),
        };
        Ok(Moment::new(node, Mark::Plain, said))
    }

    fn ask_for(&mut self, proposer: NodeId, wish: Wish) -> Option<Change> {
        let ask = Message::Proposer(ToProposer::Change { request: 0, wish: Box::new(wish) });
        let mut told = None;
        self.turn(proposer, |actor| {
            let (to_operator, others): (Sent, Sent) =
                actor.hear(OPERATOR.into(), ask).into_iter().partition(|(to, _)| *to == OPERATOR.into());
            told = to_operator.into_iter().find_map(|(_, message)| match message {
                Message::Client(ToClient::Change { change, .. }) => Some(change),
                _ => None,
            });
            others
        });
        told
    }

    /// An acceptor has become open: only now do others talk to it.
    fn relink(&mut self, node: NodeId) {
        for peer in self.peers(node) {
            self.link(node, peer, false);
            self.link(node, peer, true);
        }
        self.settle();
    }

    pub(super) fn form(&mut self, node: NodeId, step: FormStep) {
        let message = Message::Acceptor(ToAcceptor::Form { request: 0, step });
        self.turn(node, |actor| actor.hear(OPERATOR.into(), message));
    }

    pub(super) fn on_cut(&mut self, one: NodeId, other: NodeId) -> Result<Moment, String> {
        if one == other || !self.cuts.insert((one.min(other), one.max(other))) {
            return Err("nothing there to cut".to_string());
        }
        self.link(one, other, false);
        self.settle();
        let said = Said::new(
            format!("Nothing gets from {one} to {other} any more, nor back."),
            "Both run. Each of them may believe that the other is dead.",
        );
        Ok(Moment::new(one, Mark::Trouble, said))
    }

    pub(super) fn on_mend(&mut self, one: NodeId, other: NodeId) -> Result<Moment, String> {
        if !self.cuts.remove(&(one.min(other), one.max(other))) {
            return Err("nothing is cut there".to_string());
        }
        if self.runs(one) && self.runs(other) && self.meet(one, other) {
            self.link(one, other, true);
        }
        self.settle();
        let said = Said::new(
            format!("{one} and {other} hear each other again."),
            "What was lost is sent again when time passes.",
        );
        Ok(Moment::new(one, Mark::Plain, said))
    }

    pub(super) fn on_put(&mut self, client: ClientId, value: &str) -> Moment {
        let node = NodeId::from(client);
        self.attach();
        let dead = self.acceptors().filter(|acceptor| !self.runs(*acceptor)).collect();
        let guest = self.guests.get_mut(&node).expect("moves name only the cast");
        guest.dead = dead;
        let sent = guest.put(value.to_string());
        let to = sent.first().map_or(node, |(to, _)| *to);
        self.post(node, sent);
        let said = Said::new(
            format!("{node} orders {value} from {to}."),
            match self.cast.two_phase {
                true => "Only the coordinator takes orders.",
                false => "It may ask any proposer. Only one that leads can help; others say who does.",
            },
        );
        Moment::new(node, Mark::Plain, said)
    }

    pub(super) fn on_read(
        &mut self,
        client: ClientId,
        learner: NodeId,
        consistency: Consistency,
    ) -> Result<Moment, String> {
        let NodeId::Learner(id) = learner else { return Err("only learners answer".to_string()) };
        let node = NodeId::from(client);
        let sent = self.guests.get_mut(&node).map(|guest| guest.read(id, consistency)).unwrap_or_default();
        self.post(node, sent);
        let said = match consistency {
            Consistency::Linearizable => Said::new(
                format!("{node} asks {learner} for the drink."),
                "The learner must first find out whether it is behind.",
            ),
            Consistency::Stale => Said::new(
                format!("{node} asks {learner} for the drink, even an old one."),
                "The learner may answer at once, from what it has.",
            ),
        };
        Ok(Moment::new(node, Mark::Plain, said))
    }

    /// Time passes for one process, until it sends something that is seen.
    pub(super) fn on_wait(&mut self, node: NodeId) -> Result<Moment, String> {
        if let Some(guest) = self.guests.get_mut(&node) {
            let sent = guest.wait();
            let Some((to, _)) = sent.first() else { return Err(format!("{node} waits for nothing")) };
            let said = Said::new(
                format!("{node} has waited long enough, and asks {to}."),
                match self.cast.two_phase {
                    true => "It can’t know what became of its order.",
                    false => "The order has a number, so it counts once, however often it is sent.",
                },
            );
            self.attach();
            self.post(node, sent);
            return Ok(Moment::new(node, Mark::Plain, said));
        }
        if !self.runs(node) || self.seats[&node].is_paused {
            return Err(format!("{node} doesn't run"));
        }
        let before = self.status(node);
        if matches!(node, NodeId::Proposer(_)) && !self.cast.two_phase && !self.leaders().contains(&node) {
            // For as long as it waits, its acceptors hear of no leader either.
            for acceptor in self.cluster.acceptors.keys().copied().collect::<Vec<_>>() {
                if !self.is_cut(node, acceptor.into()) {
                    self.turn(acceptor.into(), |actor| {
                        actor.fire().map(|(_, sent)| sent).unwrap_or_default()
                    });
                }
            }
        }
        let first = self.letters.len();
        self.pass(node, first);
        let sent = first..self.letters.len();
        Ok(if self.cast.two_phase {
            self.tell_two_phase_wait(node, &sent)
        } else {
            self.tell_wait(node, before.as_ref(), &sent)
        })
    }

    /// Time passes for a process, until there are more than `first` letters.
    fn pass(&mut self, node: NodeId, first: usize) {
        let clock = |stage: &Stage| stage.seats[&node].actor.as_ref().map_or(u64::MAX, Actor::clock_ms);
        let end = clock(self).saturating_add(PATIENCE_MS);
        while self.letters.len() == first && clock(self) < end {
            let mut fired = false;
            self.turn(node, |actor| match actor.fire() {
                Some((_, sent)) => {
                    fired = true;
                    sent
                }
                None => Sent::new(),
            });
            self.settle();
            if !fired {
                break;
            }
        }
    }
}
