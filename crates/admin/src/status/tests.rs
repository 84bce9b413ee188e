//! What `synod status` concludes from the answers of processes, and how it says so.

use synod_protocol::message::LearnerStatus;
use synod_protocol::message::{AcceptorStatus, ProposerStatus};
use synod_protocol::{AcceptorId, Ballot, DiskId, LearnerId, ProposerId, Slot};

use super::*;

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
        next_roster: None,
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
    assert_eq!(
        unformed.acceptors.verdict(),
        "not formed: 5 of 5 acceptors wait for `synod admin form` or `synod restore`"
    );
    let strangers = assessed(vec![open(7), open(7), open(8), Formation::Empty]);
    assert_eq!(
        strangers.acceptors.verdict(),
        "no quorum: 3 of 5 acceptors needed, 2 up; a4 hasn't joined the cluster, so it doesn't vote: check its --data-dir and mount, or if too many disks are lost, recover the data into a new cluster with `synod admin recover`"
    );
}

/// The status of a cluster in which the first processes of each role answer. The acceptors have
/// discarded the slots below 10, and the learners have applied `applied`.
fn shown(acceptors: u16, proposers: u16, applied: &[u64]) -> String {
    let Status::Acceptor(mut truncated) = acceptor(open(7)) else { unreachable!() };
    truncated.floor = Slot(10);

    let mut answers = BTreeMap::<NodeId, _>::new();
    answers
        .extend((1..=acceptors).map(|id| (AcceptorId(id).into(), Ok(Status::Acceptor(truncated.clone())))));
    answers.extend((1..=proposers).map(|id| (ProposerId(id).into(), Ok(leading(5, id)))));
    for (id, slot) in (1..).map(LearnerId).zip(applied) {
        answers.insert(id.into(), Ok(Status::Learner(learner(*slot))));
    }
    let facts = Facts::new(Cluster::example((5, 1, 3), ""), answers, BTreeMap::new());

    let poll = Poll { facts, health: BTreeMap::new(), silent: Vec::new(), certificates: BTreeMap::new() };
    let (status, diagnosis, assessment) = poll.conclude();
    struct Shown(ClusterStatus, Diagnosis, Assessment);
    impl std::fmt::Display for Shown {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            self.0.write_with(f, &self.2, &self.1, &"")
        }
    }
    Shown(status, diagnosis, assessment).to_string()
}

#[test]
fn a_role_with_processes_to_spare_says_why_none_may_fail() {
    for (text, expected) in [
        (
            shown(5, 1, &[0, 0, 0]),
            "acceptors  no more acceptor may fail: 5 are up, but the cluster already lacks a healthy learner",
        ),
        (
            shown(2, 1, &[12, 12, 12]),
            "learners   no more learner may fail: 3 are up, but the cluster already lacks a quorum of acceptors",
        ),
        (
            shown(5, 0, &[12, 12, 12]),
            "learners   no more learner may fail: 3 are up, but the cluster already lacks a healthy proposer",
        ),
        (shown(3, 1, &[12, 12, 12]), "acceptors  no more acceptor may fail: 3 of 5 acceptors needed, 3 up"),
    ] {
        assert!(text.lines().any(|line| line == expected), "{text}");
        assert!(expected.len() <= 100, "{expected}");
    }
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
    let troubles = vec![TroubleKind::NotReady.because("it isn't open: `synod status` says what to do")];
    let warnings = vec!["it failed\nhint: mount the disk".into()];
    let mut report = HealthReport::default();
    report.troubles = troubles;
    report.warnings = warnings;

    embed_texts(&mut report, RoleProblem::of(&acceptor(Formation::Empty)));
    assert_eq!(report.troubles, [RoleProblem::NotOpen.into()]);
    assert_eq!(report.warnings, ["it failed; mount the disk"]);
}
