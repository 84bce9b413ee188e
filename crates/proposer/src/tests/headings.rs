//! What a leader writes above each batch.

use synod_protocol::command::{Heading, Rules};

use super::*;

const OLD: Rules = Rules::FIRST;
const NEW: Rules = Rules::SECOND;

#[test]
fn s7_new_rules_begin_only_once_every_learner_knows_them() {
    // l2 is silent, then old, then updated, then put back. l9 is an observer.
    play(OLD, &[(1, NEW, OLD), (2, OLD, OLD), (2, NEW, NEW), (9, OLD, OLD), (9, NEW, NEW), (2, OLD, OLD)]);
}

#[test]
fn s7_a_new_leader_keeps_rules_that_a_member_has_met_until_one_goes_back() {
    play(NEW, &[(9, NEW, OLD), (1, NEW, NEW), (2, OLD, OLD), (1, NEW, OLD)]);
}

/// Each step has a learner, the rules that it knows, and those of the next batch.
fn play(used: Rules, steps: &[(u16, Rules, Rules)]) {
    let (mut world, _) = proposer_of(Tuning { window_slots: 9, ..tuning() }, roster(3, 2)).leading_with(&[]);
    let ToProposer::Subscribe(told) = subscribe(1) else { unreachable!() };
    for (time_us, &(learner, knows, rules)) in (1..).zip(steps) {
        world.message(
            LearnerId(learner).into(),
            ToProposer::Subscribe(Subscribe { rules: knows, used, ..told }),
        );
        world.proposer.on_clock(&|| time_us);
        let sent = world.message(C7, propose(time_us, 1));
        let [accept] = accepts_in_full(&sent, acceptor(1)).try_into().unwrap();
        assert_eq!(Heading::of(accept.entries[0].value.bytes()), Some(Heading { time_us, rules }));
    }
}
