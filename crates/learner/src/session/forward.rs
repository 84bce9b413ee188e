//! Sends proposals from this learner to the leader. These are the commands of clients that can't
//! reach the leader, and the learner's own commands to expire sessions and leases. If this learner
//! can't reach the leader either, it forwards clients' commands through a peer that can, its
//! *relay*.
//!
//! Each proposal gets a new *tag*, a number that the proposer repeats if it refuses the proposal.
//! The learner remembers each tag's client, so that it can pass the refusal on. Proposers don't
//! confirm a successful proposal, so most tags are never used. The oldest tags are therefore
//! evicted. That is harmless, because a client that misses a refusal sends its commands again.

use std::collections::BTreeMap;

use synod_protocol::NodeId;
use synod_protocol::command::{self, BatchBuilder, Command};
use synod_protocol::message::{Propose, ProposeRefusal, ToClient, ToLearner, ToProposer};
use synod_protocol::metamorphic::Cap;
use synod_store::Storage;
use tracing::debug;

use crate::state::State;
use crate::timer::Out;

/// Maximum number of tags that are remembered.
const MAX_TAGS: Cap<usize> = Cap::size(1 << 16, 2..=32);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Forwarder {
    last_tag: u64,
    /// For each tag that this learner has assigned: the client or peer that sent the commands, and
    /// the sender's own tag.
    origins: BTreeMap<u64, (NodeId, u64)>,
}

impl Forwarder {
    /// The first tag depends on the incarnation, so that a late refusal from before a restart
    /// doesn't match a new tag.
    pub(crate) fn new(incarnation: u64) -> Forwarder {
        // Start in the lower half of the range, so that tags never wrap around and the lowest tag
        // is the oldest.
        Forwarder { last_tag: incarnation / 2, origins: BTreeMap::new() }
    }

    /// Forwards the commands of a client or a peer along `route`: to the leader, or to a relay.
    pub(crate) fn on_forward(
        &mut self,
        from: NodeId,
        Propose { tag, commands }: Propose,
        route: Option<NodeId>,
        effects: &mut Out,
    ) {
        let refuse = |reason, effects: &mut Out| send_refusal(from, tag, reason, effects);
        if command::count(&commands).is_none_or(|count| count == 0) {
            return refuse(ProposeRefusal::Malformed, effects);
        }
        let propose = || Propose { tag: self.tag_for(from, tag), commands };
        match route {
            Some(NodeId::Proposer(leader)) => effects.send(leader, ToProposer::Propose(propose())),
            Some(NodeId::Learner(relay)) => effects.send(relay, ToLearner::Forward(propose())),
            Some(NodeId::Acceptor(_) | NodeId::Client(_)) | None => {
                refuse(ProposeRefusal::NotLeader { leader: None }, effects);
            }
        }
    }

    /// Proposes this learner's own commands, if a leader is connected.
    pub(crate) fn propose<S: Storage>(
        &mut self,
        commands: &[Command<'_>],
        state: &State<S>,
        effects: &mut Out,
    ) {
        let Some(leader) = state.leader() else { return };
        let max_commands = usize::try_from(state.config.tuning.batch_commands).unwrap_or(usize::MAX);
        for chunk in commands.chunks(max_commands) {
            let mut batch = BatchBuilder::default();
            chunk.iter().for_each(|command| batch.push(command));
            let (tag, (commands, _)) = (self.next_tag(), batch.finish());
            effects.send(leader, ToProposer::Propose(Propose { tag, commands }));
        }
    }

    /// Passes a refusal on to the client or peer that sent the commands. A refusal of this
    /// learner's own expiry commands is ignored, because the next expiry tick proposes them again.
    pub(crate) fn on_refused(&mut self, from: NodeId, tag: u64, reason: ProposeRefusal, effects: &mut Out) {
        match self.take_origin(tag) {
            Some((origin, tag)) => send_refusal(origin, tag, reason, effects),
            // The refusal is for this learner's own command, an evicted tag or an earlier
            // incarnation, or it is a duplicate.
            None => {
                debug!(%from, tag, "ignored the refusal of a forwarded request, because no client is waiting for it")
            }
        }
    }

    fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// A new tag for the commands that `origin` sent under `origin_tag`.
    fn tag_for(&mut self, origin: NodeId, origin_tag: u64) -> u64 {
        let tag = self.next_tag();
        self.origins.insert(tag, (origin, origin_tag));
        if self.origins.len() > MAX_TAGS.get() {
            self.origins.pop_first();
        }
        tag
    }

    fn take_origin(&mut self, tag: u64) -> Option<(NodeId, u64)> {
        self.origins.remove(&tag)
    }
}

fn send_refusal(to: NodeId, tag: u64, reason: ProposeRefusal, effects: &mut Out) {
    match to {
        NodeId::Client(client) => effects.send(client, ToClient::Refused { tag, reason }),
        NodeId::Learner(peer) => effects.send(peer, ToLearner::Refused { tag, reason }),
        NodeId::Acceptor(_) | NodeId::Proposer(_) => unreachable!("clients and learners forward commands"),
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::ClientId;

    use super::*;

    #[test]
    fn the_oldest_tags_are_evicted() {
        let mut forwarder = Forwarder::new(u64::MAX);
        let tags: Vec<_> =
            (0..MAX_TAGS.get() as u64 + 2).map(|tag| forwarder.tag_for(ClientId(7).into(), tag)).collect();
        assert_eq!(forwarder.origins.len(), MAX_TAGS.get());
        assert_eq!((forwarder.take_origin(tags[0]), forwarder.take_origin(tags[1])), (None, None));
        assert_eq!(forwarder.take_origin(tags[2]), Some((ClientId(7).into(), 2)));
        assert_eq!(forwarder.take_origin(tags[2]), None);
        assert!(!tags.contains(&forwarder.next_tag()));
    }
}
