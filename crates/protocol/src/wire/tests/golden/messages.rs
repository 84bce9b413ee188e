//! An example of every message.

use super::super::*;
use super::commands::{LEASE, outcomes, rights};
use crate::command::{Opened, Record, Refusal, Reply};
use crate::fair_scheduling::{CallerId, CallerUsage};
use crate::message::{WatchEvent, *};
use crate::rights::Actor;
use crate::txn::StepResult;
use crate::{DiskPosition, DiskPositions, LearnerId, QuorumSystem, Roster, Rosters, SlotRange};

fn disk() -> DiskPosition {
    DiskPosition { id: DiskId(8), position: 9 }
}

fn positions() -> DiskPositions {
    let mut positions = DiskPositions::default();
    positions.record(disk());
    positions
}

fn roster(number: u64) -> Roster {
    Roster {
        number,
        quorums: QuorumSystem::majority([AcceptorId(2)]).unwrap(),
        disks: [(AcceptorId(2), DiskId(8))].into(),
        addresses: [(AcceptorId(2).into(), "a:1".to_string()), (ProposerId(1).into(), "p:1".to_string())]
            .into(),
    }
}

fn rosters() -> Box<Rosters> {
    Box::new(Rosters { now: roster(3).into(), since: ballot(), next: Some((ballot(), roster(4).into())) })
}

pub(super) fn session() -> SessionId {
    SessionId { slot: Slot(3), position: 4 }
}

fn chunk() -> SnapshotChunk {
    let bytes = |text: &'static str| Bytes::from_static(text.as_bytes());
    let (cursor, next) = (bytes("c"), Some(bytes("d")));
    SnapshotChunk { slot: Slot(3), cursor, bytes: bytes("ab"), next, checksum: 5 }
}

fn fetched() -> Fetched {
    Fetched { first: Slot(3), values: vec![value("x"), value("yz")], held: Slot(4), floor: Slot(1) }
}

fn propose() -> Propose {
    Propose { tag: 4, commands: value("batch") }
}

pub(super) fn to_acceptors() -> Vec<ToAcceptor> {
    let form = |step| ToAcceptor::Form { request: 1, step };
    let cluster = ClusterId(0x22);
    vec![
        ToAcceptor::Prepare { ballot: ballot(), after: Slot(2) },
        accept(),
        ToAcceptor::Probe { probe: 1, known: rosters().version() },
        ToAcceptor::QuorumRead { round: 1, known: rosters().version() },
        ToAcceptor::Fetch(Fetch { first: Slot(1), last: Slot(2) }),
        ToAcceptor::Rosters(rosters()),
        ToAcceptor::Reached { ballot: ballot(), positions: positions() },
        form(FormStep::Query),
        form(FormStep::Prepare { formation: 6, disk: DiskId(8) }),
        form(FormStep::Open { formation: 6, first: roster(1).into() }),
        form(FormStep::Join { disk: DiskId(8), cluster, rosters: rosters() }),
        ToAcceptor::Status { request: 1 },
    ]
}

pub(super) fn to_proposers() -> Vec<ToProposer> {
    let subscribe = |pinned, wants| {
        let known = rosters().version();
        ToProposer::Subscribe(Subscribe {
            next: Slot(4),
            synced: Slot(2),
            pinned,
            wants,
            known,
            rules: crate::command::BatchVersion::V2,
            is_full: false,
            used: crate::command::BatchVersion::V2,
        })
    };
    let promise = Promise {
        ballot: ballot(),
        disk: disk(),
        positions: positions(),
        rosters: rosters(),
        floor: Slot(1),
        held: Slot(2),
        after: Slot(2),
        upto: Slot(9),
        complete: true,
        votes: vec![Vote { slot: Slot(3), ballot: ballot(), value: value("v") }],
    };
    let accepted = Accepted {
        ballot: ballot(),
        disk: disk(),
        slots: SlotRange::new(Slot(3), Slot(5)).into_iter().collect(),
        held: Slot(2),
        floor: Slot(1),
        room_bytes: 5,
        known: rosters().version(),
    };
    vec![
        ToProposer::Promise(promise),
        ToProposer::Nack { ballot: ballot(), promised: Ballot::NONE },
        ToProposer::Accepted(accepted),
        ToProposer::ProbeReply {
            probe: 1,
            promised: ballot(),
            silent: true,
            disk: DiskId(8),
            news: Some(rosters()),
        },
        ToProposer::Fetched(fetched()),
        ToProposer::Propose(propose()),
        subscribe(None, StreamMode::AtOnce),
        subscribe(Some(Slot(1)), StreamMode::Late),
        subscribe(None, StreamMode::Nothing),
        ToProposer::Took(vec![(CallerId::User(1), CallerUsage { read_bytes: 2, work_bytes: 3 })]),
        ToProposer::Settle { slot: Slot(1) },
        ToProposer::Change {
            request: 1,
            wish: Box::new(ReconfigRequest { next: roster(4), without: [AcceptorId(2)].into() }),
        },
        ToProposer::Status { request: 1 },
    ]
}

