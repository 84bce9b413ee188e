//! I10: snapshot transfer, chunk by chunk, over a network that loses, repeats and reorders.

use super::*;
use bytes::Bytes;
use synod_protocol::message::{Attach, AttachState, Fetch, NoSnapshot, SnapshotChunk, SnapshotFetch};

const CHUNK: u64 = 300;

fn tune(tuning: &mut Tuning) {
    (tuning.chunk_bytes, tuning.learner_tail_bytes) = (CHUNK, 1);
}

/// A state of 40 keys and two sessions with kept replies, at slot 42.
fn sender(id: u16) -> (Driver, SessionId) {
    let mut driver = Driver::of(id, tune);
    let session = driver.open(5);
    driver.open(6);
    for number in 1..=40 {
        driver.choose(
            2 + number,
            &[batch(&[put(session, number, format!("key-{number}").as_bytes(), &[7; 20])])],
        );
    }
    (driver, session)
}

/// Learner l1. It knows that slot 42 is chosen, and all sources keep the log only from slot 40 on.
fn behind() -> (Driver, Sent) {
    behind_after(0, tune)
}

/// The same, after it has applied `applied` slots.
fn behind_after(slots: u64, tune: fn(&mut Tuning)) -> (Driver, Sent) {
    let mut driver = Driver::of(1, tune);
    for slot in 1..=slots {
        driver.choose(slot, &[filler(slot)]);
    }
    driver.receive(ProposerId(2), chosen(5, 2, 42, 42, &[]));
    let mut sent = (0..2).map(|_| driver.fire(Timer::CatchUp)).find(|sent| !sent.is_empty()).unwrap();
    // Once an acceptor has dropped the slot, the other sources are asked without a timeout.
    let mut asked = Vec::new();
    while driver.learner.status().transfer.is_none() {
        let (source, first) = match &sent[..] {
            [(source, Message::Acceptor(ToAcceptor::Fetch(Fetch { first, .. })))]
            | [(source, Message::Learner(ToLearner::Fetch(Fetch { first, .. })))] => (*source, *first),
            other => panic!("after {asked:?}: {other:?}"),
        };
        assert!(!asked.contains(&source), "{source} is asked twice");
        asked.push(source);
        let lacking = Fetched { first, values: Vec::new(), held: Slot(42), floor: Slot(40) };
        sent = driver.receive(source, ToLearner::Fetched(lacking));
    }
    (driver, sent)
}

/// The one request that was sent, and to whom.
fn asked(sent: &Sent) -> Option<(LearnerId, SnapshotFetch)> {
    let mut asked = sent.iter().filter_map(|(to, message)| match (to, message) {
        (NodeId::Learner(to), Message::Learner(ToLearner::SnapshotFetch(fetch))) => {
            Some((*to, fetch.clone()))
        }
        _ => None,
    });
    let first = asked.next();
    assert_eq!(asked.next(), None, "one request at a time");
    first
}

/// Gives `driver` an empty storage and lets it ask.
fn begin(driver: &mut Driver) -> Sent {
    assert!(driver.learner.needs_storage());
    driver.learner.on_storage(MemoryStorage::default());
    driver.fire(Timer::Transfer)
}

fn answer(sender: &mut Driver, fetch: &SnapshotFetch) -> Result<SnapshotChunk, NoSnapshot> {
    let sent = sender.receive(LearnerId(1), ToLearner::SnapshotFetch(fetch.clone()));
    match &sent[..] {
        [(_, Message::Learner(ToLearner::SnapshotChunk(chunk)))] => Ok(chunk.clone()),
        [(_, Message::Learner(ToLearner::NoSnapshot(none)))] => Err(*none),
        other => panic!("{other:?}"),
    }
}

fn send_chunks(driver: &mut Driver, from: u16, chunk: SnapshotChunk) -> Sent {
    driver.receive(LearnerId(from), ToLearner::SnapshotChunk(chunk))
}

#[test]
fn a_new_learner_pauses_between_chunks_and_one_that_had_a_state_does_not() {
    for had in [0, 3] {
        let (mut source, _) = sender(2);
        let (mut driver, _) = behind_after(had, |tuning| {
            tune(tuning);
            tuning.join_bytes_per_s = 1_000;
        });
        let mut request = asked(&begin(&mut driver)).unwrap();
        while request.0 != LearnerId(2) {
            let none = NoSnapshot { slot: request.1.slot, applied: Slot(1) };
            request = asked(&driver.receive(request.0, ToLearner::NoSnapshot(none))).unwrap();
        }
        let chunk = answer(&mut source, &request.1).unwrap();
        let next = asked(&send_chunks(&mut driver, 2, chunk));
        let pauses = driver.timers.contains_key(&Timer::Pace);
        assert_eq!((next.is_some(), pauses), (had > 0, had == 0), "{had} slots before");
    }
}

