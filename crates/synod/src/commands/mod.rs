//! Arguments of the `synod` command, and what becomes an exit code.

mod admin;
mod backup;
mod compact;
mod data;
mod elect;
mod explain;
mod incr;
mod lease;
mod list;
mod lock;
mod output;
mod prompt;
mod status;
mod tools;
mod top;
mod txn;
mod users;
mod watch;
mod workload;

use std::cell::OnceCell;
use std::io::{IsTerminal, Stdin, stdin, stdout};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use clap::{Args, CommandFactory, Parser, Subcommand};
use synod_client::{CallError, Client, Failure, Options};
use synod_console::cluster::ClusterFlags;
use synod_console::fail;
use synod_operator::ask::AskError;
use synod_protocol::Cluster;
use synod_protocol::cluster::Override;
use synod_protocol::tuning::Tuning;

/// How long a command waits for its session to end; one that can't be ended expires by itself.
const FAREWELL: Duration = Duration::from_secs(1);

const EXAMPLES: &str = "\
Examples:
  synod --cluster deploy/local.toml           # a prompt for all these commands
  synod --cluster deploy/local.toml put greeting hello
  synod --cluster deploy/local.toml get greeting
  export SYNOD_CLUSTER=deploy/local.toml      # instead of --cluster each time
  synod put picture < picture.png             # a value from standard input, any bytes
  synod get picture > copy.png                # raw bytes, nothing added
  synod delete greeting                       # exit code 1 if it wasn't there
  synod list service/                         # all keys that begin so, with their values
  synod lock reports -- ./make-reports        # on one machine at a time
  synod watch service/                        # changes, as they happen
  synod txn 'if absent lock' 'then put lock me' 'else get lock'
  synod status
  synod put --explain greeting hello          # and show the way of this put through the cluster
  synod top                                   # the same, live
  synod workload --clients 64 --seconds 10
  synod role grant reader read config/        # and `synod user list` says who has the role
  synod backup monday.backup                  # of a running cluster
  synod --cluster new.toml restore monday.backup

Exit codes:
  0  ok
  1  not found, or failed for certain
  2  usage or configuration
  3  no quorum: nobody took the call, nothing was done
  4  outcome unknown: it may or may not have happened";

/// Use and look after a Synod cluster: a key-value store that is replicated by Paxos.
///
/// A put or delete that was acknowledged is on the disks of a quorum of acceptors and takes effect
/// once. A get sees every write acknowledged before it began. Data goes to standard output,
/// messages to standard error. Without a command, this is a prompt.
#[derive(Debug, Parser)]
#[command(name = "synod", version, after_help = EXAMPLES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: ClusterFlags,
    #[command(flatten)]
    patience: Patience,
    /// What is logged to standard error: error, warn, info, debug, trace, or by module
    /// (synod_client=debug)
    #[arg(long, env = "SYNOD_LOG", value_name = "FILTER", global = true, default_value = "warn")]
    log: String,
    #[command(subcommand)]
    command: Option<Command>,
}

/// What the command line and each line of the prompt have.
#[derive(Debug, Args)]
struct Patience {
    /// Milliseconds within which every call ends, one way or the other
    #[arg(long, env = "SYNOD_DEADLINE_MS", value_name = "MS", global = true, default_value_t = 5_000,
          value_parser = clap::value_parser!(u64).range(1..=86_400_000))]
    deadline_ms: u64,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Set a key to a value, given as an argument or on standard input
    Put(data::Put),
    /// Print a key's value: raw bytes, with a line end added only for a terminal
    Get(data::Get),
    /// Remove a key and say whether it was there
    Delete(data::Delete),
    /// Print keys with their values, in order and all as they were at one moment
    List(list::List),
    Incr(incr::Incr),
    Lease(lease::Lease),
    Lock(lock::Lock),
    Elect(elect::Elect),
    Txn(txn::Transact),
    Compact(compact::Compact),
    Watch(watch::Watch),
    /// Who leads, which processes are up, and how many more acceptors may fail
    Status(status::Status),
    Explain(explain::Explain),
    Top(top::Top),
    /// Drive the cluster with calls, measure, and check every answer
    Workload(workload::Workload),
    #[command(subcommand)]
    User(users::User),
    #[command(subcommand)]
    Role(users::Role),
    Backup(backup::Backup),
    Restore(backup::Restore),
    /// Form a cluster, change its members, make certificates
    Admin(admin::Admin),
    #[command(flatten)]
    Tool(tools::Tool),
}

