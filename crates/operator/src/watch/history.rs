//! What a watch remembers: each process's last answer, what it did in the last five minutes, and
//! how many slots were chosen when.
//!
//! Memory is bounded by time: answers come at a fixed pace, and whatever is older than
//! [`WINDOW_MS`] is dropped. Absent on purpose: clocks. Whoever notes an answer says when it came.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use synod_protocol::durations::Durations;
use synod_protocol::events::Counts;
use synod_protocol::message::{AcceptorStatus, LearnerStatus, PhaseName, ProposerStatus, Status};
use synod_protocol::{Ballot, Cluster, NodeId, Slot};

use super::scene::{Doing, WINDOW_MS};
use crate::status::ABOUT_NOW;

/// Time over which delays and the way to catch up are measured, in milliseconds.
const PACE_MS: u64 = 10_000;

/// What a process answered.
#[derive(Clone, Debug)]
pub(super) struct LastAnswer {
    pub(super) status: Status,
    /// Where another process called from that says it is the same node.
    pub(super) namesake: Option<SocketAddr>,
    /// What it has counted; acceptors aren't asked.
    pub(super) counts: Option<(Life, Counts)>,
}

/// Random bits of one start of a process.
type Life = u64;

/// Why a process didn't answer.
#[derive(Clone, Debug)]
pub(super) struct Silence {
    pub(super) why: String,
    /// Whether it runs with another cluster file.
    pub(super) mismatch: bool,
}

pub(super) type Answer = Result<LastAnswer, Silence>;

/// Everything that is remembered of a cluster. Times are in milliseconds since the watch began.
#[derive(Debug)]
pub(super) struct History {
    pub(super) cluster: Cluster,
    pub(super) processes: BTreeMap<NodeId, Past>,
    /// What leaders told, oldest first.
    pub(super) progress: VecDeque<Progress>,
    /// The ballots in `processes`, numbered as they appeared.
    pub(super) ballots: BTreeMap<Ballot, u64>,
    next_ballot: u64,
}

/// What is remembered of one process.
#[derive(Debug, Default)]
pub(super) struct Past {
    pub(super) latest: Option<Answer>,
    /// The last slot up to which it was known to have everything.
    pub(super) has: Option<Slot>,
    /// What it did, oldest first; one ends where the next begins.
    pub(super) stretches: VecDeque<Stretch>,
    /// While it catches up: how many slots it lacked in the last seconds.
    lacked: VecDeque<(u64, u64)>,
    /// What it has counted, oldest first.
    pub(super) counted: VecDeque<Counted>,
    /// How long slots took to be chosen, as it told in the last seconds.
    delays: VecDeque<(u64, Life, Durations)>,
}

/// Writes that a process has answered since it started.
#[derive(Clone, Copy, Debug)]
pub(super) struct Counted {
    pub(super) at: u64,
    pub(super) life: Life,
    pub(super) writes: u64,
}

/// What a process did from some moment on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stretch {
    pub(super) since: u64,
    pub(super) doing: Doing,
    pub(super) ballot: Option<Ballot>,
}

/// What a leader told.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    pub(super) at: u64,
    pub(super) ballot: Ballot,
    pub(super) chosen: Slot,
    /// Whether commands waited to be chosen.
    pub(super) waiting: bool,
}

impl History {
    pub(super) fn new(cluster: Cluster) -> History {
        let nodes = cluster.nodes().chain(cluster.observers());
        let processes = nodes.map(|(node, _)| (node, Past::default())).collect();
        History { cluster, processes, progress: VecDeque::new(), ballots: BTreeMap::new(), next_ballot: 0 }
    }

    /// Notes what `node` answered at this moment, or that it didn't.
    pub(super) fn note(&mut self, at: u64, node: NodeId, answer: Answer) {
        if let Ok(LastAnswer { status: Status::Proposer(status), .. }) = &answer
            && status.phase == PhaseName::Leading
        {
            self.progress.push_back(Progress {
                at,
                ballot: status.ballot,
                chosen: status.chosen,
                waiting: status.in_flight > 0 || status.queued_bytes > 0,
            });
        }
        let has = answer.as_ref().ok().and_then(|heard| has(&heard.status));
        let lacks = has.map(|has| self.chosen().0.saturating_sub(has.0));
        let (doing, ballot) = match &answer {
            Err(_) => (Doing::Down, None),
            Ok(heard) => doing(&heard.status, lacks.unwrap_or(0)),
        };
        if let Some(ballot) = ballot
            && !self.ballots.contains_key(&ballot)
        {
            self.ballots.insert(ballot, self.next_ballot);
            self.next_ballot += 1;
        }
        let Some(past) = self.processes.get_mut(&node) else { return };
        if let Ok(LastAnswer { counts: Some((life, counts)), .. }) = &answer {
            past.counted.push_back(Counted { at, life: *life, writes: counts.writes });
            past.delays.push_back((at, *life, counts.chosen.clone()));
        }
        past.latest = Some(answer);
        past.has = has.or(past.has);
        match doing {
            Doing::Behind => past.lacked.extend(lacks.map(|lacks| (at, lacks))),
            Doing::Down | Doing::Up | Doing::Stands | Doing::Leads | Doing::Full => past.lacked.clear(),
        }
        if past.stretches.back().is_none_or(|last| (last.doing, last.ballot) != (doing, ballot)) {
            past.stretches.push_back(Stretch { since: at, doing, ballot });
        }
        self.forget(at);
    }

