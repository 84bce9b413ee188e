//! How many more processes may fail: in tables, and checked by letting every set of that size fail.

use synod_protocol::message::LearnerStatus;
use synod_protocol::{Cluster, DiskId, LearnerId, ProposerId, QuorumSystem};

use super::*;
use crate::status::tests::{acceptor, leading, learner, open};
use crate::status::{ClusterStatus, assess};

fn quorums(count: u16, phase1: usize, phase2: usize) -> QuorumSystem {
    QuorumSystem::flexible((1..=count).map(AcceptorId), phase1, phase2).unwrap()
}

/// One letter for each acceptor: `.` has everything, `f` full disk, `b` behind, `B` behind with a
/// full disk, `-` down, `w` not open, `p` prepared.
fn assessed(quorums: &QuorumSystem, acceptors: &str, has_leader: bool) -> AcceptorTolerance {
    const CHOSEN: u64 = 100_000;
    let mut cluster = Cluster::example((quorums.count() as u16, 1, 1), "");
    cluster.quorums = quorums.clone();

    let mut answers = Vec::new();
    for (id, state) in (1..).map(AcceptorId).zip(acceptors.chars()).filter(|(_, state)| *state != '-') {
        let formation = match state {
            'w' => Formation::Empty,
            'p' => Formation::Prepared { formation: 1, disk: DiskId(2) },
            _ => open(7),
        };
        let Status::Acceptor(mut status) = acceptor(formation) else { unreachable!() };
        status.held = Slot(CHOSEN - if "bB".contains(state) { 12_031 } else { 0 });
        status.full = "fB".contains(state);
        answers.push((NodeId::from(id), Status::Acceptor(status)));
    }
    if has_leader {
        let Status::Proposer(mut leader) = leading(5, 1) else { unreachable!() };
        leader.chosen = Slot(CHOSEN);
        answers.push((ProposerId(1).into(), Status::Proposer(leader)));
        answers.push((LearnerId(1).into(), Status::Learner(learner(CHOSEN))));
    }
    assess_all(&cluster, answers).acceptors
}

fn assess_all(cluster: &Cluster, answers: Vec<(NodeId, Status)>) -> ClusterStatus {
    assess(cluster, answers.into_iter().map(|(node, status)| (node, String::new(), Ok(status))).collect())
}

#[test]
fn how_many_more_acceptors_may_fail() {
    // Number of acceptors with both quorum sizes, and the acceptors' states. Then whether commands
    // can be chosen, whether a leader can be elected, and how many more acceptors may fail.
    for (sizes, acceptors, expected) in [
        ((5, 3, 3), ".....", (true, true, 2)),
        ((5, 3, 3), "....-", (true, true, 1)),
        ((5, 3, 3), "...--", (true, true, 0)),
        ((5, 3, 3), "..---", (false, false, 0)),
        ((5, 3, 3), "...b.", (true, true, 1)),
        ((5, 3, 3), "...bb", (true, true, 0)),
        ((5, 3, 3), "..bbb", (true, true, 0)),
        ((5, 3, 3), "....f", (true, true, 1)),
        ((5, 3, 3), "...ff", (true, true, 0)),
        ((5, 3, 3), "..fff", (false, true, 0)),
        ((5, 3, 3), "....B", (true, true, 1)),
        ((5, 3, 3), "...bf", (true, true, 0)),
        ((5, 3, 3), "....w", (true, true, 1)),
        ((3, 2, 2), "...", (true, true, 1)),
        ((1, 1, 1), ".", (true, true, 0)),
        ((4, 3, 3), "....", (true, true, 1)),
        // A new leader needs more than the present one.
        ((5, 4, 2), ".....", (true, true, 1)),
        ((5, 4, 2), "....-", (true, true, 0)),
        ((5, 4, 2), "...--", (true, false, 0)),
        ((5, 4, 2), ".----", (false, false, 0)),
        // Commands need more than a new leader: full disks count against them alone.
        ((5, 2, 4), ".....", (true, true, 1)),
        ((5, 2, 4), "...--", (false, true, 0)),
        ((5, 2, 4), "....f", (true, true, 0)),
        ((6, 4, 3), "....ff", (true, true, 1)),
        ((6, 4, 3), "...fff", (true, true, 0)),
    ] {
        let (count, phase1, phase2) = sizes;
        let found = assessed(&quorums(count, phase1, phase2), acceptors, true);
        let found = (found.quorum, found.electable, found.more_failures);
        assert_eq!(found, expected, "{sizes:?} {acceptors}");
    }
}

#[test]
fn without_a_leader_commands_need_a_quorum_that_can_elect_one() {
    let flexible = quorums(5, 4, 2);
    assert!(assessed(&flexible, "...--", true).quorum);
    assert!(!assessed(&flexible, "...--", false).quorum);
}

