//! `synod du`: prints the number of keys and their total size for each prefix.
//!
//! Keys are read in order, so the keys with the same prefix are adjacent. The output row of a
//! prefix is therefore *finished* as soon as a key without that prefix arrives. Only the unfinished
//! rows and the largest finished rows are kept in memory.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde_json::json;
use synod_admin::text;
use synod_backup::archive::Moment;
use synod_client::rights::Access;
use synod_client::{CallError, Client, Failure, KeyRange, KeyValue, Refusal};
use synod_console::{eprintln, println};
use synod_protocol::Revision;

use crate::backup;
use crate::exit::Exit;
use crate::input::recovery_target;
use crate::invocation::Invocation;
use crate::output::Format;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Show the number of keys and their bytes for each prefix, largest first
///
/// The bytes are those of keys and values, as the storage quota counts them. The first row is the
/// total, and each row includes the prefixes below it.
#[derive(Debug, Args)]
pub(crate) struct Du {
    /// Count only the keys with this prefix
    #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
    keys: String,
    /// How many levels to show below the prefix
    #[arg(long, short = 'd', value_name = "N", default_value_t = 1)]
    depth: usize,
    /// What separates the levels of a key
    #[arg(long, value_name = "TEXT", default_value = "/", value_parser = NonEmptyStringValueParser::new())]
    separator: String,
    /// List the largest keys instead of prefixes
    #[arg(long, conflicts_with_all = ["depth", "separator"])]
    largest_keys: bool,
    /// Maximum number of rows, besides the total
    #[arg(long, short = 'n', value_name = "N", default_value_t = 100)]
    limit: usize,
    /// Read at this revision; in an archive also at a time
    #[arg(long, visible_alias = "at", value_name = "N", value_parser = recovery_target::parse)]
    revision: Option<Moment>,
    /// Read a backup, an etcd snapshot, or an archive's directory; needs no cluster
    #[arg(long, value_name = "FILE")]
    backup: Option<PathBuf>,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Du {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let mut tally = Tally::new(&self)?;
        let mut revision = recovery_target::revision(self.revision)?;
        let client = invocation.client();

        for keys in readable_parts(&client, tally.range()).await? {
            let mut list = client.list(keys).needing_only_sizes().sharing_frames();
            if let Some(revision) = revision {
                list = list.at(revision);
            }
            while let Some(found) = list.next().await? {
                tally.add(&found);
            }
            revision = list.revision();
        }

        tally.print(revision.unwrap_or_default());
        Ok(Exit::Ok)
    }

    /// Runs the command on the backup given with `--backup`. Returns `None` if there is no such
    /// flag.
    pub(crate) fn run_offline(&self) -> anyhow::Result<Option<Exit>> {
        let Some(path) = &self.backup else { return Ok(None) };

        let mut tally = Tally::new(self)?;
        let revision = backup::read(path, self.revision, &tally.range(), |found| {
            tally.add(&found);
            Ok(())
        })?;
        tally.print(revision);
        Ok(Some(Exit::Ok))
    }
}

/// The parts of the range `rest` that the client is permitted to read, in order and without
/// overlaps. Fails if it may read no part of the range.
async fn readable_parts(client: &Client, mut rest: KeyRange) -> Result<Vec<KeyRange>, CallError> {
    let denied = match client.list(rest.clone()).limit(0).next().await {
        Err(denied @ CallError::Failed(Failure::Refused(Refusal::Denied))) => denied,
        checked => return checked.map(|_| vec![rest]),
    };

    // The client may not read the whole range, so intersect the range with its permissions. When a
    // user asks for the roles, the cluster returns only the roles of that user.
    let mut grants = Vec::from_iter(client.rights().await?.roles.into_values().flatten());
    grants.retain(|(_, access)| access.includes(Access::Read));
    grants.sort_by_key(|(keys, _)| keys.first.clone());

    let mut parts = Vec::new();
    for (granted, _) in grants {
        let end = granted.end.into_iter().chain(rest.end.clone()).min();
        let part = KeyRange { first: granted.first.max(rest.first.clone()), end: end.clone() };
        if !part.is_empty() {
            parts.push(part);
            let Some(end) = end else { break };
            rest.first = end;
        }
    }

    if parts.is_empty() {
        return Err(denied);
    }
    eprintln!("counting only the keys that this user may read");
    Ok(parts)
}

/// One row of output, for a prefix or a key. Rows sort in the order in which they are printed.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    bytes: Reverse<u64>,
    name: Vec<u8>,
    keys: u64,
}

