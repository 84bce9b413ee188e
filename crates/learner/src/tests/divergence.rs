//! S7: learners compare hash chains and name the first slot that differs. A learner that differs
//! from a majority halts; without a majority, none serves until the operator decides.

use super::*;
use bytes::Bytes;
use synod_protocol::Control;
use synod_protocol::message::{Attach, AttachState, SnapshotFetch, StateHashes};

/// Learners that exchange their hash chains; some links may be cut.
struct Peers {
    drivers: BTreeMap<u16, Driver>,
    cut: Vec<(u16, u16)>,
    halted: BTreeMap<u16, String>,
}

impl Peers {
    /// Learners 1 to 3 and observer 7; `odd` of them have learned another value at slot `first`.
    fn new(odd: &[(u16, u64)], slots: u64) -> Peers {
        let drivers = [1, 2, 3, 7].map(|id| {
            let mut driver = Driver::of(id, |_| {});
            for other in [1, 2, 3, 7].into_iter().filter(|other| *other != id) {
                driver.link(LearnerId(other), true);
            }
            let wrong = odd.iter().find(|(odd, _)| *odd == id).map(|(_, first)| *first);
            for slot in 1..=slots {
                let value =
                    if wrong == Some(slot) { filler(1_000_000 + u64::from(id)) } else { filler(slot) };
                driver.choose(slot, &[value]);
            }
            (id, driver)
        });
        Peers { drivers: drivers.into(), cut: Vec::new(), halted: BTreeMap::new() }
    }

    /// Everybody compares once, and all that follows is delivered, `times`.
    fn compare(&mut self, times: u32) {
        for _ in 0..times {
            let mut mail: Vec<(u16, NodeId, Message)> = Vec::new();
            for id in self.drivers.keys().copied().collect::<Vec<_>>() {
                self.step(id, &mut mail, |learner, effects| learner.on_timer(Timer::Compare, effects));
            }
            let mut delivered = 0;
            while let Some((from, NodeId::Learner(to), Message::Learner(message))) = mail.pop() {
                delivered += 1;
                assert!(delivered < 500, "they talk in circles");
                let cut = self.cut.contains(&(from, to.0)) || self.cut.contains(&(to.0, from));
                if !cut && self.drivers.contains_key(&to.0) {
                    self.step(to.0, &mut mail, |learner, effects| {
                        learner.on_message(LearnerId(from).into(), message, effects).unwrap();
                    });
                }
            }
        }
    }

    fn step(
        &mut self,
        id: u16,
        mail: &mut Vec<(u16, NodeId, Message)>,
        event: impl FnOnce(&mut Learner, &mut Out),
    ) {
        let learner = &mut self.drivers.get_mut(&id).unwrap().learner;
        // Control messages are left out: no comparison of states uses them.
        let released = role::step(learner, &mut NothingToPersist, event).unwrap();
        mail.extend(released.messages.into_iter().map(|(to, message)| (id, to, message)));
        if let Some(why) = released.halt.map(|halt| halt.fact) {
            self.drivers.remove(&id);
            self.halted.insert(id, why);
        }
    }

    fn suspecting(&self) -> Vec<u16> {
        let suspecting_one = |(id, driver): (&u16, &Driver)| driver.learner.status().in_doubt.then_some(*id);
        self.drivers.iter().filter_map(suspecting_one).collect()
    }

    fn halted(&self) -> Vec<u16> {
        self.halted.keys().copied().collect()
    }
}

#[test]
fn s7_a_learner_that_differs_from_a_majority_halts_and_names_the_slot() {
    for odd in [1, 2, 3] {
        let mut peers = Peers::new(&[(odd, 700)], 1_000);
        peers.compare(12);
        assert_eq!((peers.halted(), peers.suspecting()), (vec![odd], vec![]), "l{odd}");
        let why = &peers.halted[&odd];
        assert!(
            why.contains("slot 700 is the first that differs") && why.contains("move its data directory"),
            "{why}"
        );
    }
}

#[test]
fn s7_equal_learners_and_those_that_are_behind_go_on() {
    let mut peers = Peers::new(&[], 300);
    peers.drivers.get_mut(&1).unwrap().choose(301, &fillers(301..=900));
    peers.compare(3);
    assert_eq!((peers.halted(), peers.suspecting()), (vec![], vec![]));
}

