//! Runs seeds without end, and searches longest where something rare has happened.
//!
//! Half of the runs are new seeds. The others vary a run that was remarkable: with the same cluster
//! and the same faults, but other choices of network, disks and callers. What is remarkable is
//! whatever no run before it has shown ([`Coverage::features`]). Those seeds are kept in a file,
//! and the next search begins with them.
//!
//! [`Coverage::features`]: crate::Coverage::features

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use synod_console::eprintln;

use crate::plan::{Plan, SEEDS};
use crate::random::Random;
use crate::trial::{Outcome, run};

/// Time between two lines about the search.
const OFTEN: Duration = Duration::from_secs(30);
/// Features that are drawn to find a rare one among them.
const DRAWN: usize = 4;

/// What the search knows.
struct Search {
    /// Seeds to begin with.
    known: Vec<u64>,
    /// How often each feature was seen, and the first seed that showed it.
    features: BTreeMap<(usize, usize), (u64, u64)>,
    kept: u64,
    runs: u64,
    events: u64,
    random: Random,
}

impl Search {
    fn next(&mut self) -> u64 {
        if let Some(known) = self.known.pop() {
            return known;
        }
        let fresh = self.random.bits() % SEEDS;
        if self.features.is_empty() || self.random.happens(500) {
            return fresh;
        }
        let all: Vec<_> = self.features.values().collect();
        let rare = (0..DRAWN).map(|_| **self.random.pick(&all)).min();
        rare.map_or(fresh, |(_, seed)| seed % SEEDS + SEEDS * self.random.between(1, (1 << 22) - 1))
    }

    /// Notes what a run has shown. True if some of it is new.
    fn note(&mut self, outcome: &Outcome) -> bool {
        let before = self.features.len();
        for feature in outcome.coverage.features() {
            self.features.entry(feature).or_insert((0, outcome.seed)).0 += 1;
        }
        (self.runs, self.events) = (self.runs + 1, self.events + outcome.events);
        let is_new = self.features.len() > before;
        self.kept += u64::from(is_new);
        is_new
    }
}

/// Runs until an invariant is violated, and returns that run. Keeps remarkable seeds in `file`, and
/// begins with those that are there.
///
/// # Errors
/// The file can't be read or written.
pub fn explore(file: &Path, threads: usize) -> io::Result<Outcome> {
    let text = fs::read_to_string(file)
        .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(String::new()) } else { Err(error) })?;
    let known: Result<Vec<u64>, _> = text.lines().map(str::parse).collect();
    let known = known.map_err(|_| io::Error::other("it has other things than seeds"))?;
    let began = Instant::now();
    let random = Random::new(rand::random(), 0);
    let kept_file = OpenOptions::new().create(true).append(true).open(file)?;
    eprintln!("begins with the {} seeds that {} has", known.len(), file.display());
    let mut begun = known.clone();
    begun.sort_unstable();
    let search = Mutex::new(Search { known, features: BTreeMap::new(), kept: 0, runs: 0, events: 0, random });
    let (printed_at, found, is_over) = (Mutex::new(began), Mutex::new(None), AtomicBool::new(false));
    let work = || {
        while !is_over.load(Ordering::Relaxed) {
            let seed = search.lock().expect("a run's panics don't come out of it").next();
            let outcome = run(&Plan::draw(seed), None);
            let mut search = search.lock().expect("a run's panics don't come out of it");
            let is_new = search.note(&outcome) && begun.binary_search(&seed).is_err();
            let written = if is_new { writeln!(&kept_file, "{seed}") } else { Ok(()) };
            let broken = outcome.violation.is_some();
            if broken || written.is_err() {
                is_over.store(true, Ordering::Relaxed);
                let result = written.map(|()| outcome);
                found.lock().expect("nobody panics with it").get_or_insert(result);
            }
            let mut printed_at = printed_at.lock().expect("nobody panics with it");
            if printed_at.elapsed() > OFTEN {
                *printed_at = Instant::now();
                let Search { runs, events, kept, features, .. } = &*search;
                let rate = *events as f64 / began.elapsed().as_secs_f64();
                eprintln!(
                    "{runs} runs ({rate:.0} events/s); {kept} remarkable ones, {} features",
                    features.len()
                );
            }
        }
    };
    std::thread::scope(|scope| (0..threads.max(1)).for_each(|_| drop(scope.spawn(work))));
    found.into_inner().expect("nobody panics with it").expect("it ends only with a result")
}
