//! The commands `up` and `chaos`. Both run a supervised cluster that keeps its data between runs,
//! and accept control commands such as `ps` and `kill`. `chaos` also kills processes at random.

mod detach;
mod upkeep;

use std::future::pending;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use synod_console::{Shutdown, eprintln, local_cluster, println, stopped_cluster};

use crate::control::{ControlSocket, Executor, Registration, SocketPath};
use crate::fault::{Chaos, kill};
use crate::local_cluster::{EXAMPLE, LocalCluster, Ports, gateway_dir};
use crate::network::{Guests, Relays};
use crate::supervision::{
    MemberTracker, Supervisor, announce, form_cluster, predates_rosters, start_gateways,
};
use crate::timeline::Verbosity;
use upkeep::Upkeep;

/// With `--relays`, how long to wait for the daemons to answer before the cluster is formed.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(30);

/// A cluster that is ready to be started.
#[derive(Debug)]
pub struct Up {
    local: LocalCluster,
    /// The seed and the policy for random kills, if the command is `chaos`.
    pub chaos: Option<(u64, Chaos)>,
    /// The time after which the supervisor stops by itself.
    pub lasts: Option<Duration>,
    /// Whether the supervisor stops when its standard input is closed.
    pub has_lifeline: bool,
    /// Whether connections pass through relays (TCP proxies), so that the user can partition the
    /// cluster.
    pub has_relays: bool,
    /// Whether the `synod` client finds this cluster from any directory, without flags. If not, the
    /// example commands that are printed include `--cluster`.
    pub is_found_by_synod: bool,
    /// Whether this is the background process that [`Up::detach`] has started.
    pub is_detached: bool,
}

impl Up {
    /// Runs the checks of [`LocalCluster::check`].
    ///
    /// # Errors
    /// If one of them fails, or another supervisor uses the data directory.
    pub async fn check(file: &Path, bin_dir: PathBuf, data_dir: &Path, only: Option<u16>) -> Result<Up> {
        if let Ok(Some(_)) = SocketPath::new(data_dir, only).connect().await {
            bail!(
                "a supervisor is already running in {0}; nothing was started\n\
                 hint: stop it with `synod-supervisor down --data-dir {0}`, or give a second cluster its \
                 own --cluster and --data-dir",
                data_dir.display()
            );
        }
        let local = LocalCluster::check(file, bin_dir, data_dir, only)?;
        Ok(Up {
            local,
            chaos: None,
            lasts: None,
            has_lifeline: false,
            has_relays: false,
            is_found_by_synod: false,
            is_detached: false,
        })
    }

    /// Runs this program's command line again as a background process, and returns when the cluster
    /// serves.
    ///
    /// # Errors
    /// If the supervisor stops before the cluster serves, or `timeout` passes.
    pub async fn detach(self, timeout: Duration) -> Result<ExitCode> {
        detach::start(&self.local, timeout).await
    }

