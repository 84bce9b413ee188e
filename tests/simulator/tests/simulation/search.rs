//! Tries one seed after the other, up to the first that violates an invariant.
//!
//! `SYNOD_SEARCH_SEEDS` sets how many at most, and `SYNOD_SEARCH_FIRST` with which to begin.
//! `synod-mutants` runs these tests on code with a bug.

use std::process::Command;

use synod_simulator::reduce::shrink;
use synod_simulator::{Plan, run};

fn plans() -> impl Iterator<Item = Plan> {
    // Without a bug, `s1_to_s12_every_promise_is_kept_whatever_the_seed` runs these seeds anyway.
    let default_seeds = if std::env::var_os("SYNOD_MUTANT").is_some() { 20 } else { 1 };
    let seeds = crate::number("SYNOD_SEARCH_SEEDS").unwrap_or(default_seeds);
    let first = crate::number("SYNOD_SEARCH_FIRST");
    first.into_iter().chain((1..=seeds).filter(move |seed| Some(*seed) != first)).map(Plan::draw)
}

#[test]
fn no_seed_breaks_a_promise() {
    for plan in plans() {
        let outcome = run(&plan, None);
        // By this line, `synod-mutants` sees whether a bug has changed the run.
        eprintln!("{outcome:?}");
        if let Some(violation) = outcome.violation {
            panic!("seed {} breaks a promise: {violation}", plan.seed);
        }
    }
}

#[test]
fn a_failure_is_made_smaller_and_stays_one() {
    let fails = |plan: Plan| run(&plan, None).violation.map(|found| (plan, found));
    let Some((plan, found)) = plans().find_map(fails) else { return };
    let (reduction, smaller) = shrink(&plan, &found);
    let reduced = reduction.of(&plan);
    let again = run(&reduced, None).violation;
    assert_eq!((smaller.rule, again.as_ref()), (found.rule, Some(&smaller)));
    assert!(reduced.faults.len() < plan.faults.len() / 2);
    let flags = format!("--seed {}{reduction}", plan.seed);
    let mut sound = Command::new(env!("CARGO_BIN_EXE_synod-sim"));
    let sound = sound.args(flags.split(' ')).env_remove("SYNOD_MUTANT").output().unwrap();
    assert!(sound.status.success(), "synod-sim {flags} fails without a planted bug: {smaller}");
    panic!("a smaller run fails too: synod-sim {flags}: {smaller}");
}