#[test]
fn i10_the_state_comes_whole_with_replies_and_chain_though_messages_are_lost_and_repeated() {
    for seed in 0..20_u64 {
        let (mut source, session) = sender(2);
        let (mut driver, _) = behind();
        let mut random = seed;
        let mut chance = |of: u64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (random >> 33).is_multiple_of(of)
        };
        let mut request = asked(&begin(&mut driver));
        let mut late: Vec<SnapshotChunk> = Vec::new();
        for round in 0.. {
            assert!(round < 2_000, "seed {seed}: it never ends");
            if driver.learner.status().transfer.is_none() {
                break;
            }
            let Some((to, fetch)) = request.take() else {
                request = asked(&driver.fire(Timer::Transfer));
                continue;
            };
            if to != LearnerId(2) {
                driver.receive(to, ToLearner::NoSnapshot(NoSnapshot { slot: fetch.slot, applied: Slot(1) }));
                continue;
            }
            if chance(4) {
                continue;
            }
            let chunk = answer(&mut source, &fetch).unwrap();
            // The sender goes on applying.
            if chance(3) {
                let next = source.applied() + 1;
                source.choose(next, &[filler(next)]);
            }
            late.push(chunk.clone());
            if chance(3) {
                let old = late[late.len() / 2].clone();
                send_chunks(&mut driver, 3, old);
            }
            if !chance(4) {
                request = asked(&send_chunks(&mut driver, 2, chunk));
            }
        }
        assert_eq!(driver.applied(), 42, "seed {seed}");
        let (mut control, _) = sender(3);
        assert_eq!(driver.learner.state.machine, control.learner.state.machine, "seed {seed}");
        // A call that is retried is answered as before, and the log goes on.
        let retried = batch(&[put(session, 40, b"key-40", b"twice")]);
        control.choose(43, std::slice::from_ref(&retried));
        driver.choose(43, &[retried]);
        assert_eq!(driver.learner.state.machine, control.learner.state.machine, "seed {seed}");
        late.into_iter().for_each(|chunk| drop(send_chunks(&mut driver, 2, chunk)));
        assert_eq!(driver.applied(), 43);
        assert!(is_due(&driver.learner), "what came isn't on disk yet");
        assert_eq!(driver.learner.status().synced, Slot::ZERO);
        assert_eq!(
            driver.learner.divergence.chain_at(Slot(42)),
            control.learner.divergence.chain_at(Slot(42))
        );
        assert_eq!(driver.learner.divergence.chain_at(Slot(1)), None);
    }
}

#[test]
fn i10_another_peer_with_the_same_slot_goes_on_and_without_one_it_starts_over() {
    let ((mut second, _), (mut third, _)) = (sender(2), sender(3));
    let (mut driver, _) = behind();
    let (to, fetch) = asked(&begin(&mut driver)).unwrap();
    assert_eq!((to, fetch.slot, fetch.least), (LearnerId(2), None, Slot(39)));
    let chunk = answer(&mut second, &fetch).unwrap();
    let (_, fetch) = asked(&send_chunks(&mut driver, 2, chunk)).unwrap();
    // Somebody else has asked l3 too, so it has a snapshot of the same slot.
    let start = SnapshotFetch { slot: None, least: Slot(1), cursor: Bytes::new() };
    answer(&mut third, &start).unwrap();
    driver.link(LearnerId(2), false);
    driver.fire(Timer::Transfer);
    let (to, same) = asked(&driver.fire(Timer::Transfer)).unwrap();
    assert_eq!((to, &same), (LearnerId(3), &fetch));
    let chunk = answer(&mut third, &same).unwrap();
    assert!(asked(&send_chunks(&mut driver, 3, chunk)).is_some());
    // l3 drops it; nobody else has that slot.
    third.fire(Timer::Give);
    third.fire(Timer::Give);
    assert_eq!(third.learner.status().serving, None);
    let none = answer(&mut third, &SnapshotFetch { slot: Some(Slot(42)), ..start.clone() }).unwrap_err();
    assert_eq!(none, NoSnapshot { slot: Some(Slot(42)), applied: Slot(42) });
    driver.fire(Timer::Transfer);
    driver.receive(LearnerId(3), ToLearner::NoSnapshot(none));
    driver.fire(Timer::Transfer);
    driver.fire(Timer::Transfer);
    assert!(driver.learner.needs_storage(), "what was built can't be gone on with");
    assert_eq!(asked(&begin(&mut driver)), Some((LearnerId(3), SnapshotFetch { least: Slot(39), ..start })));
}

