//! Users that a learner has named.

use synod_protocol::budget::Who;
use synod_protocol::command::signed;
use synod_protocol::rights::Actor;

use super::*;

#[test]
fn a8_a_named_user_is_refused_until_the_learner_subscribes_again() {
    let (mut world, _) = proposer_of(Tuning { window_slots: 9, ..tuning() }, roster(3, 2)).leading_with(&[]);
    let slow = ToProposer::Slow(Vec::from_iter(Who::of(Actor::User("greedy"))));
    for (told, expected) in [(slow, [0, 1]), (subscribe(1), [1, 1])] {
        world.message(LearnerId(1).into(), told);
        let taken = ["greedy", "modest"].map(|user| {
            let commands = signed(&batch(1), Actor::User(user)).unwrap();
            let sent = world.message(C7, ToProposer::Propose(Propose { tag: 1, commands }));
            accepts_in_full(&sent, acceptor(1)).len()
        });
        assert_eq!(taken, expected, "A8: whose commands are taken");
    }
}