/// How the command ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exit {
    Ok,
    /// Not found, or failed for certain.
    Failed,
    Usage,
    NoQuorum,
    Unknown,
    /// That of a command that was run.
    Of(u8),
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> ExitCode {
        ExitCode::from(match exit {
            Exit::Ok => 0,
            Exit::Failed => 1,
            Exit::Usage => 2,
            Exit::NoQuorum => 3,
            Exit::Unknown => 4,
            Exit::Of(code) => code,
        })
    }
}

/// What every command gets.
#[derive(Debug)]
struct Invocation {
    cluster: Cluster,
    /// Its file.
    file: Option<PathBuf>,
    deadline: Duration,
    /// Absent until a command needs it. All lines of a prompt share its session.
    client: OnceCell<Client>,
    /// Whether the prompt reads standard input, so that commands can't.
    is_prompt: bool,
}

/// Runs the command that the program's arguments name, or the prompt.
pub(crate) fn run() -> ExitCode {
    let mut arguments = Arguments::parse();
    let command = match arguments.command.take() {
        // Needs no cluster, and so no cluster file.
        Some(Command::Tool(tool)) => return told(tool.run()).into(),
        None if !(stdin().is_terminal() && stdout().is_terminal()) => {
            // Tells what is missing, and ends the program.
            Arguments::command().subcommand_required(true).arg_required_else_help(true).get_matches();
            return Exit::Usage.into();
        }
        command => command,
    };
    if let Some(Command::Admin(admin)) = &command {
        // A cluster on other hosts can be used only once it has certificates.
        arguments.cluster.tls = admin.makes_certificates().or(arguments.cluster.tls);
    }
    let (mut invocation, runtime) = match prepare(&arguments) {
        Ok(prepared) => prepared,
        Err(error) => {
            fail("synod", error.as_ref());
            return Exit::Usage.into();
        }
    };
    let ended = runtime.block_on(async {
        let ended = match command {
            Some(command) => command.run(&invocation).await,
            None => prompt::run(&mut invocation).await,
        };
        let exit = told(ended);
        invocation.close().await;
        exit
    });
    // A thread may still wait for somebody to type.
    runtime.shutdown_background();
    ended.into()
}

impl Command {
    async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        if self.is_for_operators()
            && let Ok(Some(user)) = synod_link::own_user(&invocation.cluster)
        {
            bail!(
                "no user may ask for this, and this is the certificate of {user}: it takes the cluster's own client.pem"
            );
        }
        match self {
            Command::Put(put) => put.run(invocation).await,
            Command::Get(get) => get.run(invocation).await,
            Command::Delete(delete) => delete.run(invocation).await,
            Command::List(list) => list.run(invocation).await,
            Command::Incr(incr) => incr.run(invocation).await,
            Command::Lease(lease) => lease.run(invocation).await,
            Command::Lock(lock) => lock.run(invocation).await,
            Command::Elect(elect) => elect.run(invocation).await,
            Command::Txn(txn) => txn.run(invocation).await,
            Command::Compact(compact) => compact.run(invocation).await,
            Command::Watch(watch) => watch.run(invocation).await,
            Command::Status(status) => status.run(invocation).await,
            Command::Explain(explain) => explain.run(invocation).await,
            Command::Top(top) => top.run(invocation).await,
            Command::Workload(workload) => workload.run(invocation).await,
            Command::User(user) => user.run(invocation).await,
            Command::Role(role) => role.run(invocation).await,
            Command::Backup(backup) => backup.run(invocation).await,
            Command::Restore(restore) => restore.run(invocation).await,
            Command::Admin(admin) => admin.run(invocation).await,
            // Reading a large backup takes long.
            Command::Tool(tool) => tokio::task::spawn_blocking(|| tool.run()).await?,
        }
    }

    /// Whether it asks processes for more than users may know.
    fn is_for_operators(&self) -> bool {
        matches!(self, Command::Backup(_) | Command::Admin(_))
    }

    /// Whether it may have changed something if nobody waits for its end.
    fn is_change(&self) -> bool {
        match self {
            Command::Put(_)
            | Command::Delete(_)
            | Command::Txn(_)
            | Command::Compact(_)
            | Command::Incr(_)
            | Command::Lease(_)
            | Command::Lock(_)
            | Command::Elect(_)
            | Command::Workload(_)
            | Command::User(_)
            | Command::Role(_)
            | Command::Restore(_)
            | Command::Admin(_) => true,
            Command::Get(_)
            | Command::List(_)
            | Command::Watch(_)
            | Command::Status(_)
            | Command::Explain(_)
            | Command::Top(_)
            | Command::Backup(_)
            | Command::Tool(_) => false,
        }
    }
}