#[test]
fn chunks_with_another_slot_cursor_or_content_are_rejected() {
    let (mut source, _) = sender(2);
    let (mut driver, _) = behind();
    let (_, fetch) = asked(&begin(&mut driver)).unwrap();
    let first = answer(&mut source, &fetch).unwrap();
    let (_, fetch) = asked(&send_chunks(&mut driver, 2, first.clone())).unwrap();
    let second = answer(&mut source, &fetch).unwrap();
    let before = driver.learner.clone();
    let sound = |mut chunk: SnapshotChunk| {
        chunk.checksum =
            SnapshotChunk::checksum(chunk.slot, &chunk.cursor, &chunk.bytes, chunk.next.as_deref());
        chunk
    };
    let other_slot = sound(SnapshotChunk { slot: Slot(43), ..second.clone() });
    for stale in [first.clone(), other_slot] {
        assert_eq!(send_chunks(&mut driver, 2, stale), []);
    }
    assert_eq!(driver.learner, before);
    // Chunks damaged on their way, and by the peer itself: that peer isn't asked again.
    let mut damaged =
        Driver { learner: driver.learner.clone(), timers: driver.timers.clone(), controls: Vec::new() };
    send_chunks(&mut damaged, 2, SnapshotChunk { checksum: second.checksum ^ 1, ..second.clone() });
    damaged.fire(Timer::Transfer);
    assert_eq!(asked(&damaged.fire(Timer::Transfer)).map(|(next, _)| next), Some(LearnerId(3)));
    let mut bytes = second.bytes.to_vec();
    bytes[20] ^= 1;
    let sent = send_chunks(&mut driver, 2, sound(SnapshotChunk { bytes: bytes.into(), ..second }));
    assert_eq!((asked(&sent), driver.applied()), (None, 0));
    assert!(driver.learner.needs_storage());
    let (next, _) = asked(&begin(&mut driver)).unwrap();
    assert_eq!(next, LearnerId(3), "a peer whose snapshot can't be used isn't asked again");
    // Chunks of an older state, and chunks that weren't asked for.
    let mut ahead = Driver::of(1, tune);
    ahead.choose(1, &fillers(1..=50));
    let before = ahead.learner.clone();
    send_chunks(&mut ahead, 2, first);
    assert_eq!(ahead.learner, before);
}

#[test]
fn i10_a_snapshot_is_never_installed_over_a_newer_state() {
    let (mut source, _) = sender(2);
    let (mut driver, _) = behind();
    let mut request = asked(&begin(&mut driver));
    while let Some((_, fetch)) = request.take() {
        let chunk = answer(&mut source, &fetch).unwrap();
        if chunk.next.is_none() {
            // An acceptor that kept the log is back.
            driver.choose(1, &fillers(1..=60));
            send_chunks(&mut driver, 2, chunk);
            break;
        }
        request = asked(&send_chunks(&mut driver, 2, chunk));
    }
    assert_eq!((driver.applied(), driver.learner.installed()), (60, 0));
    let machine = source.learner.state.machine.clone();
    driver.run(|learner, effects| learner.apply_loop().install(machine, effects));
    assert_eq!(driver.applied(), 60);
}

#[test]
fn s11_slots_above_a_snapshot_are_pinned_while_it_is_fetched_and_within_the_limit() {
    let (mut source, _) = sender(2);
    source.learner.state.config.tuning.pin_bytes = 200;
    let start = SnapshotFetch { slot: None, least: Slot(1), cursor: Bytes::new() };
    assert_eq!(checkpoints::subscription(&mut source), (43, 0, None));
    answer(&mut source, &start).unwrap();
    source.choose(43, &[filler(43)]);
    assert_eq!(checkpoints::subscription(&mut source), (44, 0, Some(42)));
    assert_eq!(answer(&mut source, &start).unwrap().slot, Slot(42), "one snapshot for all who ask");
    source.receive(C7, ToLearner::SnapshotFetch(start.clone()));
    assert_eq!(checkpoints::subscription(&mut source).2, Some(42), "a backup unpins nothing");
    for (room_bytes, pinned) in [(0, None), (1, Some(42))] {
        let ToLearner::Chosen(heartbeat) = chosen(5, 2, 43, 44, &[]) else { unreachable!() };
        source.receive(ProposerId(2), ToLearner::Chosen(Chosen { room_bytes, ..heartbeat }));
        assert_eq!(checkpoints::subscription(&mut source).2, pinned, "acceptors have room for {room_bytes}");
    }
    source.choose(44, &fillers(44..=60));
    assert_eq!(checkpoints::subscription(&mut source).2, None, "over the limit");
    assert_eq!(answer(&mut source, &start).unwrap().slot, Slot(60));
    let later = SnapshotFetch { least: Slot(61), ..start.clone() };
    assert_eq!(answer(&mut source, &later), Err(NoSnapshot { slot: None, applied: Slot(60) }));
    source.fire(Timer::Give);
    source.fire(Timer::Give);
    assert_eq!(checkpoints::subscription(&mut source).2, None, "nobody asks any more");
    let garbage = SnapshotFetch { cursor: Bytes::from_static(b"\xff\xff"), ..start };
    let refused = source.learner.on_message(
        LearnerId(1).into(),
        ToLearner::SnapshotFetch(garbage),
        &mut Effects::default(),
    );
    assert!(refused.is_err());
}

