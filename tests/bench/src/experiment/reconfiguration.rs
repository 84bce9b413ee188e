//! Measures the impact of reconfiguration on clients. All acceptors, learners and proposers are
//! replaced one by one, and every process moves to another address. If there are more than three
//! acceptors, two are also removed, and two are added.
//!
//! The load consists only of puts. Before each reconfiguration, the load is measured on the
//! undisturbed cluster, as a baseline.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;
use synod_admin::membership;
use synod_admin::membership::{Edit, MemberAddress};
use synod_console::eprintln;
use synod_protocol::NodeId;
use tokio::time::Instant;

use crate::case::Case;
use crate::experiment::remove_data_on_success;
use crate::load::background::BackgroundLoad;
use crate::process::ProcessKind;
use crate::system::Service;
use crate::system::synod::{Synod, node_id};

/// Timeout for one reconfiguration.
const RECONFIGURATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The impact of one reconfiguration on clients.
#[derive(Clone, Debug, Serialize)]
pub struct Impact {
    /// A description of the reconfiguration.
    pub change: String,
    /// Duration of the reconfiguration, in seconds.
    pub seconds: f64,
    /// Throughput during the reconfiguration, in percent of the baseline.
    pub percent: f64,
    /// The longest time without an answered put, in milliseconds. It is measured from the start of
    /// the reconfiguration until one measuring window after its end.
    pub gap_ms: f64,
    /// The longest time without an answered put during the baseline measurement, in milliseconds.
    pub usual_gap_ms: f64,
    /// The puts that have failed or whose outcome is unknown, since the start of the experiment.
    pub failed: u64,
}

impl Impact {
    /// The header of a table of [`Impact::row`]s.
    pub fn header() -> &'static str {
        "change                       seconds   puts/s  longest gap   usual gap   failed"
    }

    /// One line of the table.
    pub fn row(&self) -> String {
        let Impact { change, seconds, percent, gap_ms, usual_gap_ms, failed } = self;
        format!(
            "{change:<26} {seconds:>9.2} {percent:>6.0} % {gap_ms:>9.0} ms {usual_gap_ms:>8.0} ms {failed:>8}"
        )
    }
}

/// Reconfigures all members of a new cluster, and reports the impact of each step.
///
/// # Errors
/// If the cluster can't be started, or its members can't be changed.
pub async fn run(
    case: Case,
    sessions: usize,
    window: Duration,
    (bin_dir, dir): (&Path, &Path),
    report: impl FnMut(&Impact) -> Result<()>,
) -> Result<()> {
    let synod = Synod::start(&case.shape, bin_dir, dir).await?;
    let services: Vec<Service> = (0..sessions).map(|_| Service::Synod(synod.client())).collect();
    let load = BackgroundLoad::start(&services, &case);
    let mut reconfigurer = Reconfigurer { synod, load, window, report };
    let changed = reconfigurer.reconfigure_all(&case).await;
    drop(reconfigurer);
    remove_data_on_success(changed, dir)
}

struct Reconfigurer<T> {
    synod: Synod,
    load: BackgroundLoad,
    window: Duration,
    report: T,
}

impl<T: FnMut(&Impact) -> Result<()>> Reconfigurer<T> {
    async fn reconfigure_all(&mut self, case: &Case) -> Result<()> {
        self.load.rate(self.window).await?;

        let count = case.shape.acceptors;
        for old in 1..=count {
            self.replace(ProcessKind::Acceptor, old, old + count).await?;
        }

        if count > 3 {
            let min = self.synod.cluster.quorums.failures_survived() - 1;
            let leave = [count + 1, count + 2].map(|id| (ProcessKind::Acceptor, id));
            let remove = leave.map(|(kind, id)| node(kind, id)).into();
            let edit = Edit { remove, survive: Some(min), ..Edit::default() };
            self.change("two acceptors leave", &edit, &leave).await?;

            // The new acceptors get new ids, because a removed acceptor's disk doesn't count any
            // more.
            let add = [2 * count + 1, 2 * count + 2].map(|id| self.join(ProcessKind::Acceptor, id));
            let add = add.into_iter().collect::<Result<_>>()?;
            self.change("two acceptors join", &Edit { add, ..Edit::default() }, &[]).await?;
        }

        for old in 1..=case.shape.learners {
            self.replace(ProcessKind::Learner, old, old + case.shape.learners).await?;
        }
        for old in 1..=case.shape.proposers {
            self.replace(ProcessKind::Proposer, old, old + case.shape.proposers).await?;
        }
        for kind in [ProcessKind::Acceptor, ProcessKind::Learner, ProcessKind::Proposer] {
            self.move_all(kind).await?;
        }
        Ok(())
    }

