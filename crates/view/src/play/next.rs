//! What happens if nobody interferes: the move behind Next, or why there is none.
//!
//! Messages arrive first. Then time passes for those who wait for something, by turns: so nobody
//! is left out, and every order is served if enough processes run.

use synod_protocol::brief::Brief;
use synod_protocol::{NodeId, Slot};

use super::moment::names;
use super::stage::{Letter, Stage};

impl Stage {
    /// The messages that are on their way, oldest first.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Letter> {
        self.letters.iter().filter(|letter| letter.end.is_none())
    }

    pub(super) fn acceptors(&self) -> impl Iterator<Item = NodeId> {
        self.cluster.quorums.acceptors().map(NodeId::from)
    }

    fn is_up(&self, node: NodeId) -> bool {
        self.seats.get(&node).is_none_or(|seat| seat.actor.is_some() && !seat.is_paused)
    }

    fn all_up(&self, is_wanted: fn(&NodeId) -> bool) -> impl Iterator<Item = NodeId> {
        self.seats.keys().copied().filter(is_wanted).filter(|node| self.is_up(*node))
    }

    /// The proposers that could get an order served, or why none can.
    pub(super) fn able(&self) -> Result<Vec<NodeId>, String> {
        let mut proposers: Vec<NodeId> = self.all_up(|node| matches!(node, NodeId::Proposer(_))).collect();
        if proposers.is_empty() {
            return Err("No proposer runs.".into());
        }
        if self.cast.two_phase {
            return Ok(proposers);
        }
        let voters: Vec<NodeId> =
            self.acceptors().filter(|node| self.is_up(*node) && self.is_member(*node)).collect();
        let (needed, all) = (self.cluster.quorums.phase2(), self.cast.acceptors);
        if voters.len() < needed {
            let only = if voters.is_empty() { "" } else { "only " };
            let standing = self.standing(self.highest_slot());
            return Err(format!(
                "{standing} It takes {needed} of {all} acceptors to go on, and {only}{} can vote.",
                names(voters)
            ));
        }
        let home = self.home().map(NodeId::from).ok_or("No learner runs, so nobody answers clients.")?;
        if !self.is_up(home) {
            return Err(format!("Clients wait for {home}, which is paused."));
        }
        let reaches =
            |node: NodeId| voters.iter().filter(|voter| !self.is_cut(node, **voter)).count() >= needed;
        if !reaches(home) {
            return Err(format!("{home} is cut off: it reaches no {needed} acceptors that can vote."));
        }
        proposers.retain(|node| reaches(*node) && !self.is_cut(*node, home));
        match proposers.is_empty() {
            true => Err(format!("No proposer reaches both {home} and {needed} acceptors that can vote.")),
            false => Ok(proposers),
        }
    }

    /// The next move; none if all is done, or if too few are [able](Stage::able).
    pub(crate) fn next(&mut self) -> Option<String> {
        if let Some(letter) = self.waiting().find(|letter| self.is_up(letter.to)) {
            return Some(format!("{}-{}", letter.from, letter.to));
        }
        let able = self.able().ok()?;
        // What is asked again and again would pile up at the doors of the dead.
        let key = |letter: &Letter| (letter.from, letter.to, letter.brief);
        let is_repeated =
            |letter: &&Letter| self.waiting().filter(|other| key(other) == key(letter)).count() > 1;
        if let Some(letter) = self.waiting().find(is_repeated) {
            return Some(format!("{}-{}x", letter.from, letter.to));
        }
        let mut moves: Vec<String> = self.impatient(able).iter().map(|node| format!("wait-{node}")).collect();
        let has_joined =
            |node: &NodeId| self.seats[node].disk.as_ref().is_some_and(|disk| disk.0.cluster().is_some());
        let new =
            self.acceptors().filter(|node| has_joined(node) && !self.is_member(*node) && self.is_up(*node));
        // A change may need somebody who is dead or cut off: then asking again sends nothing.
        let is_idle = |played: &&String| played.starts_with("replace-") || played.ends_with('x');
        let in_vain = self.played.iter().rev().take_while(is_idle).count() >= 6;
        moves.extend(
            new.filter(|_| !in_vain && !self.leaders().is_empty()).map(|node| format!("replace-{node}")),
        );
        let longest_ago =
            moves.into_iter().min_by_key(|next| self.played.iter().rposition(|played| played == next));
        longest_ago.or_else(|| {
            let client = self.guests.values().find(|guest| guest.got.is_none() && !guest.was_refused)?.id();
            Some(format!("put-{client}-{}", if client.to_string() == "c1" { "tea" } else { "coffee" }))
        })
    }

    /// Those who wait for something that no message on its way will bring.
    fn impatient(&mut self, able: Vec<NodeId>) -> Vec<NodeId> {
        let clients: Vec<NodeId> =
            self.guests.values().filter(|guest| guest.order.is_some()).map(|guest| guest.id()).collect();
        let leaders: Vec<NodeId> = self.leaders().into_iter().filter(|node| self.is_up(*node)).collect();
        if self.cast.two_phase {
            return if leaders.is_empty() { clients } else { leaders };
        }
        if !leaders.iter().any(|leader| able.contains(leader)) {
            return leaders.into_iter().chain(able).collect();
        }
        let chosen = self.chosen.keys().next_back().copied().unwrap_or(Slot::FIRST);
        let home = self.home().map(NodeId::from).filter(|home| self.applied(*home) < chosen);
        let promised = self.lanes.promises.values().flatten().map(|(_, ballot)| *ballot).max();
        let mut nodes = Vec::new();
        for leader in leaders {
            let Some(status) = self.status(leader) else { continue };
            let is_needed = home.is_some() || !clients.is_empty() && Some(status.ballot) < promised;
            nodes.extend((status.in_flight > 0 || is_needed).then_some(leader));
        }
        let owes = |learner: &NodeId| {
            let asked =
                |letter: &&Letter| letter.to == *learner && matches!(letter.brief, Brief::Read { .. });
            let Some((at, _)) = self.letters.iter().rfind(asked).and_then(|letter| letter.end) else {
                return false;
            };
            let mut since = self.letters.iter().filter(|letter| letter.from == *learner && letter.sent >= at);
            // A learner may have dropped the question, for example in a crash.
            let tries = self
                .played
                .iter()
                .rev()
                .take_while(|played| !played.contains("read-"))
                .filter(|played| **played == format!("wait-{learner}"))
                .count();
            tries < 3 && !since.any(|letter| matches!(letter.brief, Brief::ReadReplies { .. }))
        };
        let readers = self.all_up(|node| matches!(node, NodeId::Learner(_))).filter(owes);
        nodes.into_iter().chain(home).chain(readers).chain(clients).collect()
    }
}
