//! Measures which planted bugs the simulator's first seeds find, without a run for each pair.
//!
//! 1. A bug that names the simulator is tried with its `first` seed.
//! 2. Each seed runs once without a bug. That gives its result, and which switches it reaches.
//! 3. The bugs that it reaches are switched on together. If the run comes to the very same, none of
//!    them has shown. Otherwise each half is tried. A bug that changes many runs is tried alone.
//!
//! A bug counts as found only if a run fails with that bug alone.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use crate::bugs::Bugs;
use crate::trial::{self, Priority, Program};

/// A run takes less than a second. One that doesn't end has found nothing.
const TIMEOUT: Duration = Duration::from_secs(120);
/// A bug is tried alone if it has changed more than one in so many of the runs that reached it.
const OFTEN: u64 = 6;

/// What the seeds have shown of one bug.
#[derive(Clone, Copy, Default)]
struct Tally {
    /// Runs that reached its switch, and runs that it changed.
    reached: u64,
    changed: u64,
    /// A seed with which it violates an invariant.
    found: Option<u64>,
}

#[derive(PartialEq)]
enum Run {
    /// No invariant was violated. The text has the run's number of events, its time, and all
    /// counters.
    Passed(String),
    Broken,
    Stuck,
}

struct Search<'a> {
    simulator: &'a Program,
    tallies: BTreeMap<&'a str, Mutex<Tally>>,
}

/// Prints what becomes of each bug. Returns a seed for each that is found.
pub(crate) fn run(
    bugs: &Bugs,
    programs: &[Program],
    seeds: u64,
    folder: &Path,
) -> Result<BTreeMap<String, u64>> {
    let simulator = programs.iter().find(|it| it.name == "simulation").context("no simulator was built")?;
    let search =
        Search { simulator, tallies: bugs.keys().map(|name| (name.as_str(), Mutex::default())).collect() };
    let hinted = Vec::from_iter(bugs.iter().filter_map(|(name, bug)| Some((name, bug.first_seed()?))));
    trial::side_by_side(trial::cores(), &hinted, |&(name, seed)| {
        if seed <= seeds && search.play(seed, name)? == Run::Broken && search.play(seed, "")? != Run::Broken {
            search.tally(name).found = Some(seed);
        }
        Ok(None)
    })?;
    trial::side_by_side(trial::cores(), &Vec::from_iter(1..=seeds), |seed| {
        search.try_seed(*seed, &folder.join(format!("reached-{seed}"))).map(|()| None)
    })?;
    let (mut found, mut unreached) = (BTreeMap::new(), 0);
    for (name, bug) in bugs {
        let verdict = if bug.first_seed().is_some() { "MISSED" } else { "not found" };
        match *search.tally(name) {
            Tally { found: Some(seed), .. } => _ = found.insert(name.clone(), seed),
            Tally { reached, changed, .. } => {
                unreached += usize::from(reached == 0);
                println!(
                    "{name}: {verdict}: {reached} seeds reach it, and it changes {changed} of their runs"
                );
            }
        }
    }
    println!(
        "{seeds} seeds find {} of {} bugs; {unreached} are in code that none of them runs",
        found.len(),
        bugs.len()
    );
    Ok(found)
}

impl Search<'_> {
    fn tally(&self, name: &str) -> MutexGuard<'_, Tally> {
        self.tallies[name].lock().expect("counting doesn't panic")
    }

    fn try_seed(&self, seed: u64, reached: &Path) -> Result<()> {
        let mut open =
            Vec::from_iter(self.tallies.keys().copied().filter(|name| self.tally(name).found.is_none()));
        if open.is_empty() {
            return Ok(());
        }
        fs::create_dir_all(reached)?;
        let sound = self.play(seed, &reached.to_string_lossy());
        open.retain(|name| reached.join(name).exists());
        fs::remove_dir_all(reached)?;
        let sound @ Run::Passed(_) = sound? else { bail!("seed {seed} fails without any bug") };
        let (alone, together): (Vec<_>, Vec<_>) = open.into_iter().partition(|name| {
            let mut tally = self.tally(name);
            tally.reached += 1;
            tally.changed * OFTEN > tally.reached
        });
        alone.chunks(1).chain([&together[..]]).try_for_each(|some| self.sift(seed, some, &sound))
    }

    fn sift(&self, seed: u64, names: &[&str], sound: &Run) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        match (self.play(seed, &names.join(","))?, names) {
            (run, _) if run == *sound => {}
            (Run::Broken, [name]) => {
                println!("{name}: found by seed {seed}");
                self.tally(name).found.get_or_insert(seed);
            }
            (_, [name]) => self.tally(name).changed += 1,
            _ => names.chunks(names.len().div_ceil(2)).try_for_each(|half| self.sift(seed, half, sound))?,
        }
        Ok(())
    }

    fn play(&self, seed: u64, switches: &str) -> Result<Run> {
        let mut command = self.simulator.command(Some(switches), Priority::Low);
        command.args(["no_seed_breaks_a_promise", "--nocapture"]);
        command.env("SYNOD_SEARCH_SEEDS", "0").env("SYNOD_SEARCH_FIRST", seed.to_string());
        Ok(match trial::run(&mut command, TIMEOUT)? {
            Some((true, result)) if result.contains("Outcome") => Run::Passed(result),
            Some((true, _)) => bail!("the simulator's search doesn't print its outcome"),
            Some((false, errors)) if errors.contains("breaks a promise") => Run::Broken,
            Some(_) | None => Run::Stuck,
        })
    }
}
