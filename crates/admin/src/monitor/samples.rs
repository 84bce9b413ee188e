//! The monitor's time series: each process's latest sample and its activity in the last five
//! minutes, and the leader's progress.
//!
//! Memory is bounded, because samples arrive at a fixed rate and are evicted after [`WINDOW_MS`].
//! This module reads no clock: the caller passes the time of each sample.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use synod_protocol::membership::redundancy::CAUGHT_UP_SLOTS;
use synod_protocol::message::{AcceptorStatus, LearnerStatus, PhaseName, ProposerStatus, Status};
use synod_protocol::trace::events::Counters;
use synod_protocol::trace::histogram::DurationHistogram;
use synod_protocol::{Ballot, Cluster, HealthReport, NodeId, Slot};

use super::dashboard::{Activity, WINDOW_MS};
use super::partitions::Partitions;
use crate::status::{Background, Facts, duplicate_note};

/// The window over which latencies and the catch-up rate are measured, in milliseconds.
const RATE_WINDOW_MS: u64 = 10_000;

/// The result of one successful poll.
#[derive(Clone, Debug)]
pub(super) struct Sample {
    pub(super) status: Status,
    /// The address of a duplicate process with the same node id.
    pub(super) namesake: Option<SocketAddr>,
    /// The process's counters. They aren't kept for acceptors.
    pub(super) counts: Option<(Incarnation, Counters)>,
    /// The process's health report, unless its release is too old to send one.
    pub(super) report: Option<HealthReport>,
    /// The free space on the process's disk, if it has a data directory.
    pub(super) free_bytes: Option<u64>,
}

/// The random id of one start of a process.
type Incarnation = u64;

/// Why a poll failed.
#[derive(Clone, Debug)]
pub(super) struct PollError {
    pub(super) why: String,
    /// Whether the process has refused the monitor's cluster file or certificate.
    pub(super) mismatch: bool,
    /// The kind of the socket's error, if the socket has failed.
    pub(super) io_kind: Option<std::io::ErrorKind>,
}

pub(super) type PollResult = Result<Sample, PollError>;

/// The time series of a cluster. Times are in milliseconds since monitoring began.
#[derive(Debug)]
pub(super) struct Samples {
    pub(super) cluster: Cluster,
    pub(super) processes: BTreeMap<NodeId, ProcessSamples>,
    pub(super) background: Background,
    /// The result of the latest full poll. A full poll makes all requests of `synod status`, and
    /// runs less often than the polls for samples.
    pub(super) full_poll: Option<Facts>,
    /// The samples from leaders, oldest first.
    pub(super) progress: VecDeque<Progress>,
    /// A serial number for each ballot that occurs in `processes`, in the order of their first
    /// appearance. The dashboard derives a ballot's colour from this number.
    pub(super) ballots: BTreeMap<Ballot, u64>,
    next_ballot: u64,
    pub(super) partitions: Partitions,
}

/// The time series of one process.
#[derive(Debug, Default)]
pub(super) struct ProcessSamples {
    pub(super) latest: Option<PollResult>,
    /// The latest known held prefix of an acceptor, or applied slot of a learner.
    pub(super) has: Option<Slot>,
    /// The periods of activity, oldest first. Each ends where the next begins.
    pub(super) periods: VecDeque<Period>,
    /// While the process is catching up: recent pairs of a time and the lag in slots.
    lag_samples: VecDeque<(u64, u64)>,
    /// The samples of the write counter, oldest first.
    pub(super) counted: VecDeque<WriteCount>,
    /// Recent samples of the process's latency histogram, which measures the time until a slot is
    /// chosen. Each sample counts all slots since the process started.
    latencies: VecDeque<(u64, Incarnation, DurationHistogram)>,
}

/// One sample of the number of writes that a process has acknowledged since it started.
#[derive(Clone, Copy, Debug)]
pub(super) struct WriteCount {
    pub(super) at: u64,
    pub(super) incarnation: Incarnation,
    pub(super) writes: u64,
}

/// A period in which a process's activity and ballot stayed the same. It lasts until the next
/// period begins.
#[derive(Clone, Copy, Debug)]
pub(super) struct Period {
    pub(super) since: u64,
    pub(super) doing: Activity,
    pub(super) ballot: Option<Ballot>,
}

/// One sample of a leader's progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) at: u64,
    pub(super) ballot: Ballot,
    pub(super) chosen: Slot,
    /// Whether any commands were waiting to be chosen.
    pub(super) waiting: bool,
}

