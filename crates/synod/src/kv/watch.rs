//! `synod watch`: streams the changes of a key range.

use std::process::Stdio;

use anyhow::{Context, bail};
use clap::Args;
use serde_json::json;
use synod_admin::text;
use synod_client::{KeyRange, WatchEvent};
use synod_console::eprintln;
use synod_protocol::Revision;
use tokio::io::AsyncWriteExt;

use crate::exit::Exit;
use crate::input::key_range::KeyRangeArgs;
use crate::invocation::Invocation;
use crate::output::{Format, print_json, set_value};

/// Print changes as they happen, each once and in order, until you press Ctrl-C.
///
/// With a command after `--`, runs it for each change instead, one at a time. The command gets the
/// value on its standard input, and SYNOD_CHANGE (put or delete), SYNOD_KEY and SYNOD_REVISION in
/// its environment.
#[derive(Debug, Args)]
pub(crate) struct Watch {
    #[command(flatten)]
    keys: KeyRangeArgs,
    /// Begin with the first change after this revision, not with the next one
    #[arg(long, value_name = "N")]
    after: Option<u64>,
    /// Exit after this many changes
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
    /// The command to run for each change
    #[arg(last = true, conflicts_with = "output")]
    command: Vec<String>,
}

impl Watch {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let client = invocation.client();
        let mut watch = client.watch(self.keys.keys()?);
        // Only JSON shows old values.
        if !matches!(self.output, Format::Json) {
            watch = watch.without_old_values();
        }
        if let Some(after) = self.after {
            // A learner that replays its log would show what a later slot compacts. A read makes it
            // catch up first. The watch itself needs no quorum, and reports any other failure.
            let _caught_up = client.list(KeyRange::none()).limit(0).next().await;
            watch = watch.after(Revision(after));
        }
        let begun = watch.begin().await?;
        eprintln!("watching the changes after revision {begun}");
        for _ in 0..self.count.unwrap_or(u64::MAX) {
            let event = watch.next().await?;
            if self.command.is_empty() {
                self.print(&event);
            } else {
                self.run_command(&event).await?;
            }
        }
        Ok(Exit::Ok)
    }

    fn print(&self, WatchEvent { key, revision, before, after }: &WatchEvent) {
        let number = revision.to_string();
        match (self.output, after) {
            (Format::Json, _) => {
                let key = text::escape(key);
                let mut object = json!({"revision": revision.0, "key": key, "value": null, "before": null});
                for (field, record) in [("value", after), ("before", before)] {
                    if let Some(record) = record {
                        set_value(&mut object, field, &record.value);
                    }
                }
                print_json(&object);
            }
            (format, Some(record)) => format.line(&[number.as_bytes(), b"put", key, &record.value]),
            (format, None) => format.line(&[number.as_bytes(), b"delete", key]),
        }
    }

    /// Runs the command for a change.
    async fn run_command(&self, event: &WatchEvent) -> anyhow::Result<()> {
        let [program, arguments @ ..] = &self.command[..] else { return Ok(()) };
        let mut child = tokio::process::Command::new(program)
            .args(arguments)
            .env("SYNOD_CHANGE", if event.after.is_some() { "put" } else { "delete" })
            .env("SYNOD_KEY", text::escape(&event.key))
            .env("SYNOD_REVISION", event.revision.to_string())
            .stdin(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .with_context(|| {
                format!("cannot run {program:?} for the change at revision {}", event.revision)
            })?;
        if let (Some(mut input), Some(record)) = (child.stdin.take(), &event.after) {
            // The command needn't read it.
            let _closed = input.write_all(&record.value).await;
        }
        let status = child.wait().await?;
        if !status.success() {
            bail!(
                "{program:?} failed ({status}) for revision {}\nhint: resume the watch with --after {}",
                event.revision,
                event.revision.0 - 1
            );
        }
        Ok(())
    }
}