    /// Drops what is older than the window.
    fn forget(&mut self, now: u64) {
        let start = now.saturating_sub(WINDOW_MS);
        while self.progress.front().is_some_and(|progress| progress.at < start) {
            self.progress.pop_front();
        }
        let mut dropped = false;
        for past in self.processes.values_mut() {
            // The stretch in which the window begins is kept.
            while past.stretches.get(1).is_some_and(|second| second.since <= start) {
                past.stretches.pop_front();
                dropped = true;
            }
            while past.lacked.front().is_some_and(|(at, _)| at + PACE_MS < now) {
                past.lacked.pop_front();
            }
            while past.counted.front().is_some_and(|counted| counted.at < start) {
                past.counted.pop_front();
            }
            while past.delays.front().is_some_and(|(at, ..)| at + PACE_MS < now) {
                past.delays.pop_front();
            }
        }
        if dropped {
            let stretches = || self.processes.values().flat_map(|past| &past.stretches);
            self.ballots.retain(|ballot, _| stretches().any(|stretch| stretch.ballot == Some(*ballot)));
        }
    }

    /// The highest slot up to which everything is known to be chosen.
    pub(super) fn chosen(&self) -> Slot {
        let told = self.statuses().filter_map(|(_, status)| match status {
            Status::Proposer(status) => (status.phase == PhaseName::Leading).then_some(status.chosen),
            Status::Acceptor(_) | Status::Learner(_) => has(status),
        });
        told.max().unwrap_or_default()
    }

    /// What the processes that answer said last.
    pub(super) fn statuses(&self) -> impl Iterator<Item = (NodeId, &Status)> {
        self.processes.iter().filter_map(|(node, past)| Some((*node, past.status()?)))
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

impl Past {
    /// What it said last, if it answers.
    pub(super) fn status(&self) -> Option<&Status> {
        Some(&self.latest.as_ref()?.as_ref().ok()?.status)
    }

    /// Since when it does what it does; unknown if it did so when the watch began.
    pub(super) fn since(&self) -> Option<u64> {
        self.stretches.iter().skip(1).last().map(|stretch| stretch.since)
    }

    /// How long slots took to be chosen in the last seconds, if it led.
    pub(super) fn delays(&self) -> Option<Durations> {
        let (_, life, latest) = self.delays.back()?;
        let (.., first) = self.delays.iter().find(|(_, same, _)| same == life)?;
        Some(latest.since(first))
    }

    /// Milliseconds until it has caught up, if it goes on as in the last seconds.
    pub(super) fn to_go_ms(&self) -> Option<u64> {
        let ((began, most), (now, left)) = (self.lacked.front()?, self.lacked.back()?);
        let (gained, took) = (most.checked_sub(*left)?, now - began);
        (gained > 0 && took >= 1_000).then(|| left.saturating_mul(took) / gained)
    }
}

/// The slot up to which a process has everything that was chosen.
fn has(status: &Status) -> Option<Slot> {
    match status {
        Status::Acceptor(status) => status.formation.cluster().map(|_| status.held),
        Status::Learner(status) => Some(status.applied),
        Status::Proposer(_) => None,
    }
}

/// What a process does, if it lacks so many slots; and the ballot that gives it its colour.
fn doing(status: &Status, lacks: u64) -> (Doing, Option<Ballot>) {
    match status {
        Status::Proposer(ProposerStatus { phase, ballot, .. }) => match phase {
            PhaseName::Probing => (Doing::Up, None),
            PhaseName::Preparing => (Doing::Stands, Some(*ballot)),
            PhaseName::Leading => (Doing::Leads, Some(*ballot)),
        },
        Status::Acceptor(AcceptorStatus { promised, full, .. }) => {
            let doing = match () {
                () if *full => Doing::Full,
                () if lacks > ABOUT_NOW => Doing::Behind,
                () => Doing::Up,
            };
            (doing, Some(*promised).filter(|ballot| !ballot.is_none()))
        }
        Status::Learner(LearnerStatus { transfer, .. }) => {
            (if transfer.is_some() || lacks > ABOUT_NOW { Doing::Behind } else { Doing::Up }, None)
        }
    }
}
