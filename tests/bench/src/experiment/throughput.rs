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
use crate::process::{DiskUsage, Process, ProcessKind, Usage, usage_by_kind};
use crate::result::Outcome;
use crate::syscalls::{SyscallCounter, SyscallCounts};
use crate::system::Service;
use crate::system::bare::Bare;
use crate::system::etcd::{Connection, Etcd};
use crate::system::synod::Synod;

/// The system that Synod is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Baseline {
    /// etcd, from PATH.
    Etcd,
    /// Synod with encrypted connections.
    Encrypted,
    /// The same messages and syncs, without any other work.
    Bare,
}

/// Settings for the measurement of a case.
#[derive(Clone, Debug)]
pub struct ThroughputConfig {
    /// Sessions that the callers share.
    pub sessions: usize,
    /// Connections to etcd, or to a gateway, that the callers share.
    pub connections: usize,
    /// Whether Synod's callers go through a gateway.
    pub gateway: bool,
    /// Time of load before the measurement.
    pub warm_up: Duration,
    /// Measured time of a round.
    pub duration: Duration,
    /// Number of rounds. Medians are printed.
    pub count: u32,
    /// The baseline, which is measured in alternating rounds.
    pub against: Option<Baseline>,
    /// Whether one more round counts system calls.
    pub system_calls: bool,
    /// Directory of the daemons' executables.
    pub bin_dir: PathBuf,
    /// Directory of the clusters' data; removed after the measurement.
    pub folder: PathBuf,
}

impl ThroughputConfig {
    /// The median of Synod's rounds, followed by that of the baseline's if there is one.
    ///
    /// # Errors
    /// If a cluster can't be started, or more than one call in a hundred fails.
    pub async fn run(&self, case: Case) -> Result<Vec<Outcome>> {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for round in 0..self.count {
            let is_first = round % 2 == 1;
            if let Some(baseline) = self.against.filter(|_| is_first) {
                theirs.push(self.baseline(baseline, case, false).await?.0);
            }
            ours.push(self.synod(case, false).await?.0);
            if let Some(baseline) = self.against.filter(|_| !is_first) {
                theirs.push(self.baseline(baseline, case, false).await?.0);
            }
        }
        let mut all: Vec<Outcome> =
            [ours, theirs].iter().filter_map(|rounds| Outcome::median(rounds)).collect();
        if self.system_calls {
            for (outcome, baseline) in all.iter_mut().zip([None, self.against]) {
                let (of, counted) = match baseline {
                    None => self.synod(case, true).await?,
                    Some(baseline) => self.baseline(baseline, case, true).await?,
                };
                outcome.add_syscalls(counted, of.ops_per_s * self.duration.as_secs_f64());
            }
        }
        Ok(all)
    }

    async fn baseline(
        &self,
        baseline: Baseline,
        case: Case,
        counting: bool,
    ) -> Result<(Outcome, SyscallCounts)> {
        match baseline {
            Baseline::Etcd => self.etcd(case, counting).await,
            Baseline::Encrypted => {
                let shape = Topology { encrypted: true, ..case.shape };
                self.synod(Case { shape, ..case }, counting).await
            }
            Baseline::Bare => {
                let case = Case { shape: Topology { proposers: 1, ..case.shape }, ..case };
                let (bare, processes) = Bare::start(&case, &self.folder).await?;
                let services = [Service::Bare(bare)];
                let outcome =
                    self.measure("bare", case, &services, (&processes, &self.folder), counting).await;
                drop(processes);
                remove_data_on_success(outcome, &self.folder)
            }
        }
    }

    async fn synod(&self, case: Case, counting: bool) -> Result<(Outcome, SyscallCounts)> {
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
        let outcome = self.measure(name, case, &services, (&synod.processes, dir), counting).await;
        drop(synod);
        remove_data_on_success(outcome, dir)
    }

    async fn etcd(&self, case: Case, counting: bool) -> Result<(Outcome, SyscallCounts)> {
        let dir = &self.folder;
        let etcd = Etcd::start(case.shape.acceptors, dir).await?;
        let mut services = Vec::new();
        for _ in 0..self.connections {
            services.push(Service::Etcd(etcd.connect().await?));
        }
        let system = format!("etcd {}", etcd.version);
        let outcome = self.measure(&system, case, &services, (&etcd.processes, dir), counting).await;
        drop(etcd);
        remove_data_on_success(outcome, dir)
    }

    async fn measure(
        &self,
        system: &str,
        case: Case,
        services: &[Service],
        (processes, dir): (&[Process], &Path),
        counting: bool,
    ) -> Result<(Outcome, SyscallCounts)> {
        if case.case != RequestKind::Puts {
            let filled = load::fill(services, case.keys, case.value_bytes).await;
            filled.context("cannot write the initial keys")?;
        }
        let pids: Vec<u32> = processes.iter().map(Process::pid).collect();
        let counter = if counting { Some(SyscallCounter::start(&pids, dir).await?) } else { None };
        let warm_up = if counting { Duration::ZERO } else { self.warm_up };
        let (mut before, mut after) = ((BTreeMap::new(), None), (BTreeMap::new(), None));
        let sample = || (usage_by_kind(processes), DiskUsage::of(dir).map(|disk| disk.written_bytes));
        let hooks = (|| before = sample(), || after = sample());
        let measured = load::run(services, &case, warm_up, self.duration, hooks).await?;
        let counted = counter.map_or(Ok(SyscallCounts::default()), SyscallCounter::stop)?;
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
        Ok((Outcome::of(system, case, &measured, &usage, disk_bytes), counted))
    }
}
