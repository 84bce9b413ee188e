//! Watches: each change once and in order, whoever answers.

use std::collections::VecDeque;

use synod_protocol::Revision;
use synod_protocol::command::{Heading, Rules};
use synod_protocol::message::{Attach, Event, Keys, Place, Shown, Sight, SnapshotFetch, Watch};
use synod_protocol::random::Random;
use synod_protocol::rights::Actor;
use synod_protocol::txn::{Action, Done, Txn};

use super::*;

mod crowd;

fn place(revision: u64) -> Place {
    Place { revision: Revision(revision), more: 0 }
}

fn watch(id: u64, keys: Keys, after: Place) -> ToLearner {
    ToLearner::Watch(Watch { id, keys, after, at_once: false })
}

/// What `client` is told, by the numbers of its questions.
fn sights(sent: &Sent, client: ClientId) -> Vec<(u64, Sight)> {
    let seen = to_client(sent, client).into_iter();
    seen.filter_map(|message| {
        if let ToClient::Seen(Shown { id, sight, .. }) = message { Some((id, sight)) } else { None }
    })
    .collect()
}

/// The keys and revisions of an answer, and where it ends.
fn changes(sight: &Sight) -> (Vec<(String, u64)>, Place) {
    let Sight::Changes { events, upto } = sight else { panic!("{sight:?}") };
    let told = |event: &Event| (String::from_utf8(event.key.to_vec()).unwrap(), event.revision.0);
    (events.iter().map(told).collect(), *upto)
}

/// Puts at the next slot.
fn put_next(driver: &mut Driver, session: SessionId, sequence: u64, key: &str) -> Sent {
    let slot = driver.applied() + 1;
    driver.choose(slot, &[batch(&[put(session, sequence, key.as_bytes(), b"v")])])
}

#[test]
fn d17_who_waits_hears_of_its_own_keys_only() {
    let mut driver = Driver::new();
    let session = driver.open(1);
    assert!(sights(&driver.hear(C7, watch(1, Keys::one("a"), place(0))), C7).is_empty());
    assert!(sights(&driver.hear(C7, watch(2, Keys::prefix("b"), place(0))), C7).is_empty());
    assert!(sights(&driver.hear(C8, watch(1, Keys::prefix("b"), place(0))), C8).is_empty());
    driver.hear(C8, ToLearner::Unwatch { id: 1 });
    let sent = put_next(&mut driver, session, 1, "b1");
    assert!(sights(&sent, C8).is_empty(), "it no longer waits");
    let [(2, sight)] = &sights(&sent, C7)[..] else { panic!("{sent:?}") };
    assert_eq!(changes(sight), (vec![("b1".into(), 1)], place(1)));
    // The question is answered; the next change needs another.
    assert!(sights(&put_next(&mut driver, session, 2, "b2"), C7).is_empty());
    let sent = driver.hear(C7, watch(3, Keys::prefix("b"), place(1)));
    assert_eq!(changes(&sights(&sent, C7)[0].1), (vec![("b2".into(), 2)], place(2)));
}

#[test]
fn i14_nothing_is_kept_for_a_client_that_is_gone() {
    let mut driver = Driver::new();
    let before = driver.learner.clone();
    for (id, keys) in [Keys::one("a"), Keys::prefix("b")].into_iter().enumerate() {
        driver.hear(C7, watch(id as u64, keys, place(0)));
    }
    driver.hear(C7, ToLearner::ActsFor(Actor::Nobody));
    assert_ne!(driver.learner, before);
    driver.link(C7, false);
    assert_eq!(driver.learner, before);
}

#[test]
fn whoever_waits_for_a_transaction_is_told_what_it_has_read() {
    let mut driver = Driver::new();
    let session = driver.open(1);
    put_next(&mut driver, session, 1, "a");
    let body = &Txn::new().then(Action::Read(Keys::one("a"))).body()[..];
    let read = |sequence| {
        batch(&[Command::Call(Call { session, sequence, lowest: 1, operation: Operation::Txn { body } })])
    };
    assert_eq!(driver.choose(3, &[read(2)]), [], "nobody waits");
    driver.hear(C7, ToLearner::Attach(Attach::Session { session, pending: vec![3] }));
    let told = to_client(&driver.choose(4, &[read(3)]), C7);
    let [ToClient::Done { sequence: 3, steps, .. }, ToClient::Replies(_)] = &told[..] else {
        panic!("{told:?}")
    };
    assert!(matches!(&steps[..], [Done::Read(found)] if found[0].key == "a"), "{steps:?}");
}

