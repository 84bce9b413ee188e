//! put, get, delete.

use std::io::{IsTerminal, Read, Write};

use anyhow::Context;
use bytes::Bytes;
use clap::Args;
use synod_client::txn::{Action, Done, Is, Test, Txn};
use synod_client::{Client, Committed, Found, Keys, LeaseId};
use synod_console::{Output, eprintln, println};
use synod_operator::explain::{Watch, journey};
use synod_operator::text;
use synod_protocol::Revision;
use synod_protocol::command::Stamp;
use synod_protocol::message::Consistency;

use super::output::Form;
use super::{Exit, Invocation};

/// `delete --prefix` removes so many keys at once.
const DELETED_AT_ONCE: u64 = 10_000;

/// Set a key to a value.
#[derive(Debug, Args)]
pub(super) struct Put {
    /// Also print the way of this put: who said what to whom, and how long disks took
    #[arg(long)]
    explain: bool,
    /// Attach the key to a lease, which `synod lease grant` prints: they end together
    #[arg(long, value_name = "LEASE", value_parser = super::lease::lease)]
    lease: Option<LeaseId>,
    /// Only if the key isn't there; otherwise do nothing, and end with exit code 1
    #[arg(long, conflicts_with = "explain")]
    if_absent: bool,
    /// Only if the key has this version, as `get --verbose` tells it; otherwise do nothing, and end
    /// with exit code 1
    #[arg(long, value_name = "N", conflicts_with_all = ["explain", "if_absent"])]
    if_version: Option<u64>,
    /// The value is written as `list` shows it: \xNN is a byte, \n a line's end, \\ a backslash
    #[arg(long, requires = "value")]
    escaped: bool,
    /// The key
    key: String,
    /// The value; read from standard input, any bytes, if it isn't given
    #[arg(allow_hyphen_values = true)]
    value: Option<String>,
}

/// Print a key's value.
#[derive(Debug, Args)]
pub(super) struct Get {
    /// The key
    key: String,
    /// Read what one learner has: quicker, needs no quorum, and may be old
    #[arg(long)]
    stale: bool,
    /// What it was at this revision
    #[arg(long, value_name = "N", conflicts_with = "stale")]
    revision: Option<u64>,
    /// How it is printed; a table has the key too
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Form::Raw)]
    output: Form,
    /// Also tell, on standard error, the slot of the answer and the key's revisions and version
    #[arg(long)]
    verbose: bool,
}

/// Remove a key.
#[derive(Debug, Args)]
pub(super) struct Delete {
    /// The key
    key: String,
    /// Remove all keys that begin so. If there are many, in parts: others may see some of them gone
    /// already
    #[arg(long)]
    prefix: bool,
}

impl Put {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let value = match self.value {
            Some(value) if self.escaped => text::parse(&value)?.into(),
            Some(value) => Bytes::from(value),
            None => read_value(invocation)?,
        };
        let (client, watch) = (invocation.client(), Watch::start());
        let key = Bytes::from(text::parse(&self.key)?);
        if self.if_absent || self.if_version.is_some() {
            let put = Action::Put { key: key.clone(), value, lease: self.lease };
            return put_if(&client, key, put, self.if_version.unwrap_or(0)).await;
        }
        let answer = match self.lease {
            Some(lease) => client.put_leased(key, value, lease).await,
            None => client.put(key, value).await,
        }?;
        let answered_us = watch.us();
        eprintln!("ok, slot {}, revision {}", answer.slot, answer.value);
        if self.explain {
            // At once: under load, processes forget it within seconds.
            match journey(&invocation.cluster, answer.slot, watch, Some(answered_us)).await {
                Ok(way) => println!("{}", way.to_string().trim_end()),
                Err(error) => eprintln!("the put is done, but can't be explained: {error}"),
            }
        }
        Ok(Exit::Ok)
    }
}

