//! Lays the samples out as a dashboard: a lane per process, and slots grouped in columns.

use synod_protocol::message::ProposerStatus;
use synod_protocol::{NodeId, Slot};

use super::dashboard::{Ballot, Column, CurrentLeader, Dashboard, Lane, Role, Span, WINDOW_MS};
use super::samples::{ProcessSamples, Samples};
use super::{description, events, verdict};

/// The maximum number of columns of slots.
const COLUMNS: u64 = 40;

impl Samples {
    /// Builds the dashboard for time `now` from the samples alone.
    pub(super) fn dashboard(&self, now: u64) -> Dashboard {
        let window_ms = window(now);
        let slots_per_s = self.slots_per_s(now);
        let columns = self.columns(slots_per_s);
        let leader = self.leader().map(|(node, ProposerStatus { ballot, chosen, .. })| CurrentLeader {
            id: node.to_string(),
            ballot: ballot.to_string(),
            since_ms: self.processes[&node].since().map(|since| now.saturating_sub(since)),
            chosen: chosen.0,
        });
        let mut ballots: Vec<_> = self
            .ballots
            .iter()
            .map(|(ballot, number)| Ballot { name: ballot.to_string(), number: *number })
            .collect();
        ballots.sort_by_key(|ballot| ballot.number);
        Dashboard {
            name: synod_protocol::printable(&self.cluster.name).into(),
            window_ms,
            verdict: verdict::verdict(self, now),
            leader,
            work: self.work(now, window_ms),
            ballots,
            lanes: self.lanes(now, &columns, slots_per_s),
            gaps: events::gaps(self, now),
            happened: events::happened(self, now),
            columns,
        }
    }

    fn lanes(&self, now: u64, columns: &[Column], slots_per_s: u64) -> Vec<Lane> {
        // Samples are taken at different times, so the newest slots may still be in flight.
        let in_flight = slots_per_s / 2;
        let nodes = self.cluster.nodes().chain(self.cluster.observers());
        let mut lanes: Vec<_> = nodes
            .map(|(node, address)| {
                let process = &self.processes[&node];
                let words = description::of(self, node, process);
                let has = |slot: Slot| {
                    columns.iter().take_while(|column| column.last <= slot.0 + in_flight).count()
                };
                Lane {
                    id: node.to_string(),
                    role: role(node),
                    address: address.to_string(),
                    up: process.latest.as_ref().map(Result::is_ok),
                    words: words.short,
                    since_ms: process.since().filter(|_| words.timed).map(|since| now.saturating_sub(since)),
                    notable: words.notable,
                    why: words.why,
                    spans: spans(process, now),
                    columns: process.has.map(has),
                }
            })
            .collect();
        lanes.sort_by_key(|lane| lane.role);
        lanes
    }

    /// Groups the newest slots into columns, wide enough to cover the lag of the slowest process
    /// that answers, and a few seconds at the current rate.
    fn columns(&self, slots_per_s: u64) -> Vec<Column> {
        let chosen = self.chosen().0;
        let answering = self.processes.values().filter(|process| process.status().is_some());
        let last = answering.filter_map(|process| process.has).min().unwrap_or_default().0;
        let width = round_up(((chosen - last.min(chosen)) * 5 / 4).max(slots_per_s * 4).div_ceil(COLUMNS));
        let end = chosen.div_ceil(width);
        (end.saturating_sub(COLUMNS)..end)
            .map(|column| {
                let (first, last) = (column * width + 1, ((column + 1) * width).min(chosen));
                Column { first, last, ballot: self.chosen_at(last).map(|ballot| ballot.to_string()) }
            })
            .collect()
    }

    /// The ballot of the first leader that reported `slot` as chosen; unknown for slots chosen
    /// before the oldest sample.
    fn chosen_at(&self, slot: u64) -> Option<synod_protocol::Ballot> {
        let reported = self.progress.iter().find(|progress| progress.chosen.0 >= slot);
        let is_known = self.progress.front().is_some_and(|first| first.chosen.0 < slot);
        // An acceptor may know of newer slots than the leader's last answer.
        reported.or(self.progress.back()).filter(|_| is_known).map(|reported| reported.ballot)
    }
}

/// The window starts small and grows, so that the first samples fill it soon.
fn window(now: u64) -> u64 {
    [30_000, 60_000, 120_000].into_iter().find(|window| *window >= now).unwrap_or(WINDOW_MS)
}

fn role(node: NodeId) -> Role {
    match node {
        NodeId::Proposer(_) => Role::Proposer,
        NodeId::Acceptor(_) => Role::Acceptor,
        NodeId::Learner(_) | NodeId::Client(_) => Role::Learner,
    }
}

fn spans(process: &ProcessSamples, now: u64) -> Vec<Span> {
    let ago = |at: u64| now.saturating_sub(at).min(WINDOW_MS);
    let ends = process.periods.iter().skip(1).map(|next| ago(next.since)).chain([0]);
    let spans = process.periods.iter().zip(ends).map(|(period, to_ms)| Span {
        from_ms: ago(period.since),
        to_ms,
        doing: period.doing,
        ballot: period.ballot.map(|ballot| ballot.to_string()),
    });
    spans.collect()
}

/// Rounds up to 1, 2, 5, 10, 20, 50, ..., so that the column width is stable.
fn round_up(number: u64) -> u64 {
    let mut power = 1;
    loop {
        if let Some(round) = [1, 2, 5].into_iter().map(|step| step * power).find(|round| *round >= number) {
            return round;
        }
        power *= 10;
    }
}
