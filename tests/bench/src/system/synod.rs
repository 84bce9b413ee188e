//! A Synod cluster under test. The real daemons run as a [`LocalCluster`], with their data on this
//! host's disk.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use synod_admin::membership;
use synod_client::{Client, Options};
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId, Rosters};
use synod_supervisor::local_cluster::{LocalCluster, Ports};
use tokio::time::sleep;

use crate::case::{Engine, Topology};
use crate::process::{Process, ProcessKind, write_file};

/// The timeout for formation, for a request, and for waiting on a leader or on a process.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Time between two status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A running cluster.
#[derive(Debug)]
pub struct Synod {
    /// The cluster's running processes.
    pub processes: Vec<Process>,
    /// The parsed cluster file.
    pub cluster: Cluster,
    engine: Engine,
    local: LocalCluster,
    ports: Ports,
}

impl Synod {
    /// Starts a new cluster with all its data in `dir`, forms it, and waits until it has executed a
    /// command.
    ///
    /// # Errors
    /// If a daemon can't be started, or the cluster doesn't answer in time.
    pub async fn start(shape: &Topology, bin_dir: &Path, dir: &Path) -> Result<Synod> {
        Synod::tuned(shape, "", bin_dir, dir).await
    }

    /// Like `start`, but appends `tuning` to the cluster file.
    pub(crate) async fn tuned(shape: &Topology, tuning: &str, bin_dir: &Path, dir: &Path) -> Result<Synod> {
        let sizes = (shape.acceptors.try_into()?, shape.proposers.try_into()?, shape.learners.try_into()?);
        let mut ports = Ports::default();
        let mut local = create_cluster(sizes, tuning, &mut ports, bin_dir, dir)?;
        if shape.encrypted {
            local.enable_tls()?;
        }

        let cluster = local.cluster.clone();
        let mut synod = Synod { processes: Vec::new(), cluster, engine: shape.engine, local, ports };
        for (kind, count) in [
            (ProcessKind::Acceptor, shape.acceptors),
            (ProcessKind::Proposer, shape.proposers),
            (ProcessKind::Learner, shape.learners),
        ] {
            (1..=count).try_for_each(|id| synod.start_process(kind, id))?;
        }
        synod.form().await?;
        Ok(synod)
    }

    async fn form(&self) -> Result<()> {
        self.local.form(TIMEOUT).await.context("the cluster was not formed")?;
        let client = self.client();
        let first = client.put("first", "").await;
        first.context("the new cluster doesn't execute commands; see its logs")?;
        // The error is ignored, because a session that couldn't be closed expires by itself.
        let _ended = client.close().await;
        Ok(())
    }

    /// The current leader.
    ///
    /// # Errors
    /// If no proposer leads in time.
    pub async fn leader(&self) -> Result<ProposerId> {
        Ok(self.local.wait_for_leader(TIMEOUT).await?.0)
    }

    /// The path of the cluster file.
    pub fn file(&self) -> PathBuf {
        self.local.cluster_file.clone()
    }

    /// Pauses all processes of the cluster until `resume` is called.
    pub fn pause(&self) {
        self.processes.iter().for_each(Process::pause);
    }

    /// Resumes all processes of the cluster.
    pub fn resume(&self) {
        self.processes.iter().for_each(Process::resume);
    }

    /// Kills one process of the cluster.
    ///
    /// # Errors
    /// If there is no such process.
    pub fn stop(&mut self, kind: ProcessKind, id: usize) -> Result<()> {
        self.take_process(kind, id).map(drop)
    }

    fn take_process(&mut self, kind: ProcessKind, id: usize) -> Result<Process> {
        let found = self.processes.iter().position(|process| (process.part, process.id) == (kind, id));
        Ok(self.processes.remove(found.context("cannot stop a process that isn't running")?))
    }

    /// Restarts a stopped process, or starts a new process.
    ///
    /// # Errors
    /// If the process can't be started.
    pub(crate) fn start_process(&mut self, kind: ProcessKind, id: usize) -> Result<()> {
        let mut command = self.local.command(node_id(kind, id)?, &self.ports)?;
        if kind == ProcessKind::Learner {
            command.args(["--engine", self.engine.name()]);
        }
        self.spawn(kind, id, command)
    }

