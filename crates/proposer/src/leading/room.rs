//! Room for new votes on the acceptors' disks, as acceptors report it.
//!
//! A slot needs the votes of a Phase-2 quorum, so the room that a quorum has is what counts: an
//! acceptor whose disk is full is treated like one that is down. Learners are told how much room is
//! left, so that they write checkpoints in time; then the floor rises, and acceptors drop the slots
//! below it (S11). If the room runs out all the same, clients are told Busy (I14). Pure state.

use std::collections::BTreeMap;

use synod_protocol::{AcceptorId, QuorumSystem};

use super::backers::Backers;

/// What acceptors have reported in this ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Room {
    /// Bytes of votes for which each acceptor has room.
    told: BTreeMap<AcceptorId, u64>,
    /// Bytes of votes for which a whole Phase-2 quorum has room, of the acceptors that answer.
    quorum_bytes: u64,
}

impl Default for Room {
    /// No reports: room is taken to be unlimited.
    fn default() -> Room {
        Room { told: BTreeMap::new(), quorum_bytes: u64::MAX }
    }
}

impl Room {
    /// An acceptor has reported for how many bytes it has room.
    pub(crate) fn note(&mut self, acceptor: AcceptorId, bytes: u64) {
        self.told.insert(acceptor, bytes);
    }

    /// Works out the room of a Phase-2 quorum. An acceptor that doesn't answer counts as
    /// full.
    pub(crate) fn count(&mut self, quorums: &QuorumSystem, heard: &Backers) {
        let is_silent = |acceptor| !heard.is_first() && !heard.has(acceptor);
        let room = quorums.acceptors().map(|acceptor| match self.told.get(&acceptor) {
            _ if is_silent(acceptor) => 0,
            told => told.copied().unwrap_or(u64::MAX),
        });
        let mut room: Vec<u64> = room.collect();
        room.sort_unstable();
        self.quorum_bytes = room[room.len() - quorums.phase2()];
    }

    /// About how many bytes of new values acceptors have room for.
    pub(crate) fn bytes(&self) -> u64 {
        self.quorum_bytes
    }

    /// The room of the acceptor that has least, of those that answer.
    pub(crate) fn least_bytes(&self, heard: &Backers) -> u64 {
        let answering = self.told.iter().filter(|(acceptor, _)| heard.has(**acceptor));
        answering.map(|(_, bytes)| *bytes).min().unwrap_or(u64::MAX)
    }

    /// Acceptors whose disks are full.
    pub(crate) fn full(&self) -> impl Iterator<Item = AcceptorId> {
        self.told.iter().filter(|(_, bytes)| **bytes == 0).map(|(acceptor, _)| *acceptor)
    }
}