impl Samples {
    pub(super) fn new(cluster: Cluster) -> Samples {
        let nodes = cluster.nodes().chain(cluster.observers());
        let processes = nodes.map(|(node, _)| (node, ProcessSamples::default())).collect();
        let (background, progress, ballots) = Default::default();
        Samples {
            cluster,
            processes,
            background,
            full_poll: None,
            progress,
            ballots,
            next_ballot: 0,
            partitions: Partitions::default(),
        }
    }

    /// Follows a membership change. The members that stay keep their history.
    pub(super) fn set_members(&mut self, cluster: Cluster) {
        let nodes = cluster.nodes().chain(cluster.observers());
        self.processes =
            nodes.map(|(node, _)| (node, self.processes.remove(&node).unwrap_or_default())).collect();
        self.cluster = cluster;
        self.full_poll = None;
    }

    /// The input for `Assessment::of`, which judges the cluster's health. It is built from the
    /// latest samples. Returns `None` until every process has been polled once.
    pub(super) fn facts(&self) -> Option<Facts> {
        let latest = self.processes.iter().map(|(node, process)| Some((*node, process.latest.as_ref()?)));
        let latest = latest.collect::<Option<Vec<_>>>()?;
        let samples = || latest.iter().filter_map(|(node, result)| Some((*node, result.as_ref().ok()?)));

        let answers = latest.iter().map(|(node, result)| {
            (*node, result.as_ref().map(|it| it.status.clone()).map_err(|error| error.why.clone()))
        });
        let reports = samples().filter_map(|(node, sample)| Some((node, sample.report.clone()?)));
        let mut facts = Facts::new(self.cluster.clone(), answers.collect(), reports.collect());
        facts.mismatches =
            latest.iter().filter(|(_, result)| matches!(result, Err(it) if it.mismatch)).count();
        facts
            .notes
            .extend(samples().filter_map(|(node, it)| Some((node, duplicate_note(node, it.namesake?)))));
        facts.detect_stop(
            latest.iter().map(|(node, result)| (*node, result.as_ref().err().and_then(|it| it.io_kind))),
        );
        facts.background = self.background.clone();
        if let Some(full) = &self.full_poll {
            facts.add_identities(full);
        }
        Some(facts)
    }

    /// Records the result of polling `node` at time `at`.
    pub(super) fn record(&mut self, at: u64, node: NodeId, answer: PollResult) {
        if let Ok(Sample { status: Status::Proposer(status), .. }) = &answer
            && status.phase == PhaseName::Leading
        {
            self.progress.push_back(Progress {
                at,
                ballot: status.ballot,
                chosen: status.chosen,
                waiting: status.in_flight > 0 || status.queued_bytes > 0,
            });
        }

        let has = answer.as_ref().ok().and_then(|sample| has(&sample.status));
        let lag = has.map(|has| self.chosen().0.saturating_sub(has.0));
        let (doing, ballot) = match &answer {
            Err(_) => (Activity::Down, None),
            Ok(sample) => doing(&sample.status, lag.unwrap_or(0)),
        };
        if let Some(ballot) = ballot
            && !self.ballots.contains_key(&ballot)
        {
            self.ballots.insert(ballot, self.next_ballot);
            self.next_ballot += 1;
        }

        let Some(process) = self.processes.get_mut(&node) else { return };
        if let Ok(Sample { counts: Some((incarnation, counts)), .. }) = &answer {
            process.counted.push_back(WriteCount { at, incarnation: *incarnation, writes: counts.writes });
            process.latencies.push_back((at, *incarnation, counts.chosen.clone()));
        }
        process.latest = Some(answer);
        process.has = has.or(process.has);

        match doing {
            Activity::Behind => process.lag_samples.extend(lag.map(|lag| (at, lag))),
            Activity::Down | Activity::Up | Activity::Stands | Activity::Leads | Activity::Full => {
                process.lag_samples.clear()
            }
        }
        if process.periods.back().is_none_or(|last| (last.doing, last.ballot) != (doing, ballot)) {
            process.periods.push_back(Period { since: at, doing, ballot });
        }
        self.evict(at);
    }

