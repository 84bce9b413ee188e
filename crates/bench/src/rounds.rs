//! Measures one case, round by round. Each round has a new cluster; every other round begins with
//! the other system.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::try_join_all;

use crate::bare::Bare;
use crate::calls::{Counted, Counter};
use crate::etcd::{Connection, Etcd};
use crate::load::{self, Service};
use crate::process::{DiskUsage, Part, Started, Usage};
use crate::result::Outcome;
use crate::shape::{Calls, Case, Shape};
use crate::synod::Synod;

/// What Synod is measured beside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rival {
    /// etcd, from PATH.
    Etcd,
    /// Synod with encrypted connections.
    Encrypted,
    /// The same messages and syncs, without any other work.
    Bare,
}

/// Settings for the measurement of a case.
#[derive(Clone, Debug)]
pub struct Rounds {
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
    /// What is measured too, in turns.
    pub against: Option<Rival>,
    /// Whether one more round counts system calls.
    pub system_calls: bool,
    /// Directory of the daemons' executables.
    pub bin_dir: PathBuf,
    /// Directory of the clusters' data; removed after the measurement.
    pub folder: PathBuf,
}

impl Rounds {
    /// The median of Synod's rounds, and that of its rival's if there is one.
    ///
    /// # Errors
    /// If a cluster can't be started, or more than one call in a hundred fails.
    pub async fn run(&self, case: Case) -> Result<Vec<Outcome>> {
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for round in 0..self.count {
            let is_first = round % 2 == 1;
            if let Some(rival) = self.against.filter(|_| is_first) {
                theirs.push(self.rival(rival, case, false).await?.0);
            }
            ours.push(self.synod(case, false).await?.0);
            if let Some(rival) = self.against.filter(|_| !is_first) {
                theirs.push(self.rival(rival, case, false).await?.0);
            }
        }
        let mut all: Vec<Outcome> =
            [ours, theirs].iter().filter_map(|rounds| Outcome::median(rounds)).collect();
        if self.system_calls {
            for (outcome, rival) in all.iter_mut().zip([None, self.against]) {
                let (of, counted) = match rival {
                    None => self.synod(case, true).await?,
                    Some(rival) => self.rival(rival, case, true).await?,
                };
                outcome.count(counted, of.ops_per_s * self.duration.as_secs_f64());
            }
        }
        Ok(all)
    }

    async fn rival(&self, rival: Rival, case: Case, counting: bool) -> Result<(Outcome, Counted)> {
        match rival {
            Rival::Etcd => self.etcd(case, counting).await,
            Rival::Encrypted => {
                let shape = Shape { encrypted: true, ..case.shape };
                self.synod(Case { shape, ..case }, counting).await
            }
            Rival::Bare => {
                let case = Case { shape: Shape { proposers: 1, ..case.shape }, ..case };
                let (bare, processes) = Bare::start(&case, &self.folder).await?;
                let services = [Service::Bare(bare)];
                let outcome =
                    self.measure("bare", case, &services, (&processes, &self.folder), counting).await;
                drop(processes);
                cleared(outcome, &self.folder)
            }
        }
    }

    async fn synod(&self, case: Case, counting: bool) -> Result<(Outcome, Counted)> {
        let folder = &self.folder;
        let mut synod = Synod::start(&case.shape, &self.bin_dir, folder).await?;
        let services: Vec<Service> = if self.gateway {
            let port = synod.open_gateway()?;
            let connections = (0..self.connections).map(|_| Connection::when_up(port));
            try_join_all(connections).await?.into_iter().map(Service::Etcd).collect()
        } else {
            (0..self.sessions).map(|_| Service::Synod(synod.client())).collect()
        };
        let name = if case.shape.encrypted { "synod, TLS" } else { "synod" };
        let outcome = self.measure(name, case, &services, (&synod.processes, folder), counting).await;
        drop(synod);
        cleared(outcome, folder)
    }

    async fn etcd(&self, case: Case, counting: bool) -> Result<(Outcome, Counted)> {
        let folder = &self.folder;
        let etcd = Etcd::start(case.shape.acceptors, folder).await?;
        let mut services = Vec::new();
        for _ in 0..self.connections {
            services.push(Service::Etcd(etcd.connect().await?));
        }
        let system = format!("etcd {}", etcd.version);
        let outcome = self.measure(&system, case, &services, (&etcd.processes, folder), counting).await;
        drop(etcd);
        cleared(outcome, folder)
    }

    async fn measure(
        &self,
        system: &str,
        case: Case,
        services: &[Service],
        (processes, folder): (&[Started], &Path),
        counting: bool,
    ) -> Result<(Outcome, Counted)> {
        if case.case != Calls::Puts {
            let filled = load::fill(services, case.keys, case.value_bytes).await;
            filled.context("the keys could not be put first")?;
        }
        let pids: Vec<u32> = processes.iter().map(Started::pid).collect();
        let counter = if counting { Some(Counter::start(&pids, folder).await?) } else { None };
        let warm_up = if counting { Duration::ZERO } else { self.warm_up };
        let (mut before, mut after) = ((BTreeMap::new(), None), (BTreeMap::new(), None));
        let look = || (used(processes), DiskUsage::of(folder).map(|disk| disk.written_bytes));
        let looks = (|| before = look(), || after = look());
        let measured = load::run(services, &case, warm_up, self.duration, looks).await?;
        let counted = counter.map_or(Ok(Counted::default()), Counter::stop)?;
        if let Some(why) = &measured.first_failure {
            let few = measured.failed * 100 < measured.ok;
            ensure!(few, "{} calls failed, the first with: {why}", measured.failed);
        }
        let since = |(part, usage): (Part, Usage)| Some((part, usage.since(*before.0.get(&part)?)));
        let Some(usage) = after.0.into_iter().map(since).collect::<Option<BTreeMap<Part, Usage>>>() else {
            bail!("a process had ended when the measurement began");
        };
        let disk_bytes = before.1.zip(after.1).map(|(before, after)| after.saturating_sub(before));
        Ok((Outcome::of(system, case, &measured, &usage, disk_bytes), counted))
    }
}

/// Resources used by these processes and by this one, by part.
pub fn used(processes: &[Started]) -> BTreeMap<Part, Usage> {
    let own = (Part::Client, std::process::id());
    let mut all = BTreeMap::new();
    for (part, pid) in processes.iter().map(|started| (started.part, started.pid())).chain([own]) {
        let sum: &mut Usage = all.entry(part).or_default();
        *sum = sum.plus(Usage::of(pid));
    }
    all
}

/// Removes the data of a cluster after a successful measurement. After a failure the data stays,
/// for inspection.
///
/// # Errors
/// The measurement's error, or that the data can't be removed.
pub fn cleared<T>(outcome: Result<T>, folder: &Path) -> Result<T> {
    match outcome {
        Ok(outcome) => {
            std::fs::remove_dir_all(folder).with_context(|| format!("cannot remove {}", folder.display()))?;
            Ok(outcome)
        }
        Err(error) => Err(error.context(format!("logs and data are in {}", folder.display()))),
    }
}
