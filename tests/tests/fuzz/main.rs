//! Bytes from strangers and from damaged disks cause no panic, take no memory beyond the limits,
//! and are accepted only in the one correct encoding.
//!
//! Each target is a test. It repeats its corpus (in the directory `corpus` here) and some random
//! inputs. A failure prints the input, or the seed as `BOLERO_RANDOM_SEED`. To fuzz for longer,
//! guided by coverage:
//!
//! ```text
//! scripts/fuzz.sh 300 frames::to_a_learner     five minutes of this target; without a name, all
//! ```
//!
//! A run keeps what it finds. The corpus has the fewest inputs that reach all the code. Inputs that
//! fail go into `__fuzz__/TARGET/crashes`, and are repeated from then on. Absent on purpose: what
//! the roles do with a decoded message. The simulator tests that.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

mod batches;
mod certificates;
mod cluster_files;
mod corpus;
mod etcd_files;
mod frames;
mod headers;
mod journals;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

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
