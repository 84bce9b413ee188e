//! The torture, a test in the style of Jepsen: runs the real daemons of a new cluster under a mixed
//! workload, injects one fault after the other, and checks that all calls are linearizable.
//!
//! A round has one fault, drawn from the seed (`fault_order`), and ends when every process serves
//! and every session is answered again. The calls of a round are checked together at the end of the
//! next round (`history`). The first failure ends the torture, and leaves the data in place. Memory
//! and disk stay bounded however long it runs: keys are deleted, and logs are rotated. At the end,
//! no process may have leaked resources (`leak_check`).
//!
//! Processes dial each other through the proxies of [`crate::network`]: each has a cluster file of
//! its own. Small tuning values make rare events frequent: checkpoints, new segments, snapshots
//! from other learners.
//!
//! [`run_with_upgrade`] adds upgrades and downgrades of processes to the faults (`mixed_version`).
//! [`run`] runs some or all roles in servers.

mod fault_catalog;
mod fault_order;
mod history;
mod leak_check;
mod mixed_version;
mod partition_check;
mod releases;
mod report;
mod rounds;
mod targets;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use synod_console::{Shutdown, println};
use synod_protocol::{ClientId, Cluster, NodeId};
use tokio::time::Instant;

use crate::local_cluster::LocalCluster;
use crate::local_cluster::{Program, Servers};
use crate::network::{ADMIN_HOST, Network};
use crate::scenario::{RECOVERY_TIMEOUT, Scenario};
use crate::supervision::Supervisor;
use crate::supervision::form_cluster;
use crate::timeline::Verbosity;
use mixed_version::UpgradeSchedule;
use releases::{BinDirs, Release, Releases};
use rounds::Rounds;
use targets::Targets;
use workload::Workload;

/// Number of hosts with clients.
const HOSTS: u64 = 4;
/// Small values, so that every round has checkpoints, new segments and slow transfers.
const TUNING: [&str; 6] = [
    "checkpoint_bytes=4194304",
    "pin_bytes=16777216",
    "segment_bytes=1048576",
    "join_bytes_per_s=1048576",
    "history_bytes=4194304",
    "session_ttl_ms=10000",
];

/// Settings of a torture.
#[derive(Clone, Debug)]
pub struct Torture {
    /// The new cluster.
    pub trial: Scenario,
    /// Time after which no new round begins.
    pub lasts: Duration,
    /// The first round.
    pub round: u64,
    /// Only kinds of faults whose name contains this.
    pub only: String,
    /// Whether disks acknowledge syncs without performing them. Then the torture must find lost
    /// data.
    pub lying_disks: bool,
}

/// Tortures a new cluster, and writes the report.
///
/// For each of `ids`, one `synod-server` runs the roles with that id. A kill, a pause or a network
/// fault that is drawn for a role hits its whole server. Disks fail one by one.
///
/// # Errors
/// If the cluster can't be started or formed, or if no role has one of the ids.
pub async fn run(torture: Torture, ids: &[u16]) -> Result<ExitCode> {
    run_releases(torture, ids, None, None).await
}

/// Like [`run`], but the programs in `earlier_bin_dir` form the cluster, and processes go back and
/// forth between that release and this one. In `upgrade_round`, or after three quarters of the
/// time, the cluster is upgraded; from then on the earlier release must take no part.
///
/// # Errors
/// As for [`run`], and if a release lacks a program.
pub async fn run_with_upgrade(
    torture: Torture,
    earlier_bin_dir: &Path,
    upgrade_round: Option<u64>,
) -> Result<ExitCode> {
    ensure!(
        upgrade_round.is_none_or(|round| round >= torture.round),
        "the upgrade would come before the first round; nothing was started\n\
         hint: raise --upgrade-round, or lower --round"
    );
    let bin_dirs = BinDirs::check(earlier_bin_dir, &torture.trial.bin_dir)?;
    run_releases(torture, &[], Some(bin_dirs), upgrade_round).await
}

