//! The `--if-*` flags of `put` and `delete`, which turn these commands into a compare-and-swap.

use bytes::Bytes;
use clap::Args;
use synod_admin::text;
use synod_client::txn::{Action, Comparison, Predicate, StepResult, Txn};
use synod_client::{Client, Committed, KeyMetadata, KeyRange, KeyValue, Revision};
use synod_console::eprintln;

use crate::exit::Exit;

#[derive(Debug, Args)]
#[group(skip)]
pub(crate) struct Condition {
    /// Only if the key doesn't exist; otherwise do nothing, and exit with code 1
    #[arg(long, conflicts_with_all = ["if_value", "if_revision", "if_version"])]
    if_absent: bool,
    /// Only if the key has this value
    #[arg(long, value_name = "VALUE", allow_hyphen_values = true)]
    if_value: Option<String>,
    /// Only if the key was last set by this revision: `modified` in `get --output json`
    #[arg(long, value_name = "N")]
    if_revision: Option<u64>,
    /// Only if the key has this version, as `get --verbose` prints it
    #[arg(long, value_name = "N")]
    if_version: Option<u64>,
    /// Values are escaped as `list` prints them: \xNN is a byte, \n a newline, \\ a backslash
    #[arg(long)]
    pub(crate) escaped: bool,
}

impl Condition {
    /// The clap ids of the flags that add a condition.
    pub(crate) const FLAGS: [&str; 4] = ["if_absent", "if_value", "if_revision", "if_version"];

    /// Converts a value on the command line to bytes, and decodes escapes if `--escaped` is set.
    pub(crate) fn value(&self, typed: &str) -> anyhow::Result<Bytes> {
        Ok(if self.escaped { text::unescape(typed)?.into() } else { typed.to_string().into() })
    }

    /// The predicates, all of which must hold.
    pub(crate) fn predicates(&self) -> anyhow::Result<Vec<Predicate<Bytes>>> {
        let value = self.if_value.as_deref().map(|typed| self.value(typed)).transpose()?;
        let predicates = [
            self.if_absent.then_some(Predicate::ABSENT),
            value.map(|value| Predicate::Value(Comparison::Equal, value)),
            self.if_revision.map(|revision| Predicate::Modified(Comparison::Equal, Revision(revision))),
            self.if_version.map(|version| Predicate::Version(Comparison::Equal, version)),
        ];
        Ok(predicates.into_iter().flatten().collect())
    }
}

/// Applies `change` to a key if all predicates hold. Otherwise, prints why they don't hold. Returns
/// the exit code, and the new revision if something has changed.
pub(crate) async fn change_if(
    client: &Client,
    key: Bytes,
    predicates: Vec<Predicate<Bytes>>,
    change: Action<Bytes>,
) -> anyhow::Result<(Exit, Option<Revision>)> {
    let keys = KeyRange::one(key);
    let txn = predicates.iter().fold(Txn::new(), |txn, predicate| txn.when(keys.clone(), predicate.clone()));
    let Committed { held, revision, seen } =
        client.txn(txn.then(change).otherwise(Action::Read(keys))).await?.value;

    match (revision, seen.as_ref().map(|seen| &seen.steps[..])) {
        (Some(revision), _) => eprintln!("ok, revision {revision}"),
        _ if held => eprintln!("the key didn't exist"),
        (None, Some([StepResult::Read(found)])) => {
            eprintln!("nothing was done: {}", describe_mismatch(found.first(), &predicates))
        }
        (None, _) => eprintln!("nothing was done: the key has a different version"),
    }
    Ok((if held { Exit::Ok } else { Exit::Failed }, revision))
}

/// Explains why the conditions don't hold for the key that was `found`.
fn describe_mismatch(found: Option<&KeyValue>, predicates: &[Predicate<Bytes>]) -> String {
    let Some(KeyValue { record, .. }) = found else { return "the key doesn't exist".into() };
    let KeyMetadata { modified, version, .. } = record.stamp;
    let other = predicates.iter().find_map(|predicate| match predicate {
        Predicate::Value(_, value) if *value != record.value => Some("the key has a different value".into()),
        Predicate::Modified(_, revision) if *revision != modified => {
            Some(format!("the key was last modified at revision {modified}"))
        }
        _ => None,
    });
    other.unwrap_or_else(|| format!("the key has version {version}"))
}