    fn spawn(&mut self, kind: ProcessKind, id: usize, command: Command) -> Result<()> {
        let advice = format!(
            "{} is missing\nhint: build it with scripts/bench.sh, or name its directory with --bin-dir",
            command.get_program().display()
        );
        self.processes.push(Process::spawn(kind, id, command).context(advice)?);
        Ok(())
    }

    /// Assigns a process a new address, on which it listens from its next start. Returns the
    /// address.
    ///
    /// # Errors
    /// If no port is free.
    pub fn relocate(&mut self, kind: ProcessKind, id: usize) -> Result<String> {
        self.ports.relocate(node_id(kind, id)?)
    }

    /// Updates the cluster file with the members of `rosters`. The result is the file that
    /// `synod admin members --toml` prints.
    ///
    /// # Errors
    /// If the file can't be read or written.
    pub fn follow(&mut self, rosters: &Rosters) -> Result<()> {
        self.cluster = self.cluster.with_rosters(rosters, None);
        self.local.cluster = self.cluster.clone();
        let text = std::fs::read_to_string(self.file())?;
        write_file(&self.file(), &membership::cluster_file(&text, &self.cluster)?)
    }

    /// Waits until a process has exited by itself.
    ///
    /// # Errors
    /// If the process is still running after the timeout.
    pub async fn ended(&mut self, kind: ProcessKind, id: usize) -> Result<()> {
        let has_exited = self.take_process(kind, id)?.exits_within(TIMEOUT).await;
        ensure!(has_exited, "a process that was removed still runs after {TIMEOUT:?}");
        Ok(())
    }

    /// Waits until a process responds, and has caught up with the slots that were chosen at the
    /// time of this call.
    ///
    /// # Errors
    /// If the process doesn't catch up in time.
    pub(crate) async fn wait_until_caught_up(&self, node: NodeId) -> Result<()> {
        let (started_at, chosen) = (Instant::now(), self.local.wait_for_leader(TIMEOUT).await?.1.chosen);
        loop {
            let is_caught_up = match self.local.status(node).await {
                Some(Status::Acceptor(_)) => {
                    let held = self.local.wait_for_leader(TIMEOUT).await?.1.held;
                    held.iter().any(|(id, held)| NodeId::from(*id) == node && *held >= chosen)
                }
                Some(Status::Learner(status)) => status.applied >= chosen,
                Some(Status::Proposer(_)) => true,
                None => false,
            };
            if is_caught_up {
                return Ok(());
            }
            ensure!(started_at.elapsed() < TIMEOUT, "{node} hasn't caught up after {TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts a gateway. Returns its port.
    ///
    /// # Errors
    /// If the gateway can't be started.
    pub fn start_gateway(&mut self) -> Result<u16> {
        let port = self.ports.claim(1)?.start;
        self.spawn(ProcessKind::Gateway, 1, self.local.gateway_command(&format!("127.0.0.1:{port}"))?)?;
        Ok(port)
    }

    /// A new client of the cluster.
    pub fn client(&self) -> Client {
        Client::connect(self.cluster.clone(), Options { deadline: TIMEOUT })
    }
}

/// Creates the files of a cluster in `dir`. `sizes` has the numbers of acceptors, proposers and
/// learners. `tuning` is appended to the cluster file.
pub(crate) fn create_cluster(
    sizes: (u16, u16, u16),
    tuning: &str,
    ports: &mut Ports,
    bin_dir: &Path,
    dir: &Path,
) -> Result<LocalCluster> {
    let text = format!("name = \"bench\"\n{}{tuning}", ports.member_tables(sizes)?);
    LocalCluster::create(&text, bin_dir, dir)
}

/// The node id of the process with this kind and number.
pub(crate) fn node_id(kind: ProcessKind, id: usize) -> Result<NodeId> {
    Ok(match kind {
        ProcessKind::Acceptor => AcceptorId(id.try_into()?).into(),
        ProcessKind::Proposer => ProposerId(id.try_into()?).into(),
        ProcessKind::Learner => LearnerId(id.try_into()?).into(),
        ProcessKind::Gateway | ProcessKind::Member | ProcessKind::Client => {
            bail!("{} is not a daemon", kind.name())
        }
    })
}
