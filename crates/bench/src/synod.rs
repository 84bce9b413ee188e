//! A Synod cluster to measure: the daemons as they ship, on this host, with their data on its disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use synod_client::{Client, Options};
use synod_operator::{admin, ask, certificates, launch, members};
use synod_protocol::cluster::{Protection, tables};
use synod_protocol::message::{PhaseName, ProposerStatus, Status};
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId, Rosters};
use tokio::time::sleep;

use crate::process::{Part, Started, free_ports, write_file};
use crate::shape::{Engine, Shape};

/// Time within which a new cluster must be formed and answer.
const PATIENCE: Duration = Duration::from_secs(30);

/// Time that a process may take to tell its status.
const ANSWER: Duration = Duration::from_millis(200);

/// Pause between two questions.
const POLL: Duration = Duration::from_millis(50);

/// Name of the cluster file in its directory.
pub(crate) const FILE: &str = "cluster.toml";

/// A running cluster.
#[derive(Debug)]
pub struct Synod {
    /// Its processes.
    pub processes: Vec<Started>,
    /// Its cluster file.
    pub cluster: Cluster,
    engine: Engine,
    bin_dir: PathBuf,
    folder: PathBuf,
    /// Where processes listen that aren't in the cluster file, or have moved.
    elsewhere: BTreeMap<(Part, usize), String>,
}

impl Synod {
    /// Starts a new cluster with all its data in `folder`, forms it, and waits until it executes a
    /// command.
    ///
    /// # Errors
    /// If a daemon can't be started, or the cluster doesn't answer in time.
    pub async fn start(shape: &Shape, bin_dir: &Path, folder: &Path) -> Result<Synod> {
        Synod::tuned(shape, "", bin_dir, folder).await
    }

    /// The same, with `tuning` at the end of the cluster file.
    pub(crate) async fn tuned(shape: &Shape, tuning: &str, bin_dir: &Path, folder: &Path) -> Result<Synod> {
        let sizes = (shape.acceptors.try_into()?, shape.proposers.try_into()?, shape.learners.try_into()?);
        let mut text = cluster_text(sizes)? + tuning;
        std::fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;
        let file = folder.join(FILE);
        let mut cluster = Cluster::parse(&text, &[]).context("the benchmark's cluster file")?;
        if shape.encrypted {
            let keys = folder.join("keys");
            certificates::make(&cluster, &keys, SystemTime::now())?;
            text = format!("tls = \"keys\"\n{text}");
            cluster.protection = Protection::Tls(keys);
        }
        write_file(&file, &text)?;
        let (bin_dir, folder) = (bin_dir.to_path_buf(), folder.to_path_buf());
        let elsewhere = BTreeMap::new();
        let mut synod =
            Synod { processes: Vec::new(), cluster, engine: shape.engine, bin_dir, folder, elsewhere };
        for (part, count) in [
            (Part::Acceptor, shape.acceptors),
            (Part::Proposer, shape.proposers),
            (Part::Learner, shape.learners),
        ] {
            (1..=count).try_for_each(|id| synod.start_again(part, id))?;
        }
        synod.form().await?;
        Ok(synod)
    }

    async fn form(&self) -> Result<()> {
        admin::form(&self.cluster, PATIENCE, |_, _| {}).await.context("the cluster was not formed")?;
        let client = self.client();
        let first = client.put("first", "").await;
        first.context("the new cluster doesn't execute commands; its logs tell more")?;
        // A session that couldn't be ended expires by itself.
        let _ended = client.close().await;
        Ok(())
    }

    /// The proposer that leads.
    ///
    /// # Errors
    /// If no proposer leads in time.
    pub async fn leader(&self) -> Result<ProposerId> {
        Ok(self.leading().await?.0)
    }

    /// The proposer that leads, and its status. Asks until a proposer says that it does.
    async fn leading(&self) -> Result<(ProposerId, ProposerStatus)> {
        let begun = Instant::now();
        while begun.elapsed() < PATIENCE {
            for proposer in self.cluster.proposers.keys() {
                let answer = ask::status(&self.cluster, (*proposer).into(), ANSWER).await;
                if let Ok(Status::Proposer(status)) = answer
                    && status.phase == PhaseName::Leading
                {
                    return Ok((*proposer, status));
                }
            }
            sleep(POLL).await;
        }
        bail!("no proposer leads after {PATIENCE:?}; the proposers' logs tell more")
    }

    /// Path of its cluster file.
    pub fn file(&self) -> PathBuf {
        self.folder.join(FILE)
    }

    /// Pauses all its processes until [`Synod::go_on`].
    pub fn pause(&self) {
        self.processes.iter().for_each(Started::pause);
    }

    /// Lets all its processes continue.
    pub fn go_on(&self) {
        self.processes.iter().for_each(Started::go_on);
    }

