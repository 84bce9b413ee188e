//! Catch-up on a narrow link: late replies are used, and nothing under way is fetched again.

use std::collections::VecDeque;

use synod_protocol::message::{Attach, Fetch};

use super::*;

fn fetches(sent: Sent) -> Vec<(NodeId, Fetch)> {
    let fetches = sent.into_iter().filter_map(|(to, message)| match message {
        Message::Acceptor(ToAcceptor::Fetch(fetch)) | Message::Learner(ToLearner::Fetch(fetch)) => {
            Some((to, fetch))
        }
        _ => None,
    });
    fetches.collect()
}

fn progress(driver: &mut Driver, peer: NodeId, is_under_way: bool) {
    driver.run(|learner, effects| learner.on_event(Event::Transfer { peer, is_under_way }, effects));
}

/// A learner that lacks 200 slots, and its first Fetch.
fn behind() -> (Driver, (NodeId, Fetch)) {
    let mut driver = Driver::tuned(|tuning| tuning.chunk_bytes = 1_000);
    driver.receive(ProposerId(2), chosen(5, 2, 200, 201, &[]));
    let first = fetches(driver.fire(Timer::CatchUp))[0];
    (driver, first)
}

#[test]
fn each_slot_is_fetched_once_and_the_link_never_idles() {
    let (mut driver, first @ (source, _)) = behind();
    let mut queue = VecDeque::from([first]);
    progress(&mut driver, source, true);
    while let Some((to, Fetch { first, last })) = queue.pop_front() {
        (0..20).for_each(|_| assert_eq!(fetches(driver.fire(Timer::CatchUp)), []));
        assert_eq!(to, source);
        assert!(first == Slot::FIRST || !queue.is_empty(), "nothing is in flight behind {first}");
        let slots = first.0..=last.0.min(first.0 + 9);
        assert!(first.0 > driver.applied(), "slot {first} is fetched again");
        queue.extend(fetches(driver.receive(source, fetched(first.0, &fillers(slots), 200))));
        if first.0 > 100 {
            return finish(driver, queue);
        }
    }
    unreachable!("it stopped at slot {}", driver.applied());
}

/// Serves the rest in replies that are cut short, and so leave holes.
fn finish(mut driver: Driver, mut queue: VecDeque<(NodeId, Fetch)>) {
    let (mut served, before) = (0, driver.applied());
    while let Some((to, Fetch { first, last })) = queue.pop_front() {
        let values = fillers(first.0..=last.0.min(first.0 + first.0 % 9));
        served += values.len() as u64;
        queue.extend(fetches(driver.receive(to, fetched(first.0, &values, 200))));
    }
    assert_eq!((driver.applied(), served), (200, 200 - before));
}

#[test]
fn retries_back_off_and_a_late_reply_is_awaited_and_continued() {
    let (mut driver, (slow, _)) = behind();
    let first_ms = driver.timers[&Timer::CatchUp].least_ms;
    assert_ne!(fetches(driver.fire(Timer::CatchUp))[0].0, slow);
    assert_eq!(driver.timers[&Timer::CatchUp].least_ms, 2 * first_ms);
    progress(&mut driver, slow, true);
    assert_eq!(fetches(driver.fire(Timer::CatchUp)), []);
    let next = fetches(driver.receive(slow, fetched(1, &fillers(1..=10), 200)));
    assert_eq!((next[0].0, next[0].1.first), (slow, Slot(11)));
    progress(&mut driver, slow, false);
    assert_ne!(fetches(driver.fire(Timer::CatchUp))[0].0, slow, "a transfer that stalls times out");
}

#[test]
fn slots_that_the_delayed_stream_will_bring_are_not_fetched() {
    let (mut driver, (source, _)) = behind();
    progress(&mut driver, ProposerId(2).into(), true);
    assert_eq!(fetches(driver.receive(source, fetched(1, &fillers(1..=200), 300))), []);
}

#[test]
fn i26_a_trickling_stream_is_bypassed_only_while_a_client_waits() {
    let applied = |has_client: bool| {
        let mut driver = Driver::new();
        if has_client {
            driver.receive(C7, ToLearner::Attach(Attach::Nonce(5)));
        }
        progress(&mut driver, ProposerId(2).into(), true);

        // The leader stays audible, but delivers none of the ten slots that the acceptors hold.
        for _ in 0..30 {
            driver.receive(ProposerId(2), chosen(5, 2, 0, 1, &[]));
            let sent = driver.run(|learner, effects| learner.on_timer(Timer::Relay, effects));
            for (source, Fetch { first, last }) in fetches(sent) {
                let values = fillers(first.0.max(1)..=last.0.min(10));
                driver.receive(source, fetched(first.0, &values, 10));
            }
        }
        driver.applied()
    };

    assert_eq!(applied(true), 10, "I26: the learner waits for the stream");
    assert_eq!(applied(false), 0, "slots that no client needs are sent twice");
}
