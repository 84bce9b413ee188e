//! `synod-supervisor`: the commands `up`, `chaos`, `demo`, `soak` and `torture`, and those for
//! faults by hand. Parses the flags, runs the command, and sets the exit code.

use std::os::fd::RawFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::{Args, Parser, Subcommand};
use rustix::fs::Mode;
use rustix::process::{setsid, umask};
use synod_console::{
    ClusterSource, cluster, duration, eprintln, fail, ignore_hangups, local_cluster, log, stopped_cluster,
};
use synod_supervisor::fault::{Chaos, ChaosConfig};
use synod_supervisor::local_cluster::{EXAMPLE, RoleKind, UserCluster};
use synod_supervisor::resource_usage::{Size, SizeLimits};
use synod_supervisor::scenario::demo::{self, Demo};
use synod_supervisor::scenario::soak::{self, Soak};
use synod_supervisor::scenario::{self, Scenario};
use synod_supervisor::torture::{self, Torture};
use synod_supervisor::{ControlCommand, Up};

/// Run a cluster's daemons on this host, restart those that exit, and inject faults
#[derive(Debug, Parser)]
#[command(name = "synod-supervisor", version, after_help = AFTER_HELP)]
struct Flags {
    #[command(subcommand)]
    command: Command,
}

const AFTER_HELP: &str = "The data directory (--data-dir) contains each process's log in logs/, its data in a1/, l1/ and so \
     on, and the supervisor's events in timeline.jsonl.\nEnvironment variables such as SYNOD_LOG are \
     passed on to the daemons.\nExit codes: 0 success (demo: verdict PASS), 1 failure (demo: verdict \
     FAIL), 2 usage error.";

#[derive(Debug, Subcommand)]
enum Command {
    /// Start the cluster, restart processes that die, and stop everything on Ctrl-C or `down`. The
    /// first start forms the cluster
    ///
    /// Without a cluster file, this creates a cluster on this host and stores it in
    /// ~/.local/share/synod, where `synod` finds it. It prints a line that begins with "ready" when
    /// the cluster serves requests.
    Up {
        #[command(flatten)]
        flags: ClusterFlags,
        /// Run only the acceptor, proposer and learner with this ID; the others run elsewhere
        #[arg(long, value_name = "ID", conflicts_with = "relays", value_parser = synod_console::flags::id("apl"))]
        only: Option<u16>,
        /// Run one acceptor, one proposer and one learner on free ports, to test your programs.
        /// With a new --data-dir DIR, the cluster starts empty, and its file is DIR/cluster.toml
        #[arg(long, conflicts_with = "only")]
        dev: bool,
    },
    /// Like up, but also kill (SIGKILL) and restart processes at random
    Chaos {
        #[command(flatten)]
        flags: ClusterFlags,
        #[command(flatten)]
        kills: ChaosFlags,
        /// Stop after this many seconds instead of on Ctrl-C
        #[arg(long = "for", value_name = "SECONDS", value_parser = duration::seconds(0..))]
        seconds: Option<u64>,
    },
    #[command(flatten)]
    Control(ControlCommand),
    /// Start a new cluster, kill acceptors under a workload, check every answer, and give a verdict
    Demo {
        #[command(flatten)]
        trial: ScenarioFlags,
        /// Seconds that the workload runs
        #[arg(long, default_value_t = 30, value_parser = duration::seconds(1..))]
        seconds: u64,
        /// Number of concurrent clients
        #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1024))]
        clients: u64,
        /// Milliseconds between two kills, on average
        #[arg(long, default_value_t = 2_000, value_parser = duration::millis(1..))]
        interval_ms: u64,
    },
    /// Run many puts against a new cluster while processes of every role are killed, check limits
    /// on memory and disk, and give a verdict
    Soak(SoakFlags),
    /// Inject every kind of fault into a new cluster under load, check every answer, and write a
    /// report
    Torture {
        #[command(flatten)]
        trial: ScenarioFlags,
        /// Minutes after which no new round begins; ends earlier if something is wrong
        #[arg(long, default_value = "30", value_parser = duration::parse_minutes)]
        minutes: Duration,
        /// Round to begin with
        #[arg(long, default_value_t = 0)]
        round: u64,
        /// Inject only faults whose name contains this word; the report lists the names
        #[arg(long, value_name = "WORD", default_value = "")]
        only: String,
        /// Let disks acknowledge syncs without performing them. The test must then fail, which
        /// shows that it detects lost data
        #[arg(long)]
        lying_disks: bool,
        /// Directory of an earlier release's executables. That release forms the cluster, and
        /// processes go back and forth between the releases. Later `synod admin upgrade` runs, and
        /// the earlier release must be refused. --only doesn't exclude these faults
        #[arg(long, value_name = "DIR")]
        earlier_bin_dir: Option<PathBuf>,
        /// Round in which `synod admin upgrade` runs [default: after three quarters of the time]
        #[arg(long, value_name = "ROUND", requires = "earlier_bin_dir")]
        upgrade_round: Option<u64>,
        /// For each of these ids, such as 1,2,3, one synod-server runs the roles with that id. A
        /// kill, pause or network fault of a role hits its whole server
        #[arg(long, value_name = "IDS", value_delimiter = ',', conflicts_with = "earlier_bin_dir")]
        servers: Vec<u16>,
    },
}

