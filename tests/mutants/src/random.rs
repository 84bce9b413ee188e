//! Draws small mistakes all over Synod, and reports which ones no test notices.
//!
//! So nobody has to think of a mistake for the tests to be tried with it. One run of each test
//! shows which mistakes it reaches. Each mistake is then tried with those tests only, until one
//! fails. Absent on purpose: the judgement whether a mistake that wasn't caught does any harm.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use crate::find::{self, Mistake};
use crate::results::Results;
use crate::trial::{self, Priority, Program};
use crate::workshop::{Built, Workshop};

/// Tests that aren't tried: they take minutes, or compile programs.
const LEFT_OUT: &str =
    "anything_fails::,page::,io_errors::,full_disk::,soak,release::,released::,still_loads";
/// How long a test may take without a mistake.
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, clap::Args)]
#[group(id = "random")]
pub(crate) struct Flags {
    /// Draws the mistakes; the same seed draws the same ones from the same code
    #[arg(long)]
    seed: Option<u64>,
    /// The crates in which mistakes are made, by their folders
    #[arg(
        long = "in",
        value_delimiter = ',',
        default_value = "acceptor,proposer,learner,journal,store,client,gateway,synod"
    )]
    crates: Vec<String>,
    /// How many mistakes to draw
    #[arg(long, default_value_t = 200)]
    count: usize,
    /// Try only these of the drawn mistakes, by number
    #[arg(long, value_delimiter = ',', value_name = "NUMBERS")]
    only: Vec<usize>,
    /// Runs of the simulator, which together count as one test
    #[arg(long, default_value_t = 200)]
    simulations: u64,
    /// Leave out tests with one of these in their names
    #[arg(long, value_delimiter = ',', value_name = "WORDS", default_value = LEFT_OUT)]
    skip: Vec<String>,
    /// Give a mistake up after tests that usually take so long together
    #[arg(long, default_value_t = 300)]
    seconds: u32,
    /// Mistakes that are tried at once
    #[arg(long, default_value_t = 2 * trial::cores(), value_parser = clap::builder::RangedU64ValueParser::<usize>::new().range(1..))]
    jobs: usize,
    /// Keep the results of earlier runs with this seed, and try only the rest, such as new tests
    #[arg(long, requires = "seed")]
    resume: bool,
}

/// A mistake and its file, seen from the project's directory.
#[derive(Clone, Debug)]
struct Drawn {
    /// The lowest numbers are drawn. It stays the same when other code changes.
    number: usize,
    path: PathBuf,
    mistake: Mistake,
    text: String,
}

struct Test<'a> {
    name: String,
    program: &'a Program,
    arguments: Vec<String>,
    /// Stays empty if it fails without any mistake.
    usual: OnceLock<Usual>,
}

/// How a test goes without a mistake.
#[derive(Deserialize, Serialize)]
struct Usual {
    seconds: f64,
    reached: BTreeSet<usize>,
}

/// Whether the tests notice all mistakes that are drawn.
pub(crate) fn run(workshop: &Workshop, flags: &Flags) -> Result<bool> {
    let seed = flags.seed.unwrap_or_else(|| rand::rng().random_range(1..1_000_000));
    let mut drawn = Vec::new();
    for name in &flags.crates {
        let folder = Path::new("crates").join(name).join("src");
        ensure!(workshop.project.join(&folder).is_dir(), "--in {name}: name folders of crates/");
        collect(&workshop.project, &folder, seed, &mut drawn)?;
    }
    println!("seed {seed}: {} of {} possible mistakes", flags.count.min(drawn.len()), drawn.len());
    drawn.sort_by_key(|one| one.number);
    drawn.dedup_by_key(|one| one.number);
    // Some more, for those that don't compile.
    drawn.truncate(flags.count.saturating_add(flags.count / 10));
    let results = Results::open(&workshop.folder.join(format!("results-{seed}.txt")), flags.resume)?;
    let programs = build(workshop, flags, &results, &mut drawn)?;
    drawn.truncate(flags.count);

    let tests = tests(&programs, flags)?;
    let broken =
        trial::side_by_side(flags.jobs, &tests, |test| test.run_baseline(&workshop.folder, &results))?;
    let wanted =
        Vec::from_iter(drawn.iter().filter(|one| flags.only.is_empty() || flags.only.contains(&one.number)));
    let missed = trial::side_by_side(flags.jobs, &wanted, |one| {
        let line = format!("{:>7}  {}:{}  {}", one.number, one.path.display(), one.mistake.line, one.text);
        let reaching = reaching(one, &drawn, &tests);
        let catcher = catcher(one.number, &reaching, flags.seconds.into(), &results)?;
        let missed = format!("MISSED; {} tests reach it", reaching.len());
        eprintln!("{line}\n      {}", catcher.as_ref().map_or(missed, |test| format!("caught by {test}")));
        Ok(catcher.is_none().then_some(line))
    })?;
    broken.iter().chain(&missed).for_each(|line| println!("{line}"));
    println!("{} of {} were caught; above are the others", wanted.len() - missed.len(), wanted.len());
    Ok(missed.is_empty() && broken.is_empty())
}

