//! `synod import`: writes the keys from an export by Synod, Consul or etcdctl to the cluster.
//!
//! All input is read and validated before the first put, so invalid input changes nothing. As
//! another consequence, slow puts can't block the `list` in `synod list | synod import`.

mod formats;
mod leases;
mod writer;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{IsTerminal, Read};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use clap::Args;
use futures::{StreamExt, stream};
use synod_admin::text;
use synod_client::{Client, Limits};
use synod_console::eprintln;

use crate::exit::{Exit, Usage};
use crate::input::utf8;
use crate::invocation::Invocation;
use crate::output::Format;
use formats::{Entry, Source, name};
use leases::{MAX_READS, Notes, Put};

/// Import the keys of an export, to copy, move or compare prefixes and clusters
///
/// It reads what `synod list --output json`, `consul kv export` and `etcdctl get -w json` write.
///
/// All input is read into memory and checked first. Then each key is a put of its own, with a new
/// revision, in the order of creation. A key that had a lease is imported only if that lease still
/// exists in this cluster. Other keys are unchanged. If it is interrupted, run it again.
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
    /// Succeed if the input is empty. A list that has failed is empty too, so check its exit code
    #[arg(long)]
    allow_empty: bool,
    /// Import an export that lacks keys or values, such as one that was made with --limit
    #[arg(long)]
    allow_incomplete: bool,
    /// Import every key without a lease, so that it never expires, even if it had or has one
    #[arg(long)]
    without_leases: bool,
}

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

        let client = invocation.client();
        let mut notes = Notes::default();
        let puts = leases::plan(&client, entries, self.without_leases, &mut notes).await?;
        if self.dry_run {
            compare(&client, &puts).await?;
        } else {
            let began = Instant::now();
            let count = writer::write(&client, puts, !self.without_leases, &mut notes).await?;
            eprintln!("{count} keys imported in {:.1} s", began.elapsed().as_secs_f64());
        }
        notes.print();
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

    /// Parses and validates the input, and returns the entries by the keys to put. If a key occurs
    /// twice, the later entry wins.
    fn entries(&self, input: &[u8], limits: &Limits) -> anyhow::Result<BTreeMap<Bytes, Entry>> {
        let prefix = |typed: &Option<String>| text::unescape(typed.as_deref().unwrap_or_default());
        let (strip, add) = (prefix(&self.strip_prefix)?, prefix(&self.add_prefix)?);

        let mut entries = BTreeMap::new();
        let summary = formats::read(utf8::decode(input, 1)?, self.from, |entry| {
            let Entry { key, value, .. } = &entry;
            let Some(rest) = key.strip_prefix(&strip[..]) else {
                bail!("{} doesn't begin with {}, which --strip-prefix requires", name(key), name(&strip))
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
                    name(key)
                );
            }
            entries.insert(new.into(), entry);
            Ok(())
        })?;

        ensure!(
            !summary.is_blank || self.allow_empty,
            "the input is empty, as it is if the export has failed (if there are no keys to import, add \
             --allow-empty)"
        );
        if let Some(gap) = summary.gap {
            ensure!(
                self.allow_incomplete,
                "the export is incomplete: {gap} (to import it as it is, add --allow-incomplete)"
            );
        }
        if summary.has_consul_flags {
            eprintln!("some keys have Consul flags, which aren't imported");
        }
        Ok(entries)
    }
}

/// Prints the keys that would be new or get another value, in key order.
async fn compare(client: &Client, puts: &[Put]) -> anyhow::Result<()> {
    let mut reads = stream::iter(puts)
        .map(|put| async move { (put, client.get(put.key.clone()).await) })
        .buffered(MAX_READS);
    let (mut new, mut changed) = (0, 0);
    while let Some((put, read)) = reads.next().await {
        let (count, word) = match read.with_context(|| format!("cannot read {}", name(&put.key)))?.value {
            Some(present) if present == put.value => continue,
            Some(_) => (&mut changed, "changed"),
            None => (&mut new, "new"),
        };
        *count += 1;
        Format::Table.line(&[word.as_bytes(), &put.key]);
    }

    let all = puts.len();
    eprintln!("{all} keys: {new} new, {changed} changed, {} the same; nothing was done", all - new - changed);
    Ok(())
}
