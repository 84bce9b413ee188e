//! Tracks which votes in the acceptor's journal are corrupt. The acceptor uses this to avoid
//! serving unreadable votes, and to ask the leader for the log truncation that removes the corrupt
//! segments. The vote log keeps this state up to date.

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
    /// Returns `None` if the first requested vote is unreadable. The acceptor must then send no
    /// reply, because only a timeout makes a leader ask the next acceptor.
    pub(crate) fn readable_part(&self, fetch: Fetch, floor: Slot) -> Option<Fetch> {
        match self.unreadable.range(fetch.first.max(floor)..).next() {
            None => Some(fetch),
            Some(slot) if *slot == fetch.first => None,
            Some(slot) => Some(Fetch { last: fetch.last.min(slot.previous()), ..fetch }),
        }
    }
}
