//! A leader doesn't repeat itself while nothing is lost, however far away the acceptors are.

use std::collections::HashMap;

use synod_protocol::tuning::Tuning;
use synod_simulator::{Plan, run};

/// A cluster with the usual settings and long round trips. Nothing fails.
fn far_and_calm(seed: u64) -> Option<Plan> {
    const LONG_US: u64 = 50_000;
    let mut plan = Plan::draw(seed);
    plan.faults.clear();
    plan.ending.dead.clear();
    plan.ending.cut.clear();
    plan.lasting = None;
    plan.disks.small.clear();
    (plan.weather.lost, plan.weather.repeated, plan.weather.late) = (0, 0, 0);
    // In a tiny journal, votes wait for free space.
    plan.journal.segment_bytes = plan.journal.segment_bytes.max(1 << 20);
    plan.cluster.tuning = Tuning::default();
    let acceptors = plan.cluster.quorums.count();
    (plan.hosts.longest_us(acceptors) >= LONG_US && plan.slow_disks().is_none()).then_some(plan)
}

/// The acceptor, slots and ballot of a request for votes, if this line of a story describes one.
fn request(line: &str) -> Option<(&str, std::ops::RangeInclusive<u64>, &str)> {
    let (_, request) = line.split_once(" asks ")?;
    let (acceptor, rest) = request.split_once(" to accept proposal ")?;
    let (ballot, rest) = rest.split_once(" for slot")?;
    let (slots, _) = rest.trim_start_matches('s').trim_start().split_once(". ")?;
    let (first, last) = slots.split_once('-').unwrap_or((slots, slots));
    Some((acceptor, first.parse().unwrap()..=last.parse().unwrap(), ballot))
}

#[test]
fn fewer_than_one_slot_in_a_hundred_is_sent_twice_whatever_the_round_trip() {
    let (mut all, mut twice) = (0, 0);
    for plan in (1..).filter_map(far_and_calm).take(12) {
        let mut sent: HashMap<(String, u64, String), u64> = HashMap::new();
        let outcome = run(
            &plan,
            Some(&mut |line: String| {
                if let Some((acceptor, slots, ballot)) = request(&line) {
                    for slot in slots {
                        *sent.entry((acceptor.into(), slot, ballot.into())).or_default() += 1;
                    }
                }
            }),
        );
        assert_eq!(outcome.violation, None, "seed {}", plan.seed);
        let again = sent.values().filter(|times| **times > 1).count();
        println!("seed {}: {} requests, {again} of them repeated", plan.seed, sent.len());
        (all, twice) = (all + sent.len(), twice + again);
    }
    assert!(all > 1_000 && twice * 100 < all, "{twice} of {all} requests were repeated");
}
