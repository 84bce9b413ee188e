//! Builds the command line and the environment with which a daemon of a local cluster is started.
//!
//! Each daemon runs in its own process group, so that Ctrl-C reaches only its parent. The daemon's
//! standard input is a pipe, called the *lifeline*. When the parent exits for any reason, the
//! daemon reads end-of-file from that pipe and stops.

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
/// The variables for tuning and logging are inherited.
const PER_PROCESS_VARIABLES: [&str; 8] = [
    "SYNOD_CLUSTER",
    "SYNOD_ID",
    "SYNOD_OBSERVER",
    "SYNOD_LISTEN",
    "SYNOD_DATA_DIR",
    "SYNOD_ACCEPTOR_DIR",
    "SYNOD_LEARNER_DIR",
    "SYNOD_NEW_CLUSTER",
];

/// The executable, arguments and log file with which a daemon is started.
#[derive(Clone, Debug)]
pub struct Program {
    /// The node that the daemon runs.
    pub node: NodeId,
    /// The address at which the daemon listens.
    pub address: String,
    /// The executable.
    pub binary: PathBuf,
    /// The daemon's cluster file.
    pub cluster_file: PathBuf,
    /// The arguments other than `--cluster`.
    pub arguments: Vec<OsString>,
    /// The file to which the daemon's output is appended.
    pub log: PathBuf,
}

impl Program {
    /// The command that starts the daemon. Its standard input is a pipe (the lifeline), and its
    /// output is appended to the log.
    ///
    /// # Errors
    /// If the log can't be opened.
    pub fn command(&self) -> io::Result<Command> {
        self.complete(Command::new(&self.binary))
    }

    /// Like [`Program::command`], but runs the daemon under `wrapper`, such as valgrind. The
    /// daemon's command line is appended to the wrapper's arguments.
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
        // A supervised cluster is for experiments and tests, often in a temporary directory.
        command.env("SYNOD_ALLOW_TMPFS", "1");
        add_lifeline_and_log(command, &self.log)
    }
}

/// The directory that contains the gateway's executable: this program's own directory, or else
/// `bin_dir`. `None` if the gateway is in neither.
pub(crate) fn gateway_dir(bin_dir: &Path) -> Option<PathBuf> {
    let own = std::env::current_exe().map(|own| own.with_file_name(""));
    own.into_iter().chain([bin_dir.into()]).find(|dir| dir.join(GATEWAY_PROGRAM).is_file())
}

/// Gives `command` a lifeline and a process group of its own, and appends its output to `log`.
pub(super) fn add_lifeline_and_log(mut command: Command, log: &Path) -> io::Result<Command> {
    if let Some(directory) = log.parent() {
        // Recreate the log's directory, in case the user has deleted it. Creation normally fails
        // because the directory exists. Any real problem is reported when the log is opened.
        let _ = std::fs::create_dir(directory);
    }
    let log = File::options().create(true).append(true).open(log).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot open the log {}: {error}", log.display()))
    })?;

    command.stdin(Stdio::piped()).stdout(log.try_clone()?).stderr(log).process_group(0);
    Ok(command)
}
