//! Runs the workspace's tests in the copy, with no bug enabled.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::queue::{self, Job, Times};
use crate::trial::{self, Program};
use crate::workshop::Workshop;

/// The real limits are those of `scripts/bounded.sh`, which a user may lift.
const TIMEOUT: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The job that runs all doctests.
pub(crate) fn doctests<'a>(workshop: &'a Workshop, arguments: &'a [String]) -> Job<'a> {
    let doctests = move || {
        let mut cargo = workshop.cargo_test();
        cargo.args(["--quiet", "--workspace", "--doc", "--no-fail-fast", "--"]).args(arguments);
        let output = cargo.output()?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&[output.stdout, output.stderr].concat())
        );
        Ok("ok".into())
    };
    Job { name: "doctests".into(), run: Box::new(doctests) }
}

/// One job for each test that `arguments` select, except for the tests of real processes.
pub(crate) fn jobs<'a>(
    workshop: &'a Workshop,
    programs: &[&'a Program],
    arguments: &'a [String],
) -> Result<Vec<Job<'a>>> {
    let mut jobs = Vec::new();
    for &program in programs.iter().filter(|program| program.is_test && !program.starts_processes()) {
        for test in program.tests(arguments)? {
            let name = format!("test {} {test}", program.name);
            let run = move || run_one(workshop.test_command(program), &test, arguments);
            jobs.push(Job { name, run: Box::new(run) });
        }
    }
    Ok(jobs)
}

fn run_one(mut command: Command, test: &str, arguments: &[String]) -> Result<String> {
    let has = |flags: &[&str]| arguments.iter().any(|argument| flags.contains(&argument.as_str()));
    command.args([test, "--exact", "--show-output"]);
    if has(&["--ignored", "--include-ignored"]) {
        command.arg("--include-ignored");
    }

    let (passed, output) = trial::run(&mut command, TIMEOUT)?.context("the test doesn't end")?;
    ensure!(passed, "{output}");
    if output.contains("ok. 0 passed; 0 failed; 1 ignored") {
        return Ok("ignored".into());
    }
    // A test program also succeeds if its filter matches nothing.
    ensure!(output.contains("ok. 1 passed"), "the test didn't run: {output}");

    // A test that lacks a prerequisite says so outside the harness's capture.
    let uncaptured = output.split("\nsuccesses:").next().unwrap_or_default();
    let shown = if has(&["--nocapture", "--no-capture", "--show-output"]) { &output } else { uncaptured };
    let is_harness = |line: &str| line.is_empty() || line == "running 1 test" || line.ends_with(" ... ok");
    shown.lines().filter(|line| !is_harness(line)).for_each(|line| println!("{line}"));
    Ok("ok".into())
}

/// Runs the tests of real processes, and returns the programs that failed. They share expensive
/// fixtures, so each program runs as a whole. `record` gets the time of each test.
pub(crate) fn run_processes(
    workshop: &Workshop,
    programs: &[Program],
    arguments: &[String],
    record: &Path,
) -> Result<Vec<String>> {
    let mut times = Times::new();
    let mut failures = Vec::new();
    for program in programs.iter().filter(|program| program.is_test && program.starts_processes()) {
        // The harness reports times only as an unstable feature. The value names no crate, so it
        // enables nothing in the compiler.
        let mut command = workshop.test_command(program);
        command.env("RUSTC_BOOTSTRAP", "libtest").args(["-Zunstable-options", "--report-time"]);
        let mut child = command.args(arguments).stderr(Stdio::piped()).spawn()?;

        for line in BufReader::new(child.stderr.take().context("no pipe for the output")?).split(b'\n') {
            let line = String::from_utf8_lossy(&line?).into_owned();
            println!("{line}");
            times.extend(reported_time(&line));
        }
        if !child.wait()?.success() {
            failures.push(format!("the tests of real processes in {}: see above", program.folder.display()));
        }
    }

    queue::write_times(record, &times)?;
    Ok(failures)
}

/// Parses `test NAME ... ok <1.5s>`.
fn reported_time(line: &str) -> Option<(String, Duration)> {
    let (test, result) = line.strip_prefix("test ")?.split_once(" ... ")?;
    let seconds = result.rsplit_once('<')?.1.strip_suffix("s>")?.parse().ok()?;
    Some((format!("test process {test}"), Duration::try_from_secs_f64(seconds).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_test_passes_only_if_it_ran_and_its_program_succeeded() {
        let run = |output: &str, code: u8| {
            let mut shell = Command::new("sh");
            shell.args(["-c", &format!("echo 'test result: {output}' >&2; exit {code}")]);
            run_one(shell, "name", &[]).ok()
        };
        assert_eq!(run("ok. 1 passed; 0 failed; 0 ignored", 0).unwrap(), "ok");
        assert_eq!(run("ok. 0 passed; 0 failed; 1 ignored", 0).unwrap(), "ignored");
        assert_eq!(run("ok. 0 passed; 0 failed; 0 ignored", 0), None);
        assert_eq!(run("ok. 1 passed; 0 failed; 0 ignored", 101), None);
    }
}
