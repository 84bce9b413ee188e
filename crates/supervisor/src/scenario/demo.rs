//! The `demo` command: starts a new cluster, kills acceptors at random while a workload runs,
//! checks every response, and prints a verdict.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use synod_client::workload::Config;
use synod_console::println;

use super::runner::{CALL_DEADLINE, run_scenario, run_workload_under_chaos};
use super::setup::{RECOVERY_TIMEOUT, Scenario};
use super::verdict::Findings;
use crate::fault::{Chaos, ChaosConfig};
use crate::local_cluster::{LocalCluster, RoleKind};
use crate::supervision::{Supervisor, form_cluster};

/// Minimum and maximum time that a killed acceptor stays down, in milliseconds.
const DOWNTIME_MS: (u64, u64) = (300, 1_500);

/// Settings of a demo.
#[derive(Clone, Debug)]
pub struct Demo {
    /// The settings of the new cluster.
    pub trial: Scenario,
    /// Duration of the workload, in seconds.
    pub seconds: u64,
    /// Number of concurrent clients.
    pub clients: u64,
    /// Milliseconds between two kills, on average.
    pub interval_ms: u64,
}

/// Runs a demo, and prints its verdict. Returns the exit code for that verdict.
///
/// # Errors
/// If the cluster can't be started or formed.
pub async fn run(demo: Demo) -> Result<ExitCode> {
    let local = demo.trial.prepare()?;
    let config = ChaosConfig {
        interval_ms: demo.interval_ms,
        downtime_ms: DOWNTIME_MS,
        kinds: [RoleKind::Acceptor].into(),
        at_once: None,
        beyond_quorum: false,
    };
    let chaos = Chaos::new(demo.trial.seed, config, &local.cluster)?;

    println!(
        "demo: {} clients for {} s, an acceptor killed about every {} ms, at most {} down at once; --seed {}",
        demo.clients,
        demo.seconds,
        demo.interval_ms,
        chaos.at_once(),
        demo.trial.seed
    );
    run_scenario(&local, async |supervisor| body(supervisor, &local, &demo, chaos).await).await
}

/// Forms the cluster, and runs the workload while `chaos` kills acceptors.
async fn body(supervisor: &Supervisor, local: &LocalCluster, demo: &Demo, chaos: Chaos) -> Result<Findings> {
    form_cluster(supervisor, local).await?;
    supervisor.wait_until_serving(RECOVERY_TIMEOUT).await;
    let config = Config {
        clients: usize::try_from(demo.clients).context("too many clients")?,
        duration: Duration::from_secs(demo.seconds),
        seed: demo.trial.seed,
        deadline: CALL_DEADLINE,
        ..Config::default()
    };
    Ok(run_workload_under_chaos(supervisor, local, &config, chaos).await)
}
