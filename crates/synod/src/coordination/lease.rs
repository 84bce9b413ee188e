//! `synod lease`: grants, renews, revokes and lists leases.

use std::num::NonZeroU64;
use std::time::Duration;

use anyhow::bail;
use clap::{Args, Subcommand};
use serde_json::json;
use synod_client::{CallError, Client, Failure, LeaseId};
use synod_console::{Shutdown, duration, eprintln, println};

use crate::exit::Exit;
use crate::invocation::Invocation;
use crate::output::Format;

/// The pause before a call that has failed is made again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Manage leases, whose keys are deleted on lease expiry: grant, keep, revoke, list
#[derive(Debug, Args)]
pub(crate) struct Lease {
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, Subcommand)]
enum Step {
    /// Grant a lease and print it. `synod put --lease` attaches keys to it
    Grant {
        /// Time to live after each renewal, in seconds or with a unit, such as 5m
        #[arg(value_name = "TTL", value_parser = duration::seconds(1..=4_000_000_000))]
        ttl: u64,
        /// Output format
        #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// Renew a lease until stopped, also through outages. Exit code 1 if it has ended
    Keep {
        /// The lease
        #[arg(value_parser = parse_lease)]
        lease: LeaseId,
    },
    /// End a lease at once, and delete its keys
    Revoke {
        /// The lease
        #[arg(value_parser = parse_lease)]
        lease: LeaseId,
    },
    /// Print the leases that haven't ended
    List {
        /// Output format
        #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
        output: Format,
    },
}

/// Parses a lease id in hexadecimal, as it is printed.
pub(crate) fn parse_lease(text: &str) -> Result<LeaseId, String> {
    let number = u64::from_str_radix(text, 16).ok().and_then(NonZeroU64::new);
    number.map(LeaseId).ok_or_else(|| format!("`{text}` is not a lease ID; `synod lease list` shows the IDs"))
}

impl Lease {
    /// Whether the command renews a lease until it is stopped.
    pub(crate) fn keeps(&self) -> bool {
        matches!(self.step, Step::Keep { .. })
    }

    /// Whether the command only reads.
    pub(crate) fn lists(&self) -> bool {
        matches!(self.step, Step::List { .. })
    }

    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let client = invocation.client();
        match self.step {
            Step::Grant { ttl, output } => {
                let lease = client.grant(Duration::from_secs(ttl)).await?;
                output.result(&json!({ "lease": lease.to_string(), "ttl_s": ttl }), lease);
                eprintln!("granted for {ttl} s");
            }
            Step::Keep { lease } => {
                Shutdown::listen()?.run_until_requested(keep(&client, lease)).await.transpose()?;
            }
            Step::Revoke { lease } => {
                if client.revoke(lease).await? {
                    eprintln!("revoked");
                } else {
                    eprintln!("nothing to do: there is no lease {lease}; it has ended, or never existed");
                }
            }
            Step::List { output } => {
                for lease in client.leases().await? {
                    let (id, ttl, keys) = (lease.lease, lease.ttl_ms as f64 / 1_000.0, lease.keys);
                    if output == Format::Json {
                        println!("{}", json!({ "lease": id.to_string(), "ttl_s": ttl, "keys": keys }));
                    } else {
                        println!("{id}\tttl {ttl} s\t{keys} keys");
                    }
                }
            }
        }
        Ok(Exit::Ok)
    }
}

/// Renews a lease. Ends only with an error.
async fn keep(client: &Client, lease: LeaseId) -> anyhow::Result<()> {
    let Some(found) = until_answered(|| client.granted(lease)).await? else {
        bail!("there is no lease {lease}: it has ended, or never existed");
    };
    let leases = [lease];
    while until_answered(|| client.renew(&leases)).await?.is_empty() {
        tokio::time::sleep(Duration::from_millis(found.ttl_ms) / 3).await;
    }
    bail!("lease {lease} has ended");
}

/// Retries for as long as the cluster is unavailable. Leases don't expire during an outage.
async fn until_answered<T, F>(call: impl Fn() -> F) -> Result<T, CallError>
where
    F: Future<Output = Result<T, CallError>>,
{
    let mut has_reported = false;
    loop {
        match call().await {
            Err(
                CallError::Unknown
                | CallError::Failed(Failure::NoQuorum { .. } | Failure::Busy | Failure::TooManySessions),
            ) => {}
            answer => return answer,
        }
        if !std::mem::replace(&mut has_reported, true) {
            eprintln!(
                "cannot renew the lease, and will keep retrying; run `synod status` to check the cluster"
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