#[test]
fn s7_while_divergence_is_suspected_neither_learner_serves_clients() {
    let mut peers = Peers::new(&[(1, 5)], 9);
    peers.cut = vec![(1, 3), (2, 3), (7, 3)];
    peers.compare(20);
    // The observer agrees with l2, but doesn't count.
    assert_eq!((peers.halted(), peers.suspecting()), (vec![], vec![1, 2, 7]));
    // What may be wrong isn't reported as synced (S11).
    let suspecting_one = peers.drivers.get_mut(&1).unwrap();
    suspecting_one.learner.checkpoints.set_synced(Slot(3));
    suspecting_one.link(ProposerId(2), true);
    let received = sent_to(&suspecting_one.fire(Timer::Subscribe), ProposerId(2));
    assert!(
        matches!(&received[..], [Message::Proposer(ToProposer::Subscribe(received))] if received.synced == Slot::ZERO),
        "{received:?}"
    );
    let driver = peers.drivers.get_mut(&2).unwrap();
    let sent = driver.receive(C7, ToLearner::Read([read(1, Consistency::Stale)].into_iter().collect()));
    let [ToClient::ReadReplies(replies)] = &to_client(&sent, C7)[..] else { panic!("{sent:?}") };
    assert!(replies.iter().all(|reply| matches!(reply.outcome, ReadOutcome::Busy { .. })), "{replies:?}");
    assert_eq!(driver.receive(C7, ToLearner::Attach(Attach::Nonce(1))), []);
    assert_eq!(checkpoints::subscription(driver).1, 0, "what it has synced may be wrong");
    let fetch = SnapshotFetch { slot: None, least: Slot(1), cursor: Bytes::new() };
    let sent = driver.receive(LearnerId(3), ToLearner::SnapshotFetch(fetch));
    assert!(matches!(sent[..], [(_, Message::Learner(ToLearner::NoSnapshot(_)))]), "{sent:?}");
    assert!(!driver.learner.checkpoints.may_begin(&driver.learner.state));
    // The third learner is back.
    peers.cut.clear();
    peers.compare(20);
    assert_eq!((peers.halted(), peers.suspecting()), (vec![1], vec![]));
    let sent = peers.drivers.get_mut(&2).unwrap().receive(C7, ToLearner::Attach(Attach::Nonce(1)));
    assert_eq!(to_client(&sent, C7), [ToClient::Attached { session: None, state: AttachState::Behind }]);
}

#[test]
fn s7_an_observer_that_differs_stops_alone_and_three_that_differ_all_stop() {
    let mut peers = Peers::new(&[(7, 4)], 9);
    peers.compare(12);
    assert_eq!((peers.halted(), peers.suspecting()), (vec![7], vec![]));
    let mut peers = Peers::new(&[(1, 4), (2, 5)], 9);
    peers.compare(12);
    assert_eq!(peers.halted(), [1, 2, 3, 7], "no majority agrees on anything");
}

/// Two learners that differ, and an observer that agrees with l2.
fn two_that_differ() -> Peers {
    let mut peers = Peers::new(&[(1, 5)], 9);
    peers.drivers.remove(&3);
    peers.drivers.values_mut().for_each(leave_two);
    peers.compare(12);
    peers
}

fn leave_two(driver: &mut Driver) {
    let mut two = Roster { number: 2, ..roster() };
    two.addresses.remove(&LearnerId(3).into());
    driver.run(|learner, effects| learner.on_rosters(&Rosters::formed(two.clone()), effects));
}

fn trust(peers: &mut Peers, at: u16, right: u16) {
    peers.step(at, &mut Vec::new(), |learner, effects| {
        learner.on_control(C7.into(), Control::Trust(LearnerId(right)), effects).unwrap();
    });
}

#[test]
fn s7_an_observer_has_no_say_between_two_learners() {
    let peers = two_that_differ();
    assert_eq!(
        (peers.halted(), peers.suspecting()),
        (vec![], vec![1, 2, 7]),
        "nobody knows whether l2 is right"
    );
}

#[test]
fn s7_the_operator_decides_between_two_learners() {
    for (right, halted) in [(2, vec![1]), (1, vec![2, 7])] {
        let mut peers = two_that_differ();
        [1, 2, 7].into_iter().for_each(|at| trust(&mut peers, at, right));
        peers.compare(12);
        assert_eq!((peers.halted(), peers.suspecting()), (halted.clone(), vec![]), "l{right} is right");
        assert!(peers.halted[&halted[0]].contains(&format!("declared the state of l{right} correct")));
    }
    let mut peers = two_that_differ();
    trust(&mut peers, 2, 2);
    peers.compare(12);
    assert_eq!(peers.suspecting(), [1, 7], "a learner that missed the decision still serves nobody");
}

