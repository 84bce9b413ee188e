//! The command line and environment of a daemon.
//!
//! Each daemon runs in a process group of its own, so that Ctrl-C reaches only its parent. Its
//! standard input is a pipe, the lifeline: when the parent ends, however it ends, the daemon reads
//! the end of the pipe and stops.

use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use synod_protocol::NodeId;

/// The name of the gateway's executable.
pub(crate) const GATEWAY_PROGRAM: &str = "synod-gateway";
/// Environment variables that configure one particular process, and so aren't inherited by daemons.
/// Those for tuning and logging are.
const PER_PROCESS_VARIABLES: [&str; 7] = [
    "SYNOD_CLUSTER",
    "SYNOD_ID",
    "SYNOD_LISTEN",
    "SYNOD_DATA_DIR",
    "SYNOD_ACCEPTOR_DIR",
    "SYNOD_LEARNER_DIR",
    "SYNOD_NEW_CLUSTER",
];

/// How a daemon is started.
#[derive(Clone, Debug)]
pub struct Program {
    /// The node that it runs as.
    pub node: NodeId,
    /// The address where it listens.
    pub address: String,
    /// The executable.
    pub binary: PathBuf,
    /// Its cluster file.
    pub cluster_file: PathBuf,
    /// Its other arguments.
    pub arguments: Vec<OsString>,
    /// File that its output is appended to.
    pub log: PathBuf,
}

impl Program {
    /// The command that starts the daemon, with a lifeline, and with its output in its log.
    ///
    /// # Errors
    /// If the log can't be opened.
    pub fn command(&self) -> io::Result<Command> {
        self.complete(Command::new(&self.binary))
    }

    /// Like [`Program::command`], but the command line is appended to that of `wrapper`, such as
    /// valgrind.
    ///
    /// # Errors
    /// If the log can't be opened.
    pub fn command_under(&self, mut wrapper: Command) -> io::Result<Command> {
        wrapper.arg(&self.binary);
        self.complete(wrapper)
    }

    fn complete(&self, mut command: Command) -> io::Result<Command> {
        command.arg("--cluster").arg(&self.cluster_file).args(&self.arguments);
        for name in PER_PROCESS_VARIABLES {
            command.env_remove(name);
        }
        attach(command, &self.log)
    }
}

/// The directory of the gateway's executable: that of this program, or `bin_dir`. None if it isn't
/// built.
pub(crate) fn gateway_dir(bin_dir: &Path) -> Option<PathBuf> {
    let own = std::env::current_exe().map(|own| own.with_file_name(""));
    own.into_iter().chain([bin_dir.into()]).find(|dir| dir.join(GATEWAY_PROGRAM).is_file())
}

/// Gives `command` a lifeline and a process group of its own, and appends its output to `log`.
pub(super) fn attach(mut command: Command, log: &Path) -> io::Result<Command> {
    if let Some(directory) = log.parent() {
        // It is there unless the user has deleted it. Any other error shows when the log is opened.
        let _ = std::fs::create_dir(directory);
    }
    let log = File::options().create(true).append(true).open(log).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot open the log {}: {error}", log.display()))
    })?;

    command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).process_group(0);
    Ok(command)
}