impl Command {
    fn runs_cluster(&self) -> bool {
        !matches!(self, Command::Control(_))
    }
}

/// A run with a new cluster.
#[derive(Debug, Args)]
struct ScenarioFlags {
    /// The cluster file; if its ports are in use, other free ones are taken
    #[arg(long, env = "SYNOD_CLUSTER", value_name = "FILE", default_value = EXAMPLE)]
    cluster: PathBuf,
    /// Directory for this run; must not exist yet [default: <command>-<time> in target/synod, or in
    /// ./synod-data if this program is installed]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory of the daemons' executables [default: that of this executable]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
    /// Seed of the faults and the workload [default: a random one, which is printed]
    #[arg(long)]
    seed: Option<u64>,
}

impl ScenarioFlags {
    fn scenario(self, name: &str) -> Result<Scenario> {
        let new_dir = || anyhow::Ok(scenario::default_dirs()?.1.join(scenario::run_dir_name(name)));
        Ok(Scenario {
            cluster: self.cluster,
            data_dir: self.data_dir.map_or_else(new_dir, Ok)?,
            bin_dir: self.bin_dir.map_or_else(default_bin_dir, Ok)?,
            seed: self.seed.unwrap_or_else(rand::random),
        })
    }
}

#[derive(Debug, Args)]
struct SoakFlags {
    #[command(flatten)]
    trial: ScenarioFlags,
    /// Number of puts that must be acknowledged
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    puts: u64,
    /// Number of keys over which the puts are spread
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    keys: u32,
    /// Bytes per value
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(16..))]
    value_bytes: u32,
    /// Number of concurrent clients
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Milliseconds between two kills, on average
    #[arg(long, default_value_t = 3_000, value_parser = duration::millis(1..))]
    interval_ms: u64,
    /// Maximum disk space of one acceptor, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 2_048)]
    acceptor_disk_mib: u64,
    /// Maximum RSS of one acceptor, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 384)]
    acceptor_memory_mib: u64,
    /// Maximum disk space of one learner, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 2_048)]
    learner_disk_mib: u64,
    /// Maximum RSS of one learner, in MiB
    #[arg(long, value_name = "MIB", default_value_t = 2_048)]
    learner_memory_mib: u64,
}

impl SoakFlags {
    fn soak(self) -> Result<Soak> {
        let size = |memory_mib: u64, disk_mib: u64| Size {
            memory_bytes: memory_mib << 20,
            disk_bytes: disk_mib << 20,
        };
        Ok(Soak {
            trial: self.trial.scenario("soak")?,
            puts: self.puts,
            keys: self.keys as usize,
            value_bytes: self.value_bytes as usize,
            clients: self.clients as usize,
            interval_ms: self.interval_ms,
            bounds: SizeLimits {
                acceptor: size(self.acceptor_memory_mib, self.acceptor_disk_mib),
                learner: size(self.learner_memory_mib, self.learner_disk_mib),
            },
        })
    }
}

#[derive(Debug, Args)]
struct ClusterFlags {
    /// Run in the background, and return when the cluster serves. `down` stops it
    #[arg(long, short, conflicts_with = "lifeline")]
    detach: bool,
    /// With --detach: fail if the cluster doesn't serve in this time. The supervisor keeps trying
    #[arg(long, value_name = "TIME", default_value = "1m", value_parser = duration::parse, requires = "detach")]
    wait_timeout: Duration,
    /// Marks the process that --detach has started.
    #[arg(long, hide = true)]
    detached_child: bool,
    /// Stop when standard input ends, so that the cluster doesn't outlive the parent process
    #[arg(long)]
    lifeline: bool,
    /// Pass all connections through relays in the supervisor, which `cut` needs. This is slower
    #[arg(long)]
    relays: bool,
    /// Generate a cluster with this many acceptors, on free ports. Each size needs its own
    /// --data-dir DIR, and its file is DIR/cluster.toml
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    acceptors: Option<u16>,
    /// The cluster file [default: deploy/local.toml if it exists, otherwise a generated one]
    #[arg(long, env = "SYNOD_CLUSTER", value_name = "FILE")]
    cluster: Option<PathBuf>,
    /// Directory for data, logs and timeline [default: <name of the cluster> in target/synod, or in
    /// ./synod-data if this program is installed; without a cluster file ~/.local/share/synod]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Directory of the daemons' executables [default: that of this executable]
    #[arg(long, value_name = "DIR")]
    bin_dir: Option<PathBuf>,
}

