//! Describes the state of one process for the dashboard: a short label for the process's row, and a
//! longer explanation.

use synod_protocol::advice::LIKE_ETCD;
use synod_protocol::membership::redundancy::CAUGHT_UP_SLOTS;
use synod_protocol::message::{
    AcceptorStatus, Formation, LearnerStatus, PhaseName, ProposerStatus, SnapshotProgress, Status,
};
use synod_protocol::{NodeId, Size, Slot};

use super::samples::{PollError, ProcessSamples, Sample, Samples};
use crate::status::format_thousands;

/// The description of a process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Description {
    pub(super) short: String,
    /// Whether the time at which the state began is shown.
    pub(super) timed: bool,
    /// Whether the process needs attention.
    pub(super) notable: bool,
    /// The explanation and advice, in sentences.
    pub(super) why: Vec<String>,
}

impl Description {
    fn new<const N: usize>(short: impl Into<String>, why: [String; N]) -> Description {
        Description { short: short.into(), why: why.into(), ..Description::default() }
    }

    fn timed(self) -> Description {
        Description { timed: true, ..self }
    }

    fn notable(self) -> Description {
        Description { notable: true, ..self }
    }
}

/// Describes the state of `node`.
pub(super) fn of(samples: &Samples, node: NodeId, process: &ProcessSamples) -> Description {
    let (status, namesake) = match &process.latest {
        None => return Description::new("connecting", ["It hasn't answered yet.".into()]),
        Some(Err(error)) => return silent(node, error),
        Some(Ok(Sample { status, namesake, .. })) => (status, namesake),
    };

    let mut description = match status {
        Status::Proposer(status) => proposer(samples, process, status),
        Status::Acceptor(status) => acceptor(samples, node, process, status),
        Status::Learner(status) => learner(samples, process, status),
    };

    if let Some(address) = namesake {
        description.short = format!("duplicate process at {address}");
        description
            .why
            .insert(0, format!("Another process at {address} says that it is {node} too: stop one of them."));
        description.notable = true;
    }
    description
}

fn silent(node: NodeId, PollError { why, mismatch, .. }: &PollError) -> Description {
    if *mismatch {
        let advice = "Start it, and this command, with the same cluster file.";
        return Description::new("has another cluster file", [format!("It reports: {why}."), advice.into()])
            .notable();
    }
    let advice = match node {
        NodeId::Acceptor(_) | NodeId::Learner(_) => {
            "If it isn't running, start it with its existing data directory. It will catch up automatically."
        }
        NodeId::Proposer(_) | NodeId::Client(_) => "If it isn't running, start it. It needs no data.",
    };
    Description::new("no answer", [format!("The last attempt failed: {why}."), advice.into()])
        .timed()
        .notable()
}

fn proposer(samples: &Samples, process: &ProcessSamples, status: &ProposerStatus) -> Description {
    let ballot = status.ballot;
    match status.phase {
        PhaseName::Leading => {
            let in_flight = match status.in_flight {
                0 => "No slot is under way.".to_string(),
                1 => "1 slot is under way.".to_string(),
                slots => format!("{slots} slots are under way."),
            };
            let why = [
                format!(
                    "A quorum of acceptors has promised {ballot}: only {} may propose commands.",
                    ballot.proposer
                ),
                format!("Everything up to slot {} is chosen. {in_flight}", format_thousands(status.chosen.0)),
            ];
            let mut description = Description::new("leads", why).timed();
            description.why.extend(process.latencies().and_then(|latencies| {
                let (p50, p99) = (latencies.quantile_us(0.5)?, latencies.quantile_us(0.99)?);
                let (p50, p99) = (format_milliseconds(p50), format_milliseconds(p99));
                Some(format!("Time until the latest slots were chosen: p50 {p50}, p99 {p99}."))
            }));
            description
        }
        PhaseName::Preparing => {
            let why =
                format!("It asks the acceptors to promise {ballot}. With a quorum of promises, it leads.");
            Description::new(format!("campaigns at {ballot}"), [why]).notable()
        }
        PhaseName::Probing => match samples.leader() {
            Some((leader, _)) => Description::new(
                format!("watches {leader}"),
                [format!("It starts an election if a quorum of acceptors no longer hears from {leader}.")],
            ),
            None => Description::new(
                "waits to campaign",
                ["There is no leader. It starts an election if a quorum of acceptors hears from no leader."
                    .into()],
            ),
        },
    }
}

