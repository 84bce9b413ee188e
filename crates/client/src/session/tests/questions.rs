//! Watches go on where they were, whichever connection an answer comes from.

use synod_protocol::LearnerId;
use synod_protocol::message::{Keys, Part, Place, Query, Shown, Sight, Want, Watch};
use synod_protocol::rights::Actor;

use super::*;
use crate::session::Question;

/// The questions that were sent since the last time.
fn questions(bench: &mut Bench) -> (Vec<Watch>, Vec<u64>) {
    let (mut watches, mut looks) = (Vec::new(), Vec::new());
    for (_, message) in bench.sent.drain(..) {
        match message {
            Message::Learner(ToLearner::Watch(watch)) => watches.push(watch),
            Message::Learner(ToLearner::Look(look)) => looks.push(look.id),
            _ => {}
        }
    }
    (watches, looks)
}

/// The learner answers a look over a new connection, before the watch comes there.
#[test]
fn a_late_answer_moves_no_watch_that_was_sent_again() {
    let mut bench = Bench::new();
    let after = Place { revision: Revision(5), more: 0 };
    bench.session.ask(1, Question::Watch(Watch { id: 0, keys: Keys::all(), after, at_once: false }), ms(0));
    bench.pass(ms(1_010));
    let (home, (_, looks)) = (bench.home(), questions(&mut bench));
    bench.dead = (1..=3).map(|id| LearnerId(id).into()).filter(|learner| *learner != home).collect();
    let mut watches = Vec::new();
    // While only watches wait, it connects again for the next empty look.
    for pause in [250, 900] {
        bench.session.on_link_down(home, "reset".into(), bench.now);
        bench.pass(ms(pause));
        assert_eq!(bench.home(), home);
        watches.extend(questions(&mut bench).0);
        let part = Part { revision: Revision(9), count: 0, found: Vec::new(), next: None };
        bench.tell(home, ToClient::Seen(Shown { id: looks[0], slot: Slot(9), sight: Sight::Part(part) }));
    }
    assert!(watches.len() > 1 && watches.iter().all(|watch| watch.after == after), "{watches:?}");
}

/// Thousands begin, or turn to another learner, at once.
#[test]
fn i14_more_watches_are_sent_only_when_the_learner_has_taken_those_before() {
    let mut bench = Bench::new();
    let after = Place { revision: Revision(5), more: 0 };
    for ticket in 0..20_000 {
        let watch = Watch { id: 0, keys: Keys::all(), after, at_once: false };
        bench.session.ask(ticket, Question::Watch(watch), ms(0));
    }
    bench.pass(ms(100));
    let (home, mut sent) = (bench.home(), 0);
    loop {
        let (watches, looks) = questions(&mut bench);
        assert!(watches.len() < 5_000, "{} at once", watches.len());
        sent += watches.len();
        let Some(id) = looks.last().copied() else { break };
        let part = Part { revision: Revision(9), count: 0, found: Vec::new(), next: None };
        bench.tell(home, ToClient::Seen(Shown { id, slot: Slot(9), sight: Sight::Part(part) }));
        bench.pass(ms(1));
    }
    assert_eq!(sent, 20_000);
}

#[test]
fn without_a_learner_a_question_waits_for_its_deadline_and_nothing_spins() {
    let mut bench = Bench::new();
    bench.dead = (1..=3).map(|id| LearnerId(id).into()).collect();
    let (consistency, keys, want) = (Consistency::Linearizable, Keys::all(), Want::Count);
    let look = Query { id: 0, consistency, revision: None, keys, limit: 1, want };
    bench.session.ask(1, Question::Look(look), ms(2_000));
    bench.pass(ms(1_900));
    assert_eq!(bench.ended(), []);
    bench.pass(ms(200));
    assert!(is_no_quorum(&bench.ended(), 1));
}

#[test]
fn a_list_is_asked_for_again_at_once_when_its_learner_is_gone() {
    let mut bench = Bench::new();
    let (consistency, keys, want) = (Consistency::Linearizable, Keys::all(), Want::Count);
    let look = Query { id: 0, consistency, revision: None, keys, limit: 1, want };
    bench.session.ask(1, Question::Look(look), ms(60_000));
    bench.pass(ms(1));
    let (gone, (_, asked)) = (bench.home(), questions(&mut bench));
    bench.session.on_link_down(gone, "closed".into(), bench.now);
    bench.pass(ms(1));
    assert_ne!(bench.home(), gone);
    assert_eq!((questions(&mut bench).1, asked.len()), (asked, 1));
}

