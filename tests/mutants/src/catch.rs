//! Switches on one planted bug after the other, and runs the tests that must catch it.
//!
//! A test catches a bug only if it panics with the expected words. A test that hangs, or fails for
//! another reason, has missed the bug.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::bugs::{Bugs, Catcher};
use crate::trial::{self, Program};

/// Enough for thousands of seeds on a slow machine, beside other tests.
const TIMEOUT: Duration = Duration::from_secs(60 * 60);

/// The program and whole name of tests, by `FOLDER NAME`.
type Tests<'a> = BTreeMap<String, Vec<(&'a Program, String)>>;

/// Runs each catcher of these bugs. Returns a complaint for each one that misses its bug.
pub(crate) fn missed(bugs: &Bugs, programs: &[Program]) -> Result<Vec<String>> {
    let tests = list(programs)?;
    let duties: Vec<_> =
        bugs.iter().flat_map(|(name, bug)| bug.caught.iter().map(move |catcher| (name, catcher))).collect();
    trial::side_by_side(trial::cores(), &duties, |(name, catcher)| {
        let began = Instant::now();
        match one(name, catcher, &tests) {
            Ok(said) => println!("{name}: caught in {:.1} s: {said:.120}", began.elapsed().as_secs_f64()),
            Err(why) => {
                println!("{name}: MISSED");
                return Ok(Some(format!("{name}: {}\n    {catcher:?}: {why}", bugs[*name].what)));
            }
        }
        Ok(None)
    })
}

fn list(programs: &[Program]) -> Result<Tests<'_>> {
    let mut tests = Tests::new();
    for program in programs.iter().filter(|program| program.is_test) {
        let folder = program.folder.file_name().unwrap_or_default().display();
        for whole in program.tests()? {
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
                vec![("SYNOD_SEARCH_SEEDS", seeds.to_string()), first],
            )
        }
    };
    let Some([(program, whole)]) = tests.get(test).map(Vec::as_slice) else {
        bail!("`{test}` must name exactly one test");
    };
    let mut command = program.command(Some(bug));
    command.args([whole, "--exact", "--include-ignored", "--nocapture"]).envs(variables);
    let (passed, errors) = trial::run(&mut command, TIMEOUT)?.context("the test doesn't end")?;
    ensure!(!passed, "the test passes");
    // The test's own last panic ends it. Its first line names thread and place; its text follows.
    let own = errors.rsplit_once(&format!("\nthread '{whole}'"));
    let (_, panic) = own.or_else(|| errors.rsplit_once("\nthread '")).unwrap_or_default();
    let said = panic.lines().skip(1).find(|line| line.contains(words));
    said.map(String::from).with_context(|| format!("the test fails for another reason: {errors:.1000}"))
}
