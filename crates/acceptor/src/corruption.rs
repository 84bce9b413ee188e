//! Tracks which votes in the acceptor's journal are corrupt. The acceptor never serves such votes.
//! It also asks the leader to truncate the log, so that the corrupt journal segments can be
//! deleted. `VoteLog`, which manages the journal, keeps this state up to date.

use std::collections::BTreeSet;

use synod_protocol::Slot;
use synod_protocol::message::Fetch;

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Corruption {
    /// The corrupt segments can be dropped once the floor is above this slot.
    pub(crate) last_slot: Slot,
    /// The slots of the held prefix whose votes couldn't be read.
    pub(crate) unreadable: BTreeSet<Slot>,
}

impl Corruption {
    /// Shortens `fetch` so that it ends before the first unreadable vote.
    ///
    /// Returns `None` if the first requested vote is unreadable. The acceptor must then not reply,
    /// not even with an empty list of values, because the leader turns to another acceptor only
    /// after its request has timed out.
    pub(crate) fn readable_part(&self, fetch: Fetch, floor: Slot) -> Option<Fetch> {
        match self.unreadable.range(fetch.first.max(floor)..).next() {
            None => Some(fetch),
            Some(slot) if *slot == fetch.first => None,
            Some(slot) => Some(Fetch { last: fetch.last.min(slot.previous()), ..fetch }),
        }
    }
}
