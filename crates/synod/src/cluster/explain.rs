//! `synod explain`: prints the distributed trace of one slot. With `--control`, it instead prints
//! the recent messages that manage the cluster, such as those for handovers and upgrades.

use clap::Args;
use synod_admin::explain::{Stopwatch, control_trace, slot_trace};
use synod_protocol::Slot;

use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::Format;

/// Trace one slot through all processes: each message, its time, and its reason.
///
/// Each process records its latest trace events: a few seconds' worth under load, otherwise more.
/// `synod put` prints the slot of a put, and `synod put --explain` traces it at once.
#[derive(Debug, Args)]
pub(crate) struct Explain {
    /// The slot
    #[arg(value_parser = clap::value_parser!(u64).range(1..), required_unless_present = "control")]
    slot: Option<u64>,
    /// Instead of a slot, list the recent messages about handovers, relays, upgrades and sites
    #[arg(long, conflicts_with = "slot")]
    control: bool,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Explain {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let cluster = &invocation.cluster;
        match self.slot {
            Some(slot) => {
                self.output.report(&slot_trace(cluster, Slot(slot), Stopwatch::start(), None).await?)?
            }
            None => self.output.report(&control_trace(cluster).await?)?,
        }
        Ok(Exit::Ok)
    }
}
