//! Autoplay for the sandbox, which is the simulated cluster of the interactive Paxos lessons. This
//! module chooses the action (*move*) that the Next button plays, or explains why the cluster can't
//! make progress. A move is a short text: `p1-a2` delivers a message from p1 to a2, `p1-a2x` drops
//! it, and `wait-p1` lets time pass for p1.
//!
//! Messages in flight are delivered first. Then time passes for the waiting nodes in round-robin
//! order. So no node is starved, and every put completes if enough processes are running.

use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{NodeId, Slot};

use super::Sandbox;
use crate::play::envelope::Envelope;
use crate::play::moment::names;

impl Sandbox {
    pub(super) fn is_up(&self, node: NodeId) -> bool {
        self.runs(node) && !self.is_paused(node)
    }

    fn all_up(&self, is_wanted: fn(&NodeId) -> bool) -> impl Iterator<Item = NodeId> {
        self.processes.keys().copied().filter(is_wanted).filter(|node| self.is_up(*node))
    }

    /// The proposers that could complete a client's put. If there are none, the error explains why.
    pub(crate) fn viable_proposers(&self) -> Result<Vec<NodeId>, String> {
        let mut proposers: Vec<NodeId> = self.all_up(|node| matches!(node, NodeId::Proposer(_))).collect();
        if proposers.is_empty() {
            return Err("No proposer is running.".into());
        }
        if self.cast.two_phase {
            return Ok(proposers);
        }

        let voters: Vec<NodeId> =
            self.acceptors().filter(|node| self.is_up(*node) && self.is_member(*node)).collect();
        let (needed, all) = (self.cluster.quorums.phase2(), self.cast.acceptors);
        if voters.len() < needed {
            let only = if voters.is_empty() { "" } else { "only " };
            let standing = self.describe_slot(self.highest_slot());
            return Err(format!(
                "{standing} It takes {needed} of {all} acceptors to go on, and {only}{} can take part.",
                names(voters)
            ));
        }

        let attached_learner = self
            .attached_learner()
            .map(NodeId::from)
            .ok_or("No learner is running, so nobody answers clients.")?;
        if !self.is_up(attached_learner) {
            return Err(format!("Clients wait for {attached_learner}, which is paused."));
        }
        let reaches =
            |node: NodeId| voters.iter().filter(|voter| !self.is_cut(node, **voter)).count() >= needed;
        if !reaches(attached_learner) {
            return Err(format!(
                "{attached_learner} is cut off: it reaches fewer than {needed} acceptors that can take part."
            ));
        }

        proposers.retain(|node| reaches(*node) && !self.is_cut(*node, attached_learner));
        match proposers.is_empty() {
            true => Err(format!(
                "No proposer reaches both {attached_learner} and {needed} acceptors that take part."
            )),
            false => Ok(proposers),
        }
    }

    /// The move that delivers the oldest message that the reader can click.
    pub(crate) fn oldest_delivery(&self) -> Option<String> {
        let envelope = self.waiting().find(|envelope| !self.is_paused(envelope.to))?;
        Some(format!("{}-{}", envelope.from, envelope.to))
    }