    /// Drops the samples that are older than their time window.
    fn evict(&mut self, now: u64) {
        let start = now.saturating_sub(WINDOW_MS);
        while self.progress.front().is_some_and(|progress| progress.at < start) {
            self.progress.pop_front();
        }

        let mut dropped = false;
        for process in self.processes.values_mut() {
            // The period in which the window begins is kept.
            while process.periods.get(1).is_some_and(|second| second.since <= start) {
                process.periods.pop_front();
                dropped = true;
            }
            while process.lag_samples.front().is_some_and(|(at, _)| at + RATE_WINDOW_MS < now) {
                process.lag_samples.pop_front();
            }
            while process.counted.front().is_some_and(|counted| counted.at < start) {
                process.counted.pop_front();
            }
            while process.latencies.front().is_some_and(|(at, ..)| at + RATE_WINDOW_MS < now) {
                process.latencies.pop_front();
            }
        }

        if dropped {
            let periods = || self.processes.values().flat_map(|process| &process.periods);
            self.ballots.retain(|ballot, _| periods().any(|period| period.ballot == Some(*ballot)));
        }
    }

    /// The highest slot up to which everything is known to be chosen.
    pub(super) fn chosen(&self) -> Slot {
        let reported = self.statuses().filter_map(|(_, status)| match status {
            Status::Proposer(status) => (status.phase == PhaseName::Leading).then_some(status.chosen),
            Status::Acceptor(_) | Status::Learner(_) => has(status),
        });
        reported.max().unwrap_or_default()
    }

    /// The latest status of each process that answers.
    pub(super) fn statuses(&self) -> impl Iterator<Item = (NodeId, &Status)> {
        self.processes.iter().filter_map(|(node, process)| Some((*node, process.status()?)))
    }

    /// The proposer that leads with the highest ballot.
    pub(super) fn leader(&self) -> Option<(NodeId, &ProposerStatus)> {
        let leading = self.statuses().filter_map(|(node, status)| match status {
            Status::Proposer(status) if status.phase == PhaseName::Leading => Some((node, status)),
            Status::Proposer(_) | Status::Acceptor(_) | Status::Learner(_) => None,
        });
        leading.max_by_key(|(_, status)| status.ballot)
    }
}

impl ProcessSamples {
    /// The latest status, if the process answers.
    pub(super) fn status(&self) -> Option<&Status> {
        Some(&self.latest.as_ref()?.as_ref().ok()?.status)
    }

    /// When the current activity began. Returns `None` if no earlier activity is on record.
    pub(super) fn since(&self) -> Option<u64> {
        self.periods.iter().skip(1).last().map(|period| period.since)
    }

    /// The histogram of the time until a slot was chosen, over the last few seconds. It has entries
    /// only if the process was the leader.
    pub(super) fn latencies(&self) -> Option<DurationHistogram> {
        let (_, incarnation, latest) = self.latencies.back()?;
        let (.., first) = self.latencies.iter().find(|(_, same, _)| same == incarnation)?;
        Some(latest.since(first))
    }

    /// Estimates the milliseconds until the process has caught up, at its recent rate.
    pub(super) fn catch_up_eta_ms(&self) -> Option<u64> {
        let ((began, first_lag), (now, left)) = (self.lag_samples.front()?, self.lag_samples.back()?);
        let gained = first_lag.checked_sub(*left)?;
        let took = now - began;
        (gained > 0 && took >= 1_000).then(|| left.saturating_mul(took) / gained)
    }
}

/// The slot up to which a process has every chosen slot.
fn has(status: &Status) -> Option<Slot> {
    match status {
        Status::Acceptor(status) => status.formation.cluster().map(|_| status.held),
        Status::Learner(status) => Some(status.applied),
        Status::Proposer(_) => None,
    }
}

/// Classifies the activity of a process that lags by `lag` slots. Also returns the ballot that
/// determines the process's colour on the dashboard.
fn doing(status: &Status, lag: u64) -> (Activity, Option<Ballot>) {
    match status {
        Status::Proposer(ProposerStatus { phase, ballot, .. }) => match phase {
            PhaseName::Probing => (Activity::Up, None),
            PhaseName::Preparing => (Activity::Stands, Some(*ballot)),
            PhaseName::Leading => (Activity::Leads, Some(*ballot)),
        },
        Status::Acceptor(AcceptorStatus { promised, full, .. }) => {
            let doing = match () {
                () if *full => Activity::Full,
                () if lag > CAUGHT_UP_SLOTS => Activity::Behind,
                () => Activity::Up,
            };
            (doing, Some(*promised).filter(|ballot| !ballot.is_none()))
        }
        Status::Learner(LearnerStatus { transfer, .. }) => {
            (if transfer.is_some() || lag > CAUGHT_UP_SLOTS { Activity::Behind } else { Activity::Up }, None)
        }
    }
}
