//! The experiments of `synod-bench`. Each experiment answers one question, and is selected by its
//! own flag.
//!
//! | module | flag | question |
//! |---|---|---|
//! | [`throughput`] | none | What are throughput, latency and cost per request? |
//! | [`instruction_count`] | `--count` | How many instructions and allocations does a request take? |
//! | `request_cost` | `--costs` | How does the CPU time of a request grow with data and clients? |

pub(crate) mod instruction_count;
pub(crate) mod request_cost;
pub(crate) mod throughput;

use std::path::Path;

use anyhow::{Context, Result};

/// Removes the cluster's data in `dir` if the measurement has succeeded, and passes `outcome` on.
/// After a failure, the data is kept for inspection.
///
/// # Errors
/// If the measurement has failed, or the data can't be removed.
pub(crate) fn remove_data_on_success<T>(outcome: Result<T>, dir: &Path) -> Result<T> {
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
