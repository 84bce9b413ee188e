//! Which learner fetches a snapshot from which, to count what happened during the transfer.

use std::collections::{BTreeMap, BTreeSet};

use synod_protocol::NodeId;

use crate::plan::Us;

#[derive(Clone, Copy, Debug)]
struct UnderWay {
    sender: NodeId,
    sender_crashed: bool,
}

/// The transfers under way, by the learner that fetches.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    under_way: BTreeMap<NodeId, UnderWay>,
    /// Learners that crashed while they fetched.
    interrupted: BTreeSet<NodeId>,
    /// Crashes to come: whether the sender crashes, after how many more chunks, and for how long.
    to_crash: Vec<(bool, u64, Us)>,
}

/// What happened while a snapshot was fetched.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InjectedError {
    pub(crate) sender_crashed: bool,
    pub(crate) receiver_crashed: bool,
}

impl Transfers {
    /// A learner asks for a chunk. True if it asks another learner than before, and keeps the
    /// chunks that it has (`resumes`).
    pub(crate) fn asked(&mut self, receiver: NodeId, sender: NodeId, resumes: bool) -> bool {
        let first = UnderWay { sender, sender_crashed: false };
        let under_way = self.under_way.entry(receiver).or_insert(first);
        let changed = std::mem::replace(&mut under_way.sender, sender) != sender;
        changed && resumes
    }

    /// Plans a crash of the sender or the receiver of a chunk, after `chunks` more chunks.
    pub(crate) fn cut_short(&mut self, is_sender: bool, chunks: u64, down_us: Us) {
        self.to_crash.push((is_sender, chunks, down_us));
    }

    /// A chunk is sent. Returns the process that must crash now, and for how long.
    pub(crate) fn given(&mut self, sender: NodeId, receiver: NodeId) -> Option<(NodeId, Us)> {
        self.to_crash.iter_mut().for_each(|(_, chunks, _)| *chunks = chunks.saturating_sub(1));
        let at = self.to_crash.iter().position(|(_, chunks, _)| *chunks == 0)?;
        let (is_sender, _, down_us) = self.to_crash.swap_remove(at);
        Some((if is_sender { sender } else { receiver }, down_us))
    }

    /// A process has ended.
    pub(crate) fn ended(&mut self, node: NodeId) {
        if self.under_way.remove(&node).is_some() {
            self.interrupted.insert(node);
        }
        for under_way in self.under_way.values_mut() {
            under_way.sender_crashed |= under_way.sender == node;
        }
    }

    /// A learner has installed a state.
    pub(crate) fn installed(&mut self, receiver: NodeId) -> InjectedError {
        let sender_crashed =
            self.under_way.remove(&receiver).is_some_and(|under_way| under_way.sender_crashed);
        InjectedError { sender_crashed, receiver_crashed: self.interrupted.remove(&receiver) }
    }
}