    /// Starts a new process at a free address, and returns that address for the reconfiguration.
    fn join(&mut self, kind: ProcessKind, id: usize) -> Result<MemberAddress> {
        let address = self.synod.relocate(kind, id)?;
        self.synod.start_process(kind, id)?;
        Ok(MemberAddress { node: node(kind, id), address })
    }

    async fn replace(&mut self, kind: ProcessKind, old: usize, new: usize) -> Result<()> {
        let name = format!("{} replaces {}", node(kind, new), node(kind, old));
        let new = self.join(kind, new)?;
        let edit = match node(kind, old) {
            NodeId::Acceptor(old) => Edit { replace: vec![(old, Some(new))], ..Edit::default() },
            old => Edit { add: vec![new], remove: vec![old], ..Edit::default() },
        };
        self.change(&name, &edit, &[(kind, old)]).await
    }

    /// Runs a reconfiguration, and waits until the processes in `leave` have exited.
    async fn change(&mut self, name: &str, edit: &Edit, leave: &[(ProcessKind, usize)]) -> Result<()> {
        let before = self.measure_baseline().await?;
        self.apply(edit).await.context(name.to_string())?;
        for (kind, id) in leave {
            self.synod.ended(*kind, *id).await?;
        }
        self.report_impact(name, before).await
    }

    /// Moves each process of this kind to another address and restarts it there, one process at a
    /// time.
    async fn move_all(&mut self, kind: ProcessKind) -> Result<()> {
        let running = self.synod.processes.iter().filter(|process| process.part == kind);
        let running: Vec<usize> = running.map(|process| process.id).collect();
        let before = self.measure_baseline().await?;
        for id in running {
            let moved = Some(MemberAddress { node: node(kind, id), address: self.synod.relocate(kind, id)? });
            self.apply(&Edit { moved, ..Edit::default() }).await?;
            self.synod.stop(kind, id)?;
            self.synod.start_process(kind, id)?;
            self.synod.wait_until_caught_up(node(kind, id)).await?;
        }
        self.report_impact(&format!("all {} move", kind.name()), before).await
    }

    async fn apply(&mut self, edit: &Edit) -> Result<()> {
        let (rosters, _) =
            membership::reconfigure(&self.synod.cluster, edit, RECONFIGURATION_TIMEOUT, |_| {}).await?;
        self.synod.follow(&rosters)
    }

    /// Measures throughput and the longest gap without a reconfiguration.
    async fn measure_baseline(&self) -> Result<BaselineLoad> {
        self.load.reset_gap();
        let rate = self.load.rate(self.window).await?;
        let gap = self.load.longest_gap(Duration::ZERO).await?;
        self.load.reset_gap();
        Ok(BaselineLoad { rate, gap, at: Instant::now(), answered: self.load.answered() })
    }

    async fn report_impact(&mut self, change: &str, before: BaselineLoad) -> Result<()> {
        let seconds = before.at.elapsed().as_secs_f64();
        let rate = (self.load.answered() - before.answered) as f64 / seconds;
        eprintln!("{change}: {}", self.load.latency());
        let gap = self.load.longest_gap(self.window).await?;
        (self.report)(&Impact {
            change: change.into(),
            seconds,
            percent: 100.0 * rate / before.rate,
            gap_ms: gap.as_secs_f64() * 1_000.0,
            usual_gap_ms: before.gap.as_secs_f64() * 1_000.0,
            failed: self.load.failed(),
        })
    }
}

/// The measurements just before a reconfiguration.
struct BaselineLoad {
    rate: f64,
    gap: Duration,
    at: Instant,
    answered: u64,
}

fn node(kind: ProcessKind, id: usize) -> NodeId {
    node_id(kind, id).expect("only daemons are reconfigured, and few run on one host")
}