/// Lets every set of acceptors fail that is no larger than the verdict allows.
#[test]
fn any_acceptors_may_fail_if_they_are_no_more_than_the_verdict_says() {
    for (count, phase1, phase2) in [(3, 2, 2), (4, 3, 2), (5, 3, 3), (5, 4, 2), (5, 2, 4)] {
        let quorums = quorums(count, phase1, phase2);
        for code in 0..4_u32.pow(count.into()) {
            let state = |at: u16| [".", "f", "b", "-"][(code >> (2 * at) & 3) as usize];
            let states: String = (0..count).map(state).collect();
            let verdict = assessed(&quorums, &states, false);
            if !verdict.quorum {
                continue;
            }
            // Without a leader, the lag is measured against the acceptor that has the most.
            if !states.contains(['.', 'f']) {
                continue;
            }
            for failing in 0..1_u32 << count {
                let gone = |at: usize| failing >> at & 1 == 1;
                if failing.count_ones() as usize > verdict.more_failures {
                    continue;
                }
                let left: String =
                    states.char_indices().map(|(at, state)| if gone(at) { '-' } else { state }).collect();
                assert!(assessed(&quorums, &left, false).quorum, "{states}, then {left}");
                let caught_up = left.chars().filter(|state| ".f".contains(*state)).count();
                let nothing_failed = failing == 0;
                assert!(
                    nothing_failed || caught_up >= phase1,
                    "{states}, then {left}: too few hold everything"
                );
            }
        }
    }
}

#[test]
fn the_verdict_says_why() {
    let five = quorums(5, 3, 3);
    for (acceptors, expected) in [
        (".....", "2 more acceptors may fail (3 of 5 needed, 5 up)"),
        (
            "...b.",
            "1 more acceptor may fail: a4 is still catching up, 12,031 slots to go (3 of 5 needed, 5 up)",
        ),
        ("....f", "1 more acceptor may fail: a5 has a full disk (3 of 5 needed, 5 up)"),
        (
            "-w...",
            "no more acceptor may fail: a2 hasn't joined the cluster, so it doesn't vote: check its --data-dir and mount, or if its disk is lost, run `synod admin change --replace a2`; 3 of 5 acceptors needed, 3 up",
        ),
        (
            "..fff",
            "nothing new can be chosen: a3 has a full disk; a4 has a full disk; a5 has a full disk (3 of 5 with free space needed, 5 up)",
        ),
        ("..---", "no quorum: 3 of 5 acceptors needed, 2 up"),
        (
            "..w--",
            "no quorum: 3 of 5 acceptors needed, 2 up; a3 hasn't joined the cluster, so it doesn't vote: check its --data-dir and mount, or if too many disks are lost, recover the data into a new cluster with `synod admin recover`",
        ),
        (
            "..p--",
            "no quorum: 3 of 5 acceptors needed, 2 up; a3 hasn't joined the cluster, so it doesn't vote: run `synod admin form` to finish forming the cluster",
        ),
        ("wwwww", "not formed: 5 of 5 acceptors wait for `synod admin form` or `synod restore`"),
    ] {
        assert_eq!(assessed(&five, acceptors, false).verdict(), expected);
    }
    let text = assessed(&quorums(5, 4, 2), "...--", true).verdict();
    assert_eq!(text, "no leader could be elected after this one: 4 of 5 acceptors needed, 3 up");
}

#[test]
fn s8_learners_count_if_they_hold_what_acceptors_dropped() {
    // Number of configured learners, synced slots of those that answer, the acceptors' floor. Then
    // how many more learners may fail, and the verdict.
    for (count, synced, floor, more, words) in [
        (3, &[99, 99, 120][..], 100, 2, "2 more learners may fail (1 of 3 needed, 3 up)"),
        (3, &[98, 99, 120], 100, 1, "1 more learner may fail (1 of 3 needed, 3 up)"),
        (
            3,
            &[0, 99, 98],
            100,
            0,
            "l2 must not fail: no other learner has the slots below 100, which the acceptors have discarded (1 of 3 needed, 3 up)",
        ),
        // Nothing was dropped: acceptors have everything.
        (3, &[0, 0, 0], 1, 2, "2 more learners may fail (1 of 3 needed, 3 up)"),
        (
            3,
            &[50],
            10,
            0,
            "no more learner may fail (1 of 3 needed, 1 up); the acceptors can't truncate their logs until 2 learners are up",
        ),
        (
            3,
            &[5, 6],
            10,
            0,
            "none that answers has the slots below 10, which the acceptors have discarded; check each learner's --data-dir, or start the other learners with their data directories (1 of 3 \
             needed, 2 up)",
        ),
        (3, &[], 10, 0, "none serves: 1 of 3 needed"),
        (1, &[9], 10, 0, "no more learner may fail (1 of 1 needed, 1 up)"),
    ] {
        let Status::Acceptor(mut truncated) = acceptor(open(7)) else { unreachable!() };
        truncated.floor = Slot(floor);
        let mut answers =
            vec![(AcceptorId(1).into(), Status::Acceptor(truncated)), (ProposerId(1).into(), leading(5, 1))];
        for (id, synced) in (1..).map(LearnerId).zip(synced) {
            answers.push((id.into(), Status::Learner(learner(*synced))));
        }
        let found = assess_all(&Cluster::example((1, 1, count), ""), answers).learners;
        assert_eq!((found.more_failures, found.verdict().as_str()), (more, words));
    }
    let suspect = Status::Learner(LearnerStatus { in_doubt: true, ..learner(99) });
    let found = assess_all(&Cluster::example((1, 1, 1), ""), vec![(LearnerId(1).into(), suspect)]).learners;
    assert_eq!(found.up, 0, "a learner that suspects divergence serves nobody");
}