#[test]
fn s7_a_second_verdict_halts_the_learner_that_won_the_first() {
    let mut peers = two_that_differ();
    peers.drivers.remove(&7);
    trust(&mut peers, 2, 2);
    [2, 1].into_iter().for_each(|at| trust(&mut peers, at, 1));
    assert!(peers.drivers[&2].learner.is_declared_wrong());
    assert_eq!(peers.suspecting(), [2], "at once");
    peers.compare(12);
    assert_eq!((peers.halted(), peers.suspecting()), (vec![2], vec![]));
}

#[test]
fn s7_a_verdict_holds_only_for_the_divergence_that_it_was_about() {
    let mut peers = two_that_differ();
    trust(&mut peers, 2, 2);
    let repaired = Peers::new(&[], 9).drivers.remove(&1).unwrap();
    peers.drivers.insert(1, repaired);
    peers.drivers.values_mut().for_each(leave_two);
    peers.compare(3);
    assert_eq!(peers.suspecting(), [0; 0]);
    peers
        .drivers
        .values_mut()
        .for_each(|driver| _ = driver.choose(10, &[filler(driver.learner.state.config.id.0.into())]));
    peers.drivers.remove(&7);
    peers.compare(12);
    assert_eq!(peers.suspecting(), [1, 2]);
}

#[test]
fn s7_a_restart_ends_a_suspected_divergence_only_if_the_states_agree_again() {
    for (odd, suspecting) in [(&[(1, 5)][..], vec![1, 2]), (&[], vec![])] {
        let mut peers = two_that_differ();
        peers.drivers.remove(&7);
        let suspected = peers.drivers[&1].learner.suspected_divergence();
        assert_eq!(suspected, [(LearnerId(2), Slot(5))]);
        let mut restarted = Peers::new(odd, 9).drivers.remove(&1).unwrap();
        restarted.learner.suspect_divergence(&suspected);
        leave_two(&mut restarted);
        peers.drivers.insert(1, restarted);
        peers.cut = vec![(1, 2)];
        peers.compare(3);
        assert_eq!(peers.suspecting(), [1, 2], "alone, it can't know");
        peers.cut.clear();
        peers.compare(3);
        assert_eq!(peers.suspecting(), suspecting);
    }
}

#[test]
fn s7_stale_repeated_and_invalid_chains_are_harmless() {
    let mut driver = Driver::new();
    driver.choose(1, &fillers(1..=9));
    let chain = driver.learner.state.machine.state_hash();
    let report = |driver: &mut Driver, received: &[(u64, u64)], asked: &[u64]| {
        let received = received.iter().map(|(slot, chain)| (Slot(*slot), *chain)).collect();
        let asked = asked.iter().map(|slot| Slot(*slot)).collect();
        driver.receive(LearnerId(2), ToLearner::Chains(StateHashes { told: received, asked }))
    };
    assert_eq!(report(&mut driver, &[(9, chain), (9, chain), (100, 1)], &[100, u64::MAX]), []);
    assert_eq!(report(&mut driver, &[(5, 1)], &[]), [], "below what is known to be equal: late");
    let many: Vec<u64> = vec![9; 1_000];
    let sent = report(&mut driver, &[], &many);
    let [(_, Message::Learner(ToLearner::Chains(chains)))] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!((chains.told.len(), chains.asked.len()), (64, 0), "answers are bounded");
    assert!(!driver.learner.status().in_doubt);
}

#[test]
fn s7_a_peer_that_differs_is_sent_the_differing_slot() {
    let mut driver = Driver::new();
    driver.choose(1, &fillers(1..=9));
    let wrong = StateHashes { told: vec![(Slot(7), 1)], asked: Vec::new() };
    driver.receive(LearnerId(2), ToLearner::Chains(wrong));
    let sent = driver.fire(Timer::Compare);
    let received = |peer: u16| {
        let mut to_peer = sent.iter().filter(|(to, _)| *to == LearnerId(peer).into());
        let Some((_, Message::Learner(ToLearner::Chains(chains)))) = to_peer.next() else {
            panic!("{sent:?}")
        };
        chains.told.iter().map(|(slot, _)| slot.0).collect::<Vec<_>>()
    };
    assert_eq!((received(2), received(3)), (vec![9, 7], vec![9]));
}