fn acceptor(
    samples: &Samples,
    node: NodeId,
    process: &ProcessSamples,
    status: &AcceptorStatus,
) -> Description {
    let waits = |command: String, why: &str| {
        if samples.cluster.name == LIKE_ETCD {
            return Description::new(
                "doesn't vote",
                [why.into(), "See this member's log for the next step.".into()],
            )
            .notable();
        }
        Description::new(
            format!("waits for `{command}`"),
            [why.to_string(), format!("Run `synod {command}`.")],
        )
        .notable()
    };

    match &status.formation {
        Formation::Open { .. } => {}
        // An empty acceptor awaits formation only while no slot is chosen. Later, an empty disk
        // means that the acceptor has lost its data.
        Formation::Empty if samples.chosen() == Slot::ZERO => {
            return waits("admin form".into(), "Its disk is empty: it votes once the cluster is formed.");
        }
        Formation::Prepared { .. } => {
            return waits("admin form".into(), "The cluster's formation has started, but hasn't finished.");
        }
        Formation::Earlier(_) => {
            return waits(
                "admin form".into(),
                "Its data was written by an earlier release, and has no member list yet.",
            );
        }
        Formation::Empty => {
            let why = "Its disk has lost its votes, so it may not vote yet.";
            let facts = samples.facts();
            if facts.as_ref().is_some_and(|facts| !facts.has_quorum()) {
                let advice = "No disk can be replaced without a quorum. `synod status` gives the next step.";
                return Description::new("doesn't vote", [why.into(), advice.into()]).notable();
            }

            return match facts.and_then(|facts| facts.moved_host(node)) {
                Some(hosts) => waits(format!("admin change --replace-host {hosts}"), why),
                None => waits(format!("admin change --replace {node}"), why),
            };
        }
    }

    let promised = match status.promised.is_none() {
        true => "It has promised nothing yet.".to_string(),
        false => format!("It has promised {}: it refuses every lower ballot.", status.promised),
    };
    let mut description = describe_lag(samples, process, status.held, "It has every chosen slot up to");
    description.why.insert(0, promised);
    if status.full {
        description.short = "its disk is full".into();
        description
            .why
            .push("It cannot vote on new slots. Free up disk space, and it resumes automatically.".into());
        description.notable = true;
    }
    description
}

fn learner(samples: &Samples, process: &ProcessSamples, status: &LearnerStatus) -> Description {
    let mut description = describe_lag(samples, process, status.applied, "It has applied every slot up to");
    description.why.push(format!("It holds {}.", counted(status.keys, "key")));
    if status.full {
        description.short = "no room for checkpoints".into();
        description
            .why
            .push("Free up space on its disk. Until then, the acceptors must keep more of the log.".into());
        description.notable = true;
    }
    if let Some(transfer) = &status.transfer {
        description = Description { short: describe_snapshot_transfer(transfer), ..description }.notable();
        description
            .why
            .push("The acceptors have discarded slots that it needs, so it fetches a snapshot from another learner.".into());
    }
    if status.in_doubt {
        description.short = "in doubt: serves no clients".into();
        description.why.push(
            "Its state differs from another learner's, and it is not yet known which is correct.".into(),
        );
        description.notable = true;
    }
    description
}

/// Describes how far an acceptor or learner lags behind the chosen prefix.
fn describe_lag(samples: &Samples, process: &ProcessSamples, has: Slot, up_to: &str) -> Description {
    let lag = samples.chosen().0.saturating_sub(has.0);
    let up_to = format!("{up_to} {}.", format_thousands(has.0));
    if lag <= CAUGHT_UP_SLOTS {
        return Description::new("has everything", [up_to]);
    }
    let time = process.catch_up_eta_ms().map_or(String::new(), |ms| format!(", about {}", duration(ms)));
    let missed = format!("It missed {}{time} to go. It catches up automatically.", counted(lag, "slot"));
    Description::new(format!("catching up, {} to go", format_thousands(lag)), [up_to, missed]).notable()
}

fn describe_snapshot_transfer(SnapshotProgress { from, slot: _, bytes }: &SnapshotProgress) -> String {
    match from {
        Some(from) => format!("fetching a snapshot from {from}, {} so far", Size(*bytes)),
        None => "waiting for a learner to send a snapshot".into(),
    }
}

/// Formats a number with its noun: `1 slot`, `12,031 slots`.
pub(super) fn counted(number: u64, what: &str) -> String {
    format!("{} {what}{}", format_thousands(number), if number == 1 { "" } else { "s" })
}

/// Formats a duration: `0.3 s`, `8 s`, `3 min`.
pub(super) fn duration(ms: u64) -> String {
    match ms {
        0..10_000 => match (ms.max(50) + 50) / 100 {
            tenths if tenths % 10 == 0 => format!("{} s", tenths / 10),
            tenths => format!("{}.{} s", tenths / 10, tenths % 10),
        },
        10_000..120_000 => format!("{} s", (ms + 500) / 1_000),
        _ => format!("{} min", (ms + 30_000) / 60_000),
    }
}

/// Formats microseconds as milliseconds: `0.58 ms`, `12 ms`.
pub fn format_milliseconds(us: u64) -> String {
    let decimals = if us < 10_000 { 2 } else { 0 };
    format!("{:.decimals$} ms", us as f64 / 1_000.0)
}
