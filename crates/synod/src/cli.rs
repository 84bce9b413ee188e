//! The arguments of the `synod` command, and the dispatch to its subcommands.

mod aliases;
mod examples;
mod prompt;
mod tools;
mod typos;

use std::io::{IsTerminal, stdin, stdout};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use rustix::fs::{FileType, fstat};
use synod_client::{ConnectError, Endpoints};
use synod_console::cluster::{ClusterFileError, ClusterFlags};
use synod_console::flags::without_empty_variables;
use synod_console::stopped_cluster::Stopped;
use synod_console::{ClusterSource, duration, eprintln, fail};
use synod_protocol::cluster::{Override, Protection};
use synod_protocol::tuning::Tuning;

use crate::auth;
use crate::backup::{self, archive};
use crate::cluster::{admin, explain, status, top, workload};
use crate::coordination::{elect, lease, lock};
use crate::exit::{Exit, Outage, is_timeout, report_exit};
use crate::invocation::{Invocation, Source};
use crate::kv::{compact, du, import, incr, list, log, put_get_delete, txn, watch};

const EXIT_CODES: &str = "\
Exit codes:
  0  ok
  1  not found, or the command failed
  2  usage or configuration error
  3  cluster unavailable (for example, no quorum): the request had no effect
  4  outcome unknown: the write may or may not have taken effect";

/// Use and administer a Synod cluster: a key-value store that is replicated by Paxos.
///
/// An acknowledged put or delete is on the disks of a quorum of acceptors, and takes effect exactly
/// once. A get sees every write that was acknowledged before the get began. Data goes to standard
/// output, and messages go to standard error. Without a command, `synod` opens an interactive
/// prompt, or runs the commands on standard input. Without --cluster or --endpoints, it uses the
/// local cluster of `synod-supervisor up`.
#[derive(Debug, Parser)]
#[command(name = "synod", version, after_help = EXIT_CODES)]
pub(crate) struct Arguments {
    #[command(flatten)]
    cluster: ClusterFlags,
    /// Comma-separated addresses of one or more members, to use instead of a cluster file
    #[arg(long, env = "SYNOD_ENDPOINTS", value_name = "HOST:PORT", global = true)]
    endpoints: Option<String>,
    #[command(flatten)]
    deadline_flag: DeadlineFlag,
    /// Log level: error, warn, info, debug or trace, or a filter such as synod_client=debug
    #[arg(long, env = "SYNOD_LOG", value_name = "FILTER", global = true, default_value = "warn")]
    log: String,
    /// With commands on standard input: continue after a line has failed. The exit code is that of
    /// the first failure
    #[arg(long, short = 'k')]
    keep_going: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

impl Arguments {
    /// Builds the clap definition of all commands, with their aliases and the examples for
    /// `--help`.
    fn with_examples() -> clap::Command {
        let group_global_flag = |flag: clap::Arg| {
            if flag.is_global_set() { flag.help_heading("Options of all commands") } else { flag }
        };
        let commands =
            aliases::below(without_empty_variables(Arguments::command()).mut_args(group_global_flag));
        examples::below(examples::with(commands, "synod"), "")
    }

