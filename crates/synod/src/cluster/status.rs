//! `synod status`: prints the state and the fault tolerance of the cluster.

use std::time::Duration;

use clap::Args;
use synod_console::{duration, eprintln};
use tokio::time::{Instant, sleep};

use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::Format;

/// The pause between two checks of `--wait`.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Show the leader, which processes are up, what may fail, and whether the cluster is healthy.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Exit with an error unless the cluster serves and every member is healthy
    #[arg(long)]
    check: bool,
    /// Repeat the check until it passes, for at most this long, such as 90s or 5m
    #[arg(long, value_name = "TIME", value_parser = duration::parse, requires = "check")]
    pub(crate) wait: Option<Duration>,
}

impl Status {
    /// Prints the status. The first of these conditions that holds determines the exit code:
    ///
    /// - `Usage`: most processes have a different cluster file than this command.
    /// - `NoQuorum`: too few acceptors are up to choose a value.
    /// - `Failed`: `--check` has found a defect.
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let began = Instant::now();
        let overview = loop {
            let overview = synod_admin::overview(&invocation.cluster).await;
            let left = self.wait.unwrap_or_default().saturating_sub(began.elapsed());
            if left.is_zero() || overview.defects().is_empty() {
                break overview;
            }
            sleep(left.min(RETRY_INTERVAL)).await;
        };

        self.output.report(&overview)?;
        let defects = if self.check { overview.defects() } else { Vec::new() };
        defects.iter().for_each(|defect| eprintln!("synod: not healthy: {defect}"));
        let status = overview.status;
        Ok(match status {
            _ if status.mismatch => Exit::Usage,
            _ if !status.acceptors.quorum => Exit::NoQuorum,
            _ if !defects.is_empty() => Exit::Failed,
            _ => Exit::Ok,
        })
    }
}
