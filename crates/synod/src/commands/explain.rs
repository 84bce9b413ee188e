//! explain.

use clap::Args;
use synod_operator::explain::{Watch, journey};
use synod_protocol::Slot;

use super::output::Form;
use super::{Exit, Invocation};

/// Show the way of one slot through all processes: who said what to whom, when, and why.
///
/// Each process remembers its latest work: under load that of a few seconds, otherwise more. `synod
/// put` tells the slot of a put, and `synod put --explain` explains it at once.
#[derive(Debug, Args)]
pub(super) struct Explain {
    /// The slot
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    slot: u64,
    /// How it is printed
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Form::Table)]
    output: Form,
}

impl Explain {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let way = journey(&invocation.cluster, Slot(self.slot), Watch::start(), None).await?;
        self.output.report(&way)?;
        Ok(Exit::Ok)
    }
}
