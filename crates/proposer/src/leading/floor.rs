//! The leader's floor: the first slot that acceptors need to keep (S11). It follows the learners'
//! reports ([`crate::floor`]) and the floors that acceptors tell. Pure state.

use synod_protocol::Slot;

/// The floor of one ballot.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Floor {
    /// Never falls, and is never above the slot after the chosen prefix.
    at: Slot,
    /// The highest floor that an acceptor has told in this ballot.
    told: Slot,
    /// The chosen prefix, if it lies below a floor that was told, and for how many rounds of
    /// healing it has been there.
    overtaken: Option<(Slot, u64)>,
}

impl Floor {
    /// The floor that Phase 1 found.
    pub(crate) fn new(at: Slot, chosen: Slot) -> Floor {
        assert!(at <= chosen.next(), "S11: floor {at}, but chosen up to {chosen}");
        Floor { at, told: at, overtaken: None }
    }

    pub(crate) fn slot(&self) -> Slot {
        self.at
    }

    /// The highest that any acceptor has told.
    pub(crate) fn highest(&self) -> Slot {
        self.told
    }

    /// An acceptor has told its own floor: true for all, as far as this ballot has chosen.
    pub(crate) fn note(&mut self, told: Slot, chosen: Slot) {
        self.told = self.told.max(told);
        self.raise(self.at, chosen);
    }

    /// Raises it to `floor`, or to what acceptors have told.
    pub(crate) fn raise(&mut self, floor: Slot, chosen: Slot) {
        self.at = self.at.max(floor).max(self.told.min(chosen.next()));
    }

    /// Another round of healing: for how many the chosen prefix has been stuck below a floor that
    /// was told. Acceptors have dropped slots there that this ballot can't get chosen.
    pub(crate) fn stuck_rounds(&mut self, chosen: Slot) -> u64 {
        self.overtaken = match self.overtaken {
            _ if self.told <= chosen.next() => None,
            Some((at, rounds)) if at == chosen => Some((at, rounds + 1)),
            Some(_) | None => Some((chosen, 0)),
        };
        self.overtaken.map_or(0, |(_, rounds)| rounds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whoever has dropped them never votes for them, so Phase 1 must run again.
    #[test]
    fn s11_slots_below_a_floor_that_was_told_are_missing_until_they_are_chosen() {
        let mut floor = Floor::new(Slot::FIRST, Slot::ZERO);
        let mut stuck_rounds = |told, chosen| {
            floor.note(Slot(told), Slot(chosen));
            floor.stuck_rounds(Slot(chosen))
        };
        assert_eq!([(9, 2), (1, 2), (9, 2)].map(|(told, chosen)| stuck_rounds(told, chosen)), [0, 1, 2]);
        assert_eq!(
            [3, 3, 8, 8].map(|chosen| stuck_rounds(1, chosen)),
            [0, 1, 0, 0],
            "as long as none is chosen"
        );
        assert_eq!(floor.slot(), Slot(9));
    }
}
