//! The experiments of `synod-bench`. Each experiment answers one question, and is selected by its
//! own flag.
//!
//! | module | flag | question |
//! |---|---|---|
//! | [`throughput`] | none | What are throughput, latency and cost per request? |
//! | [`build_comparison`] | `--against DIR` | Is this build as fast as another one? |
//! | [`instruction_count`] | `--count` | How many instructions and allocations does a request take? |
//! | `request_cost` | `--costs` | How does the CPU time of a request grow with data and clients? |
//! | [`failover`] | `--gap` | How long do writes stall when the leader is killed? |
//! | [`overload`] | `--overload` | Does backpressure keep goodput up beyond the capacity? |
//! | [`noisy_neighbour`] | `--greedy` | Does fair scheduling protect an ordinary client? |
//! | [`degradation`] | `--growth` | Is an aged or degraded cluster slower than a fresh one? |
//! | [`learner_join`] | `--join` | What do a learner's restart and a snapshot transfer cost? |
//! | [`reconfiguration`] | `--members` | What do clients notice of a reconfiguration? |
//! | [`larger_than_memory`] | `--large` | How does the disk engine do with more data than memory? |

pub mod build_comparison;
pub mod degradation;
pub mod failover;
pub mod instruction_count;
pub mod larger_than_memory;
pub mod learner_join;
pub mod noisy_neighbour;
pub mod overload;
pub mod reconfiguration;
pub mod request_cost;
pub mod throughput;

use std::path::Path;

use anyhow::{Context, Result};

/// Removes the cluster's data in `dir` if the measurement has succeeded, and passes `outcome` on.
/// After a failure, the data is kept for inspection.
///
/// # Errors
/// If the measurement has failed, or the data can't be removed.
pub fn remove_data_on_success<T>(outcome: Result<T>, dir: &Path) -> Result<T> {
    match outcome {
        Ok(outcome) => {
            std::fs::remove_dir_all(dir).with_context(|| format!("cannot remove {}", dir.display()))?;
            Ok(outcome)
        }
        Err(error) => {
            Err(error.context(format!("the measurement failed (logs and data are in {})", dir.display())))
        }
    }
}