    /// The next move. Returns `None` if nothing is left to do, or if no message can be delivered
    /// and no proposer is [viable](Sandbox::viable_proposers).
    pub(crate) fn next(&self) -> Option<String> {
        if let Some(envelope) = self.waiting().find(|envelope| self.is_up(envelope.to)) {
            return Some(format!("{}-{}", envelope.from, envelope.to));
        }

        let viable_proposers = self.viable_proposers().ok()?;

        // Drop a message if an identical one is in flight too. Otherwise retransmissions to a dead
        // process would pile up.
        let key = |envelope: &Envelope| (envelope.from, envelope.to, envelope.summary);
        let is_repeated =
            |envelope: &&Envelope| self.waiting().filter(|other| key(other) == key(envelope)).count() > 1;
        if let Some(envelope) = self.waiting().find(is_repeated) {
            return Some(format!("{}-{}x", envelope.from, envelope.to));
        }

        // Collect the candidate moves: a timeout for each waiting node, and the next step of each
        // unfinished disk replacement.
        let mut moves: Vec<String> =
            self.nodes_awaiting_timeout(viable_proposers).iter().map(|node| format!("wait-{node}")).collect();
        let has_joined =
            |node: &NodeId| self.processes[node].disk.as_ref().is_some_and(|disk| disk.0.cluster().is_some());
        let new =
            self.acceptors().filter(|node| has_joined(node) && !self.is_member(*node) && self.is_up(*node));

        // A disk replacement can be stuck, because it needs a process that is dead or partitioned.
        // Stop retrying it if each of the last six moves was a `replace` or dropped a message.
        let is_idle = |played: &&String| played.starts_with("replace-") || played.ends_with('x');
        let is_replacement_stuck = self.played.iter().rev().take_while(is_idle).count() >= 6;
        moves.extend(
            new.filter(|_| !is_replacement_stuck && !self.leaders().is_empty())
                .map(|node| format!("replace-{node}")),
        );

        // Choose the candidate that was played least recently. If there is none, let a client that
        // hasn't been served send a put.
        let longest_ago =
            moves.into_iter().min_by_key(|next| self.played.iter().rposition(|played| played == next));
        longest_ago.or_else(|| {
            let client =
                self.clients.values().find(|client| client.got.is_none() && !client.was_refused)?.id();
            Some(format!("put-{client}-{}", if client.to_string() == "c1" { "tea" } else { "coffee" }))
        })
    }

    /// The nodes that can make progress only when a timer fires, because no message in flight will
    /// bring what they are waiting for.
    fn nodes_awaiting_timeout(&self, viable_proposers: Vec<NodeId>) -> Vec<NodeId> {
        let clients: Vec<NodeId> =
            self.clients.values().filter(|client| client.order.is_some()).map(|client| client.id()).collect();
        let leaders: Vec<NodeId> = self.leaders().into_iter().filter(|node| self.is_up(*node)).collect();
        if self.cast.two_phase {
            return if leaders.is_empty() { clients } else { leaders };
        }

        // If no current leader could complete a put, the proposers need timeouts to hold an
        // election.
        if !leaders.iter().any(|leader| viable_proposers.contains(leader)) {
            return leaders.into_iter().chain(viable_proposers).collect();
        }

        // A leader needs a timeout in any of these cases:
        // - It has slots in flight.
        // - The learner that answers the clients hasn't applied all chosen slots.
        // - Clients are waiting, and an acceptor has promised a higher ballot than this leader's.
        let chosen = self.chosen.keys().next_back().copied().unwrap_or(Slot::ZERO);
        let attached_learner = self
            .attached_learner()
            .map(NodeId::from)
            .filter(|attached_learner| self.applied(*attached_learner) < chosen);
        let promised = self.lanes.promises.values().flatten().map(|(_, ballot)| *ballot).max();
        let mut nodes = Vec::new();
        for leader in leaders {
            let Some(status) = self.status(leader) else { continue };
            let is_needed =
                attached_learner.is_some() || !clients.is_empty() && Some(status.ballot) < promised;
            nodes.extend((status.in_flight > 0 || is_needed).then_some(leader));
        }

        // A learner needs a timeout if it has received a read and hasn't answered it.
        let has_unanswered_read = |learner: &NodeId| {
            let asked = |envelope: &&Envelope| {
                envelope.to == *learner && matches!(envelope.summary, MessageSummary::Read { .. })
            };
            let Some((at, _)) = self.envelopes.iter().rfind(asked).and_then(|envelope| envelope.end) else {
                return false;
            };
            let mut since =
                self.envelopes.iter().filter(|envelope| envelope.from == *learner && envelope.sent >= at);
            // The learner may have lost the read, for example in a crash, so give up after three
            // timeouts.
            let tries = self
                .played
                .iter()
                .rev()
                .take_while(|played| !played.contains("read-"))
                .filter(|played| **played == format!("wait-{learner}"))
                .count();
            tries < 3 && !since.any(|envelope| matches!(envelope.summary, MessageSummary::ReadReplies { .. }))
        };

        let readers = self.all_up(|node| matches!(node, NodeId::Learner(_))).filter(has_unanswered_read);
        nodes.into_iter().chain(attached_learner).chain(readers).chain(clients).collect()
    }
}