    /// Kills one of its processes.
    ///
    /// # Errors
    /// If there is no such process.
    pub fn stop(&mut self, part: Part, id: usize) -> Result<()> {
        let found = self.processes.iter().position(|started| (started.part, started.id) == (part, id));
        drop(self.processes.remove(found.context("no such process runs")?));
        Ok(())
    }

    /// Starts a stopped process again, or a new one.
    ///
    /// # Errors
    /// If it can't be started.
    pub fn start_again(&mut self, part: Part, id: usize) -> Result<()> {
        let node: NodeId = match part {
            Part::Acceptor => AcceptorId(id.try_into()?).into(),
            Part::Proposer => ProposerId(id.try_into()?).into(),
            Part::Learner => LearnerId(id.try_into()?).into(),
            Part::Gateway | Part::Member | Part::Client => bail!("{} is no daemon", part.name()),
        };
        let data_dir = self.folder.join(node.to_string());
        let (name, arguments) = launch::daemon(&self.cluster, node, &data_dir);
        let binary = self.bin_dir.join(name);
        let mut command = Command::new(&binary);
        command.arg("--cluster").arg(self.file()).args(arguments);
        if let Some(address) = self.elsewhere.get(&(part, id)) {
            command.args(["--listen", address]);
        }
        if part == Part::Learner {
            command.args(["--engine", self.engine.name()]);
        }
        let started = Started::start(part, id, command, &data_dir.with_extension("log"));
        self.processes.push(started.with_context(|| missing(&binary))?);
        Ok(())
    }

    /// Gives a process the address at which it listens from its next start on.
    ///
    /// # Errors
    /// If no port is free.
    pub fn place(&mut self, part: Part, id: usize) -> Result<String> {
        let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
        self.elsewhere.insert((part, id), address.clone());
        Ok(address)
    }

    /// Notes these members in the cluster file, as `synod admin members --toml` does.
    ///
    /// # Errors
    /// If it can't be written.
    pub fn follow(&mut self, rosters: &Rosters) -> Result<()> {
        self.cluster = self.cluster.with(rosters, None);
        let text = std::fs::read_to_string(self.file())?;
        write_file(&self.file(), &members::file(&text, &self.cluster)?)
    }

    /// Waits until a process has ended by itself.
    ///
    /// # Errors
    /// If it goes on.
    pub async fn ended(&mut self, part: Part, id: usize) -> Result<()> {
        let begun = Instant::now();
        let found = self.processes.iter().position(|started| (started.part, started.id) == (part, id));
        let mut started = self.processes.remove(found.context("no such process runs")?);
        while !started.has_ended() {
            ensure!(begun.elapsed() < PATIENCE, "a process that was removed still runs after {PATIENCE:?}");
            sleep(POLL).await;
        }
        Ok(())
    }

    /// Waits until a process answers, and has everything that is chosen at the moment.
    ///
    /// # Errors
    /// If it takes too long.
    pub async fn until_level(&self, node: NodeId) -> Result<()> {
        let (begun, chosen) = (Instant::now(), self.leading().await?.1.chosen);
        loop {
            let is_level = match ask::status(&self.cluster, node, ANSWER).await {
                Ok(Status::Acceptor(_)) => {
                    let held = self.leading().await?.1.held;
                    held.iter().any(|(id, held)| NodeId::from(*id) == node && *held >= chosen)
                }
                Ok(Status::Learner(status)) => status.applied >= chosen,
                Ok(Status::Proposer(_)) => true,
                Err(_) => false,
            };
            if is_level {
                return Ok(());
            }
            ensure!(begun.elapsed() < PATIENCE, "{node} isn't level after {PATIENCE:?}");
            sleep(POLL).await;
        }
    }

    /// Starts a gateway. Returns its port.
    ///
    /// # Errors
    /// If it can't be started.
    pub fn open_gateway(&mut self) -> Result<u16> {
        let port = free_ports(1)?[0];
        let binary = self.bin_dir.join("synod-gateway");
        let mut command = Command::new(&binary);
        command.arg("--cluster").arg(self.file()).args(["--listen", &format!("127.0.0.1:{port}")]);
        let started = Started::start(Part::Gateway, 1, command, &self.folder.join("gateway.log"));
        self.processes.push(started.with_context(|| missing(&binary))?);
        Ok(port)
    }

    /// A new client of the cluster.
    pub fn client(&self) -> Client {
        Client::connect(self.cluster.clone(), Options { deadline: PATIENCE })
    }
}

/// A cluster file with so many acceptors, proposers and learners, on free ports.
pub(crate) fn cluster_text(sizes: (u16, u16, u16)) -> Result<String> {
    let mut ports = free_ports((sizes.0 + sizes.1 + sizes.2).into())?;
    Ok(format!("name = \"bench\"\n{}", tables(sizes, |_| format!("127.0.0.1:{}", ports.remove(0)))))
}

fn missing(binary: &Path) -> String {
    format!(
        "{} is missing: build it with scripts/bench.sh, or name its directory with --bin-dir",
        binary.display()
    )
}
