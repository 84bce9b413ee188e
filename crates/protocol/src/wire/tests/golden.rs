//! The bytes of every message, reply and command, against the files in `golden`: one for each
//! supported version.

mod commands;
mod messages;

use std::fmt::Write as _;

use super::*;
use crate::message::ToProposer;
use crate::transport::handshake::Members;
use commands::commands;
use messages::{to_acceptors, to_clients, to_learners, to_proposers};

/// The files, from the oldest version to the newest.
const FILES: [&str; 2] = [include_str!("golden/19.txt"), include_str!("golden/20.txt")];

/// The comment at the top of each file.
const ABOUT: &str = "\
# Bytes of frames, written by a test that compares them. When a form changes on purpose, raise the newest version in
# release.rs, put what the test prints into a file of that version, and keep this one: older processes still speak like this.
";

/// The name of each kind of message. A new kind breaks this match: add an example of it too.
fn kind(message: &Message) -> &'static str {
    match message {
        Message::Acceptor(message) => match message {
            ToAcceptor::Prepare { .. } => "prepare",
            ToAcceptor::Accept(_) => "accept",
            ToAcceptor::Probe { .. } => "probe",
            ToAcceptor::QuorumRead { .. } => "quorum-read",
            ToAcceptor::Fetch(_) => "fetch",
            ToAcceptor::Rosters(_) => "rosters",
            ToAcceptor::Reached { .. } => "reached",
            ToAcceptor::Form { .. } => "form",
            ToAcceptor::Status { .. } => "status-of-acceptor",
        },
        Message::Proposer(message) => match message {
            ToProposer::Promise(_) => "promise",
            ToProposer::Nack { .. } => "nack",
            ToProposer::Accepted(_) => "accepted",
            ToProposer::ProbeReply { .. } => "probe-reply",
            ToProposer::Fetched(_) => "fetched-by-proposer",
            ToProposer::Propose(_) => "propose",
            ToProposer::Subscribe(_) => "subscribe",
            ToProposer::Settle { .. } => "settle",
            ToProposer::Took(_) => "took",
            ToProposer::Change { .. } => "change",
            ToProposer::Status { .. } => "status-of-proposer",
        },
        Message::Learner(message) => match message {
            ToLearner::Chosen(_) => "chosen",
            ToLearner::Fetched(_) => "fetched-by-learner",
            ToLearner::QuorumReadReply { .. } => "quorum-read-reply",
            ToLearner::Rosters(_) => "told-rosters",
            ToLearner::Refused { .. } => "refused-forward",
            ToLearner::Fetch(_) => "fetch-of-learner",
            ToLearner::SnapshotFetch(_) => "snapshot-fetch",
            ToLearner::SnapshotChunk(_) => "snapshot-chunk",
            ToLearner::NoSnapshot(_) => "no-snapshot",
            ToLearner::Chains(_) => "chains",
            ToLearner::Attach(_) => "attach",
            ToLearner::Read(_) => "read",
            ToLearner::Forward(_) => "forward",
            ToLearner::Look(_) => "look",
            ToLearner::Watch(_) => "watch",
            ToLearner::Unwatch { .. } => "unwatch",
            ToLearner::Recall(_) => "recall",
            ToLearner::ActsFor(_) => "acts-for",
            ToLearner::Status { .. } => "status-of-learner",
        },
        Message::Client(message) => match message {
            ToClient::Opened(_) => "opened",
            ToClient::Attached { .. } => "attached",
            ToClient::Replies(_) => "replies",
            ToClient::ReadReplies(_) => "read-replies",
            ToClient::Refused { .. } => "refused",
            ToClient::SnapshotChunk(_) => "snapshot-chunk-to-client",
            ToClient::NoSnapshot(_) => "no-snapshot-to-client",
            ToClient::Formed { .. } => "formed",
            ToClient::Seen(_) => "seen",
            ToClient::Recalled(_) => "recalled",
            ToClient::Counting(_) => "counting",
            ToClient::Joining => "joining",
            ToClient::Done { .. } => "done",
            ToClient::Change { .. } => "changed",
            ToClient::Status { .. } => "status",
        },
    }
}

