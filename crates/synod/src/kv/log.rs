//! `synod log`: the MVCC history of one key.

use std::collections::VecDeque;

use bytes::Bytes;
use clap::Args;
use serde_json::json;
use synod_client::{Consistency, ReadResult, Record, WatchEvent};
use synod_console::eprintln;
use synod_operator::{history, text};
use synod_protocol::Revision;

use crate::exit::Exit;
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
        changes
            .iter()
            .take(self.limit)
            .for_each(|(time_us, event)| self.print(recovery_target::show(*time_us), event));
        if forgotten > Revision::ZERO && changes.len() <= self.limit {
            eprintln!("changes up to revision {forgotten} are no longer in the history");
        }
        if changes.is_empty() {
            eprintln!("not found");
            return Ok(Exit::Failed);
        }
        Ok(Exit::Ok)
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
