//! `synod incr`: adds to a counter atomically.

use clap::Args;
use synod_console::println;
use synod_operator::text;

use crate::exit::Exit;
use crate::invocation::Invocation;

/// Add to a counter atomically, and print the sum. The key keeps its lease
#[derive(Debug, Args)]
pub(crate) struct Incr {
    /// The counter: a key whose value is a whole number. One that isn't there counts as 0
    key: String,
    /// The amount to add
    #[arg(default_value_t = 1, allow_negative_numbers = true)]
    more: i64,
}

impl Incr {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        println!("{}", invocation.client().counter(text::unescape(&self.key)?).add(self.more).await?);
        Ok(Exit::Ok)
    }
}
