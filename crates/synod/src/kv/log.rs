//! `synod log`: the MVCC history of one key.

use std::collections::VecDeque;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use bytes::Bytes;
use clap::Args;
use serde_json::json;
use synod_admin::{history, text};
use synod_backup::archive;
use synod_client::{Consistency, ReadResult, Record, WatchEvent};
use synod_console::eprintln;
use synod_protocol::Revision;
use synod_protocol::message::KeyRange;

use crate::exit::{Exit, Usage};
use crate::input::recovery_target;
use crate::invocation::Invocation;
use crate::output::{self, Format};

/// Print a key's revisions with their times, the newest first
///
/// It reaches as far back as the learners' history, by default ten minutes or more. An unknown
/// time is printed as -.
#[derive(Debug, Args)]
pub(crate) struct Log {
    /// The key
    key: String,
    /// Maximum number of revisions
    #[arg(long, short = 'n', value_name = "N", default_value_t = usize::MAX, hide_default_value = true)]
    limit: usize,
    /// Read an archive's directory, which reaches further back; needs no cluster
    #[arg(long, value_name = "DIR")]
    backup: Option<PathBuf>,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Log {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let key = Bytes::from(text::unescape(&self.key)?);
        let ReadResult { record, revision } =
            invocation.client().record(key.clone(), Consistency::Linearizable).await?.value;
        let mut changes = VecDeque::new();
        let on_item = |time_us, event: WatchEvent| {
            changes.truncate(self.limit);
            changes.push_front((time_us, event));
        };
        let forgotten = history::key_history(&invocation.cluster, &key, revision, on_item).await?;
        begin_after(&mut changes, forgotten, key, record);
        let exit = self.print_all(&changes);
        if forgotten > Revision::ZERO && changes.len() <= self.limit {
            eprintln!("changes up to revision {forgotten} are no longer in the history");
        }
        Ok(exit)
    }

    /// Runs the command if it reads an archive. Otherwise, returns `None`.
    pub(crate) fn run_offline(&self) -> anyhow::Result<Option<Exit>> {
        let Some(directory) = &self.backup else { return Ok(None) };
        ensure!(
            !directory.is_file(),
            Usage(
                "a backup has no history\n\
                 hint: give the directory that `synod archive` writes, or use `synod get --backup`"
                    .into()
            )
        );

        let key = Bytes::from(text::unescape(&self.key)?);
        let mut changes = VecDeque::new();
        let on_item = |time_us, event: WatchEvent| {
            changes.truncate(self.limit);
            changes.push_front((time_us, event));
        };
        let gaps = archive::key_history(directory, &key, on_item);
        let gaps = gaps.with_context(|| directory.display().to_string())?;

        // An archive's changes have no previous values, so read the one before the oldest change.
        let moment = changes.back().map_or(archive::Moment::Latest, |(_, oldest)| {
            archive::Moment::Revision(Revision(oldest.revision.0 - 1))
        });
        let (file, replay) =
            archive::recover_to(directory, moment).with_context(|| directory.display().to_string())?;
        let mut record = None;
        crate::backup::read_opened(directory, (file, Some(replay)), &KeyRange::one(key.clone()), |found| {
            record = Some(found.record);
            Ok(())
        })?;
        if let Some((_, oldest)) = changes.back_mut() {
            oldest.before.clone_from(&record);
        }
        begin_after(&mut changes, Revision::ZERO, key, record);

        let exit = self.print_all(&changes);
        for revision in gaps {
            eprintln!("the archive has a gap after revision {revision}, so changes may be missing");
        }
        Ok(Some(exit))
    }

    fn print_all(&self, changes: &VecDeque<(u64, WatchEvent)>) -> Exit {
        for (time_us, event) in changes.iter().take(self.limit) {
            self.print(recovery_target::show(*time_us), event);
        }
        if changes.is_empty() {
            eprintln!("not found");
            return Exit::Failed;
        }
        Exit::Ok
    }

    fn print(&self, time: Option<String>, WatchEvent { revision, key, after, .. }: &WatchEvent) {
        let (number, shown) = (revision.to_string(), time.as_deref().unwrap_or("-").as_bytes());
        match (self.output, after) {
            (Format::Json, _) => {
                let mut object =
                    json!({"revision": revision.0, "time": time, "key": text::escape(key), "value": null});
                after.iter().for_each(|record| output::set_value(&mut object, "value", &record.value));
                output::print_json(&object);
            }
            (format, Some(record)) => format.line(&[number.as_bytes(), shown, b"put", &record.value]),
            (format, None) => format.line(&[number.as_bytes(), shown, b"delete"]),
        }
    }
}

/// Drops the changes before a gap: learners may have discarded history while earlier changes were
/// being read. `record` is the key's current record.
fn begin_after(
    changes: &mut VecDeque<(u64, WatchEvent)>,
    forgotten: Revision,
    key: Bytes,
    record: Option<Record>,
) {
    changes.retain(|(_, event)| event.revision > forgotten);
    // The record before the oldest known change is known too, but its time is not.
    if let Some(oldest) = changes.back().map_or(record, |(_, event)| event.before.clone()) {
        changes.push_back((
            0,
            WatchEvent { revision: oldest.stamp.modified, key, before: None, after: Some(oldest) },
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn d9_no_change_is_shown_from_before_a_hole() {
        let change = |revision| {
            (1, WatchEvent { revision: Revision(revision), key: "k".into(), before: None, after: None })
        };
        let mut changes = [6, 5, 2].map(change).into();
        begin_after(&mut changes, Revision(5), "k".into(), None);
        assert_eq!(changes, [change(6)]);
    }
}