    /// Decides whether the cluster is selected by member addresses or by a cluster file. Sets
    /// `self.endpoints` to the addresses, or to `None` for a file.
    ///
    /// A flag takes precedence over an environment variable. `SYNOD_ENDPOINTS` takes precedence
    /// over `SYNOD_CLUSTER` unless `needs_file` is set, which means that the command can't work
    /// with addresses alone.
    fn choose_cluster(&mut self, matches: &ArgMatches, needs_file: bool) -> anyhow::Result<()> {
        self.endpoints = ClusterSource::endpoints(matches)?;
        let is_flag = matches.value_source("endpoints") == Some(ValueSource::CommandLine);
        if needs_file && !is_flag && self.cluster.cluster.is_some() {
            self.endpoints = None;
        }

        // The command needs a file, but the user has given only addresses. Fail instead of using
        // the file of a cluster on this machine, because the addresses may belong to a different
        // cluster.
        if needs_file && self.endpoints.is_some() {
            bail!(admin::NEEDS_FILE);
        }
        Ok(())
    }
}

/// The flag `--deadline-ms`. It is accepted on the command line, and on each line at the
/// interactive prompt.
#[derive(Debug, Args)]
struct DeadlineFlag {
    /// Timeout of each request, in milliseconds or with a unit, such as 30s
    #[arg(long, env = "SYNOD_DEADLINE_MS", value_name = "MS", global = true, default_value_t = 5_000,
          value_parser = duration::millis(1..=86_400_000))]
    deadline_ms: u64,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Set a key to a value, given as an argument or on standard input
    Put(put_get_delete::Put),
    /// Print a key's value: raw bytes for a file or pipe, text for a terminal
    Get(put_get_delete::Get),
    /// Delete a key, and report whether it existed
    Delete(put_get_delete::Delete),
    /// Print keys with their values, in order, from one consistent snapshot
    List(list::List),
    Du(du::Du),
    Import(import::Import),
    Log(log::Log),
    Incr(incr::Incr),
    Lease(lease::Lease),
    Lock(lock::Lock),
    Elect(elect::Elect),
    Txn(txn::TxnCommand),
    Compact(compact::Compact),
    Watch(watch::Watch),
    /// Show the leader, which processes are up, and how many more acceptors may fail
    Status(status::Status),
    Explain(explain::Explain),
    Top(top::Top),
    /// Generate load, measure throughput and latency, and check every reply
    Workload(workload::Workload),
    #[command(subcommand)]
    User(auth::User),
    #[command(subcommand)]
    Role(auth::Role),
    Backup(backup::Backup),
    Archive(archive::Archive),
    Restore(backup::Restore),
    /// Form a cluster, change its members, or create certificates
    Admin(admin::Admin),
    #[command(flatten)]
    Tool(tools::Tool),
}

/// Runs the command in the program's arguments. Without a command, runs the prompt or the script on
/// standard input.
pub(crate) fn run() -> ExitCode {
    // `synod lock` starts a second copy of this program as a "guard", which supervises the command
    // that runs under the lock. Check whether this process is such a guard.
    if let Some(ended) = lock::guard::run_if_asked() {
        return ended;
    }

    let words = Vec::from_iter(std::env::args_os());
    let matches = typos::parse(&mut Arguments::with_examples(), Arguments::with_examples, &words)
        .unwrap_or_else(|error| error.exit());
    let mut arguments = Arguments::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());

    // Two kinds of commands run before any cluster file is loaded, because they need none: the
    // commands that read a backup, and the `Tool` commands, such as `completions`.
    if let Some(ended) = arguments.command.as_ref().and_then(|command| command.run_offline(false).transpose())
    {
        return report_exit(ended).into();
    }
    let mut command = match arguments.command.take() {
        Some(Command::Tool(tool)) => return report_exit(tool.run()).into(),
        None if !(has_script() || stdin().is_terminal() && stdout().is_terminal()) => {
            // Parse again with a required subcommand, so that clap prints the help or an error, and
            // exits.
            Arguments::with_examples().subcommand_required(true).arg_required_else_help(true).get_matches();
            return Exit::Usage.into();
        }
        command => command,
    };

    if let Some(Command::Admin(admin)) = &command {
        // Without `--insecure`, a cluster file with addresses on other hosts is rejected unless it
        // has a certificate directory. But `admin certificates` must load the file before any
        // certificates exist. So let the command's output directory serve as the certificate
        // directory.
        arguments.cluster.tls = admin.makes_certificates().or(arguments.cluster.tls);
    }
    let needs_file = matches!(&command, Some(Command::Admin(admin)) if admin.needs_file());
    let wait = if let Some(Command::Status(status)) = &command { status.wait } else { None };

    let began = Instant::now();
    let prepared = arguments.choose_cluster(&matches, needs_file).and_then(|()| prepare(&arguments, wait));
    let (mut invocation, runtime) = match prepared {
        Ok(prepared) => prepared,
        Err(error) => {
            fail("synod", error.as_ref());
            let is_unreachable = error.downcast_ref().is_some_and(ConnectError::is_retryable);
            return if is_unreachable { Exit::NoQuorum } else { Exit::Usage }.into();
        }
    };

    // The commands that need the file are exempt, because some of them work on a stopped cluster.
    if !needs_file && let Some(file) = &invocation.file {
        // A user who has named the file may be starting the cluster at this moment.
        let may_wait =
            arguments.cluster.cluster.is_some() || command.as_ref().is_some_and(Command::outlasts_outages);
        match Stopped::check(file, &invocation.cluster, may_wait) {
            Ok(None) => {}
            Ok(Some(stopped)) => {
                eprintln!("warning: {stopped}");
                // At a prompt, the warning may be long past when a request fails.
                invocation.has_warned_stopped = command.is_some();
            }
            Err(stopped) => {
                fail("synod", &stopped);
                return Exit::NoQuorum.into();
            }
        }
    }

    if arguments.endpoints.is_some() && command.as_ref().is_some_and(Command::is_short_lived) {
        // The time spent on discovering the cluster counts towards the request's deadline.
        invocation.deadline =
            invocation.deadline.saturating_sub(began.elapsed()).max(Duration::from_millis(1));
    }
    if let Some(Command::Status(status)) = &mut command {
        status.wait = wait.map(|wait| wait.saturating_sub(began.elapsed()));
    }

    if let Some(command) = &command {
        command.detach_messages();
    }
    // If the user hasn't named a cluster, one of the clusters on this machine was selected
    // automatically. There may be several, so show which one a write would change.
    if arguments.cluster.cluster.is_none()
        && command.as_ref().is_none_or(Command::is_write)
        && let Some(file) = &invocation.file
    {
        eprintln!("using cluster {:?} of {}", invocation.cluster.name, file.display());
    }

    let ended = runtime.block_on(async {
        let ended = match command {
            Some(command) => command.run(&invocation).await,
            None if has_script() => prompt::script::run(&mut invocation, arguments.keep_going).await,
            None => prompt::run(&mut invocation).await,
        };
        let exit = report_exit(ended);
        invocation.close().await;
        exit
    });
    synod_link::host::shut_down(runtime);
    synod_console::log::flush();
    ended.into()
}

