//! A killed leader and the election after it, as a recording narrates them.

use synod_protocol::{AcceptorId, ClientId, LearnerId, ProposerId, SlotRange};

use super::*;

const P1: NodeId = NodeId::Proposer(ProposerId(1));
const P2: NodeId = NodeId::Proposer(ProposerId(2));
const L1: NodeId = NodeId::Learner(LearnerId(1));
const C1: NodeId = NodeId::Client(ClientId(1));

fn acceptor(id: u16) -> NodeId {
    AcceptorId(id).into()
}

fn ballot(round: u64, proposer: u16) -> Ballot {
    Ballot { round, proposer: ProposerId(proposer), life: u64::MAX }
}

fn passed(from: NodeId, to: NodeId, brief: MessageSummary, sent_us: i64) -> RecordedMessage {
    RecordedMessage { from, to, brief, sent_us, arrived_us: Some(sent_us + 5), is_lost: false }
}

/// p1 leads and is killed. p2 is elected, though the answer of a3 is lost, and gets slot 8 chosen.
fn minute() -> LastMinute {
    let (old, new) = (ballot(1, 1), ballot(2, 2));
    let slots = SlotRange { first: Slot(8), last: Slot(8) };
    let mut messages =
        vec![passed(acceptor(1), P1, MessageSummary::Promise { ballot: old, votes: 0 }, -2 * MINUTE_US)];
    for (id, late) in [(1, 0), (2, 10), (3, 20)] {
        let to = acceptor(id);
        messages.push(passed(P2, to, MessageSummary::Prepare { ballot: new }, -1_000 + late));
        messages.push(passed(to, P2, MessageSummary::Promise { ballot: new, votes: 1 }, -900 + late));
        messages.push(passed(P2, to, MessageSummary::Accept { ballot: new, slots }, -800 + late));
        messages.push(passed(to, P2, MessageSummary::Accepted { ballot: new, slots }, -700 + late));
    }
    messages.push(passed(P2, L1, MessageSummary::Chosen { ballot: new, slots }, -600));
    messages.push(passed(L1, C1, MessageSummary::Replies { count: 1, slots }, -500));
    messages.sort_by_key(|message| message.sent_us);
    let is_answer = |it: &&mut RecordedMessage| {
        it.from == acceptor(3) && matches!(it.brief, MessageSummary::Promise { .. })
    };
    let answer = messages.iter_mut().find(is_answer).unwrap();
    (answer.arrived_us, answer.is_lost) = (None, true);
    LastMinute {
        nodes: vec![acceptor(1), acceptor(2), acceptor(3), P1, P2, L1],
        promises: 2,
        votes: 2,
        silent: vec![P1],
        messages,
        gone: vec![Outage { who: P1, from_us: -5_000, to_us: None }],
    }
}

#[test]
fn a_killed_leader_and_the_election_after_it_are_narrated_in_order() {
    let recording = Recording::new(&minute());
    let narrated: Vec<&str> = recording.narrated.iter().map(|moment| moment.what.as_str()).collect();
    let wanted = [
        "p1 stops answering.",
        "p2 sends a1, a2 and a3 a prepare request for proposal 2.p2.",
        "a1 promises to accept no proposal below 2.p2, and reports that it accepted earlier ones.",
        "a2 promises to accept no proposal below 2.p2, and reports that it accepted earlier ones.",
        "a1 and a2 have promised: p2 leads.",
        "a3 promises to accept no proposal below 2.p2, and reports that it accepted earlier ones.",
        "p2 asks a1, a2 and a3 to accept proposal 2.p2 for slot 8.",
        "a1 has accepted proposal 2.p2 for slot 8.",
        "a2 has accepted proposal 2.p2 for slot 8.",
        "a3 has accepted proposal 2.p2 for slot 8.",
        "p2 tells l1 that slot 8 is chosen.",
        "l1 answers c1.",
    ];
    assert_eq!(narrated, wanted);
    let chosen = recording.narrated.iter().position(|moment| moment.mark == Mark::Chosen);
    assert_eq!(chosen, Some(8), "the second vote decides");
    let leads = |id: &str| {
        let lanes = &recording.picture.lanes;
        lanes.iter().find(|lane| lane.id == id).unwrap().leads.clone()
    };
    assert_eq!(leads("p1"), [(0.0, Some(1.0), "1.p1".to_string())]);
    assert_eq!(leads("p2"), [(5.0, None, "2.p2".to_string())]);
}

#[test]
fn a_lost_answer_is_lost_and_nothing_arrives_before_it_was_sent() {
    let recording = Recording::new(&minute());
    let envelopes = &recording.picture.envelopes;
    let lost: Vec<&Arrow> = envelopes.iter().filter(|envelope| envelope.fate == Some(Fate::Lost)).collect();
    assert!(
        matches!(lost[..], [envelope] if envelope.from == "a3" && envelope.text == "promise 2.p2"),
        "{lost:?}"
    );
    assert!(
        envelopes.iter().all(|envelope| envelope.end.is_none_or(|end| end > envelope.sent)),
        "{envelopes:#?}"
    );
}

#[test]
fn a_saved_minute_is_the_same_when_it_is_opened_and_other_files_are_refused() {
    let recording = Recording::new(&minute());
    let opened = open(recording.file.as_bytes()).unwrap();
    assert_eq!((&opened.narrated, &opened.picture), (&recording.narrated, &recording.picture));
    let half = &recording.file[..recording.file.len() / 2];
    let newer = recording.file.replace("\"synod_recording\":1", "\"synod_recording\":2");
    let empty = serde_json::to_string(&File {
        synod_recording: FORMAT,
        minute: LastMinute { nodes: Vec::new(), ..minute() },
    });
    for (file, why) in [
        (half, "isn't a saved minute"),
        ("{\"name\":\"package\"}", "isn't a saved minute"),
        (&newer, "Another release"),
        (&empty.unwrap(), "names no acceptors"),
    ] {
        let refused = open(file.as_bytes()).unwrap_err();
        assert!(refused.contains(why), "{refused}");
    }
}

#[test]
fn a_leader_that_died_later_was_elected_all_the_same() {
    let mut minute = minute();
    minute.gone.push(Outage { who: P2, from_us: -100, to_us: Some(-50) });
    minute.messages.iter_mut().filter(|it| it.to == P2).for_each(|it| it.arrived_us = None);
    let narrated = Recording::new(&minute).narrated;
    assert_eq!(narrated[4].what, "a1 and a2 have promised: p2 leads.");
    assert!(narrated.last().unwrap().why.contains("has no disk"));
}

#[test]
fn a_minute_that_an_earlier_release_saved_opens_whole() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/released/0d484502/recording.json");
    let saved = std::fs::read(path).unwrap();
    let opened = open(&saved).unwrap();

    let json = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).unwrap();
    assert_eq!(json(opened.file.as_bytes()), json(&saved), "saving it again loses something");
    assert!(opened.first_stop.is_some(), "the leader was killed");
    assert!(opened.narrated.iter().any(|moment| moment.mark == Mark::Chosen));
}
