//! The choice of values from votes, case by case. The simulator checks it against its ledger.

use std::sync::Arc;

use synod_protocol::{DiskId, ProposerId, QuorumSystem, Roster};

use super::*;

fn roster(number: u64, ids: &[u16]) -> Roster {
    let quorums = QuorumSystem::majority(ids.iter().copied().map(AcceptorId)).unwrap();
    let disks = ids.iter().map(|id| (AcceptorId(*id), DiskId((*id).into()))).collect();
    Roster { number, quorums, disks, addresses: BTreeMap::new() }
}

fn ballot(round: u64) -> Ballot {
    Ballot { round, proposer: ProposerId(1), life: 1 }
}

fn value(text: &'static str) -> Value {
    Value::new(text.into())
}

/// One of three acceptors, with votes by slot, round and value.
pub(crate) fn acceptor(id: u16, held: u64, votes: &[(u64, u64, &'static str)]) -> AcceptorVotes {
    let vote = |&(slot, round, text): &(u64, u64, &'static str)| {
        (Slot(slot), Vote { ballot: ballot(round), value: value(text), is_held: slot <= held })
    };
    AcceptorVotes {
        acceptor: AcceptorId(id),
        disk: DiskPosition { id: DiskId(id.into()), position: 50 },
        positions: DiskPositions::default(),
        rosters: Rosters::formed(roster(1, &[1, 2, 3])),
        held: Slot(held),
        is_whole: true,
        votes: votes.iter().map(vote).collect(),
    }
}

#[test]
fn s4_the_highest_ballot_counts_up_to_the_first_gap_and_only_held_slots_are_certain() {
    let one = acceptor(1, 3, &[(2, 1, "base"), (3, 1, "held"), (4, 1, "old"), (7, 1, "late")]);
    let two = acceptor(2, 1, &[(4, 2, "new"), (5, 2, "more")]);
    for all in [[one.clone(), two.clone()], [two, one]] {
        let choice = choose(Slot(2), &all);
        assert_eq!(choice.values, ["held", "new", "more"].map(value));
        assert_eq!((choice.certain, choice.is_complete), (Slot(3), true));
        assert_eq!(choice.stranded, [(Slot(7), value("late"))]);
    }
}

#[test]
fn a_vote_below_the_floor_of_another_acceptor_is_not_certain() {
    let all = [acceptor(1, 3, &[(3, 2, "held")]), acceptor(2, 1, &[(2, 1, "perhaps overwritten")])];
    let choice = choose(Slot(1), &all);
    assert_eq!((choice.values.len(), choice.certain, choice.chosen), (2, Slot(1), Slot(3)));
    assert!(!choice.is_complete);
}

#[test]
fn s12_a_slot_with_two_held_values_is_not_certain() {
    let all = [
        acceptor(1, 2, &[(1, 1, "same"), (2, 1, "one")]),
        acceptor(2, 2, &[(1, 1, "same"), (2, 3, "other")]),
    ];
    assert_eq!(choose(Slot::ZERO, &all).certain, Slot(1));
    assert_eq!(find_dispute(&all), Some(([0, 1], Slot(2))));
    assert_eq!(find_dispute(&[all[0].clone(), acceptor(2, 1, &[(2, 3, "not chosen")])]), None);
}

#[test]
fn only_a_quorum_of_whole_disks_in_both_rosters_proves_that_nothing_is_missing() {
    let is_complete = |change: fn(&mut [AcceptorVotes; 2])| {
        let mut all = [acceptor(1, 0, &[]), acceptor(2, 0, &[])];
        change(&mut all);
        choose(Slot::ZERO, &all).is_complete
    };
    assert!(is_complete(|_| {}));
    assert!(!is_complete(|all| all[1] = all[0].clone()), "two copies of one disk");
    assert!(!is_complete(|all| all[1].is_whole = false), "a damaged journal");
    assert!(!is_complete(|all| all[1].disk.id = DiskId(9)), "a disk that is no member");
    assert!(!is_complete(|all| _ = all[0].positions.record(DiskPosition { id: DiskId(2), position: 51 })));
    assert!(!is_complete(|all| all[0].rosters.next = Some((ballot(1), Arc::new(roster(2, &[1, 4, 5]))))));
}
