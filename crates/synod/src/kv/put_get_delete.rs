//! `synod put`, `synod get` and `synod delete`: the basic commands that write, read and delete
//! keys.

use std::io::{IsTerminal, Read};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use serde_json::json;
use synod_admin::explain::{Stopwatch, slot_trace};
use synod_admin::text;
use synod_backup::archive::Moment;
use synod_client::txn::{Action, StepResult, Txn};
use synod_client::{CallError, Client, Committed, Failure, KeyRange, KeyValue, LeaseId, Record};
use synod_console::{duration, eprintln, println};
use synod_protocol::MAX_VALUE_BYTES;
use synod_protocol::command::KeyMetadata;
use synod_protocol::message::Consistency;

use crate::backup;
use crate::exit::{Exit, Usage};
use crate::input::key_range::KeyRangeArgs;
use crate::input::recovery_target;
use crate::invocation::{Invocation, Source};
use crate::kv::condition::{Condition, change_if};
use crate::kv::list::List;
use crate::output::{self, Format};

/// How long a range delete waits beyond its deadline, while the learners count the deleted keys.
const COUNT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Set a key to a value.
#[derive(Debug, Args)]
pub(crate) struct Put {
    /// Also print the trace of this put: its messages, and the durations of disk syncs
    #[arg(long, conflicts_with_all = Condition::FLAGS)]
    explain: bool,
    /// Attach the key to a lease from `synod lease grant`: the key is deleted when the lease ends
    #[arg(long, value_name = "LEASE", value_parser = crate::coordination::lease::parse_lease)]
    lease: Option<LeaseId>,
    #[command(flatten)]
    condition: Condition,
    /// Output format; JSON has the revision
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table, conflicts_with = "explain")]
    output: Format,
    /// The key
    key: String,
    /// The value [default: the bytes of standard input]. A value that looks like a --flag
    /// must follow `--`
    #[arg(allow_hyphen_values = true)]
    value: Option<String>,
}

/// Print a key's value.
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// The key
    key: String,
    /// Print all keys with this prefix and their values, as `list` does
    #[arg(long, conflicts_with_all = Get::ONE_KEY_FLAGS)]
    prefix: bool,
    /// With --prefix: maximum number of keys
    #[arg(long, value_name = "N", requires = "prefix", conflicts_with_all = Get::ONE_KEY_FLAGS)]
    limit: Option<u64>,
    /// With --prefix: print only the keys
    #[arg(long = "keys", requires = "prefix", conflicts_with_all = Get::ONE_KEY_FLAGS)]
    keys_only: bool,
    /// With --prefix: print only how many there are
    #[arg(long, requires = "prefix", conflicts_with = "keys_only", conflicts_with_all = Get::ONE_KEY_FLAGS)]
    count: bool,
    /// Stale read from one learner: needs no quorum, may be out of date, and says how old it is
    #[arg(long)]
    stale: bool,
    /// Read at this revision; in an archive also at a time
    #[arg(long, visible_alias = "at", value_name = "N", value_parser = recovery_target::parse, conflicts_with = "stale")]
    revision: Option<Moment>,
    /// Read a backup, or an archive's directory; needs no cluster
    #[arg(long, value_name = "FILE", conflicts_with_all = ["stale", "wait", "until"])]
    backup: Option<PathBuf>,
    /// Wait at most this long, such as 30s, for the key to exist; then exit with code 1
    #[arg(long, value_name = "TIME", value_parser = duration::parse, conflicts_with_all = ["stale", "revision"])]
    wait: Option<Duration>,
    /// Wait until the key has this value; without --wait, for as long as it takes
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true, conflicts_with_all = ["stale", "revision"])]
    until: Option<String>,
    /// Output format; a table includes the key, and is the default with --prefix
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Raw, default_value_if("prefix", "true", "table"))]
    output: Format,
    /// Also print, on standard error, the slot of the reply and the key's revisions and version
    #[arg(long)]
    verbose: bool,
}

