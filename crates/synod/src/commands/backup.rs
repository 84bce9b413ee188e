//! backup, restore, verify-backup.

use std::fs::File;
use std::io::IsTerminal;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::Args;
use synod_console::{Output, Stop, eprintln, println};
use synod_operator::backup::{self, Made, Target, Verified};
use synod_operator::restore;
use synod_protocol::Slot;
use synod_protocol::message::Consistency;

use super::{Exit, Invocation};

/// Stands for standard input or output.
const STANDARD: &str = "-";

/// Write the whole state of a running cluster into one file
///
/// The state is that of one slot, at or after every write that was acknowledged before the command
/// began; clients are served meanwhile. The file is checksummed, and gets its name only when it is
/// whole and synced. On standard output, one that breaks off has no end mark, the exit code isn't
/// 0, and `verify-backup` and `restore` refuse it. Sessions, leases and the keys with a lease
/// aren't restored: they belong to clients of the old cluster.
#[derive(Debug, Args)]
pub(super) struct Backup {
    /// The file to write, or - for standard output
    file: PathBuf,
    /// Replace the file if there is one; never a device, pipe, directory or link
    #[arg(long)]
    force: bool,
    /// Take what some learner has: needs no quorum, and may lack the latest writes
    #[arg(long)]
    stale: bool,
}

/// Restore a backup into a new cluster
///
/// The cluster must be formed and must never have taken a write. The whole file is verified before
/// anything is sent. Every key gets the revisions and the version that it had. If it is
/// interrupted, run it again with the same file: it goes on; until it has ended, the cluster takes
/// no writes and no other backup.
#[derive(Debug, Args)]
pub(super) struct Restore {
    /// The backup, or - for standard input if that is a file
    file: PathBuf,
}

/// Read a backup and say whether it is sound; needs no cluster
#[derive(Debug, Args)]
pub(super) struct VerifyBackup {
    /// The backup, or - for standard input
    file: PathBuf,
}

impl Backup {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let Backup { file, force, stale } = self;
        let made = if file == Path::new(STANDARD) {
            let is_shown = std::io::stdout().is_terminal();
            ensure!(
                !is_shown,
                "a backup is no text for a terminal: send it on, or name a file; nothing was done"
            );
            make(invocation, Target::stream(Output)?, stale).await?
        } else {
            let target = Target::file(&file, force)?;
            let made = Stop::listen()?.before(make(invocation, target, stale)).await;
            made.context("stopped as asked; no backup was made")??
        };
        let Made { summary, bytes, checksum } = made;
        eprintln!(
            "backed up to {}: slot {}, {} keys, {bytes} bytes, revision {}, checksum {checksum:016x}",
            name(&file, "standard output"),
            summary.applied,
            summary.keys,
            summary.revision
        );
        Ok(Exit::Ok)
    }
}

async fn make(invocation: &Invocation, target: Target, stale: bool) -> anyhow::Result<Made> {
    let least = if stale { Slot::ZERO } else { slot_of_now(invocation).await? };
    let report = |line: &str| eprintln!("{line}");
    Ok(backup::back_up(&invocation.cluster, target, least, report).await?)
}

/// What a file is called in messages.
fn name(file: &Path, standard: &str) -> String {
    if file == Path::new(STANDARD) { standard.into() } else { file.display().to_string() }
}

fn open(file: &Path) -> anyhow::Result<File> {
    let opened = if file == Path::new(STANDARD) {
        ensure!(!std::io::stdin().is_terminal(), "nobody types a backup: name its file; nothing was done");
        std::io::stdin().as_fd().try_clone_to_owned().map(File::from)
    } else {
        File::open(file)
    };
    opened.with_context(|| format!("{} can't be opened", name(file, "standard input")))
}

/// The slot at which a read is answered: it sees every write that was acknowledged before.
async fn slot_of_now(invocation: &Invocation) -> anyhow::Result<Slot> {
    let answer = invocation.client().record("", Consistency::Linearizable).await;
    let hint = "can't learn what was acknowledged so far, and no backup was made; `--stale` takes what some learner has";
    Ok(answer.context(hint)?.slot)
}

impl Restore {
    pub(super) async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        let (file, name) = (open(&self.file)?, name(&self.file, "standard input"));
        let client = invocation.client();
        let report = |line: &str| eprintln!("{line}");
        let ended = restore::restore(&client, &invocation.cluster.limits, file, report).await;
        let Verified { summary, .. } = ended.with_context(|| format!("{name} wasn't restored"))?;
        eprintln!(
            "restored {name}: {} keys, revision {}; the cluster takes writes",
            summary.keys, summary.revision
        );
        Ok(Exit::Ok)
    }
}

impl VerifyBackup {
    pub(super) fn run(self) -> anyhow::Result<Exit> {
        let (file, name) = (open(&self.file)?, name(&self.file, "standard input"));
        let Verified { summary, bytes, checksum, .. } = backup::verify(file).with_context(|| name.clone())?;
        println!(
            "{name}: sound: slot {}, {} keys, {bytes} bytes, revision {}, checksum {checksum:016x}",
            summary.applied, summary.keys, summary.revision
        );
        Ok(Exit::Ok)
    }
}