/// Tells why it failed, if it did.
fn told(ended: anyhow::Result<Exit>) -> Exit {
    ended.unwrap_or_else(|error| {
        fail("synod", error.as_ref());
        exit_of(&error)
    })
}

fn exit_of(error: &anyhow::Error) -> Exit {
    let asked = error.chain().find_map(|cause| cause.downcast_ref::<AskError>());
    if asked.is_some_and(AskError::is_mismatch) {
        return Exit::Usage;
    }
    match error.chain().find_map(|cause| cause.downcast_ref::<CallError>()) {
        Some(CallError::Unknown) => Exit::Unknown,
        Some(CallError::Failed(Failure::NoQuorum { .. })) => Exit::NoQuorum,
        Some(CallError::Failed(Failure::Mismatch { .. })) => Exit::Usage,
        Some(CallError::Failed(
            Failure::Busy
            | Failure::TooManySessions
            | Failure::Refused(_)
            | Failure::Compacted { .. }
            | Failure::Future
            | Failure::Closed,
        ))
        | None => Exit::Failed,
    }
}

fn prepare(arguments: &Arguments) -> anyhow::Result<(Invocation, tokio::runtime::Runtime)> {
    let filter = tracing_subscriber::EnvFilter::try_new(&arguments.log)
        .with_context(|| format!("--log {:?} is no filter", arguments.log))?;
    synod_console::log_lines().with_env_filter(filter).init();
    let cluster = arguments.cluster.load(&overrides())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let deadline = Duration::from_millis(arguments.patience.deadline_ms);
    let file = arguments.cluster.cluster.clone();
    Ok((Invocation { cluster, file, deadline, client: OnceCell::new(), is_prompt: false }, runtime))
}

/// `SYNOD_<KEY>` for each tuning key.
fn overrides() -> Vec<Override> {
    let found = Tuning::KEYS.iter().filter_map(|(key, _, _)| {
        let source_name = format!("SYNOD_{}", key.to_uppercase());
        let value = std::env::var(&source_name).ok()?;
        Some(Override { source_name, key: (*key).to_string(), value })
    });
    found.collect()
}

impl Invocation {
    fn client(&self) -> Client {
        let connect = || Client::connect(self.cluster.clone(), Options { deadline: self.deadline });
        self.client.get_or_init(connect).with_deadline(self.deadline)
    }

    /// Standard input, for a command that reads its data there.
    fn input(&self) -> anyhow::Result<Stdin> {
        ensure!(
            !self.is_prompt,
            "commands can't read standard input at the prompt: write all in the line; nothing was done"
        );
        Ok(stdin())
    }

    /// Ends the session, if there is one.
    async fn close(&self) {
        let Some(client) = self.client.get() else { return };
        if let Err(error) = client.with_deadline(FAREWELL).close().await {
            tracing::info!(%error, "the session was not ended; it expires by itself");
        }
    }
}
