//! The leader's floor (the first slot that acceptors must keep), and the floors that acceptors
//! report with their votes.
//!
//! An acceptor may have received a higher floor from another leader. This leader adopts that floor,
//! but only up to the end of its own chosen prefix. If the acceptor's floor stays above that
//! prefix, this leader is *stalled*: it waits for votes on slots that were chosen under another
//! leader, and that the acceptor has dropped. Those votes will never come. The proposer then runs
//! Phase 1 again, this time knowing that those slots are chosen.

use synod_protocol::Slot;

/// The floor of one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Floor {
    /// The floor. It never decreases, and is never above the slot after the chosen prefix.
    slot: Slot,
    /// The highest floor that an acceptor has reported in this ballot.
    highest_reported: Slot,
    /// While this leader is stalled: its chosen prefix, and the number of calls of `tick_stalled`
    /// since that prefix last advanced.
    stalled: Option<(Slot, u64)>,
}

impl Floor {
    /// The floor that Phase 1 found.
    pub(super) fn new(slot: Slot) -> Floor {
        Floor { slot, highest_reported: slot, stalled: None }
    }

    pub(super) fn slot(&self) -> Slot {
        self.slot
    }

    pub(super) fn highest_reported(&self) -> Slot {
        self.highest_reported
    }

    /// Records the floor that an acceptor has reported. Raises this leader's floor to it, but no
    /// further than the end of the chosen prefix.
    pub(super) fn record(&mut self, reported: Slot, chosen: Slot) {
        self.highest_reported = self.highest_reported.max(reported);
        self.raise(self.slot, chosen);
    }

    /// Raises the floor to at least `floor`. Also raises it to the highest reported floor, but no
    /// further than the end of the chosen prefix.
    pub(super) fn raise(&mut self, floor: Slot, chosen: Slot) {
        self.slot = self.slot.max(floor).max(self.highest_reported.min(chosen.next()));
    }

    /// Counts one tick of the leader's catch-up timer. Returns for how many ticks this leader has
    /// been stalled at the same chosen prefix, or 0 if it isn't stalled.
    pub(super) fn tick_stalled(&mut self, chosen: Slot) -> u64 {
        self.stalled = match self.stalled {
            _ if self.highest_reported <= chosen.next() => None,
            Some((prefix, ticks)) if prefix == chosen => Some((prefix, ticks + 1)),
            Some(_) | None => Some((chosen, 0)),
        };
        self.stalled.map_or(0, |(_, ticks)| ticks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An acceptor that has dropped the slots never votes for them, so Phase 1 must run again.
    #[test]
    fn s11_slots_below_a_reported_floor_are_missing_until_they_are_chosen() {
        let mut floor = Floor::new(Slot::FIRST);
        let mut stalled_ticks = |reported, chosen| {
            floor.record(Slot(reported), Slot(chosen));
            floor.tick_stalled(Slot(chosen))
        };
        assert_eq!([(9, 2), (1, 2), (9, 2)].map(|(floor, chosen)| stalled_ticks(floor, chosen)), [0, 1, 2]);
        assert_eq!(
            [3, 3, 8, 8].map(|chosen| stalled_ticks(1, chosen)),
            [0, 1, 0, 0],
            "as long as none is chosen"
        );
        assert_eq!(floor.slot(), Slot(9));
    }
}