/// Adds up the sizes of keys, which must be added in key order.
struct Tally<'a> {
    options: &'a Du,
    separator: Vec<u8>,
    total: Row,
    /// The unfinished rows: one for each prefix of the latest key, up to `--depth`, shortest first.
    open: Vec<Row>,
    /// The largest finished rows. The smallest row is on top of the heap, so that it is dropped
    /// first.
    largest: BinaryHeap<Row>,
    omitted_rows: u64,
    progress: Progress,
}

impl Tally<'_> {
    fn new(options: &Du) -> anyhow::Result<Tally<'_>> {
        Ok(Tally {
            options,
            separator: text::unescape(&options.separator)?,
            total: Row { name: text::unescape(&options.keys)?, ..Row::default() },
            open: Vec::new(),
            largest: BinaryHeap::new(),
            omitted_rows: 0,
            progress: Progress::start(),
        })
    }

    fn range(&self) -> KeyRange {
        KeyRange::prefix(self.total.name.clone())
    }

    fn add(&mut self, KeyValue { key, record }: &KeyValue) {
        let bytes = (key.len() + record.value.len()) as u64;
        if self.options.largest_keys {
            self.finish(Row { bytes: Reverse(bytes), name: key.to_vec(), keys: 1 });
        } else {
            self.open_prefixes_of(key);
        }

        for row in self.open.iter_mut().chain([&mut self.total]) {
            row.bytes.0 += bytes;
            row.keys += 1;
        }
        self.progress.keys.store(self.total.keys, Ordering::Relaxed);
    }

    /// Updates `open` for the next key. Finishes the rows whose prefix doesn't match `key`, and
    /// starts a row for each prefix of `key` that has none yet.
    fn open_prefixes_of(&mut self, key: &[u8]) {
        while let Some(row) = self.open.pop_if(|row| !key.starts_with(&row.name)) {
            self.finish(row);
        }

        while self.open.len() < self.options.depth {
            // Skip one byte before searching for the separator, so that the first prefix of `/a/b`
            // is `/a/` and not `/`.
            let start = self.open.last().unwrap_or(&self.total).name.len() + 1;
            let Some(at) = (start..key.len()).find(|at| key[*at..].starts_with(&self.separator)) else {
                break;
            };
            self.open.push(Row { name: key[..at + self.separator.len()].into(), ..Row::default() });
        }
    }

    fn finish(&mut self, row: Row) {
        self.largest.push(row);
        if self.largest.len() > self.options.limit {
            self.largest.pop();
            self.omitted_rows += 1;
        }
    }

    fn print(mut self, revision: Revision) {
        std::mem::take(&mut self.open).into_iter().for_each(|row| self.finish(row));
        drop(self.progress);

        let output = self.options.output;
        let kind = if self.options.largest_keys { "key" } else { "prefix" };
        if output != Format::Json {
            println!("{:>14} {:>10}  {kind}", "bytes", "keys");
        }

        let print = |kind: &str, Row { bytes: Reverse(bytes), name, keys }: Row, label: Option<&str>| {
            let name = text::escape(&name);
            let object = json!({ kind: name, "keys": keys, "bytes": bytes, "revision": revision.0 });
            output.result(&object, format_args!("{bytes:>14} {keys:>10}  {}", label.unwrap_or(&name)));
        };
        print("prefix", self.total, Some("(total)"));
        self.largest.into_sorted_vec().into_iter().for_each(|row| print(kind, row, None));

        if self.omitted_rows > 0 {
            eprintln!("{} more rows aren't shown; raise --limit to see them", self.omitted_rows);
        }
        eprintln!("as of revision {revision}");
    }
}

/// Prints the progress on standard error until it is dropped. It needs its own thread, because
/// there may be a long time without any keys. If `--backup` names an etcd snapshot, for example,
/// the file is verified and indexed before the first key is read.
struct Progress {
    keys: Arc<AtomicU64>,
    _running: mpsc::Sender<()>,
}

impl Progress {
    fn start() -> Progress {
        let keys = Arc::<AtomicU64>::default();
        let counted = Arc::clone(&keys);
        let (_running, stopped) = mpsc::channel();
        std::thread::spawn(move || {
            while stopped.recv_timeout(PROGRESS_INTERVAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                eprintln!("scanning: {} keys so far", counted.load(Ordering::Relaxed));
            }
        });
        Progress { keys, _running }
    }
}