#[test]
fn a_request_for_a_newer_slot_replaces_the_served_snapshot() {
    let (mut source, _) = sender(2);
    let from = |least| SnapshotFetch { slot: None, least: Slot(least), cursor: Bytes::new() };
    assert_eq!(answer(&mut source, &from(1)).unwrap().slot, Slot(42));
    source.choose(43, &[filler(43)]);
    assert_eq!(answer(&mut source, &from(43)).unwrap().slot, Slot(43));
}

#[test]
fn waiting_clients_get_the_cached_replies_of_an_installed_snapshot() {
    let (source, session) = sender(2);
    let mut driver = Driver::of(1, tune);
    driver.receive(C7, ToLearner::Attach(Attach::Session { session, pending: vec![40] }));
    driver.receive(C7, ToLearner::Attach(Attach::Nonce(6)));
    let gone = SessionId { slot: Slot(30), position: 3 };
    driver.receive(C8, ToLearner::Attach(Attach::Session { session: gone, pending: Vec::new() }));
    let machine = source.learner.state.machine.clone();
    let sent = driver.run(|learner, effects| learner.apply_loop().install(machine, effects));
    let received = to_client(&sent, C7);
    assert!(
        received.contains(&ToClient::Attached { session: Some(session), state: AttachState::Open }),
        "{received:?}"
    );
    assert!(
        received.iter().any(|message| matches!(message, ToClient::Opened(opened) if opened.nonce == 6)),
        "{received:?}"
    );
    let replies: usize = received
        .iter()
        .map(|message| if let ToClient::Replies(replies) = message { replies.len() } else { 0 })
        .sum();
    assert_eq!(replies, 40);
    assert_eq!(to_client(&sent, C8), [ToClient::Attached { session: Some(gone), state: AttachState::Ended }]);
}

/// Two peers that lack the same slots would wait for each other for ever, if they didn't ask again
/// the acceptors that were out of reach.
#[test]
fn the_log_is_asked_again_while_no_peer_has_a_snapshot() {
    let (mut driver, _) = behind();
    let mut sent = begin(&mut driver);
    for _ in 0..6 {
        while let Some((to, fetch)) = asked(&sent) {
            let none = NoSnapshot { slot: fetch.slot, applied: Slot(1) };
            sent = driver.receive(to, ToLearner::NoSnapshot(none));
        }
        for (source, message) in driver.fire(Timer::CatchUp) {
            if let Message::Acceptor(ToAcceptor::Fetch(Fetch { first, .. })) = message {
                let values = vec![filler(first.0)];
                let fetched = Fetched { first, values, held: Slot(42), floor: Slot::FIRST };
                driver.receive(source, ToLearner::Fetched(fetched));
            }
        }
        if driver.learner.status().transfer.is_none() {
            break;
        }
        sent = driver.fire(Timer::Transfer);
    }
    assert!(driver.applied() > 0, "acceptors have slot 1");
    assert_eq!(driver.learner.status().transfer, None);
}

#[test]
fn a_transfer_without_a_source_resumes_when_a_peer_connects() {
    let (mut driver, _) = behind();
    for peer in [2, 3] {
        driver.link(LearnerId(peer), false);
    }
    driver.learner.on_storage(MemoryStorage::default());
    for _ in 0..5 {
        driver.fire(Timer::Transfer);
        let transfer = driver.learner.status().transfer.unwrap();
        if transfer.from.is_none() {
            break;
        }
    }
    assert_eq!(driver.learner.status().transfer.unwrap().from, None);
    driver.link(LearnerId(3), true);
    assert_eq!(asked(&driver.fire(Timer::Transfer)).map(|(to, _)| to), Some(LearnerId(3)));
    // Somebody has the log after all.
    driver.choose(1, &fillers(1..=42));
    assert_eq!(driver.learner.status().transfer, None);
}