impl ClusterFlags {
    /// The cluster file, and its user cluster if the supervisor has generated the file.
    fn file(&self, is_dev: bool) -> Result<(PathBuf, Option<UserCluster>)> {
        if !is_dev
            && self.acceptors.is_none()
            && let Some(file) = self.cluster.clone().or_else(|| self.example())
        {
            return Ok((file, None));
        }
        ensure!(
            self.cluster.is_none() || self.cluster == std::env::var_os("SYNOD_CLUSTER").map(PathBuf::from),
            "{} generates its own cluster file, so it can't be combined with --cluster; nothing was started",
            if is_dev { "--dev" } else { "--acceptors" }
        );
        let user_cluster = UserCluster::open(self.data_dir.clone(), is_dev, self.acceptors)?;
        Ok((user_cluster.file.clone(), Some(user_cluster)))
    }

    /// The example file, at the top of a clone. Below the top, it counts only if its cluster runs
    /// or is the user's only one: a new, empty cluster would then hide the keys.
    fn example(&self) -> Option<PathBuf> {
        if Path::new(EXAMPLE).exists() {
            return Some(EXAMPLE.into());
        }
        if self.data_dir.is_some() {
            return None;
        }

        let file = local_cluster::surrounding_clone()?.join(EXAMPLE);
        let has_data = default_data_dir(&file, &cluster::read(&file, &[]).ok()?.0.name).ok()?.exists();
        let has_other =
            local_cluster::directory(false).is_some_and(|other| other.join(local_cluster::FILE).exists());
        (local_cluster::is_running(file.parent()?) || (has_data && !has_other)).then_some(file)
    }
}

/// The data directory of a cluster file. An installed supervisor uses a relative path, so it also
/// looks for existing data beside the file, and at the top of the example's clone. A generated
/// cluster file is in its data directory.
fn default_data_dir(file: &Path, name: &str) -> Result<PathBuf> {
    let usual = scenario::default_dirs()?.1.join(name);
    if usual.exists() {
        return Ok(usual);
    }

    let base = file.ancestors().nth(if file.ends_with(EXAMPLE) { 2 } else { 1 });
    Ok(match base.map(|base| base.join(&usual)) {
        Some(earlier) if earlier.exists() => earlier,
        Some(_) | None => stopped_cluster::data_directory_of(file).unwrap_or(usual),
    })
}

#[derive(Debug, Args)]
struct ChaosFlags {
    /// Seed of the kills [default: a random one, which is printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Milliseconds between two kills, on average
    #[arg(long, default_value_t = 2_000, value_parser = duration::millis(1..))]
    interval_ms: u64,
    /// Milliseconds that a killed process stays down: one number, or MIN-MAX
    #[arg(long, value_name = "RANGE", default_value = "200-1500", value_parser = parse_range)]
    downtime_ms: (u64, u64),
    /// The roles whose processes are killed
    #[arg(long, value_enum, value_delimiter = ',', default_value = "acceptor")]
    roles: Vec<RoleKind>,
    /// Maximum number of processes down at once [default: as many as the cluster tolerates]
    #[arg(long, value_name = "N")]
    at_once: Option<usize>,
    /// Kill more processes than the cluster tolerates. Requests may then fail or time out, but
    /// never get a wrong response
    #[arg(long)]
    beyond_quorum: bool,
}

fn parse_range(text: &str) -> Result<(u64, u64), String> {
    let number = |part: &str| duration::parse_ms(part.trim()).map_err(|error| format!("{part:?}: {error}"));
    let (min, max) = match text.split_once('-') {
        Some((min, max)) => (number(min)?, number(max)?),
        None => (number(text)?, number(text)?),
    };
    if min <= max {
        Ok((min, max))
    } else {
        Err(format!("the minimum {min} is greater than the maximum {max}"))
    }
}

/// Releases the caller's locks and pipes, as daemon(7) asks. It must run before this process opens
/// a file or starts a thread.
fn close_inherited_descriptors() {
    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open: Vec<RawFd> = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect();
    for descriptor in open.into_iter().filter(|descriptor| *descriptor > 2) {
        // The listing's own descriptor is closed already.
        let _ = nix::unistd::close(descriptor);
    }
}

