//! What `synod status` concludes from the answers of processes, and how it says so.

use super::*;
use synod_protocol::message::{AcceptorStatus, ProposerStatus};
use synod_protocol::{AcceptorId, Ballot, DiskId, LearnerId, ProposerId, Slot};

fn cluster() -> Cluster {
    Cluster::example((5, 2, 1), "")
}

fn ballot(round: u64, proposer: u16) -> Ballot {
    Ballot { round, proposer: ProposerId(proposer), life: 3 }
}

pub(super) fn acceptor(formation: Formation) -> Status {
    Status::Acceptor(AcceptorStatus {
        formation,
        promised: ballot(5, 2),
        silent: false,
        floor: Slot(1),
        held: Slot(10),
        highest: Slot(12),
        full: false,
    })
}

pub(super) fn open(cluster: u128) -> Formation {
    Formation::Open { disk: DiskId(2), cluster: ClusterId(cluster) }
}

pub(super) fn leading(round: u64, proposer: u16) -> Status {
    Status::Proposer(ProposerStatus {
        phase: PhaseName::Leading,
        ballot: ballot(round, proposer),
        chosen: Slot(12),
        floor: Slot(1),
        in_flight: 1,
        queued_bytes: 0,
        retained_bytes: 0,
        learners: Vec::new(),
        held: Vec::new(),
        full: Vec::new(),
        heir: None,
    })
}

/// A learner that has applied and synced this slot.
pub(super) fn learner(slot: u64) -> LearnerStatus {
    LearnerStatus {
        applied: Slot(slot),
        known: Slot(slot),
        chain: 255,
        keys: 4,
        bytes: 400,
        sessions: 1,
        waiting_reads: 0,
        leader: ballot(5, 1),
        synced: Slot(slot),
        engine: "memory".into(),
        full: false,
        in_doubt: false,
        transfer: None,
        serving: None,
        total: None,
    }
}

/// All acceptors are up. Each lacks this many slots.
fn lacking(slots: &[u64]) -> ClusterStatus {
    let cluster = cluster();
    let chosen = 1_000_000;
    let mut answers: BTreeMap<NodeId, Status> = BTreeMap::new();
    for (id, slots) in (1..).zip(slots) {
        let Status::Acceptor(mut status) = acceptor(open(7)) else { unreachable!() };
        status.held = Slot(chosen - slots);
        answers.insert(AcceptorId(id).into(), Status::Acceptor(status));
    }
    let Status::Proposer(mut leader) = leading(5, 2) else { unreachable!() };
    leader.chosen = Slot(chosen);
    answers.insert(ProposerId(2).into(), Status::Proposer(leader));
    let all = cluster.nodes().map(|(node, address)| {
        let answer = answers.get(&node).cloned().ok_or_else(|| "connection refused".to_string());
        (node, address.to_string(), answer)
    });
    assess(&cluster, all.collect())
}

#[test]
fn only_acceptors_that_hold_everything_count_for_what_may_fail() {
    for (slots, expected) in [
        (&[0, 0, 5, 1_024, 0][..], "2 more acceptors may fail (3 of 5 needed, 5 up)"),
        (
            &[0, 0, 0, 12_031, 0],
            "1 more acceptor may fail: a4 is still catching up, 12,031 slots to go (3 of 5 needed, 5 up)",
        ),
        (
            &[0, 0, 0, 1_025, 999_999],
            "no more acceptor may fail: a4 is still catching up, 1,025 slots to go; a5 is still catching up, 999,999 slots to go; 3 of 5 \
             acceptors needed, 5 up",
        ),
        (
            &[0, 0, 1_000_000, 0],
            "no more acceptor may fail: a3 is still catching up, 1,000,000 slots to go; 3 of 5 acceptors needed, 4 up",
        ),
        (&[0, 0], "no quorum: 3 of 5 acceptors needed, 2 up"),
    ] {
        assert_eq!(lacking(slots).acceptors.verdict(), expected);
    }
}

