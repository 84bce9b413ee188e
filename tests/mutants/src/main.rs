//! `synod-mutants`: builds mistakes into one copy of Synod's code, and then switches on one after
//! the other, to see whether a test notices.
//!
//! A check that has never failed proves little. The mistakes are planted bugs, which break a
//! promise and must be caught ([`bugs`], [`catch`]), or they are drawn at random ([`random`]). The
//! code that ships knows nothing of either.

mod bugs;
mod catch;
mod find;
mod queue;
mod random;
mod results;
mod simulate;
mod suite;
mod switch;
mod trial;
mod workshop;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use clap::Parser;

use workshop::{Built, Workshop};

#[derive(Debug, Parser)]
#[command(
    name = "synod-mutants",
    version,
    about = "Makes mistakes in a copy of Synod's code, and tells which ones no test notices",
    after_help = "Exit status: 0 the tests noticed all mistakes, 1 they missed some, or failed without any."
)]
struct Flags {
    /// Try the bugs of bugs.toml instead of random mistakes: all, or those named
    #[arg(long, num_args = 0.., value_name = "NAME", conflicts_with = "random")]
    bugs: Option<Vec<String>>,
    /// With --bugs: leave out those that are marked as slow
    #[arg(long, requires = "bugs")]
    skip_slow: bool,
    /// With --bugs: instead of their catchers, try so many seeds of the simulator on each bug
    #[arg(long, value_name = "SEEDS", requires = "bugs", conflicts_with = "test")]
    simulate: Option<u64>,
    /// With --simulate: try only bugs that name the simulator, and write their `first` seeds anew
    #[arg(long, requires = "simulate")]
    hints: bool,
    /// Run `cargo test` in the copy with the bugs of bugs.toml, all switched off
    #[arg(long, conflicts_with = "random")]
    test: bool,
    /// With --test: run only this part of the tests [default: all, one after the other]
    #[arg(long, value_enum, requires = "test")]
    part: Option<Part>,
    /// With --test: move the tests of simulator and model into the part `processes`, where they
    /// get only the CPU time that the real processes leave unused
    #[arg(long, requires = "test")]
    use_idle_time: bool,
    #[command(flatten)]
    random: random::Flags,
    /// The project's directory
    #[arg(long, default_value = ".")]
    project: PathBuf,
    /// With --test: arguments for the tests
    #[arg(last = true, requires = "test")]
    arguments: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// No test: only the build of the copy
    Build,
    /// The tests whose outcome no load can change; the catchers run beside them
    Others,
    /// The tests of real processes; nothing competes with them
    Processes,
}

fn main() -> Result<ExitCode> {
    let flags = Flags::parse();
    let passed = if flags.test || flags.bugs.is_some() {
        planted(&Workshop::new(&flags.project, "bugs")?, &flags)?
    } else {
        random::run(&Workshop::new(&flags.project, "mutants")?, &flags.random)?
    };
    Ok(if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Builds the copy with all planted bugs. Returns whether what the flags ask for passes.
fn planted(workshop: &Workshop, flags: &Flags) -> Result<bool> {
    let mut bugs = bugs::read(&workshop.project)?;
    for name in flags.bugs.iter().flatten() {
        ensure!(bugs.contains_key(name), "no bug is called {name}: see tests/mutants/bugs.toml");
    }
    let switches = bugs::switches(&workshop.project, &bugs)?;
    let built = if flags.simulate.is_some() {
        workshop.build_simulator(&switches)?
    } else {
        workshop.build(&switches, &["--workspace".into()])?
    };
    let programs = match built {
        Built::Programs(programs) => programs,
        Built::Errors(names, errors) => {
            bail!("{errors}the copy doesn't compile; bugs in these lines: {names:?}")
        }
    };
    bugs.retain(|name, bug| {
        let is_skipped = bug.caught.is_empty() || bug.slow && flags.skip_slow;
        !is_skipped && flags.bugs.as_ref().is_some_and(|names| names.is_empty() || names.contains(name))
    });
    if let Some(seeds) = flags.simulate {
        bugs.retain(|_, bug| !flags.hints || bug.first_seed().is_some());
        let found = simulate::run(&bugs, &programs, seeds, &workshop.folder)?;
        if flags.hints {
            bugs::write_hints(&workshop.project, &found)?;
        }
        return Ok(bugs.iter().all(|(name, bug)| bug.first_seed().is_none() || found.contains_key(name)));
    }

    let runs = |part| flags.test && flags.part.is_none_or(|only| only == part);
    let (in_idle_time, queued): (Vec<_>, Vec<_>) =
        programs.iter().partition(|program| flags.use_idle_time && program.only_computes());

    let mut jobs = catch::jobs(&bugs, &programs)?;
    let catchers = jobs.len();
    if runs(Part::Others) {
        // The short catchers come last, unless an earlier run has timed the jobs.
        jobs.splice(..0, suite::jobs(workshop, &queued, &flags.arguments)?);
        jobs.insert(0, suite::doctests(workshop, &flags.arguments));
    }

    let mut failures = Vec::new();
    if !jobs.is_empty() {
        let tests = jobs.len() - catchers;
        failures = queue::run(jobs, &workshop.folder.join("test.times"))?;
        println!("{tests} tests, and {catchers} catchers of {} bugs: {} failed", bugs.len(), failures.len());
    }
    if runs(Part::Processes) {
        let record = workshop.folder.join("processes.times");
        let jobs = suite::jobs(workshop, &in_idle_time, &flags.arguments)?;
        std::thread::scope(|scope| {
            let background = scope.spawn(|| queue::run_when_idle(jobs, &workshop.folder.join("idle.times")));
            failures.extend(suite::run_processes(workshop, &programs, &flags.arguments, &record)?);
            failures.extend(background.join().expect("the queue doesn't panic")?);
            anyhow::Ok(())
        })?;
    }

    failures.iter().for_each(|failure| println!("FAILED {failure}"));
    Ok(failures.is_empty())
}