#[test]
fn a_read_is_asked_for_again_at_once_when_its_learner_is_gone() {
    let mut bench = Bench::new();
    bench.get(1);
    bench.step();
    bench.sent.clear();
    bench.session.on_link_down(bench.home(), "closed".into(), bench.now);
    bench.step();
    let is_read = |message: &Message| matches!(message, Message::Learner(ToLearner::Read(_)));
    let asked = bench.sent.iter().filter(|(to, message)| *to == bench.home() && is_read(message));
    assert_eq!(asked.count(), 1);
}

#[test]
fn a_client_that_only_watches_notices_that_its_learner_is_silent() {
    let mut bench = Bench::new();
    let after = Place { revision: Revision(5), more: 0 };
    bench.session.ask(1, Question::Watch(Watch { id: 0, keys: Keys::all(), after, at_once: false }), ms(0));
    bench.pass(ms(10));
    let (silent, (_, looks)) = (bench.home(), questions(&mut bench));
    for id in looks {
        let part = Part { revision: Revision(9), count: 0, found: Vec::new(), next: None };
        bench.tell(silent, ToClient::Seen(Shown { id, slot: Slot(9), sight: Sight::Part(part) }));
    }
    bench.silent.insert(silent);
    bench.pass(ms(60_000));
    assert!(bench.hung_up.contains(&silent));
    assert_ne!(bench.home(), silent);
}

#[test]
fn each_learner_is_told_first_for_whom_it_reads() {
    let mut bench = Bench::new();
    let actor = Actor::User("ann".into());
    bench.session = bench.session.clone().acting_for(Some(actor.clone()));
    bench.get(1);
    for _ in 0..2 {
        bench.step();
        let home = bench.home();
        let first = bench.sent.drain(..).find(|(to, _)| *to == home).map(|(_, message)| message);
        assert_eq!(first, Some(Message::Learner(ToLearner::ActsFor(actor.clone()))));
        bench.session.on_link_down(home, "closed".into(), bench.now);
    }
}

#[test]
fn a_client_whose_watches_have_ended_asks_nothing_any_more() {
    let mut bench = Bench::new();
    let after = Place { revision: Revision(5), more: 0 };
    bench.session.ask(1, Question::Watch(Watch { id: 0, keys: Keys::all(), after, at_once: false }), ms(0));
    bench.pass(ms(10));
    let id = questions(&mut bench).0[0].id;
    let sight = Sight::Changes { events: Vec::new(), upto: after };
    bench.tell(bench.home(), ToClient::Seen(Shown { id, slot: Slot(9), sight }));
    assert_eq!(bench.ended().len(), 1);
    bench.pass(ms(2_000));
    questions(&mut bench);
    bench.pass(ms(10_000));
    assert_eq!(questions(&mut bench), (vec![], vec![]));
}

#[test]
fn a_list_that_busy_learners_never_gave_ends_as_busy() {
    let mut bench = Bench::new();
    let (consistency, keys, want) = (Consistency::Linearizable, Keys::all(), Want::Count);
    let look = Query { id: 0, consistency, revision: None, keys, limit: 1, want };
    bench.session.ask(1, Question::Look(look), ms(2_000));
    bench.pass(ms(10));
    let id = questions(&mut bench).1[0];
    bench
        .tell(bench.home(), ToClient::Seen(Shown { id, slot: Slot(9), sight: Sight::Busy { retry_ms: 50 } }));
    bench.dead = (1..=3).map(|id| LearnerId(id).into()).collect();
    bench.pass(ms(2_000));
    assert_eq!(bench.ended(), [(1, Err(Failure::Busy.into()))]);
}

/// Otherwise it would keep them for as long as the client is connected.
#[test]
fn a_learner_is_told_of_watches_that_nobody_waits_for_any_more() {
    let mut bench = Bench::new();
    let after = Place { revision: Revision(5), more: 0 };
    for ticket in 1..=2 {
        let watch = Watch { id: 0, keys: Keys::all(), after, at_once: false };
        bench.session.ask(ticket, Question::Watch(watch), ms(0));
    }
    bench.pass(ms(10));
    let (watches, _) = questions(&mut bench);
    bench.session.forget(|ticket| *ticket == 1);
    bench.step();
    let unwatched = |(to, message): &(NodeId, Message)| match message {
        Message::Learner(ToLearner::Unwatch { id }) => Some((*to, *id)),
        _ => None,
    };
    let told: Vec<_> = bench.sent.iter().filter_map(unwatched).collect();
    assert_eq!(told, [(bench.home(), watches[0].id)]);
}

#[test]
fn whoever_waits_for_changes_is_told_that_the_client_is_closed() {
    let mut bench = Bench::new();
    let (keys, after) = (Keys::all(), Place::default());
    bench.session.ask(1, Question::Watch(Watch { id: 0, keys, after, at_once: false }), ms(0));
    bench.step();
    bench.session.close(2, bench.now + ms(5_000));
    assert_eq!(bench.session.take_effects(), [Effect::Ended(1, Err(Failure::Closed.into()))]);
}
