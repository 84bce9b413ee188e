//! Switches on one planted bug after the other, and runs the tests that must catch it.
//!
//! A test catches a bug only if it panics with the expected words. A test that hangs, or fails for
//! another reason, has missed the bug.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::bugs::{Bugs, Catcher};
use crate::queue::Job;
use crate::trial::{self, Priority, Program};

/// Enough for the slowest catcher on a slow machine, beside other tests.
const TIMEOUT: Duration = Duration::from_secs(20 * 60);
/// How many seeds the simulator tries if the remembered one misses its bug.
const MAX_SEARCHED_SEEDS: u64 = 50;
/// The line with which bolero begins its report of a panic.
const FUZZER_REPORT: &str = "= Test Failure =";

/// The program and whole name of tests, by `FOLDER NAME`.
type Tests<'a> = BTreeMap<String, Vec<(&'a Program, String)>>;

/// One job for each catcher of these bugs. It fails if the catcher misses its bug.
pub(crate) fn jobs<'a>(bugs: &'a Bugs, programs: &'a [Program]) -> Result<Vec<Job<'a>>> {
    let tests = Arc::new(list(programs)?);
    let mut jobs = Vec::new();
    for (name, bug) in bugs {
        for (number, catcher) in (1..).zip(&bug.caught) {
            let tests = Arc::clone(&tests);
            let run = move || match one(name, catcher, &tests) {
                Ok(said) => Ok(format!("caught: {said:.120}")),
                Err(why) => bail!("MISSED: {}\n    {catcher:?}: {why}", bug.what),
            };
            jobs.push(Job { name: format!("catcher {number} of {name}"), run: Box::new(run) });
        }
    }
    Ok(jobs)
}

fn list(programs: &[Program]) -> Result<Tests<'_>> {
    let mut tests = Tests::new();
    for program in programs.iter().filter(|program| program.is_test) {
        let folder = program.folder.file_name().unwrap_or_default().display();
        for whole in program.tests(&[])? {
            let name = whole.rsplit("::").next().unwrap_or(&whole);
            tests.entry(format!("{folder} {name}")).or_default().push((program, whole));
        }
    }
    Ok(tests)
}

/// The line in which the catcher reports the bug.
fn one(bug: &str, catcher: &Catcher, tests: &Tests) -> Result<String> {
    let (test, words, variables) = match catcher {
        Catcher::Test { test, says } => (test.as_str(), says.as_str(), Vec::new()),
        Catcher::Model { world } => {
            ("model no_state_breaks_a_rule", "breaks a rule", vec![("SYNOD_SEARCH_WORLD", world.clone())])
        }
        Catcher::Simulator { seeds, first } => {
            let first = ("SYNOD_SEARCH_FIRST", first.unwrap_or(1).to_string());
            (
                "simulator no_seed_breaks_a_promise",
                "breaks a promise",
                vec![("SYNOD_SEARCH_SEEDS", MAX_SEARCHED_SEEDS.min(*seeds).to_string()), first],
            )
        }
    };
    let Some([(program, whole)]) = tests.get(test).map(Vec::as_slice) else {
        bail!("`{test}` must name exactly one test");
    };
    let mut command = program.command(Some(bug), Priority::Normal);
    command.args([whole, "--exact", "--include-ignored", "--nocapture"]).envs(variables);
    let (passed, errors) = trial::run(&mut command, TIMEOUT)?.context("the test doesn't end")?;
    if let Catcher::Simulator { seeds, .. } = catcher {
        ensure!(
            !passed,
            "neither the remembered seed nor the first {MAX_SEARCHED_SEEDS} seeds find this bug. To record \
             a new seed, run: cargo run -p synod-mutants -- --bugs {bug} --simulate {seeds} --hints"
        );
    }
    ensure!(!passed, "the test passes");

    // The first line of a report names its thread and place. The message follows.
    let said = final_report(&errors, whole).lines().skip(1).find(|line| line.contains(words));
    said.map(String::from).with_context(|| format!("the test fails for another reason: {errors:.1000}"))
}

/// The report of the panic that ended a test.
fn final_report<'a>(errors: &'a str, test: &str) -> &'a str {
    // bolero catches the test's panic, prints it, and then panics with a message of its own.
    let report = errors.rsplit_once(FUZZER_REPORT);
    let report = report.or_else(|| errors.rsplit_once(&format!("\nthread '{test}'")));
    report.or_else(|| errors.rsplit_once("\nthread '")).unwrap_or_default().1
}