/// The first acceptors answer with these formations. The others don't answer.
fn assessed(formations: Vec<Formation>) -> ClusterStatus {
    let cluster = cluster();
    let learner = LearnerStatus { known: Slot(13), leader: ballot(5, 2), synced: Slot(9), ..learner(12) };
    let mut answers: BTreeMap<NodeId, Status> =
        (1..).zip(formations).map(|(id, formation)| (AcceptorId(id).into(), acceptor(formation))).collect();
    answers.insert(ProposerId(1).into(), leading(3, 1));
    answers.insert(ProposerId(2).into(), leading(5, 2));
    answers.insert(LearnerId(1).into(), Status::Learner(learner));
    let all = cluster.nodes().map(|(node, address)| {
        let answer = answers.get(&node).cloned().ok_or_else(|| "connection refused".to_string());
        (node, address.to_string(), answer)
    });
    assess(&cluster, all.collect())
}

#[test]
fn the_verdict_reports_how_many_more_acceptors_may_fail() {
    for (up, expected, quorum) in [
        (5, "2 more acceptors may fail (3 of 5 needed, 5 up)", true),
        (4, "1 more acceptor may fail (3 of 5 needed, 4 up)", true),
        (3, "no more acceptor may fail: 3 of 5 acceptors needed, 3 up", true),
        (2, "no quorum: 3 of 5 acceptors needed, 2 up", false),
    ] {
        let status = assessed(vec![open(7); up]);
        assert_eq!((status.acceptors.verdict().as_str(), status.acceptors.quorum), (expected, quorum));
    }
    let unformed = assessed(vec![Formation::Empty; 5]);
    assert_eq!(unformed.acceptors.verdict(), "not formed: 5 of 5 acceptors wait for `synod admin form`");
    let strangers = assessed(vec![open(7), open(7), open(8), Formation::Empty]);
    assert_eq!(
        strangers.acceptors.verdict(),
        "no quorum: 3 of 5 acceptors needed, 2 up; a4 hasn't joined the cluster, so it doesn't vote: check its --data-dir and mount, or if too many disks are lost, recover the data into a new cluster with `synod admin recover`"
    );
}

#[test]
fn the_leader_is_the_one_with_the_highest_ballot() {
    let leader = assessed(vec![open(7); 5]).leader.unwrap();
    assert_eq!((leader.proposer.as_str(), leader.ballot.as_str(), leader.chosen), ("p2", "5.p2", 12));
}

#[test]
fn the_table_is_narrow_and_shows_why_a_process_is_not_up() {
    let text = assessed(vec![open(7); 3]).to_string();
    assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    let row = |id: &str| text.lines().find(|line| line.starts_with(id)).unwrap().to_string();
    assert!(row("a4").contains("no") && row("a4").ends_with("connection refused"));
    assert!(row("a1").contains("open") && row("a1").contains("5.p2") && row("a1").ends_with("floor 1"));
    assert!(row("a1").contains("held 10") && row("a1").contains("lacks 2 "));
    assert!(row("p2").contains("leading") && row("l1").contains("applied 12"));
    assert!(row("l1").contains("synced 9") && row("l1").contains("memory"));
    let columns: std::collections::BTreeSet<_> =
        text.lines().skip(6).map(|line| line.find("127.").or(line.find("ADDRESS")).unwrap()).collect();
    assert_eq!(columns.len(), 1, "{text}");
}

#[test]
fn json_reports_the_same() {
    let json = serde_json::to_value(assessed(vec![open(7); 3])).unwrap();
    assert_eq!(json["leader"]["ballot"], "5.p2");
    assert_eq!(json["acceptors"]["more_failures"], 0);
    assert_eq!(json["processes"][0]["state"]["formation"], "open");
    assert_eq!(json["processes"][3]["trouble"], "connection refused");
    assert_eq!(json["processes"][7]["state"]["keys"], 4);
}

#[test]
fn a_message_from_elsewhere_becomes_one_line_that_does_not_advise_the_status() {
    for (message, expected) in [
        ("it isn't open: `synod status` says what to do", "it isn't open"),
        ("a: b\nhint: run `synod status` to see why", "a: b"),
        ("it failed\nhint: mount the disk", "it failed; mount the disk"),
    ] {
        assert_eq!(embedded(message), expected);
    }
}
