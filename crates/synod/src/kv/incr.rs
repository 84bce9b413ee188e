//! `synod incr`: adds to a counter atomically.

use clap::Args;
use serde_json::json;
use synod_admin::text;

use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::Format;

/// Add to a counter atomically, and print the sum. The key keeps its lease
#[derive(Debug, Args)]
pub(crate) struct Incr {
    /// The counter: a key whose value is an integer. A missing key counts as 0
    key: String,
    /// The amount to add
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    more: i64,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Incr {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let sum = invocation.client().counter(text::unescape(&self.key)?).add(self.more).await?;
        self.output.result(&json!({ "sum": sum }), sum);
        Ok(Exit::Ok)
    }
}