#[test]
fn d21_who_has_heard_more_elsewhere_is_told_nothing_twice() {
    let mut driver = Driver::new();
    let session = driver.open(1);
    driver.hear(C7, watch(1, Keys::one("a"), place(2)));
    assert!(sights(&put_next(&mut driver, session, 1, "a"), C7).is_empty());
    assert!(sights(&put_next(&mut driver, session, 2, "a"), C7).is_empty());
    let sent = put_next(&mut driver, session, 3, "a");
    assert_eq!(changes(&sights(&sent, C7)[0].1), (vec![("a".into(), 3)], place(3)));
}

#[test]
fn d18_a_watcher_far_behind_misses_nothing_where_a_search_ends() {
    let mut in_vain = 0;
    for seed in 0..40 {
        let mut random = Random::new(seed);
        let mut driver = Driver::tuned(|tuning| tuning.chunk_bytes = 1 + random.below(200));
        let (session, mut expected) = (driver.open(1), Vec::new());
        for revision in 1..=100 {
            let is_watched = revision == 100 || random.below(6) == 0;
            put_next(&mut driver, session, revision, if is_watched { "a" } else { "b" });
            expected.extend(is_watched.then(|| ("a".to_string(), revision)));
        }
        for keys in [Keys::one("a"), Keys::prefix("a")] {
            let (mut heard, mut after) = (Vec::new(), place(0));
            while after < place(100) {
                let (told, upto) = changes(&sights(&driver.hear(C7, watch(1, keys.clone(), after)), C7)[0].1);
                assert!(upto > after, "seed {seed}: it stands still");
                (after, in_vain) = (upto, in_vain + u32::from(told.is_empty()));
                heard.extend(told);
            }
            assert_eq!(heard, expected, "D18: seed {seed}");
        }
    }
    assert!(in_vain > 0, "no search has reached its limit");
}

#[test]
fn d9_what_is_forgotten_is_not_passed_over() {
    let mut driver = Driver::tuned(|tuning| tuning.history_bytes = 1);
    let session = driver.open(1);
    (1..40).for_each(|sequence| drop(put_next(&mut driver, session, sequence, "a")));
    let sent = driver.hear(C7, watch(1, Keys::one("a"), place(3)));
    let [(1, Sight::Elsewhere { oldest })] = sights(&sent, C7)[..] else { panic!("{sent:?}") };
    let sent = driver.hear(C7, watch(2, Keys::one("a"), place(oldest.0)));
    assert_eq!(changes(&sights(&sent, C7)[0].1).0.len() as u64, 39 - oldest.0);
}

#[test]
fn whoever_waits_is_told_that_a_slot_has_changed_more_than_is_remembered() {
    let mut driver = Driver::tuned(|tuning| tuning.history_bytes = 1);
    let session = driver.open(1);
    driver.hear(C7, watch(1, Keys::one("a"), place(0)));
    // It has heard most of that elsewhere.
    driver.hear(C8, watch(1, Keys::one("a"), place(38)));
    let puts: Vec<_> = (1..40).map(|sequence| put(session, sequence, b"a", b"v")).collect();
    let slot = driver.applied() + 1;
    let sent = driver.choose(slot, &[batch(&puts)]);
    assert!(matches!(sights(&sent, C7)[..], [(1, Sight::Elsewhere { .. })]), "{sent:?}");
    assert_eq!(changes(&sights(&sent, C8)[0].1), (vec![("a".into(), 39)], place(39)));
}

