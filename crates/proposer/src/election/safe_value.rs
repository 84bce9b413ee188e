//! The hard step of Paxos: which values a leader must propose after Phase 1. Pure, with the
//! argument in numbered steps.
//!
//! Upholds S4 and the first half of S6. Lamport, "Paxos Made Simple" (2001), section 2.2, for a
//! log: acceptors report its older part as a held prefix, not as votes. This is part 9 of the Paxos
//! core. Part 8, `phase1.rs`, collects the promises and gives an example.

use std::collections::BTreeMap;

use synod_protocol::value::Entry;
use synod_protocol::{Ballot, Slot, Value};

/// What one acceptor's promise says, all chunks together.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Report {
    /// First slot that it keeps.
    pub floor: Slot,
    /// Its held prefix.
    pub held: Slot,
    /// Its votes: at least those above the highest held prefix among the reports.
    pub votes: BTreeMap<Slot, (Ballot, Value)>,
}

impl Report {
    /// Every slot up to here is chosen, by this report alone: the slot is held, or below the floor.
    pub(crate) fn known_chosen(&self) -> Slot {
        self.held.max(self.floor.previous())
    }
}

/// What a leader takes over from the promises of a Phase-1 quorum.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Inheritance {
    /// Every slot up to here is chosen.
    pub chosen: Slot,
    /// The highest floor among the promises. Slots below it are chosen, and enough learners have
    /// synced them (S11).
    pub floor: Slot,
    /// Values to propose for the slots above `chosen`, in slot order, without a gap.
    pub entries: Vec<Entry>,
    /// The first slot for new values.
    pub next: Slot,
}

impl Inheritance {
    /// Proposes `value` for the first slot, if that is free (step 2). If every leader does so, then
    /// no other value is ever proposed there.
    pub(crate) fn fill_first_slot(&mut self, value: Value) {
        if self.next == Slot::FIRST {
            self.entries.push(Entry { slot: Slot::FIRST, value });
            self.next = Slot::FIRST.next();
        } else if let Some(first) = self.entries.first_mut()
            && first.slot == Slot::FIRST
            && first.value.is_noop()
        {
            first.value = value;
        }
    }
}

