//! `synod elect`: campaigns in a leader election among clients, or prints the election's leaders.

use std::time::Duration;

use clap::Args;
use synod_admin::text;
use synod_console::{Shutdown, duration, eprintln, println};

use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::Format;

/// Campaign in an election and lead until stopped; or print each leader
///
/// One candidate leads; the others wait in the order of their arrival. If the leader's machine
/// dies or is cut off, the next one leads after the time to live. A leader whose key or lease is
/// removed, or whose lease can't be renewed in time, exits with code 1.
#[derive(Debug, Args)]
pub(crate) struct Elect {
    /// The election
    name: String,
    /// The value that observers see if this candidate leads, such as its address. Without it, the
    /// command only prints each leader
    value: Option<String>,
    /// Time to live of the leader's lease, in seconds or with a unit, such as 5m
    #[arg(long, value_name = "TIME", default_value_t = 10, value_parser = duration::seconds(1..=86_400))]
    ttl: u64,
}

impl Elect {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let (client, mut stop) = (invocation.client(), Shutdown::listen()?);
        let name = text::unescape(&self.name)?;

        let Some(value) = self.value else {
            let mut leaders = client.observe(name);
            while let Some(leader) = stop.run_until_requested(leaders.next()).await {
                let leader = leader?;
                Format::Table.line(&[leader.token.to_string().as_bytes(), &leader.value]);
            }
            return Ok(Exit::Ok);
        };

        let campaign = client.elect(name, text::unescape(&value)?, Duration::from_secs(self.ttl));
        let Some(leadership) = stop.run_until_requested(campaign).await else {
            return Ok(Exit::Failed);
        };
        let leadership = leadership?;
        println!("{}\t{value}", leadership.token());

        if stop.run_until_requested(leadership.lost()).await.is_some() {
            eprintln!(
                "lost the leadership: its key or lease was removed, or the lease couldn't be renewed within {} s",
                self.ttl
            );
            return Ok(Exit::Failed);
        }
        leadership.resign().await?;
        Ok(Exit::Ok)
    }
}
