//! Draws small mistakes all over Synod's core, and tells which ones no test notices.
//!
//! So nobody has to think of a mistake for the tests to be tried with it. A mistake counts as
//! caught if a test of its own crate fails, or a run of the simulator. Absent on purpose: the
//! judgement whether a mistake that wasn't caught does any harm.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rand::rngs::ChaCha12Rng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::find::{self, Mistake};
use crate::trial::{self, Program};
use crate::workshop::{Built, Workshop};

/// Where mistakes are made: what decides, and what writes to disk.
const CORE: &[&str] =
    &["acceptor/src", "proposer/src", "learner/src", "journal/src", "store/src", "client/src/session"];
/// What belongs to programs rather than to roles. Tests of processes cover it.
const ABOUT_PROGRAMS: &[&str] = &["main.rs", "commands"];
const PACKAGES: [&str; 7] = ["acceptor", "proposer", "learner", "journal", "store", "client", "simulator"];
/// A test that takes longer hangs because of the mistake.
const PATIENCE: Duration = Duration::from_secs(120);

#[derive(Debug, clap::Args)]
#[group(id = "random")]
pub(crate) struct Flags {
    /// Draws the mistakes; the same seed draws the same ones from the same code
    #[arg(long)]
    seed: Option<u64>,
    /// How many mistakes to draw
    #[arg(long, default_value_t = 200)]
    count: usize,
    /// Try only these of the drawn mistakes, by number
    #[arg(long, value_delimiter = ',', value_name = "NUMBERS")]
    only: Vec<usize>,
    /// Runs of the simulator for each mistake that the crate's own tests don't notice
    #[arg(long, default_value_t = 200)]
    simulations: u64,
}

/// A mistake and its file, seen from the project's directory.
#[derive(Clone, Debug)]
struct Drawn {
    path: PathBuf,
    mistake: Mistake,
    text: String,
}

/// Whether the tests notice all mistakes that are drawn.
pub(crate) fn run(workshop: &Workshop, flags: &Flags) -> Result<bool> {
    let seed = flags.seed.unwrap_or_else(|| rand::rng().random_range(1..1_000_000));
    let mut all = Vec::new();
    for part in CORE {
        collect(&workshop.project, &Path::new("crates").join(part), &mut all)?;
    }
    let possible = all.len();
    all.shuffle(&mut ChaCha12Rng::seed_from_u64(seed));
    all.truncate(flags.count);
    println!("seed {seed}: {} of {possible} possible mistakes", all.len());

    let mut drawn: Vec<(usize, Drawn)> = all.into_iter().enumerate().collect();
    let programs = build(workshop, &mut drawn)?;
    if let Some(test) = failing(&programs, None, flags.simulations)? {
        bail!("{test} fails without any mistake: then it can't notice one; mend that first");
    }
    drawn.retain(|(number, _)| flags.only.is_empty() || flags.only.contains(number));
    let missed = trial::on_all_cores(&drawn, |(number, Drawn { path, mistake, text })| {
        let failing = failing(&programs, Some((&number.to_string(), path)), flags.simulations)?;
        let line = format!("{number:>4}  {}:{}  {text}", path.display(), mistake.line);
        eprintln!("{line}\n      {}", failing.map_or("MISSED".into(), |test| format!("caught by {test}")));
        Ok(failing.is_none().then_some(line))
    })?;
    missed.iter().for_each(|line| println!("{line}"));
    println!("{} of {} were caught; above are the others", drawn.len() - missed.len(), drawn.len());
    Ok(missed.is_empty())
}

/// Builds the copy with these mistakes, and takes out those that don't compile.
fn build(workshop: &Workshop, drawn: &mut Vec<(usize, Drawn)>) -> Result<Vec<Program>> {
    loop {
        let switches: Vec<_> =
            drawn.iter().map(|(number, one)| one.mistake.switch(*number, &one.path)).collect();
        match workshop.build(&switches, &PACKAGES.map(|name| format!("--package=synod-{name}")))? {
            Built::Programs(programs) => return Ok(programs),
            Built::Errors(names, errors) => {
                ensure!(!names.is_empty(), "the code doesn't compile, and no mistake explains it:\n{errors}");
                drawn.retain(|(number, _)| !names.contains(&number.to_string()));
                eprintln!("{} mistakes don't compile; building without them", names.len());
            }
        }
    }
}

/// Runs the tests of the crate with the mistake, and then the simulator, until one fails; tells
/// which. Without a mistake, runs the tests of all crates.
fn failing<'a>(
    programs: &'a [Program],
    made: Option<(&str, &Path)>,
    simulations: u64,
) -> Result<Option<&'a str>> {
    let is_concerned = |program: &&Program| {
        program.is_test && made.is_none_or(|(_, path)| program.folder.file_name() == path.iter().nth(1))
    };
    let simulator = programs.iter().find(|program| program.name == "synod-sim" && !program.is_test);
    let simulator = simulator.context("the simulator wasn't built")?;
    for program in programs.iter().filter(is_concerned).chain([simulator]) {
        let mut command = program.command(made.map(|(name, _)| name));
        if !program.is_test {
            command.args(["--threads", "1", "--seeds", &simulations.to_string()]);
        }
        if !matches!(trial::run(&mut command, PATIENCE)?, Some((true, _))) {
            return Ok(Some(&program.name));
        }
    }
    Ok(None)
}

/// Every mistake that could be made in this file or directory.
fn collect(project: &Path, path: &Path, all: &mut Vec<Drawn>) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with("tests") || ABOUT_PROGRAMS.contains(&name.as_ref()) {
        return Ok(());
    }
    let whole = project.join(path);
    if whole.is_dir() {
        let mut entries: Vec<_> = whole.read_dir()?.collect::<std::io::Result<_>>()?;
        entries.sort_by_key(std::fs::DirEntry::file_name);
        return entries.iter().try_for_each(|entry| collect(project, &path.join(entry.file_name()), all));
    }
    if path.extension().is_some_and(|ending| ending == "rs") {
        let source = std::fs::read_to_string(&whole).with_context(|| whole.display().to_string())?;
        let found = find::mistakes(&source).with_context(|| whole.display().to_string())?;
        all.extend(found.into_iter().map(|mistake| {
            let text = mistake.text(&source);
            Drawn { path: path.into(), mistake, text }
        }));
    }
    Ok(())
}
