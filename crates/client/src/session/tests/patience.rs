//! A session waits no longer than it must, and doesn't give up on those who are only slow.

use synod_protocol::LearnerId;
use synod_protocol::message::{Keys, Part, Place, Shown, Sight, Watch};

use super::*;
use crate::session::Question;

/// With a put under way, in a session that is being opened and in one that is open.
fn putting() -> [Bench; 2] {
    [Bench::new(), Bench::open()].map(|mut bench| {
        bench.put(1, "a");
        bench.step();
        bench
    })
}

#[test]
fn a_proposer_that_is_of_no_use_is_left_for_another() {
    for trouble in ["loses commands", "is gone", "doesn't understand"] {
        for mut bench in putting() {
            let (to, tag, _) = bench.proposals().remove(0);
            match trouble {
                "loses commands" => bench.pass(ms(1_000)),
                "is gone" => bench.session.on_link_down(to, "closed".into(), bench.now),
                _ => bench.refuse(to, tag, NotTaken::Malformed),
            }
            bench.pass(ms(35));
            assert!(bench.proposals().iter().any(|(next, ..)| *next != to), "{to} {trouble}");
        }
    }
}

#[test]
fn each_new_leader_is_followed_as_quickly_as_the_first() {
    let mut bench = Bench::open();
    for sequence in 2..12 {
        bench.put(1, "a");
        bench.step();
        let (to, tag, _) = bench.proposals().remove(0);
        let next = if to == p(1) { 2 } else { 1 };
        bench.not_leader(to, tag, Some(next));
        assert_eq!(bench.proposals()[0].0, p(next));
        bench.reply(sequence, PUT);
    }
}

#[test]
fn learners_that_answer_nothing_are_asked_again_and_again() {
    let mut bench = Bench::new();
    bench.session.read(1, "k".into(), Consistency::Linearizable, ms(60_000));
    for _ in 0..10 {
        bench.pass(ms(3_000));
        assert!(bench.sent.drain(..).count() > 0, "at {:?}", bench.now);
    }
}

#[test]
fn a_learner_is_not_left_while_replies_are_as_slow_as_usual() {
    let mut bench = Bench::open();
    let home = bench.home();
    for sequence in 2..60 {
        bench.put(1, "a");
        bench.pass(ms(10 * sequence));
        bench.reply(sequence, PUT);
    }
    assert!(!bench.hung_up.contains(&home));
}

#[test]
fn a_connection_that_broke_while_nobody_waited_costs_no_time() {
    let mut bench = Bench::open();
    bench.session.on_link_down(bench.home(), "closed".into(), bench.now);
    bench.pass(ms(2_000));
    bench.put(1, "a");
    bench.step();
    assert_eq!(bench.attachments().len(), 1);
}

#[test]
fn it_wakes_whenever_there_is_something_to_do_and_rests_when_nobody_waits() {
    for mut bench in putting() {
        while bench.ended.is_empty() {
            let (wake, mut early) = (bench.session.next_wake(bench.now).unwrap(), bench.session.clone());
            early.step(bench.now.max(wake - Duration::from_nanos(1)));
            assert_eq!(early.take_effects(), [], "it sleeps from {:?} until {wake:?}", bench.now);
            bench.pass(wake - bench.now);
        }
    }
    let [mut bench, _] = putting();
    bench.dead = (1..=3).flat_map(|id| [p(id), LearnerId(id).into()]).collect();
    bench.pass(ms(20_000));
    assert_eq!(bench.session.next_wake(bench.now), None);
}

#[test]
fn a_quiet_watch_moves_on_also_in_a_restored_cluster_with_lower_revisions() {
    let mut bench = Bench::new();
    for revision in [900, 9].map(Revision) {
        bench.session.on_other_cluster(bench.now);
        let watch = Watch { id: 0, keys: Keys::all(), after: Place::default(), at_once: false };
        bench.session.ask(1, Question::Watch(watch), ms(0));
        for _ in 0..25 {
            bench.pass(ms(100));
            for (from, message) in std::mem::take(&mut bench.sent) {
                let Message::Learner(ToLearner::Look(look)) = message else { continue };
                let sight = Sight::Part(Part { revision, count: 0, found: Vec::new(), next: None });
                bench.tell(from, ToClient::Seen(Shown { id: look.id, slot: Slot(9), sight }));
            }
        }
        bench.session.on_link_down(bench.home(), "closed".into(), bench.now);
        bench.step();
        let goes_on = |message: &Message| matches!(message, Message::Learner(ToLearner::Watch(watch)) if watch.after.revision == revision);
        assert!(bench.sent.iter().any(|(_, message)| goes_on(message)), "{:?}", bench.sent);
    }
}

#[test]
fn a_learner_that_joins_is_soon_left_and_the_next_has_its_whole_time() {
    let mut bench = Bench::open();
    let joining = bench.home();
    bench.get(1);
    bench.tell(joining, ToClient::Joining);
    bench.pass(ms(20));
    bench.tell(joining, ToClient::Joining);
    bench.pass(ms(200));
    assert_eq!(bench.hung_up, [joining]);
}