    /// Runs the cluster until it is asked to stop.
    ///
    /// # Errors
    /// If the cluster can't be started or formed, or its data directory is removed.
    pub async fn run(mut self) -> Result<ExitCode> {
        let chaos = self.chaos.take();
        let local = &self.local;
        let socket = self.open_socket().await?;
        // Register this supervisor, so that control commands such as `ps` can find it even if its
        // data directory is not a default one. Ignore a failure: those commands still search the
        // default directories, and the user can pass `--data-dir`.
        let _registration = Registration::publish(local).ok();

        // Reserve the cluster's ports, so that a demo or test that starts at the same moment avoids
        // them. Ignore a failure: if this program has just generated the cluster file, it already
        // holds the reservation.
        let mut ports = Ports::default();
        ports.try_claim_cluster(&local.cluster);

        // If the cluster file is the repository's example or a generated one, lock the directory
        // that contains it, unless this program has already done so. The lock shows the `synod`
        // client that the file's cluster is running. Ignore a failure: the user can still reach the
        // cluster with `--endpoints`.
        let file = &local.cluster_file;
        let example = if file.ends_with(EXAMPLE) { file.parent().map(PathBuf::from) } else { None };
        let _lock = example
            .or_else(|| stopped_cluster::data_directory_of(file).filter(|it| !local_cluster::is_running(it)))
            .map(|directory| local_cluster::claim(&directory));

        let upkeep = Upkeep::new(local, socket.as_ref()).context("nothing was started")?;
        let is_new = local.needs_formation().context("cannot mark the cluster as new")?;

        println!(
            "cluster \"{}\" of {}",
            synod_protocol::printable(&local.cluster.name),
            local.cluster_file.display()
        );
        if is_new {
            println!("creating a new, empty cluster in {}", local.data_dir.display());
        }
        let mut stop = Shutdown::listen()?;
        if self.has_lifeline {
            stop.watch_stdin();
        }
        let guests = Guests::default();
        let supervisor = self.start(&mut ports, guests.clone()).await.context("nothing was started")?;

        let members = MemberTracker::new(&supervisor, &local.cluster);
        let executor = Executor::new(&supervisor, local, &members, self.has_relays, guests);
        let commands = async {
            let Some(socket) = &socket else { return pending().await };
            socket.serve(&executor).await
        };

        let supervised = async {
            if self.has_relays {
                wait_for_daemons(&supervisor).await;
            }
            if is_new || predates_rosters(&supervisor).await {
                form_cluster(&supervisor, local).await?;
            }
            executor.on_formed();
            if socket.is_some() {
                println!(
                    "commands for this cluster: ps, logs, down, kill, start, restart, pause, resume, cut, heal, exec, corrupt, wipe"
                );
            }
            self.supervise(&supervisor, &members, chaos).await
        };

        let work = async {
            let why = tokio::select! {
                never = commands => match never {},
                () = executor.down_requested() => "asked by `synod-supervisor down`",
                ended = supervised => ended.map(|()| "the time limit of --for was reached")?,
                loss = upkeep.run(&supervisor) => return Err(loss),
            };
            supervisor.set_stop_reason(why);
            Ok(())
        };
        let ended = supervisor.run_until_stopped(&mut stop, work).await;

        let counts = supervisor.counts();
        let killed = supervisor.stop().await;
        ended?;
        println!(
            "stopped; chaos killed {} and restarted {}, {} exited unexpectedly; data and logs are in {}",
            counts.kills,
            counts.restarts,
            counts.deaths,
            local.data_dir.display()
        );
        Ok(if killed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    /// Opens the control socket. Returns `None` if that is impossible, as on file systems that
    /// don't support sockets. The cluster then runs without control commands.
    async fn open_socket(&self) -> Result<Option<ControlSocket>> {
        let socket = SocketPath::new(&self.local.data_dir, self.local.only);
        let path = socket.path();
        match ControlSocket::open(socket).await {
            Ok(socket) => Ok(Some(socket)),
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                bail!(
                    "the control socket {} is in use; nothing was started\n\
                     hint: stop the other supervisor, or move that file away",
                    path.display()
                )
            }
            Err(error) => {
                eprintln!(
                    "warning: control commands such as `ps` and `kill` won't work: cannot listen at {}: \
                     {error}",
                    path.display()
                );
                Ok(None)
            }
        }
    }

    /// Starts the processes, behind relays if the user gave `--relays`.
    async fn start(&self, ports: &mut Ports, guests: Guests) -> Result<Supervisor> {
        let mut programs = self.local.programs();
        let mut relays = Relays::default();
        if self.has_relays {
            for program in &mut programs {
                let target = ports.claim_address()?;
                program.arguments.extend(["--listen".into(), target.clone().into()]);
                let added = relays.add(program.node, &program.address, target).await;
                added.with_context(|| format!("cannot listen at {}", program.address))?;
            }
        }

        let supervisor = Supervisor::start(&self.local, programs, Verbosity::Everything)?;
        let partition = supervisor.state().partition().subscribe();
        let owner = supervisor.clone();
        relays.start(&partition, guests, move || {
            let fleet = &owner.state().fleet;
            fleet.nodes().filter_map(|node| Some((node, fleet.pid(node)?))).collect()
        });
        Ok(supervisor)
    }

    /// Runs the background tasks of a formed cluster. They announce when the cluster serves, track
    /// its members, run the gateways, and kill processes at random if `chaos` is set.
    async fn supervise(
        &self,
        supervisor: &Supervisor,
        members: &MemberTracker,
        chaos: Option<(u64, Chaos)>,
    ) -> Result<()> {
        let local = &self.local;
        let flag = if self.is_found_by_synod {
            String::new()
        } else {
            format!(" --cluster {}", local.cluster_file.display())
        };
        tokio::spawn(announce(supervisor.clone(), local.clone(), format!("synod{flag}")));

        if self.is_detached {
            let gateways = if gateway_dir(&local.bin_dir).is_some() { local.gateways().len() } else { 0 };
            let supervisor = supervisor.clone();
            tokio::spawn(async move {
                supervisor.wait_until_ready(gateways).await;
                detach::report_readiness();
            });
        }

        tokio::select! {
            never = members.run() => match never {},
            ended = self.run_gateways_and_chaos(supervisor, chaos) => ended,
        }
    }

    async fn run_gateways_and_chaos(
        &self,
        supervisor: &Supervisor,
        chaos: Option<(u64, Chaos)>,
    ) -> Result<()> {
        let _gateways = start_gateways(supervisor, &self.local).await?;
        let end = async {
            match self.lasts {
                Some(lasts) => tokio::time::sleep(lasts).await,
                None => pending().await,
            }
        };
        let Some((seed, chaos)) = chaos else {
            supervisor.idle_while_healthy();
            end.await;
            return Ok(());
        };

        println!("chaos: at most {} down at once; --seed {seed}", chaos.at_once());
        tokio::select! {
            () = end => {}
            never = kill::run_chaos(supervisor, chaos) => match never {},
        }
        supervisor.restore_all();
        Ok(())
    }
}

/// Waits until every daemon has answered a status request, or has failed. Call this before forming
/// a cluster that has relays. A relay accepts connections before its daemon listens, so formation
/// would wrongly assume that the daemon is up.
async fn wait_for_daemons(supervisor: &Supervisor) {
    let all_started = supervisor.wait_for(|state| {
        let has_started = |node| state.statuses.contains_key(&node) || state.fleet.failure(node).is_some();
        state.fleet.nodes().all(has_started).then_some(())
    });
    // Ignore a timeout, because formation reports any acceptor that still doesn't answer.
    let _ = tokio::time::timeout(LISTEN_TIMEOUT, all_started).await;
}
