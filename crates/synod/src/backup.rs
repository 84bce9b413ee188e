//! `synod backup`, `synod restore` and `synod verify-backup`. This module also reads keys from a
//! backup or an archive, for the `--backup` flag of `get`, `list` and `du`.

pub(crate) mod archive;

use std::fs::File;
use std::io::{IsTerminal, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use clap::Args;
use jiff::SignedDuration;
use serde_json::{Value, json};
use synod_admin::history::slot_time;
use synod_backup::archive::{ArchiveError, Moment, Replay, recover_to};
use synod_backup::backup::{self, BackupInfo, Reader, Target, Verified};
use synod_backup::restore::{self, Plan};
use synod_backup::series::{self, Series};
use synod_console::{Output, Shutdown, eprintln, println};
use synod_protocol::message::{KeyRange, KeyValue};
use synod_protocol::{Revision, Slot};

use crate::exit::{Exit, Usage};
use crate::input::recovery_target;
use crate::invocation::Invocation;
use crate::output::Format;

/// The file name that means standard input or standard output.
pub(crate) const STDIO: &str = "-";

/// Write the whole state of a running cluster into one file
///
/// The backup is a consistent copy of all keys, leases, users and roles. It includes every write
/// that was acknowledged before the command began, and the cluster keeps serving meanwhile. The
/// file is checksummed, and appears only when it is complete and synced. If a backup to standard
/// output is interrupted, the exit code isn't 0, and `verify-backup` and `restore` reject it.
#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// The file to write, or - for standard output
    file: PathBuf,
    /// Overwrite an existing file, unless it is a device, pipe, directory or link
    #[arg(long)]
    force: bool,
    /// Treat FILE as a directory: write a backup with a new name into it, verify it, and then
    /// delete all but the newest N. Backups of an unrelated cluster are kept
    #[arg(long, value_name = "N", conflicts_with = "force", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Back up the newest state of all learners that answer, and say how old it is: needs no
    /// quorum, and may lack the latest writes
    #[arg(long)]
    stale: bool,
    /// Format of the report, not of the backup
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

/// Restore a backup, or any point in time of an archive, into a new cluster
///
/// Start the processes with empty data directories: the command forms the cluster itself. If it is
/// already formed, it must never have been written to. The whole file is verified before anything
/// is sent. Every key keeps its revisions and its version, and new writes get higher revisions
/// than any earlier cluster has used. Old members stop if they find the new cluster at a member's
/// address. If the restore is interrupted, run it again with the same file to resume. Until it has
/// finished, the cluster serves no clients, and no other backup can be restored into it.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// A backup or etcd snapshot, optionally compressed with gzip; the directory of an archive or
    /// of `backup --keep`; or - for standard input. A pipe is first copied to TMPDIR
    file: PathBuf,
    /// The recovery target in an archive: a revision, or a time such as '2026-12-24 09:30' in this
    /// host's time zone. By default, the archive's end. etcd's clients see each revision one
    /// higher: write theirs as etcd:7, which is the same as 6
    #[arg(long, value_name = "REVISION|TIME", value_parser = recovery_target::parse)]
    at: Option<Moment>,
    /// Leave out the leases and their keys. Otherwise each lease restarts with its full time to
    /// live
    #[arg(long)]
    without_leases: bool,
    /// Skip at least this many revisions. No revision is used twice even without this flag. 0 keeps
    /// the backup's numbering, which is safe only if nobody has written since it was made
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(..1 << 60))]
    bump_revision: Option<u64>,
    /// Accept a file that is known to be incomplete: an etcd member's database, a stale snapshot,
    /// or one with etcd's CORRUPT alarm
    #[arg(long)]
    allow_incomplete: bool,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

/// Verify the integrity of a backup or an archive; needs no cluster
#[derive(Debug, Args)]
pub(crate) struct VerifyBackup {
    /// A backup or etcd snapshot, the directory of an archive or of `backup --keep`, or - for
    /// standard input
    file: PathBuf,
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
}

impl Backup {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let Backup { mut file, force, keep, stale, output } = self;
        let made = if file == Path::new(STDIO) {
            ensure!(
                keep.is_none(),
                Usage(
                    "--keep needs a directory, and can't be used with standard output (-); nothing was done"
                        .into()
                )
            );
            ensure!(
                output != Format::Json,
                Usage(
                    "the backup and the JSON report can't both go to standard output; nothing was done\n\
                     hint: write the backup to a file"
                        .into()
                )
            );
            let is_shown = std::io::stdout().is_terminal();
            ensure!(
                !is_shown,
                "refusing to write a binary backup to a terminal; nothing was done\n\
                 hint: redirect standard output, or give a file name"
            );
            make(invocation, Target::stream(Output)?, stale).await?
        } else if let Some(keep) = keep {
            let series = Series::open(&file)?;
            let made = make_file(invocation, Target::file(&series.unverified(), false)?, stale).await?;
            file = series.finish(keep as usize, |line: &str| eprintln!("{line}"))?;
            made
        } else {
            make_file(invocation, Target::file(&file, force)?, stale).await?
        };