impl Command {
    /// Runs the command. If a request times out, attaches the [`Outage`] that explains it.
    async fn run(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        // The operators' commands poll the members themselves.
        let needs_cause = !self.is_for_operators() && !matches!(self, Command::Restore(_));

        match self.dispatch(invocation).await {
            Err(error) if needs_cause && is_timeout(&error) => {
                match Outage::find(&invocation.cluster, invocation.has_warned_stopped).await {
                    Some(outage) => Err(error.context(outage)),
                    None => Err(error),
                }
            }
            ended => ended,
        }
    }

    async fn dispatch(self, invocation: &Invocation) -> anyhow::Result<Exit> {
        if let Some(exit) = self.run_offline(invocation.source == Source::Script)? {
            return Ok(exit);
        }
        if self.is_for_operators()
            && let Ok(Some(user)) = synod_link::own_user(&invocation.cluster)
        {
            bail!(
                "this command needs the administrator's certificate, but the certificate in use belongs \
                 to the user {user}\n\
                 hint: set --tls to the directory with the cluster's own client.pem"
            );
        }

        match self {
            Command::Put(put) => put.run(invocation).await,
            Command::Get(get) => get.run(invocation).await,
            Command::Delete(delete) => delete.run(invocation).await,
            Command::List(list) => list.run(invocation).await,
            Command::Du(du) => du.run(invocation).await,
            Command::Import(import) => import.run(invocation).await,
            Command::Log(log) => log.run(invocation).await,
            Command::Archive(archive) => archive.run(invocation).await,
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
            // A tool may block for a long time, for example while it verifies a large backup.
            Command::Tool(tool) => tokio::task::spawn_blocking(|| tool.run()).await?,
        }
    }

    /// Runs the command if it reads a backup and therefore needs no cluster. Otherwise, returns
    /// `None`.
    fn run_offline(&self, is_script: bool) -> anyhow::Result<Option<Exit>> {
        match self {
            Command::Get(get) => get.run_offline(is_script),
            Command::List(list) => list.run_offline(),
            Command::Du(du) => du.run_offline(),
            Command::Log(log) => log.run_offline(),
            _ => Ok(None),
        }
    }

    /// Whether the command sends only a few requests. For such a command, the time spent on
    /// discovering the cluster is subtracted from the deadline. Other commands keep the full
    /// deadline for each of their requests.
    fn is_short_lived(&self) -> bool {
        match self {
            Command::Lease(lease) => !lease.keeps(),
            Command::Put(_) | Command::Get(_) | Command::Delete(_) | Command::List(_) | Command::Log(_) => {
                true
            }
            Command::Incr(_)
            | Command::Txn(_)
            | Command::Compact(_)
            | Command::User(_)
            | Command::Role(_) => true,
            _ => false,
        }
    }