async fn run_releases(
    torture: Torture,
    server_ids: &[u16],
    bin_dirs: Option<BinDirs>,
    upgrade_round: Option<u64>,
) -> Result<ExitCode> {
    let kinds = fault_catalog::kinds(&torture.only);
    if kinds.is_empty() && !(bin_dirs.is_some() && mixed_version::has_kind(&torture.only)) {
        bail!("no kind of fault has {:?} in its name; nothing was started", torture.only);
    }
    let (local, seed) = (torture.trial.prepare()?, torture.trial.seed);
    local
        .disks()
        .try_for_each(|node| local.set_disk_faults(node, ""))
        .context("cannot enable fault injection for the disks")?;
    let listeners = local.cluster.nodes().map(|(node, address)| (node, address.to_string())).collect();
    let hosts: Vec<NodeId> = (1..=HOSTS).map(|host| ClientId(host).into()).collect();
    let network = Network::open(&listeners, &hosts, seed)
        .context("cannot set up the proxies that inject network faults; nothing was started")?;
    let servers = Servers::prepare(&local, server_ids).context("nothing was started")?;
    let proxied = ProxiedConfig::new(&local, &network, &servers)?;
    let first_start = |program| match &bin_dirs {
        Some(bin_dirs) => proxied.program(bin_dirs.program(&program, Release::Earlier)),
        None => proxied.program(program),
    };
    let programs = servers.programs(&local).into_iter().map(first_start).collect::<Result<_>>()?;
    let hosts = hosts.iter().map(|host| proxied.cluster(*host)).collect::<Result<Vec<_>>>()?;
    let admin_view = LocalCluster {
        cluster: proxied.cluster(ADMIN_HOST)?,
        cluster_file: proxied.write(ADMIN_HOST)?,
        ..local.clone()
    };
    let only = if torture.only.is_empty() { String::new() } else { format!(" --only {:?}", torture.only) };
    let earlier = bin_dirs.as_ref().map(BinDirs::flag).unwrap_or_default();
    let mut replay = format!("scripts/supervisor.sh torture --seed {seed}{only}{earlier}");
    if !server_ids.is_empty() {
        replay += &format!(" --servers {}", Vec::from_iter(server_ids.iter().map(u16::to_string)).join(","));
    }
    println!("torture: {:.1} minutes; --seed {seed}", torture.lasts.as_secs_f64() / 60.0);
    let mut stop = Shutdown::listen()?;
    let supervisor = Supervisor::start_servers(&local, programs, servers.clone(), Verbosity::Rounds)
        .context("nothing was started")?;
    let releases =
        bin_dirs.map(|bin_dirs| Releases::new(bin_dirs, &supervisor, admin_view.cluster_file.clone()));
    let targets = Targets { supervisor: supervisor.clone(), network, local, servers, releases };
    let serving = async {
        // A proxy accepts connections before its process does, so wait for the acceptors
        // themselves.
        let all_listen = supervisor.wait_for(|state| {
            targets
                .local
                .cluster
                .acceptors
                .keys()
                .all(|id| state.statuses.contains_key(&(*id).into()))
                .then_some(())
        });
        let _formation_reports_a_timeout = tokio::time::timeout(RECOVERY_TIMEOUT, all_listen).await;
        match &targets.releases {
            Some(releases) => {
                releases.form(&targets.local.cluster).await?;
                admin_view.mark_formed().context("cannot mark the cluster as formed")?;
            }
            None => form_cluster(&supervisor, &admin_view).await?,
        }
        targets.network.set_admin_links_open(false);
        supervisor.wait_until_serving(RECOVERY_TIMEOUT).await;
        let faults = if torture.lying_disks { "lies" } else { "" };
        targets.local.disks().try_for_each(|node| targets.local.set_disk_faults(node, faults))?;
        anyhow::Ok(())
    };
    let serving = supervisor.run_until_stopped(&mut stop, serving).await;
    if !matches!(serving, Ok(Some(()))) {
        supervisor.stop().await;
        return serving.map(|_| ExitCode::FAILURE);
    }
    let workload = Workload::start(&hosts, torture.round, seed);
    let schedule = targets.releases.as_ref().map(|releases| {
        let schedule = UpgradeSchedule::new(upgrade_round, torture.lasts);
        if releases.share_version() { schedule.allow_downgrades() } else { schedule }
    });
    let mut rounds = Rounds::new(targets, kinds, schedule, replay, workload, seed, torture.round);
    let started_at = Instant::now();
    let all_rounds = async {
        rounds.run(started_at + torture.lasts).await;
        Ok(())
    };
    let was_interrupted = supervisor.run_until_stopped(&mut stop, all_rounds).await?.is_none();
    let elapsed = started_at.elapsed();
    if was_interrupted {
        println!("interrupted: the last round isn't counted");
    }
    rounds.finish(elapsed).await
}

/// Writes a cluster file for each process and host, in which all other nodes are behind proxies.
struct ProxiedConfig<'a> {
    local: &'a LocalCluster,
    network: &'a Network,
    servers: &'a Servers,
    text: String,
}

impl ProxiedConfig<'_> {
    fn new<'a>(
        local: &'a LocalCluster,
        network: &'a Network,
        servers: &'a Servers,
    ) -> Result<ProxiedConfig<'a>> {
        let text =
            std::fs::read_to_string(&local.cluster_file).context("cannot read the cluster file again")?;
        Ok(ProxiedConfig { local, network, servers, text })
    }

    /// The cluster file for `from`. Only its own addresses are real, because it listens there.
    fn text(&self, from: NodeId) -> String {
        let others = self.local.cluster.nodes().filter(|(node, _)| self.servers.are_apart(from, *node));
        self.network.redirect(from, others, &self.text)
    }

    fn cluster(&self, from: NodeId) -> Result<Cluster> {
        Cluster::parse(&self.text(from), &[])
            .context("the generated cluster file with the proxies' addresses is invalid")
    }

    /// Writes the cluster file for `from`, and returns its path.
    fn write(&self, from: NodeId) -> Result<PathBuf> {
        let path = self.local.data_dir.join(format!("{from}.toml"));
        std::fs::write(&path, self.text(from)).context("cannot write a cluster file")?;
        Ok(path)
    }

    /// The program, with a cluster file of its own.
    fn program(&self, program: Program) -> Result<Program> {
        let cluster_file = self.write(program.node)?;
        let mut arguments = program.arguments;
        arguments.extend(TUNING.iter().flat_map(|number| ["--set".into(), number.into()]));
        // One learner uses the disk engine, which must reach the same state as the others.
        let last = self.local.cluster.learners.keys().next_back();
        if last.is_some_and(|id| program.node == self.servers.process_of((*id).into())) {
            arguments.extend(["--engine".into(), "disk".into()]);
        }
        Ok(Program { cluster_file, arguments, ..program })
    }
}
