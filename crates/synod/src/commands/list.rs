//! list: many keys, all as they were at one moment.

use std::collections::VecDeque;

use anyhow::bail;
use clap::Args;
use synod_client::Keys;
use synod_console::{eprintln, println};
use synod_operator::text;
use synod_protocol::Revision;

use super::output::Form;
use super::{Exit, Invocation};

/// Print keys with their values, in order and all as they were at one moment.
#[derive(Debug, Args)]
pub(super) struct List {
    /// The beginning of the keys; or FROM..TO for the keys from FROM up to TO, which isn't printed.
    /// Either may be left out
    #[arg(value_name = "PREFIX|FROM..TO", default_value = "")]
    keys: String,
    /// At most so many keys
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// From the last key to the first. Reads the whole range
    #[arg(long)]
    reverse: bool,
    /// Print only the keys
    #[arg(long = "keys")]
    keys_only: bool,
    /// Print only how many there are
    #[arg(long, conflicts_with_all = ["keys_only", "reverse"])]
    count: bool,
    /// As the keys were at this revision
    #[arg(long, value_name = "N")]
    revision: Option<u64>,
    /// How it is printed
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Form::Table)]
    output: Form,
}

impl List {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let mut list = invocation.client().list(range(&self.keys)?);
        if let Some(revision) = self.revision {
            list = list.at(Revision(revision));
        }
        if let Some(limit) = self.limit.filter(|_| !self.reverse) {
            list = list.limit(limit);
        }
        if self.count {
            println!("{}", list.count().await?);
            return Ok(Exit::Ok);
        }
        if self.keys_only {
            list = list.keys_only();
        }
        let mut last = VecDeque::new();
        while let Some(found) = list.next().await? {
            if !self.reverse {
                self.output.found(&found, self.keys_only);
                continue;
            }
            last.push_front(found);
            last.truncate(usize::try_from(self.limit.unwrap_or(u64::MAX)).unwrap_or(usize::MAX));
        }
        last.iter().for_each(|found| self.output.found(found, self.keys_only));
        if let Some(revision) = list.revision() {
            eprintln!("as of revision {revision}");
        }
        Ok(Exit::Ok)
    }
}

/// `service/`, `a..b`, `a..` or nothing.
pub(super) fn range(typed: &str) -> anyhow::Result<Keys> {
    let Some((first, end)) = typed.split_once("..") else { return Ok(Keys::prefix(text::parse(typed)?)) };
    let (first, end) = (text::parse(first)?, text::parse(end)?);
    if end.is_empty() {
        return Ok(Keys { first: first.into(), end: None });
    }
    if end <= first {
        bail!(
            "there is nothing from {:?} up to {:?}: the second must come later in the alphabet",
            text::show(&first),
            text::show(&end)
        );
    }
    Ok(Keys::range(first, end))
}
