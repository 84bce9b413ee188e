//! The subcommands that control a running supervisor, such as `ps`, `kill` and `down`. This file
//! defines the subcommands, sends their requests to the supervisor, and prints the replies.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use synod_console::{eprintln, println};
use tokio::time::{Instant, sleep};

use super::logs::Logs;
use super::lookup::{Lookup, WhichSupervisor};
use super::request::{Request, Victim};
use super::socket::{peer_process, send_request};

/// How long `down` waits for the supervisor to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between two checks whether the supervisor has exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A command for a supervisor that was started with `up` or `chaos`.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum ControlCommand {
    /// List each process of a running cluster with its pid, state, restarts and log file
    #[command(alias = "status")]
    Ps(Ps),
    /// Stop the cluster and its supervisor, and keep the data
    Down(WhichSupervisor),
    /// Print the daemons' logs, merged by time
    Logs(Logs),
    /// Kill processes (SIGKILL). They stay down until `start`
    #[command(alias = "stop")]
    Kill(Processes),
    /// Start processes that are down, and wait until they answer
    Start(Processes),
    /// Kill processes (SIGKILL), and start them again
    Restart(Processes),
    /// Pause processes (SIGSTOP) until `resume`. Their connections stay open
    Pause(Processes),
    /// Let paused processes continue
    Resume(Processes),
    /// Partition the network between these processes and the rest, until `heal`. Needs `up
    /// --relays`
    ///
    /// Partitions accumulate. Clients and gateways reach every side, unless `exec` places them on
    /// one.
    Cut(Processes),
    /// Heal all network partitions
    Heal(WhichSupervisor),
    /// Run a client on one side of a partition, as in `exec a1 synod put greeting hello`
    ///
    /// The command and its child processes reach only the members that the named process reaches,
    /// also after a later `cut` or `heal`. SYNOD_CLUSTER is set to the cluster's file.
    ///
    /// A process whose parent has exited reaches every side. So does the supervisor's gateway: for
    /// etcd clients, start another `synod-gateway` with `exec`.
    Exec(Exec),
    /// Flip one bit in a file that an acceptor or learner is using
    Corrupt(DataFault),
    /// Kill an acceptor or learner, delete its data, and start it again
    Wipe(DataFault),
}

#[derive(Debug, Args)]
pub struct DataFault {
    /// An acceptor or learner, such as a2 or l1
    #[arg(value_name = "PROCESS")]
    name: String,
    /// Proceed even if the cluster may be unable to recover the data
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    supervisor: WhichSupervisor,
}

impl DataFault {
    fn victim(&self) -> Victim {
        Victim { name: self.name.clone(), is_forced: self.force }
    }
}

#[derive(Debug, Args)]
pub struct Processes {
    /// Names such as a1, p2, l3, `leader` or `all`, with spaces or commas between them
    #[arg(required = true, value_name = "PROCESS", value_delimiter = ',')]
    names: Vec<String>,
    #[command(flatten)]
    supervisor: WhichSupervisor,
}

#[derive(Debug, Args)]
pub struct Ps {
    /// Output format
    #[arg(long, value_name = "FORM", value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    supervisor: WhichSupervisor,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Format {
    /// A table and a summary for people
    Table,
    /// One object per line for each process
    Json,
}

#[derive(Debug, Args)]
pub struct Exec {
    #[command(flatten)]
    supervisor: WhichSupervisor,
    /// A process on the client's side of the partition, such as a1
    #[arg(value_name = "PROCESS")]
    beside: String,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl ControlCommand {
    /// Sends the command to the running supervisor, and prints the reply.
    ///
    /// # Errors
    /// If several supervisors are found, or if the command is refused or fails. Except for `down`
    /// and `logs`, also if no supervisor is found.
    pub async fn run(self) -> Result<()> {
        let (request, supervisor) = match self {
            ControlCommand::Down(supervisor) => return down(&supervisor).await,
            ControlCommand::Logs(logs) => return logs.run().await,
            ControlCommand::Exec(exec) => return exec.run().await,
            ControlCommand::Ps(Ps { output: Format::Table, supervisor }) => (Request::Ps, supervisor),
            ControlCommand::Ps(Ps { output: Format::Json, supervisor }) => (Request::PsJson, supervisor),
            ControlCommand::Kill(it) => (Request::Kill(it.names), it.supervisor),
            ControlCommand::Start(it) => (Request::Start(it.names), it.supervisor),
            ControlCommand::Restart(it) => (Request::Restart(it.names), it.supervisor),
            ControlCommand::Pause(it) => (Request::Pause(it.names), it.supervisor),
            ControlCommand::Resume(it) => (Request::Resume(it.names), it.supervisor),
            ControlCommand::Cut(it) => (Request::Cut(it.names), it.supervisor),
            ControlCommand::Corrupt(it) => (Request::Corrupt(it.victim()), it.supervisor),
            ControlCommand::Wipe(it) => (Request::Wipe(it.victim()), it.supervisor),
            ControlCommand::Heal(supervisor) => (Request::Heal, supervisor),
        };
        let reply = send_request(supervisor.connect().await?, &request).await?;
        println!("{reply}");
        Ok(())
    }
}

/// Stops the supervisor, and waits until its process has exited, so that its ports and locks are
/// free. If that process isn't visible in `/proc`, this returns without waiting.
async fn down(supervisor: &WhichSupervisor) -> Result<()> {
    let stream = match supervisor.find_to_stop().await? {
        Lookup::Running { stream, .. } => stream,
        // A missing supervisor is not an error, because a cleanup script may run `down` twice.
        Lookup::Absent { message, .. } => {
            eprintln!("{message}");
            return Ok(());
        }
    };

    let process = peer_process(&stream);
    let cluster = send_request(stream, &Request::Down).await?;

    let deadline = Instant::now() + EXIT_TIMEOUT;
    while process.is_some_and(|process| process.is_alive()) {
        ensure!(
            Instant::now() < deadline,
            "{cluster} is still stopping after {EXIT_TIMEOUT:?}\n\
             hint: `synod-supervisor logs` shows what its processes are doing"
        );
        sleep(EXIT_POLL_INTERVAL).await;
    }
    println!("{cluster} is {}; its data is kept", if process.is_some() { "stopped" } else { "stopping" });
    Ok(())
}

impl Exec {
    /// Replaces this process with the user's command, as a client on the named member's side of any
    /// network partition.
    ///
    /// The process first asks the supervisor to place it on that side. The supervisor remembers the
    /// process id, which the `exec` system call preserves.
    async fn run(self) -> Result<()> {
        let file = send_request(self.supervisor.connect().await?, &Request::Place(self.beside)).await?;

        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).env("SYNOD_CLUSTER", file);
        if self.supervisor.has_flag() {
            command.env_remove("SYNOD_ENDPOINTS");
        }
        Err(command.exec()).with_context(|| format!("cannot run {}", self.command[0].display()))
    }
}