/// Kinds of message.
const KINDS: usize = 9 + 11 + 19 + 15;

fn messages() -> Vec<Message> {
    let all = [
        to_acceptors().into_iter().map(Message::Acceptor).collect::<Vec<_>>(),
        to_proposers().into_iter().map(Message::Proposer).collect(),
        to_learners().into_iter().map(Message::Learner).collect(),
        to_clients().into_iter().map(Message::Client).collect(),
    ];
    all.concat()
}

fn controls() -> Vec<Control> {
    use crate::{ClusterVersion, KeyDigest, LearnerId, Revision, Slot, StallReport, VersionReport};
    use crate::{Fitness, HandoverNote, Symptom};
    let (p2, mut edits) = (ProposerId(2), crate::PlacementEdits::default());
    edits.set(p2.into(), crate::Location::new("s".to_string().try_into().ok(), Some(3)));
    let version = Some(ClusterVersion::V2);
    let report = VersionReport { supported: ClusterVersion::V3, ..VersionReport::new("r", version, true) };
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(2), version: 3 };
    vec![
        Control::ClusterVersion(version),
        Control::AskVersions,
        Control::Versions(report),
        Control::AskDivergence,
        Control::Trust(LearnerId(2)),
        Control::Divergence(vec![(LearnerId(2), Slot(5))]),
        Control::AskDigests(Some("k".into())),
        Control::Digests(vec![KeyDigest::new(b"k", stamp, b"v")], None),
        Control::AskLeaseAges(7),
        Control::LeaseAges(7, vec![(Slot(5), 3)]),
        Control::Stall(StallReport::new("n", "w")),
        Control::TxnCosts(Slot(5), vec![(crate::fair_scheduling::CallerId::User(1), 2)]),
        Control::AskClientSettings,
        Control::ClientSettings {
            name: "n".into(),
            limits: crate::limits::Limits { key_bytes: 1, value_bytes: 2, session_window: 3, sessions: 4 },
            session_ttl_ms: 5,
        },
        Control::Placement(edits.clone()),
        Control::AskHealth,
        Control::Health(Box::new(crate::HealthReport {
            symptoms: vec![
                Symptom::SlowDisk { sync_ms: 1 },
                Symptom::SlowProcess { lag_ms: 2 },
                Symptom::SlowPeer { peer: p2.into(), round_trip_ms: 3, usual_ms: 4 },
                Symptom::Unreachable(p2.into()),
            ],
            sync_us: Some(5),
            placement: crate::Placement::default().with(&edits),
            edits,
            are_edits_durable: true,
            troubles: vec![crate::TroubleKind::NoSpace.because("r")],
            claimed_by: Some(ClusterId(7)),
            disk_delay_ms: 8,
            memory: Some(crate::MemoryReport {
                used_bytes: 1,
                limit_bytes: 2,
                is_moving: true,
                warning: Some("w".into()),
            }),
            warnings: vec!["w".into()],
            files: Some(crate::FileReport {
                is_unusable: true,
                unlisted: vec![p2.into()],
                peer_certificate: Some("p".into()),
                gateway_certificate: Some("g".into()),
            }),
            disk: Some(crate::DiskReport { total_bytes: 9, is_exhausted: true }),
            scrub: Some(crate::scrub::ScrubReport {
                running: Some(crate::scrub::ScrubProgress { done_bytes: 1, total_bytes: 2 }),
                last: Some(crate::scrub::ScrubResult {
                    ended_s: 3,
                    files: 4,
                    bytes: 5,
                    corrupt: vec!["c".into()],
                    unchecked: vec!["u".into()],
                }),
                found_total: 6,
                unrepaired: vec!["r".into()],
            }),
            expired_leases: Some(7),
            domain: crate::FailureDomain { process: Some(1), host: Some(2) },
        })),
        Control::Relay(
            p2,
            HandoverNote::Candidate(Fitness { priority: 1, peers: 2, usual_ms: 3, delay_ms: 4 }),
        ),
        Control::Relay(p2, HandoverNote::TakeOver { ballot: Ballot::NONE, delay_ms: 1 }),
        Control::MoveLeader(Some(p2)),
        Control::LeaderMoved(crate::MoveReply::Moved(p2)),
        Control::Receiving,
        Control::Delayed,
        Control::Follow { wants_stream: true, awaited: Slot(5) },
        Control::HearsLeader,
        Control::AskSlotTime(Slot(5)),
        Control::SlotTime(Some(7)),
        Control::AskVotes(Slot(5)),
        Control::AskFreshness,
        Control::Freshness(crate::Freshness { applied: Slot(5), time_us: 7, ..Default::default() }),
        Control::SerializableReads,
        Control::Receipt(crate::Receipt {
            session: SessionId { slot: Slot(5), position: 1 },
            sequence: 2,
            revision: Revision(3),
            was_compacted: true,
            ttls_ms: vec![Some(4), None],
        }),
        Control::Compacted(Revision(3)),
        Control::AskKeylessState,
        Control::KeylessState(Bytes::from_static(b"k"), true),
        Control::AskControlTrace,
        Control::ControlTrace(vec![crate::ControlEvent {
            peer: p2.into(),
            is_sent: true,
            summary: "s".into(),
            count: 2,
            first_ago_us: 4,
            last_ago_us: 3,
        }]),
        Control::Relay(p2, HandoverNote::Fallback(crate::Handicap::LearnerBehind, Fitness::default())),
        Control::Relay(p2, HandoverNote::Bandwidth(5)),
        Control::Handicap(crate::Handicap::NoLearner),
        Control::Settle(Slot(5)),
        Control::LinkProbe(7, Bytes::from_static(b"k")),
        Control::LinkProbed(7, 1),
        Control::Members(Box::new(Members { cluster: Some(ClusterId(7)), rosters: Default::default() })),
        Control::AlsoAt(p2.into(), "h:1".into()),
        Control::AskReadSlot(7, 1),
        Control::ReadSlot(7, Slot(5), None),
        Control::SyncTime(7),
        Control::DiskDelay(7),
        Control::Backfill(crate::BackfillNote::Ask((Slot(5), 1))),
        Control::Backfill(crate::BackfillNote::Pages((Slot(5), 1), vec![Bytes::from_static(b"k")])),
        Control::Backfill(crate::BackfillNote::TryPeer),
        Control::Defragment(Slot(5)),
        Control::Defragmentation(crate::Defragmentation::NoRoom),
        Control::WritesStalled(Ballot::NONE, Slot(5)),
        Control::Scrub,
        Control::AskTruncation(Slot(5)),
        Control::OldValues(crate::selection::OldValues::Omitted),
        Control::Select(7, crate::selection::Selection::ALL.into()),
        Control::Queued(vec![7]),
        Control::SlowWrite(Box::new(crate::request_log::SlowWrite {
            kind: crate::request_log::WriteKind::Delete,
            keys: None,
            duration_ms: 7,
        })),
    ]
}

