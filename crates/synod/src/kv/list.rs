//! `synod list`: a range query at one revision.

use std::collections::VecDeque;
use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;
use synod_admin::text;
use synod_backup::archive::Moment;
use synod_client::{KeyRange, KeyValue};
use synod_console::{eprintln, println};

use crate::backup;
use crate::exit::Exit;
use crate::input::key_range::KeyRangeArgs;
use crate::input::recovery_target;
use crate::invocation::Invocation;
use crate::output::{self, Format, JsonLines};

/// Print keys with their values, in order, from one consistent snapshot.
#[derive(Debug, Args)]
pub(crate) struct List {
    #[command(flatten)]
    pub(super) keys: KeyRangeArgs,
    /// Maximum number of keys
    #[arg(long, value_name = "N")]
    pub(super) limit: Option<u64>,
    /// From the last key to the first. Reads the whole range
    #[arg(long)]
    pub(super) reverse: bool,
    /// Print only the keys
    #[arg(long = "keys")]
    pub(super) keys_only: bool,
    /// Print only the keys, unescaped, each followed by a zero byte: for `xargs -0`
    #[arg(long, short = '0', conflicts_with_all = ["count", "output"])]
    pub(super) print0: bool,
    /// Print only how many there are
    #[arg(long, conflicts_with_all = ["keys_only", "reverse"])]
    pub(super) count: bool,
    /// Read at this revision; in an archive also at a time
    #[arg(long, visible_alias = "at", value_name = "N", value_parser = recovery_target::parse)]
    pub(super) revision: Option<Moment>,
    /// Read a backup, or an archive's directory; needs no cluster
    #[arg(long, value_name = "FILE")]
    pub(super) backup: Option<PathBuf>,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    pub(super) output: Format,
}

/// Prints the keys of a list, which it takes in ascending order.
struct Printer<'a> {
    list: &'a List,
    /// The number of keys taken so far, including those beyond the limit.
    count: u64,
    /// For the reverse order: the last keys so far.
    last: VecDeque<KeyValue>,
    json: JsonLines,
}

impl Printer<'_> {
    fn new(list: &List) -> Printer<'_> {
        Printer { list, count: 0, last: VecDeque::new(), json: JsonLines::default() }
    }

    fn take(&mut self, found: KeyValue) -> anyhow::Result<()> {
        let limit = self.list.limit.unwrap_or(u64::MAX);
        self.count += 1;
        if self.list.reverse {
            self.last.push_front(found);
            self.last.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
        } else if self.count <= limit && !self.list.count {
            self.print(&found)?;
        }
        Ok(())
    }

    fn finish(mut self) -> anyhow::Result<()> {
        std::mem::take(&mut self.last).iter().try_for_each(|found| self.print(found))?;
        self.json.finish(self.list.limit.is_some_and(|limit| self.count > limit));
        Ok(())
    }

    fn print(&mut self, found: &KeyValue) -> anyhow::Result<()> {
        if self.list.print0 {
            // The reader would take its parts for two other keys.
            ensure!(
                !found.key.contains(&0),
                "the key {} contains a zero byte, which would be mistaken for a separator\n\
                 hint: use --keys instead",
                text::escape(&found.key)
            );
            output::print(&[&found.key[..], b"\0"].concat());
        } else if self.list.output == Format::Json {
            self.json.print(&output::object(found, self.list.keys_only));
        } else {
            self.list.output.found(found, self.list.keys_only);
        }
        Ok(())
    }
}

impl List {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let mut list = invocation.client().list(self.keys.keys()?);
        if let Some(revision) = recovery_target::revision(self.revision)? {
            list = list.at(revision);
        }
        if let Some(limit) = self.limit.filter(|_| !self.reverse) {
            // One further key shows whether the limit has left any out.
            list = list.limit(if self.count { limit } else { limit.saturating_add(1) });
        }
        if self.count {
            println!("{}", list.count().await?);
            return Ok(Exit::Ok);
        }
        if self.keys_only || self.print0 {
            list = list.keys_only();
        }
        let mut printer = Printer::new(&self);
        while let Some(found) = list.next().await? {
            printer.take(found)?;
        }
        printer.finish()?;
        if let Some(revision) = list.revision() {
            eprintln!("as of revision {revision}");
        }
        self.warn_of_dots(invocation).await;
        Ok(Exit::Ok)
    }

    /// Lists a backup, if one is named.
    pub(crate) fn run_offline(&self) -> anyhow::Result<Option<Exit>> {
        let Some(path) = &self.backup else { return Ok(None) };
        let mut printer = Printer::new(self);
        let revision = backup::read(path, self.revision, &self.keys.keys()?, |found| printer.take(found))?;
        if self.count {
            println!("{}", printer.count.min(self.limit.unwrap_or(u64::MAX)));
        } else {
            printer.finish()?;
            eprintln!("as of revision {revision}");
        }
        Ok(Some(Exit::Ok))
    }

    /// Warns if the argument was parsed as a range, but is also the prefix of an existing key.
    async fn warn_of_dots(&self, invocation: &Invocation) {
        let Some(typed) = self.keys.range() else { return };
        let Ok(prefix) = text::unescape(typed) else { return };
        if let Ok(Some(_)) =
            invocation.client().list(KeyRange::prefix(prefix)).keys_only().limit(1).next().await
        {
            eprintln!(
                "{typed} was read as a range FROM..TO; to list the keys with this prefix, add --prefix"
            );
        }
    }
}