/// Each revision changes several keys, with values so large that an answer ends within a revision.
/// The watch goes on at either of two learners, also while nothing was answered.
#[test]
fn d18_each_change_is_told_once_and_in_order() {
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let mut drivers = [1, 2].map(|id| Driver::of(id, |tuning| tuning.chunk_bytes /= 4));
        let session = drivers.each_mut().map(|driver| driver.open(1))[0];
        let (mut expected, mut after, mut parts) = (VecDeque::new(), place(0), 0);
        // The number of the latest question, and of the one that waits.
        let (mut number, mut asked) = (0, 0);
        for sequence in 1..20 {
            let (keys, value) = (1 + random.below(5), vec![0; random.below(170 << 10) as usize]);
            let txn =
                (0..keys).fold(Txn::new(), |txn, key| txn.then(Action::put(key.to_string(), value.clone())));
            expected.extend((0..keys.min(4)).map(|key| (key.to_string(), sequence)));
            let operation = Operation::Txn { body: &txn.body()[..] };
            let value = batch(&[Command::Call(Call { session, sequence, lowest: 1, operation })]);
            let slot = drivers[0].applied() + 1;
            let mut sent = drivers.each_mut().map(|driver| driver.choose(slot, std::slice::from_ref(&value)));
            if random.below(4) > 0 && sequence < 19 {
                // What was answered is lost.
                asked = 0;
                continue;
            }
            loop {
                let answer = sent.iter().flat_map(|sent| sights(sent, C7)).find(|(id, _)| *id == asked);
                if let Some((_, sight)) = answer {
                    let (told, upto) = changes(&sight);
                    told.into_iter()
                        .for_each(|event| assert_eq!(Some(event), expected.pop_front(), "seed {seed}"));
                    (after, parts) = (upto, parts + u32::from(upto.more > 0));
                } else if asked > 0 && random.below(2) == 0 {
                    break;
                }
                number += 1;
                asked = number;
                let at = random.below(2) as usize;
                sent = [Sent::new(), Sent::new()];
                sent[at] = drivers[at].hear(C7, watch(asked, Keys::range("0", "4"), after));
            }
            assert_eq!(expected, [], "seed {seed}: not told");
        }
        assert!(parts > 0, "seed {seed}: no answer ended within a revision");
    }
}

#[test]
fn d18_a_large_delete_is_swept_between_other_slots_and_only_its_own_watchers_wait() {
    let mut driver = Driver::tuned(|tuning| tuning.chunk_bytes = 8_000);
    let session = driver.open(1);
    let keys: Vec<_> = (0..900).map(|number| format!("k{number:03}")).collect();
    (1..).zip(&keys).for_each(|(sequence, key)| drop(put_next(&mut driver, session, sequence, key)));
    driver.hear(C7, ToLearner::Attach(Attach::Session { session, pending: Vec::new() }));
    driver.hear(C8, watch(1, Keys::one("k899"), place(900)));
    driver.hear(C8, watch(2, Keys::one("other"), place(900)));
    let operation = Operation::Txn { body: &Txn::new().then(Action::Delete(Keys::prefix("k"))).body()[..] };
    let delete = batch(&[Command::Call(Call { session, sequence: 901, lowest: 1, operation })]);
    let sent = driver.choose(
        902,
        &[Heading { time_us: 1, rules: Rules::SECOND }.before(&[delete], &mut Default::default())],
    );
    assert!(matches!(to_client(&sent, C7)[..], [ToClient::Counting(_)]), "{sent:?}");
    assert!(matches!(sights(&sent, C8)[..], [(1, Sight::Busy { .. })]), "D18: silence means no change");
    let sent = put_next(&mut driver, session, 902, "other");
    assert!(matches!(to_client(&sent, C7)[..], [ToClient::Replies(_)]), "{sent:?}");
    assert_eq!(changes(&sights(&sent, C8)[0].1), (vec![("other".into(), 902)], place(902)));
    let fetch = SnapshotFetch { slot: None, least: Slot(1), cursor: Default::default() };
    let (mut sent, mut parts) = (driver.hear(C8, ToLearner::SnapshotFetch(fetch)), 0);
    while driver.timers.contains_key(&Timer::Removed) {
        assert!(
            driver.learner.last_checkpoint().is_none() && driver.learner.machine().get(b"k899").is_none()
        );
        sent.extend(driver.fire(Timer::Removed));
        parts += 1;
    }
    assert!(parts > 20 && matches!(to_client(&sent, C8)[..], [ToClient::SnapshotChunk(_)]));
    let [ToClient::Done { steps, .. }, ToClient::Replies(_)] = &to_client(&sent, C7)[..] else {
        panic!("{sent:?}")
    };
    assert_eq!(steps[..], [Done::Deleted(900)]);
    assert_eq!(driver.learner.last_checkpoint().unwrap().image.key_count(), 1);
    let (mut heard, mut after) = (Vec::new(), place(900));
    while after < place(901) {
        let (more, upto) = changes(&sights(&driver.hear(C8, watch(3, Keys::prefix("k"), after)), C8)[0].1);
        heard.extend(more);
        after = upto;
    }
    assert!(heard.into_iter().eq(keys.into_iter().map(|key| (key, 901))));
}