/// Remove a key.
#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The key
    #[arg(required_unless_present = "all")]
    key: Option<String>,
    /// Remove all keys with this prefix, at one revision. An empty prefix also needs --all
    #[arg(long, conflicts_with_all = Condition::FLAGS)]
    prefix: bool,
    /// Remove every key of the cluster
    #[arg(long, conflicts_with_all = Condition::FLAGS)]
    all: bool,
    #[command(flatten)]
    condition: Condition,
    /// Output format; JSON has the number of deleted keys
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Put {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let value = match self.value {
            Some(value) => self.condition.value(&value)?,
            None if self.condition.escaped => bail!(Usage("--escaped needs the value as an argument".into())),
            None => read_value(invocation)?,
        };

        let (client, watch) = (invocation.client(), Stopwatch::start());
        let key = Bytes::from(text::unescape(&self.key)?);
        let predicates = self.condition.predicates()?;
        if !predicates.is_empty() {
            let put = Action::Put { key: key.clone(), value, lease: self.lease };
            let (exit, revision) = change_if(&client, key, predicates, put).await?;
            self.output.receipt(&json!({ "revision": revision.map(|revision| revision.0) }));
            return Ok(exit);
        }

        let answer = match self.lease {
            Some(lease) => client.put_leased(key, value, lease).await,
            None => client.put(key, value).await,
        }?;
        let answered_us = watch.elapsed_us();
        eprintln!("ok, slot {}, revision {}", answer.slot, answer.value);
        self.output.receipt(&json!({ "revision": answer.value.0 }));
        if self.explain {
            // Fetch the trace immediately, because under load the processes evict trace events
            // within seconds.
            match slot_trace(&invocation.cluster, answer.slot, watch, Some(answered_us)).await {
                Ok(trace) => println!("{}", trace.to_string().trim_end()),
                Err(error) => eprintln!("the put succeeded, but its trace is unavailable: {error}"),
            }
        }
        Ok(Exit::Ok)
    }
}

impl Get {
    /// The clap ids of the flags that conflict with `--prefix`.
    const ONE_KEY_FLAGS: [&str; 4] = ["stale", "wait", "until", "verbose"];

    /// Whether the command waits for the key, also through an outage.
    pub(crate) fn waits(&self) -> bool {
        self.wait.is_some() || self.until.is_some()
    }

    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        if self.prefix {
            return self.to_list().run(invocation).await;
        }

        let client = invocation.client();
        let consistency = if self.stale { Consistency::Stale } else { Consistency::Linearizable };
        let key = Bytes::from(text::unescape(&self.key)?);
        let name = key.clone();
        let awaited = self.wait(&client, &key).await?;
        let (record, slot) = match recovery_target::revision(self.revision)? {
            _ if awaited.is_some() => (awaited, None),
            Some(revision) => {
                let found = client.list(KeyRange::one(key)).at(revision).next().await?;
                (found.map(|found| found.record), None)
            }
            None => {
                let answer = client.record(key, consistency).await?;
                (answer.value.record, Some(answer.slot))
            }
        };

        match slot {
            Some(slot) if self.stale => eprintln!("{}", backup::describe_age(invocation, slot).await),
            Some(slot) if self.verbose => eprintln!("as of slot {slot}"),
            Some(_) | None => {}
        }
        self.print(name, record, invocation.source == Source::Script)
    }

    /// Runs the command on the backup given with `--backup`. Returns `None` if there is no such
    /// flag.
    pub(crate) fn run_offline(&self, is_script: bool) -> anyhow::Result<Option<Exit>> {
        if self.prefix {
            return self.to_list().run_offline();
        }

        let Some(path) = &self.backup else { return Ok(None) };
        let (key, mut record) = (Bytes::from(text::unescape(&self.key)?), None);
        backup::read(path, self.revision, &KeyRange::one(key.clone()), |found| {
            record = Some(found.record);
            Ok(())
        })?;
        self.print(key, record, is_script).map(Some)
    }

    /// The `list` command that is equivalent to `get --prefix`.
    fn to_list(&self) -> List {
        List {
            keys: KeyRangeArgs::prefix(&self.key),
            limit: self.limit,
            reverse: false,
            keys_only: self.keys_only,
            print0: false,
            count: self.count,
            revision: self.revision,
            backup: self.backup.clone(),
            output: self.output,
        }
    }

    fn print(&self, name: Bytes, record: Option<Record>, is_script: bool) -> anyhow::Result<Exit> {
        let Some(record) = record else {
            eprintln!("not found");
            return Ok(Exit::Failed);
        };
        if !self.is_wanted(&record) {
            eprintln!("timed out: the key still has a different value");
            return Ok(Exit::Failed);
        }

        let KeyMetadata { created, modified, version } = record.stamp;
        if self.verbose {
            eprintln!("created at revision {created}, modified at {modified}, version {version}");
        }
        if self.output != Format::Raw {
            self.output.found(&KeyValue { key: name, record }, false);
            return Ok(Exit::Ok);
        }
        output::print(&record.value);
        if output::is_terminal() || is_script {
            output::print(b"\n");
        }
        Ok(Exit::Ok)
    }

    fn is_wanted(&self, record: &Record) -> bool {
        self.until.as_ref().is_none_or(|value| record.value == value.as_bytes())
    }

    /// Implements `--wait` and `--until`: waits until the key exists, and has the value given with
    /// `--until`, if any. Returns the first such record, even if it has been overwritten since.
    /// Returns `None` on timeout, or if neither flag is given.
    async fn wait(&self, client: &Client, key: &Bytes) -> Result<Option<Record>, CallError> {
        let Some(timeout) = self.wait.or(self.until.as_ref().map(|_| Duration::MAX)) else {
            return Ok(None);
        };

        let follow = async || {
            let known = client.record(key.clone(), Consistency::Linearizable).await?.value;
            let (mut record, mut watch) = (
                known.record,
                client.watch(KeyRange::one(key.clone())).without_old_values().after(known.revision),
            );
            while !record.as_ref().is_some_and(|record| self.is_wanted(record)) {
                record = watch.next().await?.after;
            }
            Ok(record)
        };

        let through_outages = async {
            loop {
                match follow().await {
                    Err(CallError::Failed(
                        Failure::NoQuorum { .. } | Failure::Busy | Failure::Compacted { .. },
                    )) if client.lasting_refusal().is_none() => {}
                    ended => return ended,
                }
            }
        };
        tokio::time::timeout(timeout, through_outages).await.unwrap_or(Ok(None))
    }
}

