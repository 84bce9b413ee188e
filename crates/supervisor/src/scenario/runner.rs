//! The steps that the demo and the soak test share: start the cluster, run a workload while
//! processes are killed at random, verify the data, and print the verdict.

use std::future::pending;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use synod_client::workload::{self, Config, Second, Verification};
use synod_console::{Shutdown, println};

use super::setup::RECOVERY_TIMEOUT;
use super::verdict::Findings;
use crate::fault::{Chaos, kill};
use crate::local_cluster::LocalCluster;
use crate::supervision::Supervisor;
use crate::timeline::{Event, Verbosity};

/// The deadline of each client request.
pub(super) const CALL_DEADLINE: Duration = Duration::from_secs(10);
/// How many seconds of the workload are summarized in one event of the timeline (the run's event
/// log).
const SECONDS_PER_LOAD_EVENT: usize = 5;

/// Starts every process, runs `body` until it ends or the user interrupts it, and stops every
/// process. Prints the verdict, and removes the data of a run that has passed.
pub(super) async fn run_scenario(
    local: &LocalCluster,
    body: impl AsyncFnOnce(&Supervisor) -> Result<Findings>,
) -> Result<ExitCode> {
    let mut stop = Shutdown::listen()?;
    let supervisor =
        Supervisor::start(local, local.programs(), Verbosity::Everything).context("nothing was started")?;
    let findings = supervisor.run_until_stopped(&mut stop, body(&supervisor)).await;
    let counts = supervisor.counts();
    supervisor.stop().await;

    let Some(findings) = findings? else {
        println!("\nverdict: FAIL: the run was interrupted; logs are in {}", local.log_dir().display());
        return Ok(ExitCode::FAILURE);
    };

    let findings = Findings { counts, ..findings };
    println!("\n{}", findings.report());
    if findings.failures().is_empty() {
        local.remove_data().context("cannot remove the processes' data directories")?;

        // `scripts/supervisor.sh` sets this variable, because its users may have no other command.
        let (program, flag) = match std::env::var("SUPERVISOR_SCRIPT") {
            Ok(script) => (script, " --quick"),
            Err(_) => (std::env::args().next().unwrap_or_else(|| "synod-supervisor".into()), ""),
        };
        println!(
            "to kill processes yourself: run `{program} up{flag}`, and then `{program} kill a1` in another terminal"
        );
        return Ok(ExitCode::SUCCESS);
    }
    println!("logs, timeline and the processes' data are in {}", local.data_dir.display());
    Ok(ExitCode::FAILURE)
}

/// Runs a workload while `chaos` kills processes. Then restarts every process, and reads all keys
/// back.
pub(super) async fn run_workload_under_chaos(
    supervisor: &Supervisor,
    local: &LocalCluster,
    config: &Config,
    chaos: Chaos,
) -> Findings {
    let mut load = LoadReporter::new(supervisor.clone());
    let mut finished = tokio::select! {
        finished = workload::run(&local.cluster, config, |second| load.add_second(second), pending()) => finished,
        never = kill::run_chaos(supervisor, chaos) => match never {},
    };

    supervisor.restore_all();
    let all_serve = supervisor.wait_until_serving(RECOVERY_TIMEOUT).await;
    let verification = finished.verify().await;
    for violation in finished.report.violations_described.iter().chain(&verification.violations) {
        println!("violation: {violation}");
    }
    let findings = findings(&finished.report, &verification, all_serve);
    // Close the clients' sessions, so that the learners' state stops changing before the soak test
    // compares the learners. An open session would expire later, which adds a command to the log. A
    // failure to close does no harm, because the cluster is stopped soon afterwards.
    finished.close().await;
    findings
}

fn findings(report: &workload::Report, verification: &Verification, all_serve: bool) -> Findings {
    Findings {
        ok: report.ok,
        failed: report.failed + verification.unreadable,
        unknown: report.unknown,
        violations: report.violations + verification.violations.len() as u64,
        read_back: verification.keys,
        p50_us: report.p50_us.unwrap_or_default(),
        p99_us: report.p99_us.unwrap_or_default(),
        max_us: report.max_us.unwrap_or_default(),
        longest_gap_us: report.longest_gap_ms.unwrap_or_default() * 1_000,
        all_serve,
        ..Findings::default()
    }
}

/// Aggregates the workload's per-second reports into events of the timeline.
struct LoadReporter {
    supervisor: Supervisor,
    seconds: Vec<Second>,
}

impl LoadReporter {
    fn new(supervisor: Supervisor) -> LoadReporter {
        LoadReporter { supervisor, seconds: Vec::new() }
    }

    fn add_second(&mut self, second: &Second) {
        self.seconds.push(second.clone());
        if self.seconds.len() < SECONDS_PER_LOAD_EVENT {
            return;
        }
        let sum = |of: fn(&Second) -> u64| self.seconds.iter().map(of).sum::<u64>();
        let event = Event::Load {
            ok_per_s: sum(|second| second.ok) / SECONDS_PER_LOAD_EVENT as u64,
            failed: sum(|second| second.failed),
            unknown: sum(|second| second.unknown),
            p99_us: self.seconds.iter().filter_map(|second| second.p99_us).max().unwrap_or_default(),
        };
        self.seconds.clear();
        self.supervisor.record(&event);
    }
}