pub(super) fn to_learners() -> Vec<ToLearner> {
    let refused = |reason| ToLearner::Refused { tag: 4, reason };
    let chosen = Chosen {
        ballot: ballot(),
        prefix: Slot(4),
        first: Slot(4),
        values: vec![value("c")],
        withheld_bytes: 7,
        room_bytes: 6,
    };
    vec![
        ToLearner::Chosen(chosen),
        ToLearner::Fetched(fetched()),
        ToLearner::QuorumReadReply {
            round: 1,
            highest: Slot(9),
            disk: disk(),
            positions: positions(),
            news: None,
        },
        ToLearner::Rosters(rosters()),
        refused(ProposeRefusal::Busy { retry_ms: 20 }),
        refused(ProposeRefusal::NotLeader { leader: Some(ProposerId(2)) }),
        refused(ProposeRefusal::Malformed),
        ToLearner::Fetch(Fetch { first: Slot(1), last: Slot(2) }),
        ToLearner::SnapshotFetch(SnapshotFetch {
            slot: Some(Slot(3)),
            least: Slot(2),
            cursor: Bytes::from_static(b"c"),
        }),
        ToLearner::SnapshotChunk(chunk()),
        ToLearner::NoSnapshot(NoSnapshot { slot: Some(Slot(3)), applied: Slot(4) }),
        ToLearner::Chains(StateHashes { told: vec![(Slot(3), 5)], asked: vec![Slot(4)] }),
        ToLearner::Attach(Attach::Nonce(6)),
        ToLearner::Attach(Attach::Session { session: session(), pending: vec![5, 7] }),
        reads(),
        ToLearner::Forward(propose()),
        ToLearner::Status { request: 1 },
        ToLearner::Look(RangeQuery {
            id: 4,
            consistency: Consistency::Linearizable,
            revision: Some(Revision(2)),
            keys: KeyRange::one("k"),
            limit: 5,
            want: QueryKind::Keys,
        }),
        ToLearner::Watch(WatchRequest { id: 4, keys: KeyRange::all(), after: place(), at_once: true }),
        ToLearner::Unwatch { id: 4 },
        ToLearner::Recall(HistoryRequest::Page { from: (Slot(4), 2) }),
        ToLearner::Recall(HistoryRequest::Hold { archive: 7, slot: Slot(4) }),
        ToLearner::Recall(HistoryRequest::Key { key: "k".into(), after: Revision(2) }),
        ToLearner::ActsFor(Actor::User("u".into())),
        ToLearner::ActsFor(Actor::Login { user: "u".into(), since: Some(3) }),
        ToLearner::ActsFor(Actor::Nobody),
    ]
}

fn place() -> WatchCursor {
    WatchCursor { revision: Revision(2), more: 3 }
}

fn sights() -> Vec<QueryResult> {
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(2), version: 3 };
    let record = Record { stamp, value: Bytes::from_static(b"vw"), lease: Some(LEASE) };
    let found = vec![KeyValue { key: Bytes::from_static(b"k"), record: record.clone() }];
    let event = WatchEvent {
        revision: Revision(2),
        key: Bytes::from_static(b"k"),
        before: Some(record),
        after: None,
    };
    vec![
        QueryResult::Part(RangePage {
            revision: Revision(2),
            count: 1,
            found,
            next: Some(Bytes::from_static(b"l")),
        }),
        QueryResult::Changes { events: vec![event], upto: place() },
        QueryResult::Leases(vec![LeaseInfo { lease: LEASE, ttl_ms: 7, idle_ms: 3, keys: 2 }]),
        QueryResult::Elsewhere { oldest: Revision(2) },
        QueryResult::Future,
        QueryResult::Busy { retry_ms: 20 },
        QueryResult::Refused(Refusal::Denied),
        QueryResult::Rights(Box::new(rights())),
    ]
}

