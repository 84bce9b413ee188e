//! The Paxos core, part 4: a promise or vote is on disk before any message reports it (S2).
//!
//! If an acceptor replied first and then crashed, it would forget a promise or a vote that a
//! proposer has already counted. Two values could then be chosen.
//!
//! A role therefore does no I/O itself. Its handlers call `effects.persist(record)` and
//! `effects.send(to, message)`, which only append to a [`WriteAhead`]. After a batch of events, the
//! process calls [`WriteAhead::release`], which is the only way to get the messages out. One sync
//! covers the whole batch (group commit). After a restart, an acceptor rebuilds its state from the
//! synced records.

use crate::ids::NodeId;
use crate::message::Message;

/// The records of one batch of events, and the messages that must wait until those are on disk.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct WriteAhead<R> {
    records: Vec<R>,
    messages: Vec<(NodeId, Message)>,
}

impl<R> WriteAhead<R> {
    pub(super) fn new() -> Self {
        WriteAhead { records: Vec::new(), messages: Vec::new() }
    }

    pub(super) fn persist(&mut self, record: R) {
        self.records.push(record);
    }

    pub(super) fn send(&mut self, to: NodeId, message: Message) {
        self.messages.push((to, message));
    }

    /// Writes and syncs the records with `sync`, and only then returns the messages. If the sync
    /// fails, no message leaves, and the process exits without retrying it (S3).
    #[inline]
    pub(super) fn release<E>(
        self,
        sync: impl FnOnce(Vec<R>) -> Result<(), E>,
    ) -> Result<Vec<(NodeId, Message)>, E> {
        if !self.records.is_empty() {
            sync(self.records)?;
        }
        Ok(self.messages)
    }

    pub(super) fn has_records(&self) -> bool {
        !self.records.is_empty()
    }

    pub(super) fn message_count(&self) -> usize {
        self.messages.len()
    }

    /// Gives access to a waiting message. The caller uses this to load values from disk into the
    /// message, if they were evicted from memory.
    pub(super) fn message_mut(&mut self, index: usize) -> &mut Message {
        &mut self.messages[index].1
    }

    /// Drops a waiting message, which is as safe as losing it in the network.
    pub(super) fn discard(&mut self, index: usize) {
        self.messages.remove(index);
    }
}
