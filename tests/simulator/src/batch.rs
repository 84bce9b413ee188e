//! Runs many seeds on all cores, and sums up the results.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::coverage::Coverage;
use crate::plan::Plan;
use crate::trial::{MIN_EVENTS, Outcome, run, run_hashed};

/// Failures that are kept in full. More are only counted.
const KEPT: usize = 20;

/// From this many runs on, a batch should have taken every rare path.
const REPRESENTATIVE: u64 = 500;

/// What a batch has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// No run has failed.
    Kept,
    /// A run has failed.
    Broken,
    /// No run has failed, but the batch shows less than it should.
    Incomplete {
        /// Number of rare paths that no run took.
        unreached: usize,
        /// Number of runs with too few events.
        short: u64,
    },
}

impl Verdict {
    /// The exit status of `synod-sim`.
    pub fn status(self) -> u8 {
        match self {
            Verdict::Kept => 0,
            Verdict::Broken => 1,
            Verdict::Incomplete { .. } => 3,
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Verdict::Kept => write!(f, "all invariants held"),
            Verdict::Broken => write!(f, "an invariant was VIOLATED"),
            Verdict::Incomplete { unreached, short } => {
                write!(f, "no seed failed")?;
                if short > 0 {
                    write!(f, "; {short} of the runs had fewer than {MIN_EVENTS} events")?;
                }
                if unreached > 0 {
                    write!(f, "; the runs missed {unreached} of the rare paths: try more seeds")?;
                }
                Ok(())
            }
        }
    }
}

/// The summary of many runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of runs.
    pub runs: u64,
    /// Events of all runs.
    pub events: u64,
    /// Virtual time of all runs.
    pub virtual_us: u64,
    /// Number of planned faults.
    pub faults: u64,
    /// Counters of what was seen.
    pub coverage: Coverage,
    /// Number of runs with fewer events than a run should have.
    pub short: u64,
    /// Number of runs with a violation.
    pub failed: u64,
    /// The first failures, by seed.
    pub failures: Vec<Outcome>,
}

impl Summary {
    /// The rare paths that so many runs should have taken, and haven't.
    pub fn unreached(&self) -> Vec<&'static str> {
        if self.runs >= REPRESENTATIVE { self.coverage.unseen() } else { Vec::new() }
    }

    /// What the runs have shown.
    pub fn verdict(&self) -> Verdict {
        let unreached = self.unreached().len();
        if self.failed > 0 {
            Verdict::Broken
        } else if unreached > 0 || self.short > 0 {
            Verdict::Incomplete { unreached, short: self.short }
        } else {
            Verdict::Kept
        }
    }

    fn add(&mut self, plan: &Plan, outcome: Outcome) {
        self.runs += 1;
        self.events += outcome.events;
        self.virtual_us += outcome.virtual_us;
        self.faults += plan.faults.len() as u64;
        self.coverage.merge(&outcome.coverage);
        if outcome.violation.is_some() {
            self.failed += 1;
            self.failures.push(outcome);
            self.failures.sort_by_key(|failure| failure.seed);
            self.failures.truncate(KEPT);
        } else {
            self.short += u64::from(outcome.events < MIN_EVENTS);
        }
    }
}

/// Runs every seed of a range on `threads` threads. After each run, `progress` gets its outcome and
/// the summary so far.
pub fn run_all(seeds: Range<u64>, threads: usize, progress: impl Fn(&Outcome, &Summary) + Sync) -> Summary {
    let summary = Mutex::new(Summary::default());
    for_each_plan(seeds, threads, |plan| {
        let outcome = run(plan, None);
        let mut summary = summary.lock().expect("a run's panics don't come out of it");
        summary.add(plan, outcome.clone());
        progress(&outcome, &summary);
    });
    summary.into_inner().expect("a run's panics don't come out of it")
}

/// Runs every seed of a range on `threads` threads, and computes each [`Outcome::trace_hash`].
/// `report` gets the outcomes in the order of their seeds.
pub fn hash_all(seeds: Range<u64>, threads: usize, report: impl FnMut(Outcome) + Send) {
    // A run that finishes early waits in the map until all lower seeds have been reported.
    let in_order = Mutex::new((seeds.start, BTreeMap::new(), report));
    for_each_plan(seeds, threads, |plan| {
        let outcome = run_hashed(plan);
        let (next_seed, finished, report) = &mut *in_order.lock().expect("`report` doesn't panic");
        finished.insert(outcome.seed, outcome);
        while let Some(outcome) = finished.remove(next_seed) {
            report(outcome);
            *next_seed += 1;
        }
    });
}

fn for_each_plan(seeds: Range<u64>, threads: usize, work: impl Fn(&Plan) + Sync) {
    let next = AtomicU64::new(seeds.start);
    std::thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    work(&Plan::draw(seed));
                }
            });
        }
    });
}