/// Builds the copy with these mistakes, and takes out those that don't compile.
fn build(
    workshop: &Workshop,
    flags: &Flags,
    results: &Results,
    drawn: &mut Vec<Drawn>,
) -> Result<Vec<Program>> {
    let package = |name: &String| format!("--package=synod-{name}").replace("synod-synod", "synod");
    let mut packages = Vec::from_iter(flags.crates.iter().map(package));
    if flags.crates.iter().any(|name| name == "client") {
        // It has the tests of the client's calls.
        packages.push("--package=synod-test-cluster".into());
    }
    drawn.retain(|one| results.earlier(&format!("{} compiles", one.number)) != Some(false));
    loop {
        let switches: Vec<_> = drawn.iter().map(|one| one.mistake.switch(one.number, &one.path)).collect();
        match workshop.build(&switches, &packages)? {
            Built::Programs(programs) => return Ok(programs),
            Built::Errors(names, errors) => {
                ensure!(!names.is_empty(), "the code doesn't compile, and no mistake explains it:\n{errors}");
                drawn.retain(|one| !names.contains(&one.number.to_string()));
                names.iter().try_for_each(|name| results.note(&format!("{name} compiles"), &false))?;
                eprintln!("{} mistakes don't compile; building without them", names.len());
            }
        }
    }
}

fn tests<'a>(programs: &'a [Program], flags: &Flags) -> Result<Vec<Test<'a>>> {
    let mut tests = Vec::new();
    for program in programs {
        let mut add = |name: &str, arguments: [&str; 2]| {
            let (name, arguments) = (format!("{} {name}", program.name), arguments.map(String::from).into());
            tests.push(Test { name, program, arguments, usual: OnceLock::new() });
        };
        if program.is_test {
            program.tests(&[])?.iter().for_each(|name| add(name, [name, "--exact"]));
        } else if program.name == "synod-sim" {
            let seeds = format!("--seeds={}", flags.simulations);
            add(&seeds, ["--threads=1", &seeds]);
        }
    }
    tests.retain(|test| !flags.skip.iter().any(|words| test.name.contains(words)));
    Ok(tests)
}

/// The tests that reach a mistake, with their seconds. Quick ones come first, and those that reach
/// much of its file.
fn reaching<'a>(one: &Drawn, all: &[Drawn], tests: &'a [Test<'a>]) -> Vec<(&'a Test<'a>, f64)> {
    let mut reaching = Vec::from_iter(tests.iter().filter_map(|test| Some((test, test.usual.get()?))));
    reaching.retain(|(_, usual)| usual.reached.contains(&one.number));
    reaching.sort_by_cached_key(|(_, usual)| {
        let near = all.iter().filter(|other| other.path == one.path && usual.reached.contains(&other.number));
        Duration::from_secs_f64(usual.seconds / (near.count() as f64).powi(3))
    });
    reaching.into_iter().map(|(test, usual)| (test, usual.seconds)).collect()
}

