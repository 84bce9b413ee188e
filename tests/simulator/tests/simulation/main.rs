//! Whole clusters in virtual time: over many seeds every invariant holds.
//!
//! `SYNOD_SIMULATION_SEEDS` sets how many seeds run, `SYNOD_SIMULATION_FROM` the first one.
//! `synod-sim --seed N --story` repeats a failing seed, prints its story, and reduces it.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod narrow_links;
mod search;
mod sent_once;
mod verdict;

use std::time::Duration;

use synod_simulator::batch::{hash_all, run_all};
use synod_simulator::{Plan, run};

/// Seeds that run by default; `scripts/check.sh` runs more.
const SEEDS: u64 = 100;
/// Seeds among which everything that can happen does.
const MANY_SEEDS: u64 = 1_000;
/// They run too, for a path that only about one seed in a thousand takes.
const RARE_SEEDS: std::ops::Range<u64> = 1_951..1_976;
/// Seeds that have found a bug which the seeds above miss.
const REGRESSION_SEEDS: [u64; 11] = [
    20_270_104_158,
    20_270_107_941,
    20_270_301_261,
    20_270_400_182,
    20_270_500_477,
    20_271_706_799,
    20_271_708_186,
    20_271_802_839,
    20_272_003_163,
    20_272_105_589,
    20_272_108_690,
];

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect(name))
}

#[test]
fn s1_to_s12_every_promise_is_kept_whatever_the_seed() {
    let from = number("SYNOD_SIMULATION_FROM").unwrap_or(1);
    let seeds = number("SYNOD_SIMULATION_SEEDS").unwrap_or(SEEDS);
    let summary = run_all(from..from + seeds, 2, |_, _| {});
    println!("{}", summary.coverage);
    let virtual_time = Duration::from_micros(summary.virtual_us);
    println!("{} runs from seed {from}, {} events, {virtual_time:.0?}", summary.runs, summary.events);
    for failure in &summary.failures {
        let violation = failure.violation.as_ref().unwrap();
        println!(
            "seed {}: {violation} (replay: scripts/simulate.sh --seed {} --story)",
            failure.seed, failure.seed
        );
    }
    assert_eq!(summary.failed, 0, "of {seeds} seeds from {from}");
    assert_eq!(summary.short, 0, "runs that were too short to show much");
    if seeds >= MANY_SEEDS {
        let rare = run_all(RARE_SEEDS, 2, |_, _| {});
        assert_eq!(rare.failed, 0, "of the seeds {RARE_SEEDS:?}");

        let mut missing = summary.coverage.unseen();
        missing.retain(|path| rare.coverage.unseen().contains(path));
        assert!(missing.is_empty(), "never seen in {seeds} seeds: {missing:?}");
    }
}

#[test]
fn seeds_that_have_found_a_bug_pass() {
    for seed in REGRESSION_SEEDS {
        assert_eq!(run(&Plan::draw(seed), None).violation, None, "seed {seed}");
    }
}

#[test]
fn a_seed_gives_the_same_run_to_the_last_message() {
    let trace = |seed| {
        let mut lines = Vec::new();
        let outcome = run(&Plan::draw(seed), Some(&mut |line| lines.push(line)));
        (outcome.trace_hash, outcome.events, lines)
    };
    for seed in [1, 2, 3] {
        let (first, again) = (trace(seed), trace(seed));
        assert!(first == again, "seed {seed}");
        assert_ne!(first.0, trace(seed + 1).0);
        assert!(first.2.len() as u64 > first.1 / 4, "the story is told");
    }
}

#[test]
fn the_digests_of_a_range_are_those_of_its_single_runs_in_order() {
    let mut digests = Vec::new();
    hash_all(1..4, 3, |outcome| digests.push((outcome.seed, outcome.trace_hash)));

    let single = |seed| (seed, run(&Plan::draw(seed), Some(&mut |_| {})).trace_hash);
    assert_eq!(digests, [1, 2, 3].map(single));
}
