//! `synod archive`: continuous archiving for point-in-time recovery.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::Args;
use serde_json::json;
use synod_backup::archive::{self, RecoveryWindow, Settings};
use synod_console::{Shutdown, duration, eprintln};

use crate::exit::{Exit, Usage};
use crate::input::recovery_target;
use crate::invocation::{Invocation, Source};
use crate::output::Format;

/// Archive a backup and all later changes, for point-in-time recovery; runs until Ctrl-C
///
/// After a restart it resumes where it stopped: learners retain the changes for up to a day.
#[derive(Debug, Args)]
pub(crate) struct Archive {
    /// The archive's directory; created if it is missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Retention period, such as 7d. Without it, nothing is removed
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    keep: Option<Duration>,
    /// Time between two base backups; at most the time of --keep
    #[arg(long, value_name = "TIME", value_parser = duration::parse, default_value = "1d")]
    base_every: Duration,
    /// Shell command that ships each finished file, retried until it succeeds: %p is the path, %f
    /// the name
    #[arg(long, value_name = "COMMAND")]
    carry: Option<String>,
    /// Close a file this long after its first change [default: 1m with --carry, otherwise 1h]
    #[arg(long, value_name = "TIME", value_parser = duration::parse)]
    finish_every: Option<Duration>,
}

impl Archive {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let Archive { directory, keep, base_every, carry, finish_every } = self;
        let names_file = carry.as_ref().is_none_or(|carry| carry.contains("%p") || carry.contains("%f"));
        ensure!(
            names_file,
            Usage("the --carry command must contain %p or %f, as in 'cp %p /mnt/far/%f'".into())
        );
        let usual = Duration::from_secs(if carry.is_some() { 60 } else { 3_600 });
        let finish_every = finish_every.unwrap_or(usual.min(keep.unwrap_or(usual)));
        let settings = Settings { directory, base_every, keep, carry, finish_every };

        // Ignore SIGHUP only if the archiver is the whole program. An interactive prompt must still
        // exit when its terminal closes.
        if invocation.source == Source::Arguments {
            synod_console::ignore_hangups()?;
        }

        let (client, mut stop) = (invocation.client(), Shutdown::listen()?);
        let ended = archive::run(&invocation.cluster, &client, &settings, stop.requested(), &|line| {
            eprintln!("{line}")
        })
        .await;
        ended.with_context(|| format!("cannot archive to {}", settings.directory.display()))?;
        Ok(Exit::Ok)
    }
}

/// Verifies a whole archive, and prints its recovery windows and the gaps between them. The exit
/// code is 1 if there is a gap.
pub(crate) fn verify(directory: &Path, output: Format) -> anyhow::Result<Exit> {
    let name = directory.display();
    let windows = archive::verify(directory).with_context(|| name.to_string())?;
    for RecoveryWindow { base, end } in &windows {
        let Some(base) = base else { continue };
        let [from, to] = [base, end].map(|point| recovery_target::show(point.time_us).unwrap_or("?".into()));
        output.result(
            &json!({ "first_revision": base.revision.0, "last_revision": end.revision.0, "from": from, "to": to }),
            format!("{name}: sound: revisions {} to {}, from {from} to {to}", base.revision, end.revision),
        );
    }

    for RecoveryWindow { end, .. } in &windows[..windows.len() - 1] {
        output.result(
            &json!({ "hole_after_revision": end.revision.0 }),
            format!("{name}: gap: the changes after revision {} are missing", end.revision),
        );
    }
    super::series::check_archive_end(directory, windows[windows.len() - 1].end.revision)?;
    Ok(if windows.len() == 1 { Exit::Ok } else { Exit::Failed })
}
