//! Bytes from strangers and from damaged disks cause no panic, take no memory beyond the limits,
//! and are accepted only in the one correct encoding.
//!
//! Each target is a test. It repeats its corpus (in the directory `__fuzz__` here) and some random
//! inputs. A failure prints the input, or the seed as `BOLERO_RANDOM_SEED`. To fuzz for longer,
//! guided by coverage:
//!
//! ```text
//! scripts/fuzz.sh 300 frames::to_a_learner     five minutes of this target; without a name, all
//! ```
//!
//! A run keeps what it finds. The corpus has the fewest files that reach all the code. `crashes`
//! beside it has inputs that fail; they are repeated from then on. Absent on purpose: what the
//! roles do with a decoded message. The simulator tests that.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod batches;
mod certificates;
mod cluster_files;
mod etcd_files;
mod frames;
mod headers;
mod journals;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;

use allocation_counter::measure;

/// Random inputs for each target, besides its corpus.
const RANDOM_INPUTS: usize = 500;

/// Runs `work`. This thread may never hold more than `limit` bytes beyond those held before.
#[track_caller]
fn within<T>(limit: usize, work: impl FnOnce() -> T) -> T {
    let mut result = None;
    // It doesn't measure again after a panic that has passed through it.
    let held = measure(|| result = Some(catch_unwind(AssertUnwindSafe(work)))).bytes_max;
    let result = result.expect("it has run").unwrap_or_else(|panic| resume_unwind(panic));
    assert!(held <= limit as u64, "{held} bytes of memory were held at once, where {limit} may be");
    result
}

/// Every target needs a corpus: without one, it would only seem to have been fuzzed.
#[test]
fn every_target_has_a_corpus() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/__fuzz__");
    for target in [
        "frames__to_an_acceptor",
        "frames__to_a_proposer",
        "frames__to_a_learner",
        "frames__to_a_client",
        "frames__greetings",
        "batches__of_any_bytes",
        "batches__of_commands",
        "journals__of_any_bytes",
        "journals__damaged",
        "cluster_files__of_any_text",
        "certificates__of_any_bytes",
        "headers__of_any_bytes",
    ] {
        let corpus = folder.join(target).join("corpus");
        let files =
            std::fs::read_dir(&corpus).unwrap_or_else(|error| panic!("{}: {error}", corpus.display()));
        let sizes: Vec<u64> = files.map(|file| file.unwrap().metadata().unwrap().len()).collect();
        assert!(!sizes.is_empty() && sizes.len() <= 150, "{target}: {} files", sizes.len());
        assert!(sizes.iter().all(|size| *size <= 1024), "{target}: {sizes:?}");
    }
}
