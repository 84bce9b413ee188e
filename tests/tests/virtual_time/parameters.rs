//! Named test parameters, such as the engine or TLS.
//!
//! A test declares a parameter by reading it, and is repeated until it has had each required value.
//! All parameters advance together, so the one with the most values decides the number of runs.
//! Read a parameter in every run, whatever the others are, or some of its values may be skipped.
//!
//! The variable `SYNOD_VIRTUAL_<NAME>` selects one value for all runs.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash, Hasher};

use synod_server::composition::Engine;

use crate::seed;

/// This many runs take the values in turn. Later runs draw each parameter independently
/// from all its values, so that a long search reaches every combination.
const ORDERED_RUNS: usize = 12;

/// The parameters that one run has read.
#[derive(Default)]
pub(crate) struct Parameters {
    /// The run's index among those of its test.
    run: usize,
    /// The label of each value, by the variable that selects it.
    labels: BTreeMap<String, String>,
    required_runs: usize,
}

thread_local! {
    static CURRENT: RefCell<Parameters> = RefCell::default();
}

impl Parameters {
    pub(crate) fn begin(run: usize) {
        CURRENT.set(Parameters { run, ..Parameters::default() });
    }

    pub(crate) fn finish() -> Parameters {
        CURRENT.take()
    }

    /// The number of runs that covers the required values of these parameters.
    pub(crate) fn required_runs(&self) -> usize {
        self.required_runs
    }

    /// The shell assignments that select these values, each after a space.
    pub(crate) fn assignments(&self) -> String {
        self.labels.iter().map(|(variable, label)| format!(" {variable}={label}")).collect()
    }

    fn next_index(&mut self, name: &str, count: usize, required: usize) -> usize {
        assert!(required <= ORDERED_RUNS, "{name} has too many required values");
        self.required_runs = self.required_runs.max(required);
        if self.run < ORDERED_RUNS {
            // A single required value covers the others. Otherwise extra runs go on to those.
            return if required == 1 { 0 } else { self.run % count };
        }

        // The hosts' generator is left alone, or selecting the same value would change the run.
        let mut hasher = DefaultHasher::new();
        (seed(), name).hash(&mut hasher);
        hasher.finish() as usize % count
    }
}

/// This run's value of a parameter whose values are all required.
pub(crate) fn each_of<T: Copy + Debug>(name: &str, values: &[T]) -> T {
    choose(name, values, &[])
}

/// This run's value of a parameter. Only an extra run or the variable selects an `optional` one.
pub(crate) fn choose<T: Copy + Debug>(name: &str, required: &[T], optional: &[T]) -> T {
    let values = [required, optional].concat();
    let labels = Vec::from_iter(values.iter().map(label));
    let variable = format!("SYNOD_VIRTUAL_{name}");

    CURRENT.with_borrow_mut(|current| {
        let chosen = (current.labels.get(&variable).cloned())
            .or_else(|| std::env::var(&variable).ok())
            .unwrap_or_else(|| labels[current.next_index(name, values.len(), required.len())].clone());
        let Some(index) = labels.iter().position(|label| *label == chosen) else {
            panic!("{variable} is {chosen}, but this test takes one of {labels:?}");
        };

        current.labels.insert(variable, chosen);
        values[index]
    })
}

/// A value as a word that needs no quotes in a shell.
fn label(value: &impl Debug) -> String {
    format!("{value:?}").to_lowercase().replace(", ", "-").replace(['(', ')'], "")
}

/// Whether the members encrypt their connections.
pub(crate) fn has_tls() -> bool {
    each_of("TLS", &[true, false])
}

/// The engines of a cluster's learners.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Engines {
    Memory,
    Disk,
    /// Every second learner has the disk engine.
    Mixed,
}

impl Engines {
    /// Covers each engine in a run of its own.
    pub(crate) fn in_turn() -> Engines {
        choose("ENGINE", &[Engines::Memory, Engines::Disk], &[Engines::Mixed])
    }

    /// Covers both engines in one run. The test must start learners 1 and 2.
    pub(crate) fn side_by_side() -> Engines {
        choose("ENGINE", &[Engines::Mixed], &[Engines::Memory, Engines::Disk])
    }

    pub(crate) fn of(self, learner: u16) -> Engine {
        match self {
            Engines::Disk => Engine::Disk,
            Engines::Mixed if learner.is_multiple_of(2) => Engine::Disk,
            Engines::Memory | Engines::Mixed => Engine::Memory,
        }
    }
}
