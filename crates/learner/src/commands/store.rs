//! `synod-learner store verify DIR` checks a stopped learner's checkpoints, or its store on disk.
//! It changes nothing. Exit code 0: sound. 1: damaged. 2: it couldn't be read, for instance because
//! the learner is running.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use synod_console::{eprintln, println};
use synod_engine::checkpoint_files::{CheckpointError, VerifyReport, verify};
use synod_engine::history::HISTORY_DIR;
use synod_engine::lsm::{OwnerFile, STORE_PREFIX, find_owner};
use synod_journal::Disk;
use synod_journal::directory::read_only::ReadOnly;
use synod_protocol::Cluster;
use synod_protocol::cluster::Limits;

/// The first argument that selects this command instead of the daemon.
pub(crate) const SUBCOMMAND: &str = "store";

#[derive(Debug, Parser)]
#[command(
    name = "synod-learner store",
    bin_name = "synod-learner store",
    version,
    about = "Check the store of a stopped learner, without changing it"
)]
struct Flags {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Read the whole store, and report whether it is intact or where it is corrupt
    Verify {
        /// The learner's --data-dir.
        directory: PathBuf,
        /// The cluster file, if it sets [limits].
        #[arg(long, env = "SYNOD_CLUSTER")]
        cluster: Option<PathBuf>,
    },
}

/// Runs the command; the first argument is the program, the second is [`SUBCOMMAND`].
pub(crate) fn main(arguments: impl Iterator<Item = std::ffi::OsString>) -> ExitCode {
    let flags = synod_console::flags::parse_from::<Flags>(
        arguments.enumerate().filter(|(index, _)| *index != 1).map(|(_, text)| text),
    );
    let Command::Verify { directory, cluster } = flags.command;
    match inspect(&directory, cluster.as_deref()) {
        Ok(Inspection::Memory(verified)) => report(&directory, &verified),
        Ok(Inspection::Disk(owner, verified)) => report_disk(&directory, owner, &verified),
        Err(why) => {
            eprintln!("{}: {why}", directory.display());
            ExitCode::from(2)
        }
    }
}

/// What was found, by engine.
enum Inspection {
    Memory(VerifyReport),
    Disk(OwnerFile, synod_engine::lsm::VerifyReport),
}

fn inspect(directory: &Path, cluster: Option<&Path>) -> Result<Inspection, String> {
    let limits = match cluster {
        None => Limits::default(),
        Some(file) => {
            let text = Cluster::read_text(file).map_err(|error| format!("{}: {error}", file.display()))?;
            Cluster::parse(&text, &[]).map_err(|error| format!("{}: {error}", file.display()))?.limits
        }
    };
    if !directory.is_dir() {
        return Err("there is no such directory".into());
    }
    let disk = ReadOnly::open(directory).map_err(|error| error.to_string())?;
    if let Some(owner) = find_owner(directory)? {
        let verified = synod_engine::verify(&owner.store_dir(directory));
        return Ok(Inspection::Disk(owner, verified));
    }
    let names = disk.names().map_err(|error| error.to_string())?;
    if names.is_empty() {
        return Err(
            "the directory is empty, so nothing was verified\nhint: check that the disk is mounted".into()
        );
    }
    // Files that were set aside or aren't complete have these words in their names too.
    let is_ours =
        |name: &String| name.contains("checkpoint") || name.contains(STORE_PREFIX) || name == HISTORY_DIR;
    if let (false, Some(other)) = (names.iter().any(is_ours), names.first()) {
        return Err(format!("not a learner's data directory: it contains {other}, but no checkpoint"));
    }
    verify(disk, limits).map(Inspection::Memory).map_err(|error| match error {
        CheckpointError::OtherLimits if cluster.is_none() => {
            "the checkpoints were written with [limits] other than the defaults\nhint: name the cluster \
             file with --cluster"
                .into()
        }
        error @ (CheckpointError::OtherLimits
        | CheckpointError::OtherEngine
        | CheckpointError::Unread { .. }
        | CheckpointError::Io { .. }
        | CheckpointError::OtherLearner { .. }
        | CheckpointError::Format { .. }) => error.to_string(),
    })
}

fn report(directory: &Path, verified: &VerifyReport) -> ExitCode {
    let VerifyReport { files, owner, applied, chain, keys, sessions, flaws } = verified;
    for (name, bytes) in files {
        println!("{name}: sound, {bytes} bytes");
    }
    for flaw in flaws {
        println!("{}: {}", flaw.name, flaw.why);
    }
    match owner {
        Some((learner, cluster)) => println!(
            "{}: {learner} of cluster {cluster}: applied slot {applied}, hash chain {chain:016x}, {keys} keys, {sessions} sessions",
            directory.display()
        ),
        None => println!("{}: no usable checkpoint", directory.display()),
    }
    ExitCode::from(u8::from(!flaws.is_empty()))
}

fn report_disk(directory: &Path, owner: OwnerFile, verified: &synod_engine::lsm::VerifyReport) -> ExitCode {
    let synod_engine::lsm::VerifyReport { files, flaws, unread } = verified;
    let name = |name: &str| owner.store_dir(directory).join(name).display().to_string();
    for (file, bytes) in files {
        println!("{}: sound, {bytes} bytes", name(file));
    }
    for (file, why) in flaws.iter().chain(unread) {
        println!("{}: {why}", name(file));
    }
    let (learner, cluster) = (owner.learner, owner.cluster);
    println!("{}: {learner} of cluster {cluster}, kept by the disk engine", directory.display());
    if flaws.is_empty() && !unread.is_empty() {
        return ExitCode::from(2);
    }
    ExitCode::from(u8::from(!flaws.is_empty()))
}