/// Decodes a body to a message for the same role as `like`.
fn decoded(body: Bytes, like: &Message, from: Release) -> Option<Message> {
    match like {
        Message::Acceptor(_) => decode_message(body, from).unwrap().map(Message::Acceptor),
        Message::Proposer(_) => decode_message(body, from).unwrap().map(Message::Proposer),
        Message::Learner(_) => decode_message(body, from).unwrap().map(Message::Learner),
        Message::Client(_) => decode_message(body, from).unwrap().map(Message::Client),
    }
}

#[test]
fn every_message_and_command_has_its_golden_bytes_and_comes_back() {
    let messages = messages();
    let kinds: std::collections::BTreeSet<_> = messages.iter().map(kind).collect();
    assert_eq!(kinds.len(), KINDS, "no example of some");
    let mut text = format!("{ABOUT}version {}\n", SUPPORTED_VERSIONS.newest);
    for message in &messages {
        let body = body(message);
        writeln!(text, "{} {}", kind(message), hex(&body)).unwrap();
        assert_eq!(decoded(body, message, Release::Same).as_ref(), Some(message));
    }
    commands(&mut |command| {
        let mut out = Vec::new();
        encode_command(command, &mut out);
        writeln!(text, "command {}", hex(&out)).unwrap();
        assert_eq!(decode_command::<Command<'_>>(&out).unwrap(), *command);
    });
    for control in controls() {
        let mut out = Vec::new();
        encode_control(&control, &mut out);
        writeln!(text, "control {}", hex(&out[4..])).unwrap();
        assert_eq!(decode_control(&out[4..], Release::Same).unwrap().unwrap(), control);
        assert!(decode_trace(&out[4..], Release::Neighbour).unwrap().is_err(), "older releases skip it");
    }
    let golden = *FILES.last().unwrap();
    let differs = text.lines().zip(golden.lines()).find(|(is, was)| is != was);
    assert!(text == golden, "first difference (is, was): {differs:?}; all of it is:\n{text}");
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn messages_and_commands_of_every_supported_version_are_understood() {
    assert_eq!(
        FILES.len() as u32,
        SUPPORTED_VERSIONS.newest - SUPPORTED_VERSIONS.oldest + 1,
        "a file for each version"
    );
    let messages = messages();
    for (version, file) in (SUPPORTED_VERSIONS.oldest..).zip(FILES) {
        let mut lines = file.lines().filter(|line| !line.starts_with('#'));
        assert_eq!(lines.next(), Some(format!("version {version}").as_str()));
        for line in lines {
            let (name, bytes) = line.split_once(' ').unwrap();
            let bytes = unhex(bytes);
            if name == "command" {
                assert!(decode_command::<Command<'_>>(&bytes).is_ok(), "{version}: {line}");
                continue;
            }
            if name == "control" {
                assert!(
                    matches!(decode_control(&bytes, Release::Neighbour), Some(Ok(_))),
                    "{version}: {line}"
                );
                continue;
            }
            let like = messages.iter().find(|message| kind(message) == name).unwrap();
            assert!(decoded(bytes.into(), like, Release::Neighbour).is_some(), "{version}: {line}");
        }
    }
}

/// The same message with another head.
fn with_head(message: &Message, change: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let body = body(message);
    let (head, tail_start) = head_of(&body).unwrap();
    let (mut head, tail) = (head.to_vec(), &body[tail_start..]);
    change(&mut head);
    [&(head.len() as u32).to_le_bytes(), &head[..], tail].concat().into()
}

#[test]
fn neighbours_may_leave_out_fields_and_add_some() {
    for message in &messages() {
        let newer = with_head(message, |head| head.extend([7; 8]));
        assert_eq!(decoded(newer, message, Release::Neighbour).as_ref(), Some(message));
        let older = with_head(message, |head| {
            let last = head.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
            head.truncate(last);
        });
        assert_eq!(decoded(older, message, Release::Neighbour).as_ref(), Some(message));
        let unknown = with_head(message, |head| head[..4].fill(0xff));
        assert_eq!(decoded(unknown, message, Release::Neighbour), None);
    }
}

#[test]
fn messages_of_the_next_release_are_understood() {
    let message = Message::Acceptor(ToAcceptor::Prepare { ballot: ballot(), after: Slot(2) });
    let mut frames = vec![9; 5];
    encode_frame(&message, &mut frames, &mut |_| {});
    as_next_release(&mut frames, 5);
    let mut rest = Bytes::from(frames).slice(5..);
    for expected in [None, Some(&message)] {
        let length = rest.get_u32_le() as usize;
        assert_eq!(decoded(rest.split_to(length), &message, Release::Neighbour).as_ref(), expected);
    }
    assert!(rest.is_empty());
}
