//! `synod status`: prints the state and the fault tolerance of the cluster.

use clap::Args;
use synod_console::eprintln;

use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::Format;

/// Show the leader, which processes are up, and how many more acceptors may fail.
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Exit with an error unless the cluster serves and every member is healthy
    #[arg(long)]
    check: bool,
}

impl Status {
    /// Exits with the code for "no quorum" if the acceptors that are up can't choose a value.
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let overview = synod_operator::overview(&invocation.cluster).await;
        self.output.report(&overview)?;
        let defects = if self.check { overview.defects(&invocation.cluster) } else { Vec::new() };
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