fn main() -> ExitCode {
    let flags: Flags = synod_console::flags::parse();
    if let Command::Up { flags, .. } | Command::Chaos { flags, .. } = &flags.command
        && flags.detached_child
    {
        close_inherited_descriptors();
    }
    if flags.command.runs_cluster() {
        // Data, logs and the timeline are readable for this user alone.
        umask(Mode::RWXG | Mode::RWXO);
        // The cluster runs whether or not somebody reads about it.
        log::detach();
        log::detach_stdout();
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let ended = runtime.context("cannot start the tokio runtime").and_then(|runtime| {
        let ended = runtime.block_on(run(flags.command));
        runtime.shutdown_background();
        ended
    });
    let code = ended.unwrap_or_else(|error| {
        fail("synod-supervisor", error.as_ref());
        ExitCode::FAILURE
    });
    log::flush();
    code
}

async fn run(command: Command) -> Result<ExitCode> {
    if command.runs_cluster() {
        ignore_hangups()?;
    }
    match command {
        Command::Up { flags, only, dev } => up(&flags, dev, only, None, None).await,
        Command::Chaos { flags, kills, seconds } => up(&flags, false, None, Some(kills), seconds).await,
        Command::Demo { trial, seconds, clients, interval_ms } => {
            demo::run(Demo { trial: trial.scenario("demo")?, seconds, clients, interval_ms }).await
        }
        Command::Control(command) => command.run().await.map(|()| ExitCode::SUCCESS),
        Command::Soak(flags) => soak::run(flags.soak()?).await,
        Command::Torture {
            trial,
            minutes,
            round,
            only,
            lying_disks,
            earlier_bin_dir,
            upgrade_round,
            servers,
        } => {
            let trial = trial.scenario("torture")?;
            let torture = Torture { trial, lasts: minutes, round, only, lying_disks };
            match earlier_bin_dir {
                Some(earlier) => torture::run_with_upgrade(torture, &earlier, upgrade_round).await,
                None => torture::run(torture, &servers).await,
            }
        }
    }
}

async fn up(
    flags: &ClusterFlags,
    is_dev: bool,
    only: Option<u16>,
    kills: Option<ChaosFlags>,
    seconds: Option<u64>,
) -> Result<ExitCode> {
    if flags.detached_child {
        setsid().context("cannot detach from the terminal; nothing was started")?;
    }
    let (file, user_cluster) = flags.file(is_dev)?;
    let (cluster, _) = cluster::read(&file, &[])?;
    if !flags.detached_child
        && let Some(warning) = ClusterSource::warning_for(&cluster, &file)
    {
        eprintln!("warning: {warning}");
    }

    let data_dir =
        match user_cluster.as_ref().map(|user_cluster| &user_cluster.directory).or(flags.data_dir.as_ref()) {
            Some(data_dir) => data_dir.clone(),
            None => default_data_dir(&file, &cluster.name)?,
        };
    let bin_dir = flags.bin_dir.clone().map_or_else(default_bin_dir, Ok)?;
    let chaos = kills.map(|kills| chaos(kills, &cluster)).transpose()?;

    let mut up = Up::check(&file, bin_dir, &data_dir, only).await?;
    if flags.detach && !flags.detached_child {
        // The child takes the directory's lock itself.
        drop(user_cluster);
        return up.detach(flags.wait_timeout).await;
    }

    up.is_detached = flags.detached_child;
    up.chaos = chaos;
    up.lasts = seconds.map(Duration::from_secs);
    up.has_lifeline = flags.lifeline;
    up.has_relays = flags.relays;
    up.is_found_by_synod = user_cluster.is_some()
        && flags.data_dir.is_none()
        && ClusterSource::named(None, None)?.is_none()
        && local_cluster::find() == Some(file);
    up.run().await
}

fn chaos(kills: ChaosFlags, cluster: &synod_protocol::Cluster) -> Result<(u64, Chaos)> {
    let seed = kills.seed.unwrap_or_else(rand::random);
    let config = ChaosConfig {
        interval_ms: kills.interval_ms,
        downtime_ms: kills.downtime_ms,
        kinds: kills.roles.into_iter().collect(),
        at_once: kills.at_once,
        beyond_quorum: kills.beyond_quorum,
    };
    Ok((seed, Chaos::new(seed, config, cluster)?))
}

fn default_bin_dir() -> Result<PathBuf> {
    Ok(scenario::default_dirs()?.0)
}