        output.receipt(&object(&file, &made));
        let BackupInfo { summary, bytes, checksum } = made;
        eprintln!(
            "backed up to {}: slot {}, {} keys, {bytes} bytes, revision {}, checksum {checksum:016x}",
            name(&file, "standard output"),
            summary.applied,
            summary.keys,
            summary.revision
        );
        if stale {
            eprintln!("{}", describe_age(invocation, summary.applied).await);
        }
        Ok(Exit::Ok)
    }
}

/// Describes a backup as a JSON object, for `--output json`.
fn object(file: &Path, BackupInfo { summary, bytes, checksum }: &BackupInfo) -> Value {
    json!({
        "file": file.to_string_lossy(), "bytes": bytes, "checksum": format!("{checksum:016x}"),
        "slot": summary.applied.0, "keys": summary.keys, "revision": summary.revision.0,
    })
}

/// Describes the age of the state at `slot`, for a stale read or a stale backup.
pub(crate) async fn describe_age(invocation: &Invocation, slot: Slot) -> String {
    if slot == Slot::ZERO {
        return "as of slot 0: this learner has applied nothing".into();
    }
    let time_us = slot_time(&invocation.cluster, slot).await.unwrap_or(0);
    let Some(time) = recovery_target::show(time_us) else {
        return format!("as of slot {slot}, of unknown age");
    };
    let age = UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(Duration::from_micros(time_us));
    format!(
        "as of slot {slot}, written {:#} ago, at {time}",
        SignedDuration::from_secs(age.as_secs().cast_signed())
    )
}

/// Like [`make`], but removes the partial file if a signal arrives.
async fn make_file(invocation: &Invocation, target: Target, stale: bool) -> anyhow::Result<BackupInfo> {
    let made = Shutdown::listen()?.run_until_requested(make(invocation, target, stale)).await;
    made.context("interrupted; no backup was made")?
}

/// Writes a backup to `target`. Unless `stale` is set, it includes every acknowledged write.
async fn make(invocation: &Invocation, target: Target, stale: bool) -> anyhow::Result<BackupInfo> {
    let report = |line: &str| eprintln!("{line}");
    if stale {
        return Ok(backup::back_up(&invocation.cluster, target, Slot::ZERO, report).await?);
    }

    let client = invocation.client();
    let learners = backup::attach(&client).await;
    let hint = "no backup was made, because the latest acknowledged write couldn't be determined (`--stale` \
         backs up a learner's state without that check)";
    let min_slot = backup::linearizable_slot(&client).await.context(hint)?;
    drop(client);
    Ok(learners.back_up(target, min_slot, report).await?)
}

/// The name of `file` in messages. `standard` is the name to use for `-`.
fn name(file: &Path, standard: &str) -> String {
    if file == Path::new(STDIO) { standard.into() } else { file.display().to_string() }
}

fn open(file: &Path) -> anyhow::Result<File> {
    let opened = if file == Path::new(STDIO) {
        ensure!(
            !std::io::stdin().is_terminal(),
            "cannot read a backup from a terminal; nothing was done\n\
             hint: give the name of the backup file, or pipe it in"
        );
        std::io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::open(file)
    };
    opened.with_context(|| format!("{} can't be opened", name(file, "standard input")))
}

/// Opens a backup file, the newest backup in a directory of `--keep`, or an archive. For an
/// archive, `at` is the revision or time to restore, and defaults to the archive's end. The result
/// is then a base backup from the archive, and the changes that lead from that backup to `at`.
fn open_at(path: &Path, at: Option<Moment>) -> anyhow::Result<(File, Option<Replay>)> {
    let newest = series::newest_in(path);
    if newest.is_some() || !path.is_dir() {
        let file = open(newest.as_deref().unwrap_or(path))?;
        ensure!(
            at.is_none(),
            Usage(
                "--at needs an archive, because a backup contains only one revision\n\
                 hint: leave out --at, or give the directory that `synod archive` writes"
                    .into()
            )
        );
        return Ok((file, None));
    }

    if let Some(Moment::Revision(own)) = at {
        eprintln!(
            "--at means Synod's revision {own}, which etcd clients see as etcd:{}",
            own.0.saturating_add(1)
        );
    }

    let found = recover_to(path, at.unwrap_or(Moment::Latest));
    let reach = match &found {
        Err(ArchiveError::TooEarly(first)) => {
            recovery_target::show(first.time_us).map(|time| format!(" (from {time} on)"))
        }
        Err(ArchiveError::TooLate(last)) => {
            recovery_target::show(last.time_us).map(|time| format!(" (up to {time})"))
        }
        Ok(_) | Err(_) => None,
    };
    let (file, replay) = found.with_context(|| format!("{}{}", path.display(), reach.unwrap_or_default()))?;
    if at.is_none() {
        series::check_archive_end(path, replay.reached.revision)?;
    }
    Ok((file, Some(replay)))
}