/// The first of these tests that notices the mistake.
fn catcher(
    number: usize,
    tests: &[(&Test, f64)],
    mut seconds_left: f64,
    results: &Results,
) -> Result<Option<String>> {
    let caught = format!("{number} is caught by");
    if let Some(name) = results.earlier(&caught) {
        return Ok(Some(name));
    }
    for (test, seconds) in tests {
        let passes = format!("{number} passes {}", test.name);
        if seconds_left > 0.0 && results.earlier(&passes) != Some(true) {
            if test.notices(&number.to_string(), Duration::from_secs_f64(10.0 + 3.0 * seconds))? {
                results.note(&caught, &test.name)?;
                return Ok(Some(test.name.clone()));
            }
            results.note(&passes, &true)?;
        }
        seconds_left -= seconds;
    }
    Ok(None)
}

impl Test<'_> {
    /// How long it takes to pass. Nothing if it fails, or doesn't end in time.
    fn passes(&self, on: &str, timeout: Duration) -> Result<Option<Duration>> {
        Ok(self.run(on, timeout)?.ok())
    }

    /// How long it takes to pass, or its error output, which has its seed.
    fn run(&self, on: &str, timeout: Duration) -> Result<Result<Duration, String>> {
        let began = Instant::now();
        let mut command = self.program.command(Some(on), Priority::Low);
        command.args(&self.arguments).env("RUST_TEST_NOCAPTURE", "1");
        Ok(match trial::run(&mut command, timeout)? {
            Some((true, _)) => Ok(began.elapsed()),
            Some((false, errors)) => Err(errors),
            None => Err(format!("it doesn't end within {timeout:?}")),
        })
    }

    /// Runs the test without a mistake, to learn its time and what it reaches. Complains if it
    /// fails.
    fn run_baseline(&self, folder: &Path, results: &Results) -> Result<Option<String>> {
        let mut usual = results.earlier(&self.name);
        if usual.is_none() {
            let folder = folder.join(format!("reached-{}", rand::random::<u64>()));
            fs::create_dir(&folder)?;
            let ended = self.run(&folder.to_string_lossy(), TIMEOUT)?;
            let time = ended.inspect_err(|errors| eprintln!("{} fails:\n{errors}", self.name)).ok();
            let reached =
                folder.read_dir()?.filter_map(|file| file.ok()?.file_name().to_str()?.parse().ok()).collect();
            // A process that is ending may still write there.
            let _left = fs::remove_dir_all(folder);
            usual = time.map(|time| Usual { seconds: time.as_secs_f64(), reached });
            results.note(&self.name, &usual)?;
        }
        let usual = usual.map(|usual| self.usual.get_or_init(|| usual));
        Ok(usual.is_none().then(|| format!("{} fails without any mistake, and wasn't used", self.name)))
    }

    /// A busy machine can make a test fail too. So it must fail a second time, while it passes
    /// without the mistake, with time to spare.
    fn notices(&self, on: &str, timeout: Duration) -> Result<bool> {
        if self.passes(on, timeout)?.is_some() {
            return Ok(false);
        }
        thread::scope(|scope| {
            let sound = scope.spawn(|| self.passes("", timeout * 2 / 3));
            let again = self.passes(on, timeout)?;
            Ok(again.is_none() && sound.join().expect("a panic was told already")?.is_some())
        })
    }
}

/// Every mistake that could be made in this file or directory.
fn collect(project: &Path, path: &Path, seed: u64, all: &mut Vec<Drawn>) -> Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if name.starts_with("tests") || name == "bin" {
        return Ok(());
    }
    let whole = project.join(path);
    if whole.is_dir() {
        let mut entries: Vec<_> = whole.read_dir()?.collect::<std::io::Result<_>>()?;
        entries.sort_by_key(fs::DirEntry::file_name);
        return entries
            .iter()
            .try_for_each(|entry| collect(project, &path.join(entry.file_name()), seed, all));
    }
    if path.extension().is_some_and(|ending| ending == "rs") {
        let source = fs::read_to_string(&whole).with_context(|| whole.display().to_string())?;
        let found = find::mistakes(&source).with_context(|| whole.display().to_string())?;
        let first = all.len();
        for mistake in found {
            let (text, mut hasher) = (mistake.text(&source), DefaultHasher::new());
            let alike = all[first..].iter().filter(|other| other.text == text).count();
            (seed, path, &text, alike).hash(&mut hasher);
            all.push(Drawn {
                number: (hasher.finish() % 10_000_000) as usize,
                path: path.into(),
                mistake,
                text,
            });
        }
    }
    Ok(())
}
