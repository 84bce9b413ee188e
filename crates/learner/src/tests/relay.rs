//! A learner that hears no leader follows through acceptors and peers.

use synod_protocol::message::{Fetch, Propose, ProposeRefusal};

use super::*;

const L1: LearnerId = LearnerId(1);
const L2: LearnerId = LearnerId(2);

fn tick(driver: &mut Driver) -> Sent {
    driver.run(|learner, effects| learner.on_timer(Timer::Relay, effects))
}

/// Learner l1, which has applied slot 1 and then lost the leader. Returns its first polls too.
fn cut_off() -> (Driver, Sent) {
    let mut driver = Driver::new();
    for _ in 0..5 {
        driver.choose(1, &[filler(1)]);
        assert_eq!((tick(&mut driver), &driver.controls), (vec![], &vec![]), "it hears the leader");
    }
    tick(&mut driver);
    let polls = tick(&mut driver);
    (driver, polls)
}

/// Delivers the control messages of `from`'s last batch that are for `to`.
fn pass_controls(from: &Driver, to: &mut Driver) {
    let (sender, receiver) = (from.learner.state.config.id, to.learner.state.config.id);
    for (_, control) in from.controls.iter().filter(|(node, _)| *node == receiver.into()) {
        to.run(|learner, effects| learner.on_control(sender.into(), control.clone(), effects).unwrap());
    }
}

fn only_for(sent: &Sent, to: LearnerId) -> ToLearner {
    let [Message::Learner(message)] = &sent_to(sent, to)[..] else { panic!("{sent:?}") };
    message.clone()
}

#[test]
fn it_polls_and_fetches_from_the_acceptor_that_is_ahead() {
    let (mut driver, polls) = cut_off();
    assert_eq!(polls.len(), 7, "five acceptors and two peers");
    assert_eq!(driver.receive(AcceptorId(2), fetched(0, &[], 1)), []);
    let fetch = Message::Acceptor(ToAcceptor::Fetch(Fetch { first: Slot(2), last: Slot(4) }));
    assert_eq!(driver.receive(AcceptorId(5), fetched(0, &[], 4)), [(AcceptorId(5).into(), fetch)]);
    driver.receive(AcceptorId(5), fetched(2, &fillers(2..=4), 4));
    assert_eq!(driver.applied(), 4);
}

#[test]
fn a_peer_relays_the_stream_the_commands_and_their_refusals_until_the_leader_is_back() {
    let ((mut follower, _), mut relay) = (cut_off(), Driver::of(2, |_| {}));
    relay.choose(1, &[filler(1)]);
    pass_controls(&follower, &mut relay);
    pass_controls(&relay, &mut follower);
    tick(&mut follower);
    pass_controls(&follower, &mut relay);
    follower.receive(L2, only_for(&relay.choose(2, &[filler(2)]), L1));
    assert_eq!(follower.applied(), 2);

    let forward = || ToLearner::Forward(Propose { tag: 7, commands: filler(3) });
    let sent = relay.receive(L1, only_for(&follower.receive(C7, forward()), L2));
    let [Message::Proposer(ToProposer::Propose(propose))] = &sent_to(&sent, ProposerId(2))[..] else {
        panic!("{sent:?}")
    };
    let reason = ProposeRefusal::Busy { retry_ms: 5 };
    let sent = relay.receive(ProposerId(2), ToLearner::Refused { tag: propose.tag, reason });
    assert_eq!(
        to_client(&follower.receive(L2, only_for(&sent, L1)), C7),
        [ToClient::Refused { tag: 7, reason }]
    );

    follower.choose(2, &[filler(2)]);
    assert_eq!(sent_to(&follower.receive(C7, forward()), ProposerId(2)).len(), 1);
    for slot in 3..8 {
        relay.choose(slot, &[filler(slot)]);
        tick(&mut relay);
    }
    assert_eq!(sent_to(&relay.choose(8, &[filler(8)]), L1), [], "nobody has asked for the stream");
}

#[test]
fn time_without_a_leader_does_not_count_against_a_session() {
    let mut driver = Driver::new();
    driver.open(1);
    for _ in 0..3 {
        tick(&mut driver);
    }
    for _ in 0..10 {
        assert_eq!(driver.fire(Timer::Sweep), []);
    }
    driver.choose(2, &[filler(2)]);
    let proposes = [(); 5].map(|()| !driver.fire(Timer::Sweep).is_empty());
    assert_eq!(proposes, [false, false, false, false, true]);
}