fn statuses() -> Vec<Status> {
    let open = Formation::Open { disk: DiskId(8), cluster: ClusterId(0x22) };
    let acceptor = AcceptorStatus {
        formation: open,
        promised: ballot(),
        silent: true,
        floor: Slot(1),
        held: Slot(2),
        highest: Slot(3),
        full: false,
    };
    let proposer = |phase| ProposerStatus {
        phase,
        ballot: ballot(),
        chosen: Slot(1),
        floor: Slot(2),
        in_flight: 3,
        queued_bytes: 4,
        retained_bytes: 5,
        learners: vec![LearnerId(1)],
        held: vec![(AcceptorId(1), Slot(6))],
        full: vec![AcceptorId(2)],
        next_roster: Some(4),
    };
    let learner = LearnerStatus {
        applied: Slot(1),
        known: Slot(2),
        chain: 3,
        keys: 4,
        bytes: 11,
        sessions: 5,
        waiting_reads: 6,
        leader: ballot(),
        synced: Slot(7),
        engine: "memory".into(),
        full: false,
        in_doubt: true,
        transfer: Some(SnapshotProgress { from: Some(LearnerId(1)), slot: Some(Slot(8)), bytes: 9 }),
        serving: Some(Slot(10)),
        total: Some(SizeQuota { most_bytes: 9, bytes: 7, is_counted: true }),
    };
    let phases = [PhaseName::Probing, PhaseName::Preparing, PhaseName::Leading];
    let proposers = phases.map(|phase| Status::Proposer(proposer(phase)));
    [Status::Acceptor(acceptor), Status::Learner(learner)].into_iter().chain(proposers).collect()
}

pub(super) fn to_clients() -> Vec<ToClient> {
    let refused = |reason| ToClient::Refused { tag: 4, reason };
    let attached = |session, state| ToClient::Attached { session, state };
    let formed = |formation, why: Option<&str>| ToClient::Formed {
        request: 1,
        formation,
        refused: why.map(Into::into),
    };
    let changed = |change| ToClient::Change { request: 1, change };
    let founding = LegacyFormation {
        disk: DiskId(8),
        cluster: ClusterId(0x22),
        formation: 6,
        disks: [(AcceptorId(2), DiskId(7))].into(),
        replaced: [(AcceptorId(2), (ballot(), DiskId(8)))].into(),
    };
    let progress = ReconfigProgress { silent: vec![AcceptorId(2)], slots: 3, learners: vec![LearnerId(1)] };
    let reply = |outcome| Reply { session: session(), sequence: 5, slot: Slot(9), outcome };
    let mut all = vec![
        ToClient::Opened(Opened { nonce: 6, session: Some(session()) }),
        attached(Some(session()), AttachState::Open),
        attached(None, AttachState::Behind),
        attached(None, AttachState::Ended),
        ToClient::Replies(outcomes().into_iter().map(reply).collect()),
        read_replies(),
        refused(ProposeRefusal::Busy { retry_ms: 20 }),
        ToClient::SnapshotChunk(chunk()),
        ToClient::NoSnapshot(NoSnapshot { slot: None, applied: Slot(4) }),
        ToClient::Recalled(HistoryReply::Page("page".into())),
        ToClient::Recalled(HistoryReply::Key { after: Revision(2), upto: Revision(3), events: Vec::new() }),
        ToClient::Recalled(HistoryReply::Refused(Refusal::Denied)),
        formed(Formation::Empty, Some("why")),
        formed(Formation::Prepared { formation: 6, disk: DiskId(8) }, None),
        formed(Formation::Earlier(founding.into()), None),
        changed(ReconfigReply::NotLeading { leader: Some(ProposerId(2)) }),
        changed(ReconfigReply::Other(rosters())),
        changed(ReconfigReply::UnderWay(progress)),
        changed(ReconfigReply::Done { untold: vec![AcceptorId(2)] }),
        changed(ReconfigReply::Refused { why: "why".into() }),
    ];
    let steps =
        vec![StepResult::Put, StepResult::Deleted(2), StepResult::Read(Vec::new()), StepResult::Txn(true)];
    all.push(ToClient::Done { session: session(), sequence: 5, revision: Revision(6), steps });
    let outcome = crate::command::Outcome::Txn { held: true, revision: Some(Revision(6)) };
    all.push(ToClient::Joining);
    all.push(ToClient::Counting(Reply { session: session(), sequence: 5, slot: Slot(7), outcome }));
    all.extend(sights().into_iter().map(|sight| ToClient::Seen(QueryReply { id: 4, slot: Slot(9), sight })));
    all.extend(statuses().into_iter().map(|status| ToClient::Status { request: 1, status }));
    all
}