impl Delete {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let client = invocation.client();
        let key = text::unescape(self.key.as_deref().unwrap_or_default())?;
        ensure!(
            key.is_empty() || !self.all,
            Usage(
                "--all deletes every key, so it takes no key or prefix; nothing was done\n\
                 hint: to delete the keys with a prefix, use --prefix without --all"
                    .into()
            )
        );
        ensure!(
            !(key.is_empty() && self.prefix) || self.all,
            Usage(
                "the prefix is empty, which would delete every key; nothing was done\n\
                 hint: if that is what you want, run `synod delete --all`"
                    .into()
            )
        );
        if self.prefix || self.all {
            return delete_range(&client, KeyRange::prefix(key), self.output).await;
        }

        let predicates = self.condition.predicates()?;
        if !predicates.is_empty() {
            let delete = Action::Delete(KeyRange::one(key.clone()));
            let (exit, revision) = change_if(&client, key.into(), predicates, delete).await?;
            self.output.receipt(&json!({ "deleted": u64::from(revision.is_some()) }));
            return Ok(exit);
        }

        let answer = client.delete(key).await?;
        self.output.receipt(&json!({ "deleted": u64::from(answer.value.is_some()) }));
        let Some(revision) = answer.value else {
            eprintln!("the key didn't exist, slot {}", answer.slot);
            return Ok(Exit::Failed);
        };
        eprintln!("deleted, slot {}, revision {revision}", answer.slot);
        Ok(Exit::Ok)
    }
}

/// Removes the keys of a range at one revision.
async fn delete_range(client: &Client, keys: KeyRange, output: Format) -> anyhow::Result<Exit> {
    client.wait_for_counts(COUNT_TIMEOUT);
    let Committed { revision, seen, .. } = client.txn(Txn::new().then(Action::Delete(keys))).await?.value;
    let deleted = match seen.as_ref().map(|seen| &seen.steps[..]) {
        Some([StepResult::Deleted(count)]) => Some(*count),
        _ => revision.is_none().then_some(0),
    };

    match deleted {
        Some(count) => eprintln!("{count} deleted"),
        None => eprintln!("the keys were deleted, but no learner has reported their number"),
    }
    output.receipt(&json!({ "deleted": deleted }));
    Ok(if revision.is_some() { Exit::Ok } else { Exit::Failed })
}

/// Reads the value of a put from standard input. It reads at most one byte more than the largest
/// allowed value. That extra byte ensures that an oversized value is refused instead of truncated.
fn read_value(invocation: &Invocation) -> anyhow::Result<Bytes> {
    let stdin = invocation.input()?;
    if stdin.is_terminal() {
        eprintln!("reading the value from standard input; end it with Ctrl-D");
    }
    let mut value = Vec::new();
    let read = stdin.lock().take(MAX_VALUE_BYTES + 1).read_to_end(&mut value);
    read.context("cannot read the value from standard input; nothing was done")?;

    // This is what a failed command in a pipe leaves, or an unquoted variable that is empty.
    if value.is_empty() {
        bail!(Usage(
            "no value was given, and standard input is empty; nothing was done\n\
             hint: to store an empty value, pass '' as the value"
                .into()
        ));
    }
    Ok(value.into())
}
