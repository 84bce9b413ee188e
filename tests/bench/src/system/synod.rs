//! A Synod cluster under test. The real daemons run as a [`LocalCluster`], with their data on this
//! host's disk.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use synod_client::{Client, Options};
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId};
use synod_supervisor::local_cluster::{LocalCluster, Ports};

use crate::case::{Engine, Topology};
use crate::process::{Process, ProcessKind};

/// The timeout for formation, for a request, and for waiting on a leader or on a process.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running cluster.
#[derive(Debug)]
pub(crate) struct Synod {
    /// The cluster's running processes.
    pub(crate) processes: Vec<Process>,
    /// The parsed cluster file.
    pub(crate) cluster: Cluster,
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
    pub(crate) async fn start(shape: &Topology, bin_dir: &Path, dir: &Path) -> Result<Synod> {
        let sizes = (shape.acceptors.try_into()?, shape.proposers.try_into()?, shape.learners.try_into()?);
        let mut ports = Ports::default();
        let mut local = create_cluster(sizes, "", &mut ports, bin_dir, dir)?;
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

    /// Starts a process.
    ///
    /// # Errors
    /// If the process can't be started.
    pub(crate) fn start_process(&mut self, kind: ProcessKind, id: usize) -> Result<()> {
        let mut command = self.local.command(node_id(kind, id)?, &self.ports)?;
        if kind == ProcessKind::Learner {
            command.args(["--engine", self.engine.name()]);
        }
        self.spawn(kind, command)
    }

    fn spawn(&mut self, kind: ProcessKind, command: Command) -> Result<()> {
        let advice = format!(
            "{} is missing\nhint: build it with scripts/bench.sh, or name its directory with --bin-dir",
            command.get_program().display()
        );
        self.processes.push(Process::spawn(kind, command).context(advice)?);
        Ok(())
    }

    /// Starts a gateway. Returns its port.
    ///
    /// # Errors
    /// If the gateway can't be started.
    pub(crate) fn start_gateway(&mut self) -> Result<u16> {
        let port = self.ports.claim(1)?.start;
        self.spawn(ProcessKind::Gateway, self.local.gateway_command(&format!("127.0.0.1:{port}"))?)?;
        Ok(port)
    }

    /// A new client of the cluster.
    pub(crate) fn client(&self) -> Client {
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
