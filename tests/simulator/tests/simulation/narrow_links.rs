//! Large values cross narrow links once: in puts, gets, watches, both catch-ups and Phase 1.

use synod_protocol::tuning::Tuning;
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};
use synod_simulator::plan::Bandwidth;
use synod_simulator::{Fault, Happening, Plan, run};

/// A cluster with the usual settings on links of 2 Mbit/s, where each value takes half a second. An
/// acceptor, a learner and each proposer are down for a while.
fn narrow(seed: u64) -> Option<Plan> {
    let mut plan = Plan::draw(seed);
    let is_usual = plan.cluster.quorums.failures_survived() > 0
        && plan.cluster.learners.len() > 1
        && !plan.stores.checkpoints
        && plan.slow_disks().is_none();
    plan.ending.dead.clear();
    plan.ending.cut.clear();
    plan.lasting = None;
    plan.disks.small.clear();
    (plan.weather.lost, plan.weather.repeated, plan.weather.late, plan.weather.ordered) = (0, 0, 0, true);
    (plan.journal.segment_bytes, plan.journal.block_bytes, plan.journal.prepare_step_bytes) =
        (2 << 20, 4 << 10, 256 << 10);
    (plan.cluster.tuning, plan.caps, plan.has_users) = (Tuning::default(), None, false);
    (plan.cluster.limits.value_bytes, plan.cluster.limits.sessions) = (128 << 10, 1_000);
    plan.workload.value_bytes = plan.cluster.limits.value_bytes;
    plan.hosts.bandwidth = Some(Bandwidth::lasting(250_000));
    (plan.clients, plan.workload.at_once, plan.workload.think_us) = (1, 1, 200_000);
    (plan.workload.deadline_us, plan.faulty_us) = ((30_000_000, 30_000_000), 20_000_000);
    let crash =
        |node: NodeId, down_us| Fault::Crash { nodes: vec![node], power: false, down_us, interrupted: None };
    plan.faults = vec![
        (1_000_000, crash(AcceptorId(1).into(), 8_000_000)),
        (2_000_000, crash(LearnerId(1).into(), 8_000_000)),
    ];
    let proposers = plan.cluster.proposers.keys().map(|ProposerId(id)| {
        (12_000_000 + u64::from(*id) * 2_000_000, crash(ProposerId(*id).into(), 100_000))
    });
    plan.faults.extend(proposers.collect::<Vec<_>>());
    is_usual.then_some(plan)
}

#[test]
fn narrow_links_carry_at_most_a_fifth_more_than_the_values() {
    let (mut all, mut repeated) = (0, 0);
    for plan in (1..).filter_map(narrow).take(2) {
        let outcome = run(&plan, None);
        assert_eq!(outcome.violation, None, "seed {}", plan.seed);
        let [bytes, again] =
            [Happening::NarrowBytes, Happening::NarrowBytesRepeated].map(|it| outcome.coverage.count(it));
        println!("seed {}: {bytes} bytes, {again} of them repeated", plan.seed);
        (all, repeated) = (all + bytes, repeated + again);
    }
    assert!(all > 20 << 20 && repeated * 6 <= all, "{repeated} of {all} bytes were repeated");
}
