//! Ambushes: faults that wait for a certain message, and hit its sender.
//!
//! An election or a vote for the next roster takes a millisecond of a run's seconds. Faults at
//! random times hardly ever fall into one. An ambush lets the first messages of such a step pass,
//! and holds the rest back.

use std::fmt;

use synod_protocol::NodeId;
use synod_protocol::command::{Command, commands};
use synod_protocol::message::{Message, ToAcceptor, ToLearner, ToProposer};

use super::Fault;
use crate::coverage::Happening;
use crate::plan::{Plan, Us};
use crate::random::Random;
use crate::story::Tracer;
use crate::world::{Event, World};

/// What the victim sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Moment {
    /// The request to vote for the next roster.
    NextRoster,
    /// The announcement that a new roster is in force.
    InForce,
    Prepare,
    Promise,
    /// A value to vote for.
    Accept,
    Chunk,
    /// The end of a lease or session that wasn't renewed.
    Expiry,
}

impl Moment {
    fn has_come(self, from: NodeId, message: &Message) -> bool {
        match (self, message) {
            (Moment::NextRoster, Message::Acceptor(ToAcceptor::Rosters(rosters))) => rosters.next.is_some(),
            (Moment::InForce, Message::Acceptor(ToAcceptor::Rosters(rosters))) => rosters.next.is_none(),
            (Moment::Accept, Message::Acceptor(ToAcceptor::Accept(accept))) => !accept.entries.is_empty(),
            (Moment::Prepare, Message::Acceptor(ToAcceptor::Prepare { .. }))
            | (Moment::Promise, Message::Proposer(ToProposer::Promise(_)))
            | (Moment::Chunk, Message::Learner(ToLearner::SnapshotChunk(_))) => true,
            (Moment::Expiry, Message::Proposer(ToProposer::Propose(propose))) => {
                let ends = |command| matches!(command, Some(Command::Lapse { .. } | Command::Expire { .. }));
                matches!(from, NodeId::Learner(_)) && commands(propose.commands.bytes()).any(ends)
            }
            _ => false,
        }
    }
}

/// From a certain message on, nobody hears its sender for a while.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ambush {
    moment: Moment,
    /// Such messages that pass first.
    passing: u64,
    /// If set, the sender also crashes, and starts again after this time.
    down_us: Option<Us>,
    us: Us,
}

impl fmt::Display for Ambush {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ambush { moment, passing, down_us, us } = self;
        let crash = if down_us.is_some() { "crashes, and " } else { "" };
        write!(
            f,
            "after {passing} more messages ({moment:?}), their sender {crash}isn't heard for {} ms",
            us / 1000
        )
    }
}

/// Draws ambushes. Those for reconfigurations come with their reconfigurations, the last of which
/// begins shortly before the faults end.
pub(crate) fn draw_ambushes(random: &mut Random, plan: &Plan) -> Vec<(Us, Fault)> {
    let (timeout_us, mut faults) = (plan.times().election_timeout_ms * 1000, Vec::new());
    let ambush = |random: &mut Random, moments: &[Moment]| {
        let moment = *random.pick(moments);
        let passing = if moment == Moment::Expiry { 0 } else { random.between(0, 3) };
        let down_us = random.happens(400).then(|| random.magnitude(1_000, timeout_us));
        Fault::Ambush(Ambush { moment, passing, down_us, us: random.between(timeout_us / 4, 3 * timeout_us) })
    };
    for change in 0..if random.happens(200) { random.between(2, 5) } else { 0 } {
        let before_us = if change == 0 { 100_000 + 3 * timeout_us } else { plan.faulty_us };
        let at = plan.faulty_us.saturating_sub(random.between(100_000, before_us));
        faults.push((at, Fault::ChangeMembers { choice: random.bits() >> 32 }));
        for _ in 0..random.between(0, 2) {
            faults.push((at, ambush(random, &[Moment::NextRoster, Moment::NextRoster, Moment::InForce])));
        }
    }
    let duel = [Moment::Prepare, Moment::Promise, Moment::Accept, Moment::Accept];
    for moments in [&duel[..], &[Moment::Chunk, Moment::Expiry]] {
        // Several at once: each hits the successor of the last victim.
        let at = random.between(0, plan.faulty_us / 2);
        for _ in 0..if random.happens(200) { random.between(2, 8) } else { 0 } {
            faults.push((at, ambush(random, moments)));
        }
    }
    faults
}

impl<T: Tracer> World<T> {
    /// A message is about to leave the node at `index`.
    pub(crate) fn spring_ambush(&mut self, index: usize, message: &Message) {
        let node = self.nodes[index].id;
        let Some(at) = self.ambushes.iter().position(|it| it.moment.has_come(node, message)) else { return };
        let pairs: Vec<_> = (0..self.nodes.len()).filter(|to| *to != index).map(|to| (index, to)).collect();
        if pairs.iter().all(|(from, to)| self.network.is_cut(*from, *to)) {
            return;
        }
        if self.ambushes[at].passing > 0 {
            self.ambushes[at].passing -= 1;
            return;
        }
        let Ambush { moment, down_us, us, .. } = self.ambushes.remove(at);
        self.story.note(self.now, || format!("{node} is hit by an ambush ({moment:?})"));
        self.see(Happening::Ambushed);
        self.network.cut(&pairs, true);
        self.after(us, Event::Heal(pairs));
        if let Some(down_us) = down_us {
            self.after(0, Event::Crash { node, down_us });
        }
    }
}