/// Calls `on_item` for each key in the range `keys` of a backup or an archive, in key order.
/// Returns the revision of the state that was read.
pub(crate) fn read(
    path: &Path,
    at: Option<Moment>,
    keys: &KeyRange,
    on_item: impl FnMut(KeyValue) -> anyhow::Result<()>,
) -> anyhow::Result<Revision> {
    read_opened(path, open_at(path, at)?, keys, on_item)
}

/// Like [`read`], for a backup from `path` that is open, and the changes to apply to it.
pub(crate) fn read_opened(
    path: &Path,
    (file, replay): (File, Option<Replay>),
    keys: &KeyRange,
    mut on_item: impl FnMut(KeyValue) -> anyhow::Result<()>,
) -> anyhow::Result<Revision> {
    let name = || name(path, "standard input");
    let mut reader = Reader::of_file(file).with_context(name)?.with_replay(replay);
    while let Some(records) = reader.records().with_context(name)? {
        records
            .into_iter()
            .filter(|(key, _)| keys.contains(key))
            .try_for_each(|(key, record)| on_item(KeyValue { key, record }))?;
    }

    // If the file is an etcd snapshot, the reader has collected notes for the user. Print all but
    // the first, which only summarizes the snapshot's contents.
    reader.notes().iter().skip(1).for_each(|note| eprintln!("{note}"));
    Ok(reader.finish().with_context(name)?.summary.revision)
}

impl Restore {
    pub(crate) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let name = name(&self.file, "standard input");
        series::check_latest(&self.file)?;

        let (mut file, replay) = open_at(&self.file, self.at)?;
        // A backup is read twice, to verify it and to send it. A pipe must therefore be copied to a
        // temporary file first.
        if file.stream_position().is_err() {
            file = backup::spool(file).with_context(|| format!("{name} wasn't restored"))?;
        }
        if self.file == Path::new(STDIO) && matches!(file.read_at(&mut [0], 0), Ok(0)) {
            bail!(
                "standard input is empty\n\
                 hint: check the file, and that `kubectl exec` or `docker exec` has the flag -i"
            );
        }

        let plan = Plan {
            replay,
            without_leases: self.without_leases,
            bump: self.bump_revision,
            allows_incomplete: self.allow_incomplete,
            ancestry: synod_backup::recovery::read_ancestry(&self.file),
            ..Plan::default()
        };
        let ended = restore::load(&invocation.client(), file, plan, |line: &str| eprintln!("{line}")).await;
        let loaded = ended.with_context(|| format!("{name} wasn't restored"))?;

        let summary = loaded.backup.summary;
        self.output.receipt(&json!({ "keys": summary.keys, "revision": summary.revision.0 }));
        if loaded.was_finished {
            eprintln!(
                "{name} was already restored, at revision {}; nothing was changed, and the cluster \
                 accepts writes",
                summary.revision
            );
            return Ok(Exit::Ok);
        }
        eprintln!(
            "restored {name}: {} keys, revision {}; the cluster accepts writes",
            summary.keys, summary.revision
        );
        Ok(Exit::Ok)
    }
}

impl VerifyBackup {
    pub(crate) fn run(self) -> anyhow::Result<Exit> {
        if !self.file.is_dir() {
            return self.verify(&self.file).map(|()| Exit::Ok);
        }
        let backups = series::backups_in(&self.file);
        let mut exit = Exit::Ok;

        // One corrupt file must not hide which of the others are intact.
        for error in backups.iter().filter_map(|path| self.verify(path).err()) {
            eprintln!("synod: {error:#}");
            exit = Exit::Failed;
        }

        let is_archive = backups.is_empty() || synod_backup::archive::is_archive(&self.file);
        if is_archive && archive::verify(&self.file, self.output)? != Exit::Ok {
            exit = Exit::Failed;
        }
        series::check_latest(&self.file)?;
        Ok(exit)
    }

    fn verify(&self, path: &Path) -> anyhow::Result<()> {
        let name = name(path, "standard input");
        let file = open(path)?;
        let mut reader = Reader::of_file(file).with_context(|| name.clone())?;
        while reader.records().with_context(|| name.clone())?.is_some() {}
        for note in reader.notes() {
            match self.output {
                Format::Json => eprintln!("{name}: {note}"),
                Format::Table | Format::Raw => println!("{name}: {note}"),
            }
        }

        let Verified { summary, bytes, checksum, .. } = reader.finish().with_context(|| name.clone())?;
        let text = format!(
            "{name}: sound: slot {}, {} keys, {bytes} bytes, revision {}, checksum {checksum:016x}",
            summary.applied, summary.keys, summary.revision
        );
        self.output.result(&object(path, &BackupInfo { summary, bytes, checksum }), text);
        Ok(())
    }
}