/// Derives what a leader inherits, from the complete promises of a Phase-1 quorum for its ballot.
/// `known` is the highest prefix that any promise of this ballot, complete or not, called chosen,
/// or that lies below a floor reported before. The `reports` have every vote above it.
pub fn inherit<'a>(known: Slot, reports: impl Iterator<Item = &'a Report> + Clone) -> Inheritance {
    // 1. A slot that an acceptor holds or has dropped is chosen: a leader said so at the ballot of
    //    the vote (S6). So the highest such prefix among the promises is chosen, and no slot up to
    //    it needs a proposal. But for floors, what this proposer knew before isn't used: only a
    //    quorum's answers cover what other ballots may have done meanwhile.
    let chosen = reports.clone().map(Report::known_chosen).fold(known, Slot::max);

    //    Nobody needs slots that an acceptor has dropped.
    let floor = reports.clone().map(|report| report.floor).fold(Slot::FIRST, Slot::max);

    // 2. Above it, a value chosen at a lower ballot has the votes of a Phase-2 quorum. Every such
    //    quorum has a member among the acceptors heard here, and these promised to vote at no lower
    //    ballot again. So a slot for which none of them has voted was never chosen at a lower
    //    ballot, and never will be.
    let mut highest: BTreeMap<Slot, (Ballot, &Value)> = BTreeMap::new();
    for (slot, (ballot, value)) in reports.clone().flat_map(|report| report.votes.range(chosen.next()..)) {
        let best = highest.entry(*slot).or_insert((*ballot, value));
        // 3. Of several votes for a slot, the one at the highest ballot counts. Its leader picked
        //    the value by this same rule, so if any value was chosen up to that ballot, it is this
        //    one. A ballot has one value for a slot (S1), so equal ballots mean equal values.
        if *ballot > best.0 {
            *best = (*ballot, value);
        }
    }

    // 4. New values start above every vote and every chosen slot, and so not below any floor (step
    //    1).
    let next = highest.last_key_value().map_or(chosen, |(slot, _)| *slot).next();

    // 5. Free slots in between are filled with noops, so that learners can pass them.
    let entries = (chosen.next().0..next.0)
        .map(Slot)
        .map(|slot| Entry {
            slot,
            value: highest.get(&slot).map_or(Value::NOOP, |(_, value)| (*value).clone()),
        })
        .collect();
    Inheritance { chosen, floor, entries, next }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use synod_protocol::ProposerId;

    fn ballot(round: u64) -> Ballot {
        Ballot { round, proposer: ProposerId(1), life: 1 }
    }

    fn value(text: &'static str) -> Value {
        Value::new(Bytes::from_static(text.as_bytes()))
    }

    fn report(floor: u64, held: u64, votes: &[(u64, u64, &'static str)]) -> Report {
        let votes =
            votes.iter().map(|(slot, round, text)| (Slot(*slot), (ballot(*round), value(text)))).collect();
        Report { floor: Slot(floor), held: Slot(held), votes }
    }

    #[test]
    fn s4_the_first_slot_is_filled_only_if_it_is_free() {
        let filled = |report: Report| {
            let mut inheritance = inherit(Slot::ZERO, [report].iter());
            inheritance.fill_first_slot(value("first"));
            (texts(&inheritance), inheritance.next.0)
        };
        assert_eq!(filled(report(1, 0, &[])), (vec![(1, "first".into())], 2));
        assert_eq!(filled(report(1, 0, &[(2, 1, "b")])), (vec![(1, "first".into()), (2, "b".into())], 3));
        assert_eq!(filled(report(1, 0, &[(1, 1, "a")])), (vec![(1, "a".into())], 2));
        assert_eq!(filled(report(1, 1, &[])), (Vec::new(), 2));
    }

    fn texts(inheritance: &Inheritance) -> Vec<(u64, String)> {
        let text = |entry: &Entry| String::from_utf8(entry.value.bytes().to_vec()).unwrap();
        inheritance.entries.iter().map(|entry| (entry.slot.0, text(entry))).collect()
    }

    #[test]
    fn s4_without_votes_everything_is_free() {
        let inheritance = inherit(Slot::ZERO, [report(1, 0, &[]), report(1, 0, &[])].iter());
        assert_eq!(
            inheritance,
            Inheritance { chosen: Slot(0), floor: Slot(1), entries: Vec::new(), next: Slot(1) }
        );
    }

    #[test]
    fn s4_the_vote_at_the_highest_ballot_is_proposed_wherever_it_stands() {
        for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2], [1, 2, 0]] {
            let all = [
                report(1, 0, &[(1, 1, "old")]),
                report(1, 0, &[(1, 3, "new")]),
                report(1, 0, &[(1, 2, "mid")]),
            ];
            let inheritance = inherit(Slot::ZERO, order.map(|at| all[at].clone()).iter());
            assert_eq!(texts(&inheritance), vec![(1, "new".to_string())]);
        }
    }

    #[test]
    fn s4_a_gap_becomes_a_noop_and_new_slots_start_above_the_last_vote() {
        let inheritance =
            inherit(Slot::ZERO, [report(1, 2, &[(4, 1, "four")]), report(1, 1, &[(2, 1, "two")])].iter());
        assert_eq!(inheritance.chosen, Slot(2));
        assert_eq!(texts(&inheritance), vec![(3, String::new()), (4, "four".to_string())]);
        assert_eq!(inheritance.next, Slot(5));
    }

    #[test]
    fn s4_a_floor_is_no_vote_and_new_slots_are_not_below_it() {
        let inheritance = inherit(Slot::ZERO, [report(9, 8, &[]), report(1, 3, &[(4, 7, "four")])].iter());
        assert_eq!(
            inheritance,
            Inheritance { chosen: Slot(8), floor: Slot(9), entries: Vec::new(), next: Slot(9) }
        );
    }

    #[test]
    fn s4_a_held_prefix_shortens_the_proposals_of_all() {
        let votes = [(1, 1, "a"), (2, 1, "b"), (3, 2, "c")];
        let inheritance = inherit(Slot::ZERO, [report(1, 0, &votes), report(1, 2, &[(3, 1, "x")])].iter());
        assert_eq!((inheritance.chosen, texts(&inheritance)), (Slot(2), vec![(3, "c".to_string())]));
    }
}