/// Puts if the key has that version; it has none if it is absent.
async fn put_if(client: &Client, key: Bytes, put: Action<Bytes>, version: u64) -> anyhow::Result<Exit> {
    let keys = Keys::one(key);
    let txn = Txn::new()
        .when(keys.clone(), Test::Version(Is::Equal, version))
        .then(put)
        .otherwise(Action::Read(keys));
    let Committed { revision, seen, .. } = client.txn(txn).await?.value;
    if let Some(revision) = revision {
        eprintln!("ok, revision {revision}");
        return Ok(Exit::Ok);
    }
    match seen.as_ref().map(|seen| &seen.steps[..]) {
        Some([Done::Read(found)]) => match &found[..] {
            [Found { record, .. }] => eprintln!("nothing was done: it has version {}", record.stamp.version),
            _ => eprintln!("nothing was done: it isn't there"),
        },
        _ => eprintln!("nothing was done: it has another version"),
    }
    Ok(Exit::Failed)
}

impl Get {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let client = invocation.client();
        let consistency = if self.stale { Consistency::Stale } else { Consistency::Linearizable };
        let key = Bytes::from(text::parse(&self.key)?);
        let name = key.clone();
        let (record, slot) = match self.revision {
            Some(revision) => {
                let found = client.list(Keys::one(key)).at(Revision(revision)).next().await?;
                (found.map(|found| found.record), None)
            }
            None => {
                let answer = client.record(key, consistency).await?;
                (answer.value.record, Some(answer.slot))
            }
        };
        if let Some(slot) = slot.filter(|_| self.stale || self.verbose) {
            eprintln!("as of slot {slot}");
        }
        let Some(record) = record else {
            eprintln!("not found");
            return Ok(Exit::Failed);
        };
        let Stamp { created, modified, version } = record.stamp;
        if self.verbose {
            eprintln!("created at revision {created}, modified at {modified}, version {version}");
        }
        if self.output != Form::Raw {
            self.output.found(&Found { key: name, record }, false);
            return Ok(Exit::Ok);
        }
        let end: &[u8] = if std::io::stdout().is_terminal() { b"\n" } else { b"" };
        Output.write_all(&record.value)?;
        Output.write_all(end)?;
        Output.flush()?;
        Ok(Exit::Ok)
    }
}

impl Delete {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let client = invocation.client();
        let key = text::parse(&self.key)?;
        if self.prefix {
            return delete_all(&client, Keys::prefix(key)).await;
        }
        let answer = client.delete(key).await?;
        let Some(revision) = answer.value else {
            eprintln!("it wasn't there, slot {}", answer.slot);
            return Ok(Exit::Failed);
        };
        eprintln!("deleted, slot {}, revision {revision}", answer.slot);
        Ok(Exit::Ok)
    }
}

/// Removes the keys of a range, some thousands at once.
async fn delete_all(client: &Client, mut keys: Keys) -> anyhow::Result<Exit> {
    let all = client.list(keys.clone()).count().await?;
    let mut deleted = 0;
    loop {
        let mut part = client.list(keys.clone()).keys_only().limit(DELETED_AT_ONCE);
        let mut last = None;
        while let Some(found) = part.next().await? {
            last = Some(found.key);
        }
        let Some(last) = last else { break };
        let Keys { end: behind, .. } = Keys::one(last);
        let part = Keys { first: keys.first, end: behind.clone() };
        let ended = client.txn(Txn::new().then(Action::Delete(part))).await;
        let committed =
            ended.with_context(|| format!("{deleted} of {all} keys are deleted; try again"))?.value;
        if let Some([Done::Deleted(count)]) = committed.seen.as_ref().map(|seen| &seen.steps[..]) {
            deleted += count;
        }
        if all > DELETED_AT_ONCE {
            eprintln!("{deleted} of {all} deleted");
        }
        keys.first = behind.unwrap_or_default();
    }
    eprintln!("{deleted} deleted");
    Ok(if deleted > 0 { Exit::Ok } else { Exit::Failed })
}

/// Reads no more than one byte beyond the limit: enough to be refused.
fn read_value(invocation: &Invocation) -> anyhow::Result<Bytes> {
    let stdin = invocation.input()?;
    if stdin.is_terminal() {
        eprintln!("reading the value from standard input; end it with Ctrl-D");
    }
    let mut value = Vec::new();
    let read =
        stdin.lock().take(invocation.cluster.limits.value_bytes.saturating_add(1)).read_to_end(&mut value);
    read.context("cannot read the value from standard input; nothing was done")?;
    Ok(value.into())
}
