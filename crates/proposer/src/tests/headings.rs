//! What a leader writes above each batch.

use synod_protocol::command::{Heading, Rules};

use super::*;

#[test]
fn s7_new_rules_begin_only_once_every_learner_knows_them() {
    let (mut world, _) = proposer_of(Tuning { window_slots: 9, ..tuning() }, roster(3, 2)).leading_with(&[]);
    let ToProposer::Subscribe(told) = subscribe(1) else { unreachable!() };
    let (old, new) = (Rules::FIRST, Rules::SECOND);
    // l2 is silent, then old, then updated, then put back. l9 is an observer.
    let steps = [(1, new, old), (2, old, old), (2, new, new), (9, old, old), (9, new, new), (2, old, old)];
    for (time_us, (learner, knows, rules)) in (1..).zip(steps) {
        world.message(LearnerId(learner).into(), ToProposer::Subscribe(Subscribe { rules: knows, ..told }));
        world.proposer.on_clock(&|| time_us);
        let sent = world.message(C7, propose(time_us, 1));
        let [accept] = accepts_in_full(&sent, acceptor(1)).try_into().unwrap();
        assert_eq!(Heading::of(accept.entries[0].value.bytes()), Some(Heading { time_us, rules }));
    }
}
