//! `synod import`: writes the keys from an export by Synod, Consul or etcdctl to the cluster.
//!
//! All input is read and validated before the first put, so invalid input changes nothing. As
//! another consequence, slow puts can't block the `list` in `synod list | synod import`.

mod formats;

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use synod_client::{CallError, Client, Limits};
use synod_console::eprintln;
use synod_operator::text;
use synod_protocol::metamorphic::Cap;

use crate::exit::{Exit, Usage};
use crate::input::utf8;
use crate::invocation::Invocation;
use crate::output::Format;
use formats::{Entry, Source, name};

/// The maximum number of requests in flight.
const WINDOW: Cap<u64> = Cap::size(512, 1..=4);
/// No further request is sent while the values in flight have at least this many bytes.
const WINDOW_BYTES: Cap<usize> = Cap::size(4 << 20, 1..=200);
/// The interval between progress messages.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Import the keys of an export, to copy, move or compare prefixes and clusters
///
/// It reads what `synod list --output json`, `consul kv export` and `etcdctl get -w json` write.
///
/// All input is read into memory and checked first. Then each key is a put of its own, with a new
/// revision and without a lease. Other keys are unchanged. If it is interrupted, run it again.
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// The file, or - for standard input: JSON objects with `key`, and `value` or `value_base64`
    #[arg(default_value = "-")]
    file: PathBuf,
    /// Which program wrote the file [default: detected from the fields]
    #[arg(long, value_name = "PROGRAM", value_enum)]
    from: Option<Source>,
    /// Remove this prefix from each key; all keys must have it
    #[arg(long, value_name = "PREFIX")]
    strip_prefix: Option<String>,
    /// Then add this prefix to each key
    #[arg(long, value_name = "PREFIX")]
    add_prefix: Option<String>,
    /// Change nothing: print the keys that would be new, or get another value
    #[arg(long)]
    dry_run: bool,
}

type Entries = BTreeMap<Bytes, Bytes>;

impl Import {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let unusable = |error: anyhow::Error| Usage(format!("{error:#}; nothing was done"));
        let input = self.read(invocation).map_err(unusable)?;
        let mut limits = invocation.cluster.limits;

        // The limit on a value's size may have been raised above the one in the cluster file. Ask
        // the cluster for the current limit, unless the whole input is too small for that to
        // matter.
        if input.len() as u64 > limits.value_bytes {
            limits.value_bytes = invocation.client().value_limit().await?;
        }
        let entries = self.entries(&input, &limits).map_err(unusable)?;
        drop(input);

        let (all, began) = (entries.len(), Instant::now());
        if !self.dry_run {
            let put = async |client: Client, key, value| client.put(key, value).await;
            for_each(invocation, entries, "imported", put, drop).await?;
            eprintln!("{all} keys imported in {:.1} s", began.elapsed().as_secs_f64());
            return Ok(Exit::Ok);
        }

        let compare = async |client: Client, key: Bytes, value: Bytes| {
            Ok((client.get(key.clone()).await?.value.map(|present| present == value), key))
        };
        let (mut new, mut changed) = (0, 0);
        let report = |(is_same, key): (Option<bool>, Bytes)| {
            let (count, word) = match is_same {
                Some(true) => return,
                Some(false) => (&mut changed, "changed"),
                None => (&mut new, "new"),
            };
            *count += 1;
            Format::Table.line(&[word.as_bytes(), &key]);
        };
        for_each(invocation, entries, "compared", compare, report).await?;
        eprintln!(
            "{all} keys: {new} new, {changed} changed, {} the same; nothing was done",
            all - new - changed
        );
        Ok(Exit::Ok)
    }

    fn read(&self, invocation: &Invocation) -> anyhow::Result<Vec<u8>> {
        let mut input = Vec::new();
        if self.file == Path::new("-") {
            let stdin = invocation.input().ok().filter(|stdin| !stdin.is_terminal());
            let stdin = stdin.context(
                "no input was given\nhint: name a file that `synod list --output json` wrote, or pipe it in",
            )?;
            utf8::reader(stdin).read_to_end(&mut input).context("cannot read standard input")?;
        } else {
            let read = File::open(&self.file).and_then(|file| utf8::reader(file).read_to_end(&mut input));
            read.with_context(|| format!("cannot read {}", self.file.display()))?;
        }
        Ok(input)
    }

    /// Parses and validates the input, and returns the keys and values to put. If a key occurs
    /// twice, the later entry wins.
    fn entries(&self, input: &[u8], limits: &Limits) -> anyhow::Result<Entries> {
        let prefix = |typed: &Option<String>| text::unescape(typed.as_deref().unwrap_or_default());
        let (strip, add) = (prefix(&self.strip_prefix)?, prefix(&self.add_prefix)?);

        let mut entries = Entries::new();
        let notes = formats::read(utf8::decode(input, 1)?, self.from, |Entry { key, value }| {
            let Some(rest) = key.strip_prefix(&strip[..]) else {
                bail!("{} doesn't begin with {}, which --strip-prefix requires", name(&key), name(&strip))
            };
            let new = [&add[..], rest].concat();

            for (what, bytes, max, remedy) in [
                ("name", new.len(), limits.key_bytes, ""),
                (
                    "value",
                    value.len(),
                    limits.value_bytes,
                    " (`synod admin limit --value-bytes` raises the limit, up to 4 MiB)",
                ),
            ] {
                ensure!(
                    bytes as u64 <= max,
                    "the {what} of {} has {bytes} bytes, but this cluster's limit is {max}{remedy}",
                    name(&key)
                );
            }
            entries.insert(new.into(), value.into());
            Ok(())
        })?;
        notes.iter().for_each(|note| eprintln!("{note}"));
        Ok(entries)
    }
}

/// Sends one request for each entry, using the function `call`, and keeps several requests in
/// flight. Passes the replies to the callback `answered`, in key order. After an error, it sends no
/// more requests, but waits for those in flight.
async fn for_each<T: Send + 'static, F: Future<Output = Result<T, CallError>> + Send + 'static>(
    invocation: &Invocation,
    entries: Entries,
    verb: &str,
    call: impl Fn(Client, Bytes, Bytes) -> F,
    mut answered: impl FnMut(T),
) -> anyhow::Result<()> {
    let (all, window) = (entries.len(), WINDOW.get().min(invocation.cluster.limits.session_window));
    let (mut entries, mut in_flight, mut bytes) = (entries.into_iter(), VecDeque::new(), 0);
    let (mut done, mut reported, mut failed) = (0, Instant::now(), None);

    loop {
        let has_capacity =
            failed.is_none() && (in_flight.len() as u64) < window && bytes < WINDOW_BYTES.get();
        if has_capacity && let Some((key, value)) = entries.next() {
            bytes += value.len();
            in_flight.push_back((
                key.clone(),
                value.len(),
                tokio::spawn(call(invocation.client(), key, value)),
            ));
            continue;
        }

        let Some((key, size, answer)) = in_flight.pop_front() else { break };
        bytes -= size;
        match answer.await? {
            Ok(answer) => {
                done += 1;
                answered(answer);
            }
            Err(error) => failed = failed.or(Some((key, error))),
        }
        if reported.elapsed() >= PROGRESS_INTERVAL {
            reported = Instant::now();
            eprintln!("{done} of {all} keys {verb}");
        }
    }

    let Some((key, error)) = failed else { return Ok(()) };
    Err(error).context(format!(
        "only {done} of {all} keys are {verb} (it is safe to run the import again); failed at {}",
        name(&key)
    ))
}