    /// Whether the command is meant to report an outage, or to wait until it is over.
    fn outlasts_outages(&self) -> bool {
        match self {
            Command::Status(_) | Command::Top(_) | Command::Archive(_) => true,
            Command::Get(get) => get.waits(),
            _ => false,
        }
    }

    /// For most commands that run until they are stopped, moves the writing of messages to a
    /// background thread. A blocked terminal or pipe then can't stall the command.
    fn detach_messages(&self) {
        match self {
            Command::Archive(_) | Command::Lock(_) | Command::Watch(_) | Command::Workload(_) => {
                synod_console::log::detach()
            }
            Command::Lease(lease) if lease.keeps() => synod_console::log::detach(),
            // When `elect` campaigns and wins, it prints a line on standard output. That line is
            // only a message, so a background thread writes it too. When `elect` only observes an
            // election, its output is data. That output doesn't use `println!`, so it is still
            // written directly.
            Command::Elect(_) => {
                synod_console::log::detach();
                synod_console::log::detach_stdout();
            }
            _ => {}
        }
    }

    /// Whether the command needs the administrator's certificate, `client.pem`, instead of a user's
    /// certificate.
    fn is_for_operators(&self) -> bool {
        matches!(self, Command::Archive(_) | Command::Backup(_) | Command::Admin(_))
    }

    /// Whether the command may change the cluster. If so, `synod` prints which cluster it has
    /// selected automatically, and the prompt warns of an unknown outcome after Ctrl-C.
    fn is_write(&self) -> bool {
        match self {
            Command::User(auth::User::List { .. }) | Command::Role(auth::Role::List { .. }) => false,
            Command::Lease(lease) if lease.lists() => false,
            Command::Put(_)
            | Command::Delete(_)
            | Command::Txn(_)
            | Command::Compact(_)
            | Command::Import(_)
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
            | Command::Du(_)
            | Command::Log(_)
            | Command::Archive(_)
            | Command::Watch(_)
            | Command::Status(_)
            | Command::Explain(_)
            | Command::Top(_)
            | Command::Backup(_)
            | Command::Tool(_) => false,
        }
    }
}

/// Whether standard input is a file or a pipe: neither a terminal nor /dev/null.
fn has_script() -> bool {
    fstat(stdin()).is_ok_and(|input| FileType::from_raw_mode(input.st_mode) != FileType::CharacterDevice)
}

/// Sets up logging and the runtime. Then loads the cluster file, or discovers the cluster from
/// `--endpoints`. The timeout of the discovery is the deadline, or the `wait` of `status --wait` if
/// that is longer.
fn prepare(
    arguments: &Arguments,
    wait: Option<Duration>,
) -> anyhow::Result<(Invocation, tokio::runtime::Runtime)> {
    let filter = tracing_subscriber::EnvFilter::try_new(&arguments.log)
        .with_context(|| format!("invalid --log filter {:?}", arguments.log))?;
    synod_console::log_lines().with_env_filter(filter).init();

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let deadline = Duration::from_millis(arguments.deadline_flag.deadline_ms);

    if let Some(addresses) = &arguments.endpoints {
        let protection = match (&arguments.cluster.tls, arguments.cluster.insecure) {
            (Some(_), true) => bail!(ClusterFileError::Contradiction),
            (Some(directory), false) => Protection::Tls(directory.clone()),
            (None, true) => Protection::Insecure,
            (None, false) => Protection::OwnHost,
        };
        let endpoints =
            Endpoints::from(addresses).protection(protection).timeout(deadline.max(wait.unwrap_or_default()));
        let cluster = runtime.block_on(endpoints.discover())?;
        return Ok((Invocation::new(cluster, None, deadline), runtime));
    }

    let flags = arguments.cluster.clone().or_local()?;
    let cluster = flags.load(&overrides())?;
    Ok((Invocation::new(cluster, flags.cluster, deadline), runtime))
}

/// Reads the tuning overrides from the environment: `SYNOD_<KEY>` for each tuning key.
fn overrides() -> Vec<Override> {
    let found = Tuning::KEYS.iter().filter_map(|(key, _, _)| {
        let source_name = format!("SYNOD_{}", key.to_uppercase());
        let value = std::env::var(&source_name).ok().filter(|value| !value.is_empty())?;
        Some(Override { source_name, key: (*key).to_string(), value })
    });
    found.collect()
}
