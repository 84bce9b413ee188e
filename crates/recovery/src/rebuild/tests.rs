//! Bases that don't fit the votes: from another cluster, another history, or an earlier recovery.

use synod_protocol::command::BatchVersion;

use super::*;
use crate::survivors::Earlier;
use crate::votes::tests::acceptor;

/// A value without commands, from this second.
fn value(second: u64) -> Value {
    let header = BatchHeader { time_us: second * 1_000_000, rules: BatchVersion::NEWEST };
    header.prepend_to(&[], &mut Default::default())
}

/// An acceptor that holds a log with values from these seconds.
fn holder(id: u16, log: &[u64]) -> AcceptorVotes {
    let slots = Vec::from_iter((1..=log.len() as u64).map(|slot| (slot, 1, "")));
    let mut acceptor = acceptor(id, log.len() as u64, &slots);
    acceptor.votes.values_mut().zip(log).for_each(|(vote, second)| vote.value = value(*second));
    acceptor
}

fn state(slot: u64) -> Candidate {
    Candidate::new("the base".into(), Source::Empty, Slot(slot))
}

/// The report on a base that has applied `log`, or why there is none.
fn report(base: &Candidate, log: &[u64], acceptors: &[AcceptorVotes], dates: &[(Slot, u64)]) -> String {
    let mut machine = StateMachine::new(Limits::default(), MemoryStorage::default());
    for (slot, second) in (1..).map(Slot).zip(log) {
        machine.apply(slot, &value(*second));
    }
    let acceptor_names = &["a1".into(), "a2".into()];
    match (Plan { base, acceptors, acceptor_names, dates, is_archive: false, certain_only: false })
        .run(machine)
    {
        Ok(Ok((findings, ..))) => findings.text(false),
        Ok(Err(why)) => why.to_string(),
        Err(error) => error.to_string(),
    }
}

#[track_caller]
fn says(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

#[test]
fn s12_a_rolled_back_quorum_proves_nothing_and_two_histories_are_not_mixed() {
    let quorum = |log| [holder(1, log), holder(2, log)];
    says(&report(&state(2), &[10, 20], &quorum(&[10, 20, 30]), &[]), "nothing: a quorum");
    says(&report(&state(2), &[10, 20], &quorum(&[10]), &[]), "perhaps writes after");
    says(
        &report(&state(2), &[10, 25], &quorum(&[10, 20, 30]), &[]),
        "disagree about what was chosen in slot 2",
    );
}

#[test]
fn a_backup_from_before_a_restore_is_not_used() {
    let backup = Candidate { is_identified: false, ..state(2) };
    says(&report(&backup, &[10, 20], &[holder(1, &[10])], &[]), "everything up to");
    says(&report(&backup, &[10, 20], &[holder(1, &[90])], &[]), "another cluster's");
    says(&report(&backup, &[10, 20], &[holder(1, &[90, 91])], &[]), "another cluster's");
    says(&report(&backup, &[10, 20], &[], &[(Slot(1), 90_000_000)]), "another cluster's");
}

#[test]
fn the_uncertain_slots_of_an_earlier_recovery_give_way_to_chosen_ones() {
    let saved = Candidate { earlier: Some(Earlier { text: String::new(), certain: Slot(1) }), ..state(2) };
    let quorum = [holder(1, &[10, 20, 30]), holder(2, &[10, 20, 30])];
    assert!(rank(&state(1), &quorum) > rank(&saved, &quorum));
    assert!(rank(&state(1), &[]) < rank(&saved, &[]));
    says(&report(&saved, &[10, 25], &quorum, &[]), "perhaps writes after");
}
