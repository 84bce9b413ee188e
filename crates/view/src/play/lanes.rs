//! What the lanes show: promises, votes, who believed that it leads, and who was gone.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::message::PhaseName;
use synod_protocol::{Ballot, DiskId, NodeId, Slot, Value};

use super::stage::Stage;

/// What lanes show: each entry has the moment at which it began.
#[derive(Default)]
pub(crate) struct Lanes {
    pub(crate) promises: BTreeMap<NodeId, Vec<(f64, Ballot)>>,
    pub(crate) votes: Vec<Vote>,
    /// The ballots at which a quorum has voted on a slot.
    won: BTreeSet<(Slot, Ballot)>,
    /// From when to when a proposer believed that it leads.
    pub(crate) leads: BTreeMap<NodeId, Vec<(f64, Option<f64>, Ballot)>>,
    /// From when to when a process was dead or paused.
    pub(crate) gone: BTreeMap<NodeId, Vec<(f64, Option<f64>)>>,
}

/// A vote on an acceptor's disk.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Vote {
    pub(crate) acceptor: NodeId,
    pub(crate) disk: DiskId,
    pub(crate) at: f64,
    pub(crate) ballot: Ballot,
    pub(crate) slot: Slot,
    pub(crate) value: Value,
}

impl Stage {
    /// Notes what a turn has changed on the lanes.
    pub(super) fn observe(&mut self, node: NodeId) {
        let at = self.at;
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
        let Some(disk) = self.seats.get(&node).and_then(|seat| seat.disk.clone()) else { return };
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
        // New members may make a quorum of votes that were there before.
        for vote in self.lanes.votes.clone() {
            self.note_chosen(&vote);
        }
    }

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
            let [first, second] = [first, vote.ballot].map(|ballot| self.votes_in_words(vote.slot, ballot));
            self.broken = Some(format!("Slot {} has two values: {first}, and {second}.", vote.slot));
        }
    }

    /// Whether a quorum has voted on a slot at a ballot.
    pub(super) fn is_won(&self, slot: Slot, ballot: Ballot) -> bool {
        self.lanes.won.contains(&(slot, ballot))
    }

    /// The members that have voted on a slot at a ballot.
    pub(crate) fn voters(&self, slot: Slot, ballot: Ballot) -> BTreeSet<NodeId> {
        let now = self.rosters().now;
        let counts = |vote: &&Vote| {
            let NodeId::Acceptor(acceptor) = vote.acceptor else { return false };
            (vote.slot, vote.ballot) == (slot, ballot) && now.is_member((acceptor, vote.disk))
        };
        let votes = self.lanes.votes.iter().filter(counts);
        votes.map(|vote| vote.acceptor).collect()
    }

    /// Whether an acceptor's disk is a member.
    pub(super) fn is_member(&self, node: NodeId) -> bool {
        let disk = self.seats.get(&node).and_then(|seat| seat.disk.as_ref()?.0.head().formation.disk());
        let NodeId::Acceptor(acceptor) = node else { return false };
        disk.is_some_and(|disk| self.rosters().now.is_member((acceptor, disk)))
    }
}