#[test]
fn a_joining_learner_redirects_clients() {
    for (mut driver, joiner) in [(behind().0, true), (sender(1).0, false)] {
        let sent = driver.receive(C7, ToLearner::Attach(Attach::Nonce(1)));
        assert_eq!(to_client(&sent, C7).contains(&ToClient::Joining), joiner);
    }
}

#[test]
fn on_a_narrow_link_two_chunks_are_in_flight_and_each_is_sent_once() {
    let ((mut source, _), (mut driver, _)) = (sender(2), behind_after(3, tune));
    driver.learner.on_event(Event::ClusterVersion(ClusterVersion::V3), &mut Effects::default());
    let (_, first) = asked(&begin(&mut driver)).unwrap();
    let mut link = std::collections::VecDeque::from([answer(&mut source, &first).unwrap()]);
    let mut chunks = 0;
    while let Some(chunk) = link.pop_front() {
        driver.run(|learner, effects| {
            learner.on_event(Event::Transfer { peer: LearnerId(2).into(), is_under_way: true }, effects)
        });
        for _ in 0..5 {
            assert_eq!(driver.fire(Timer::Transfer), []);
            source.run(|learner, effects| {
                learner.on_event(Event::Transfer { peer: LearnerId(1).into(), is_under_way: true }, effects)
            });
            if chunk.next.is_some() && link.back().is_none_or(|last| last.next.is_some()) {
                source.fire(Timer::Give);
            }
        }
        assert!(chunks == 0 || chunk.next.is_none() || link.len() == 1, "{} more are in flight", link.len());
        for (_, request) in send_chunks(&mut driver, 2, chunk) {
            let Message::Learner(request @ ToLearner::SnapshotFetch(_)) = request else { continue };
            for (_, reply) in source.receive(LearnerId(1), request) {
                let Message::Learner(ToLearner::SnapshotChunk(chunk)) = reply else { panic!("{reply:?}") };
                link.push_back(chunk);
            }
        }
        chunks += 1;
        assert!(driver.applied() < 42 || link.is_empty(), "a chunk was sent twice");
    }
    assert!(driver.applied() == 42 && chunks > 4, "{chunks} chunks");
}

/// Fetches a whole snapshot in order, and loses the chunk with the number `lost`. Returns how many
/// requests were open at each chunk.
fn windows(tune: fn(&mut Tuning), lost: Option<usize>) -> Vec<usize> {
    let (mut source, _) = sender(2);
    let (mut driver, _) = behind_after(0, tune);
    driver.learner.on_event(Event::ClusterVersion(ClusterVersion::V3), &mut Effects::default());
    driver.link(LearnerId(3), false);
    let mut sent = begin(&mut driver);
    let mut open = std::collections::VecDeque::new();
    let mut windows = Vec::new();
    for _ in 0..200 {
        if driver.learner.status().transfer.is_none() {
            assert_eq!(driver.learner.machine(), source.learner.machine());
            return windows;
        }
        open.extend(sent.drain(..).filter_map(|(_, message)| match message {
            Message::Learner(fetch @ ToLearner::SnapshotFetch(_)) => Some(fetch),
            _ => None,
        }));
        let Some(fetch) = open.pop_front() else {
            let is_paused = driver.timers.contains_key(&Timer::Pace);
            sent = driver.fire(if is_paused { Timer::Pace } else { Timer::Transfer });
            continue;
        };
        windows.push(open.len() + 1);
        if let Some((_, Message::Learner(chunk))) = source.receive(LearnerId(1), fetch).pop()
            && Some(windows.len()) != lost
        {
            sent = driver.receive(LearnerId(2), chunk);
        }
    }
    panic!("it never ends: {windows:?}");
}

#[test]
fn the_window_grows_unless_a_rate_limit_a_short_queue_or_a_loss_forbids_it() {
    assert_eq!(windows(tune, None)[..6], [1, 2, 3, 4, 4, 4], "the window doesn't grow");
    let limited = |tuning: &mut Tuning| {
        tune(tuning);
        tuning.join_bytes_per_s = 1_000;
    };
    assert_eq!(windows(limited, None)[..6], [1; 6]);
    let short_queue = |tuning: &mut Tuning| {
        tune(tuning);
        tuning.peer_queue_bytes = 2 * CHUNK;
    };
    assert_eq!(windows(short_queue, None)[..4], [1, 2, 2, 2]);
    assert_eq!(windows(tune, Some(3))[..8], [1, 2, 3, 2, 1, 1, 1, 1]);
}
