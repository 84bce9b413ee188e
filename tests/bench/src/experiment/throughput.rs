//! Throughput, latency and cost of one case. Each round has a new cluster. With a baseline, the two
//! systems alternate in going first.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;

use super::remove_data_on_success;
use crate::case::{Case, RequestKind, Topology};
use crate::load;
use crate::process::{Process, ProcessKind, Usage, disk_written_bytes, usage_by_kind};
use crate::result::Outcome;
use crate::system::Service;
use crate::system::etcd::{Connection, Etcd};
use crate::system::synod::Synod;

/// The system that Synod is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Baseline {
    /// etcd, from PATH, with as many members as acceptors
    Etcd,
    /// Synod with encrypted connections
    #[value(name = "tls")]
    Encrypted,
}

/// Settings for the measurement of a case.
#[derive(Clone, Debug)]
pub(crate) struct ThroughputConfig {
    /// Sessions that the callers share.
    pub(crate) sessions: usize,
    /// Connections to etcd, or to a gateway, that the callers share.
    pub(crate) connections: usize,
    /// Whether Synod's callers go through a gateway.
    pub(crate) gateway: bool,
    /// Time of load before the measurement.
    pub(crate) warm_up: Duration,
    /// Measured time of a round.
    pub(crate) duration: Duration,
    /// Number of rounds. Medians are printed.
    pub(crate) count: u32,
    /// The baseline, which is measured in alternating rounds.
    pub(crate) against: Option<Baseline>,
    /// Directory of the daemons' executables.
    pub(crate) bin_dir: PathBuf,
    /// Directory of the clusters' data; removed after the measurement.
    pub(crate) folder: PathBuf,
}

impl ThroughputConfig {
    /// The median of Synod's rounds, followed by that of the baseline's if there is one.
    ///
    /// # Errors
    /// If a cluster can't be started, or more than one call in a hundred fails.
    pub(crate) async fn run(&self, case: Case) -> Result<Vec<Outcome>> {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for round in 0..self.count {
            let is_first = round % 2 == 1;
            if let Some(baseline) = self.against.filter(|_| is_first) {
                theirs.push(self.baseline(baseline, case).await?);
            }
            ours.push(self.synod(case).await?);
            if let Some(baseline) = self.against.filter(|_| !is_first) {
                theirs.push(self.baseline(baseline, case).await?);
            }
        }
        Ok([ours, theirs].iter().filter_map(|rounds| Outcome::median(rounds)).collect())
    }

    async fn baseline(&self, baseline: Baseline, case: Case) -> Result<Outcome> {
        match baseline {
            Baseline::Etcd => self.etcd(case).await,
            Baseline::Encrypted => {
                let shape = Topology { encrypted: true, ..case.shape };
                self.synod(Case { shape, ..case }).await
            }
        }
    }

    async fn synod(&self, case: Case) -> Result<Outcome> {
        let dir = &self.folder;
        let mut synod = Synod::start(&case.shape, &self.bin_dir, dir).await?;
        let services: Vec<Service> = if self.gateway {
            let port = synod.start_gateway()?;
            let connections = (0..self.connections)
                .map(|_| Connection::connect_to_gateway(port, &synod.cluster.protection));
            try_join_all(connections).await?.into_iter().map(Service::Etcd).collect()
        } else {
            (0..self.sessions).map(|_| Service::Synod(synod.client())).collect()
        };
        let name = if case.shape.encrypted { "synod, TLS" } else { "synod" };
        let outcome = self.measure(name, case, &services, (&synod.processes, dir)).await;
        drop(synod);
        remove_data_on_success(outcome, dir)
    }

    async fn etcd(&self, case: Case) -> Result<Outcome> {
        let dir = &self.folder;
        let etcd = Etcd::start(case.shape.acceptors, dir).await?;
        let mut services = Vec::new();
        for _ in 0..self.connections {
            services.push(Service::Etcd(etcd.connect().await?));
        }
        let system = format!("etcd {}", etcd.version);
        let outcome = self.measure(&system, case, &services, (&etcd.processes, dir)).await;
        drop(etcd);
        remove_data_on_success(outcome, dir)
    }

    async fn measure(
        &self,
        system: &str,
        case: Case,
        services: &[Service],
        (processes, dir): (&[Process], &Path),
    ) -> Result<Outcome> {
        if case.case != RequestKind::Puts {
            let filled = load::fill(services, case.keys, case.value_bytes).await;
            filled.context("cannot write the initial keys")?;
        }
        let (mut before, mut after) = ((BTreeMap::new(), None), (BTreeMap::new(), None));
        let sample = || (usage_by_kind(processes), disk_written_bytes(dir));
        let hooks = (|| before = sample(), || after = sample());
        let measured = load::run(services, &case, self.warm_up, self.duration, hooks).await?;
        if let Some(why) = &measured.first_failure {
            let few = measured.failed * 100 < measured.ok;
            ensure!(few, "{} requests failed, the first with: {why}", measured.failed);
        }
        let since = |(kind, usage): (ProcessKind, Usage)| Some((kind, usage.since(*before.0.get(&kind)?)));
        let Some(usage) = after.0.into_iter().map(since).collect::<Option<BTreeMap<ProcessKind, Usage>>>()
        else {
            bail!("a process exited before the measurement began");
        };
        let disk_bytes = before.1.zip(after.1).map(|(before, after)| after.saturating_sub(before));
        Ok(Outcome::of(system, case, &measured, &usage, disk_bytes))
    }
}
