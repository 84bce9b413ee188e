//! Distributed tracing of one slot: which process sent which message when, and how long disk syncs
//! took.
//!
//! Each process reports the slot's events from its flight recorder
//! ([`synod_protocol::trace::events`]). A send event is matched with its receive event by ballot
//! and slot. Timestamps are trusted only within a process; `clock_offsets` estimates the offsets
//! between clocks, so that every message arrives after it was sent. A retransmitted message counts
//! from its first transmission.

mod clock_offsets;
mod controls;
mod last_minute;
mod text;

use std::cmp::Reverse;
use std::time::Duration;

use serde::{Serialize, Serializer};
use synod_protocol::trace::events::{MAX_EVENTS, TraceEvent, TraceEventKind, TraceRequest};
use synod_protocol::trace::explain::explain;
use synod_protocol::trace::summary::MessageSummary;
use synod_protocol::{Ballot, ClientId, Cluster, NodeId, Slot, SlotRange};
use tokio::time::Instant;

use crate::rpc::{Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;
use clock_offsets::{ClockOffsets, Timestamp};
pub use controls::{ControlTrace, control_trace};
pub use last_minute::{LastMinute, MINUTE_US, Outage, RecordedMessage, last_minute};

/// Timeout for connecting to a process, and then for each reply.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The number of samples of each remote clock. The fastest round trip gives the tightest bound.
const CLOCK_SAMPLES: usize = 5;
/// The placeholder for every client, because client connections have random ids.
const CLIENT: NodeId = NodeId::Client(ClientId(1));

/// The trace of one slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SlotTrace {
    /// The slot.
    pub slot: Slot,
    /// What happened, in order.
    pub steps: Vec<Step>,
    /// The processes that didn't reply. Events that only they recorded are missing.
    #[serde(serialize_with = "names")]
    pub silent: Vec<NodeId>,
}

/// A span of the trace. Times are microseconds since the first span began.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "lowercase")]
pub enum Step {
    /// A message. The arrival time is absent if the message was lost, or if the receiver didn't
    /// reply or has evicted the event. The same holds for the send time and the sender.
    Message {
        /// The sender.
        #[serde(serialize_with = "name")]
        from: NodeId,
        /// The receiver.
        #[serde(serialize_with = "name")]
        to: NodeId,
        /// The trace event that summarizes the message.
        brief: MessageSummary,
        /// The message, described in a sentence.
        what: String,
        /// The protocol's reason for the message.
        why: String,
        /// The send time.
        sent_us: Option<u64>,
        /// The arrival time.
        arrived_us: Option<u64>,
    },
    /// A disk sync, which must finish before a vote is sent.
    Disk {
        /// The process that synced.
        #[serde(serialize_with = "name")]
        who: NodeId,
        /// When the write began.
        from_us: u64,
        /// When everything was synced.
        to_us: u64,
    },
}

/// Why no trace could be assembled.
#[derive(Debug, thiserror::Error)]
pub enum ExplainError {
    /// No process replied. This holds the last error.
    #[error("no process of the cluster answered")]
    Silent(#[source] RpcError),
    /// No process that replied still has events of the slot.
    #[error(
        "no process remembers slot {0}: processes keep only recent events, which under load cover a few \
         seconds\n\
         hint: choose a newer slot (`synod status` shows the latest), or use `synod put --explain`"
    )]
    Forgotten(Slot),
}

/// The events and clock samples of one process.
#[derive(Clone, Debug)]
struct ProcessTrace {
    node: NodeId,
    events: Vec<TraceEvent>,
    clock_samples: Vec<ClockSample>,
}

/// One reading of a remote clock, bracketed by two readings of the local clock.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// The local clock before the request, in microseconds.
    requested_us: u64,
    /// The remote clock, in microseconds.
    remote_us: u64,
    /// The local clock after the reply, in microseconds.
    replied_us: u64,
}

/// A message with its send and receive timestamps, each on the clock of its own process.
#[derive(Clone, Copy, Debug)]
struct MatchedMessage {
    from: NodeId,
    to: NodeId,
    brief: MessageSummary,
    sent: Option<Timestamp>,
    /// For a vote, the duration of the sender's disk sync before it, in microseconds.
    sync_us: u64,
    arrived: Option<Timestamp>,
}

/// The local clock of the caller that requests a trace.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(Instant);

impl Stopwatch {
    /// Starts the stopwatch.
    pub fn start() -> Stopwatch {
        Stopwatch(Instant::now())
    }

    /// The time since the start, in microseconds.
    pub fn elapsed_us(self) -> u64 {
        self.0.elapsed().as_micros() as u64
    }
}

/// Collects the events of `slot` from every process. A client whose command was in this slot passes
/// the time of its reply on `stopwatch` as `replied_us`.
pub async fn slot_trace(
    cluster: &Cluster,
    slot: Slot,
    stopwatch: Stopwatch,
    replied_us: Option<u64>,
) -> Result<SlotTrace, ExplainError> {
    let ask = TraceRequest { slot: Some(slot), ..TraceRequest::default() };
    let (traces, silent) = traces(&ScopedCluster::of(cluster), ask, stopwatch).await?;
    let steps = steps(slot, &traces, replied_us, cluster.quorums.phase2());
    if steps.is_empty() {
        return Err(ExplainError::Forgotten(slot));
    }
    Ok(SlotTrace { slot, steps, silent })
}

/// Returns the traces of all processes, and the processes that didn't reply.
async fn traces(
    cluster: &ScopedCluster,
    ask: TraceRequest,
    stopwatch: Stopwatch,
) -> Result<(Vec<ProcessTrace>, Vec<NodeId>), ExplainError> {
    let poller = cluster.poller_of_all(TIMEOUT);
    let (mut traces, mut silent, mut last_error) = (Vec::new(), Vec::new(), None);
    for (node, answer) in poller.once(|connection| process_trace(connection, ask, stopwatch)).await {
        match answer {
            Ok(process_trace) => traces.push(process_trace),
            Err(error) => {
                silent.push(node);
                last_error = Some(error);
            }
        }
    }

    match last_error {
        Some(error) if traces.is_empty() => Err(ExplainError::Silent(error)),
        Some(_) | None => Ok((traces, silent)),
    }
}

async fn process_trace(
    mut connection: Connection,
    mut ask: TraceRequest,
    stopwatch: Stopwatch,
) -> Result<ProcessTrace, RpcError> {
    let mut events = Vec::new();
    loop {
        let page = connection.events(ask).await?;
        // A page that isn't full contains the newest event.
        let is_last = page.events.len() + 2 <= MAX_EVENTS;
        events.extend(page.events);
        if is_last {
            break;
        }
        ask.after = page.upto;
    }

    let mut clock_samples = Vec::new();
    for _ in 0..CLOCK_SAMPLES {
        let requested_us = stopwatch.elapsed_us();
        let remote_us = connection.counters().await?.now_us;
        clock_samples.push(ClockSample { requested_us, remote_us, replied_us: stopwatch.elapsed_us() });
    }
    Ok(ProcessTrace { node: connection.peer(), events, clock_samples })
}

/// Merges the traces of all processes into ordered spans. `quorum` is the Phase-2 quorum size.
fn steps(slot: Slot, traces: &[ProcessTrace], replied_us: Option<u64>, quorum: usize) -> Vec<Step> {
    // The last clock is the caller's.
    let own = traces.len();
    let mut matched_messages = matched_messages(slot, traces);
    let mut replies =
        matched_messages.iter_mut().filter(|matched| matches!(matched.brief, MessageSummary::Replies { .. }));
    // If several learners replied to clients, it is unknown which reply the caller received.
    if let (Some(reply), None) = (replies.next(), replies.next()) {
        reply.arrived = replied_us.map(|us| Timestamp { clock: own, us });
    }

    let mut clocks = clocks(&matched_messages, traces);
    order_votes_before_chosen(&matched_messages, &mut clocks, quorum);
    to_steps(&matched_messages, &clocks.corrections())
}

/// Bounds the clock offsets by the messages and the clock samples. The last clock is the caller's.
fn clocks(matched_messages: &[MatchedMessage], traces: &[ProcessTrace]) -> ClockOffsets {
    let own = traces.len();
    let mut clocks = ClockOffsets::new(own + 1);
    for MatchedMessage { sent, arrived, .. } in matched_messages {
        if let (Some(sent), Some(arrived)) = (sent, arrived) {
            clocks.order(*sent, *arrived);
        }
    }

    for (clock, process_trace) in traces.iter().enumerate() {
        for ClockSample { requested_us, remote_us, replied_us } in &process_trace.clock_samples {
            let remote = Timestamp { clock, us: *remote_us };
            clocks.order(Timestamp { clock: own, us: *requested_us }, remote);
            clocks.order(remote, Timestamp { clock: own, us: *replied_us });
        }
    }
    clocks
}

/// Returns each message about the slot once.
fn matched_messages(slot: Slot, traces: &[ProcessTrace]) -> Vec<MatchedMessage> {
    let mut matched_messages: Vec<MatchedMessage> = Vec::new();
    for (clock, ProcessTrace { node, events, .. }) in traces.iter().enumerate() {
        let first_accept = events
            .iter()
            .position(|event| matches!(event.what, TraceEventKind::Sent(MessageSummary::Accept { .. })));
        let commands = events[..first_accept.unwrap_or(0)].iter().rposition(names_no_slot);
        for (index, event) in events.iter().enumerate() {
            // Commands carry no slot number. The last ones before the first Accept belong to this
            // slot.
            if names_no_slot(event) && commands != Some(index) {
                continue;
            }
            match_event(&mut matched_messages, (*node, clock), event, |summary| {
                restrict_to_slot(slot, summary)
            });
        }
    }
    without_later_commands(matched_messages)
}

/// Merges one send or receive event into the message that it belongs to.
fn match_event(
    matched_messages: &mut Vec<MatchedMessage>,
    (node, clock): (NodeId, usize),
    event: &TraceEvent,
    narrow: impl Fn(MessageSummary) -> MessageSummary,
) {
    let peer = if let NodeId::Client(_) = event.peer { CLIENT } else { event.peer };
    let (from, to, summary, is_sent) = match event.what {
        TraceEventKind::Sent(summary) => (node, peer, narrow(summary), true),
        TraceEventKind::Received(summary) => (peer, node, narrow(summary), false),
        TraceEventKind::Connected | TraceEventKind::Disconnected => return,
    };

    let known = matched_messages.iter().position(|it| (it.from, it.to, it.brief) == (from, to, summary));
    let at = known.unwrap_or_else(|| {
        matched_messages.push(MatchedMessage {
            from,
            to,
            brief: summary,
            sent: None,
            sync_us: 0,
            arrived: None,
        });
        matched_messages.len() - 1
    });

    let timestamp = Timestamp { clock, us: event.at_us };
    let matched = &mut matched_messages[at];
    if !is_sent {
        matched.arrived.get_or_insert(timestamp);
    } else if matched.sent.is_none() {
        matched.sent = Some(timestamp);
        let is_vote = matches!(summary, MessageSummary::Accepted { .. });
        matched.sync_us = if is_vote { event.sync_us.into() } else { 0 };
    }
}

fn names_no_slot(event: &TraceEvent) -> bool {
    event.what.summary().is_some_and(|summary| summary.slots().is_none())
}

/// Drops the commands sent to later leaders, which only re-propose the slot's existing value.
fn without_later_commands(mut matched_messages: Vec<MatchedMessage>) -> Vec<MatchedMessage> {
    let ballots = matched_messages.iter().filter_map(|matched| match matched.brief {
        MessageSummary::Accept { ballot, .. } => Some((ballot, matched.from)),
        _ => None,
    });
    let first = ballots.min().map(|(_, leader)| leader);
    matched_messages.retain(|matched| matched.brief.slots().is_some() || Some(matched.to) == first);
    matched_messages
}

/// Narrows the slot range of a trace event to `slot`.
fn restrict_to_slot(slot: Slot, summary: MessageSummary) -> MessageSummary {
    let slots = SlotRange { first: slot, last: slot };
    match summary {
        MessageSummary::Accept { ballot, .. } => MessageSummary::Accept { ballot, slots },
        MessageSummary::Accepted { ballot, .. } => MessageSummary::Accepted { ballot, slots },
        MessageSummary::Chosen { ballot, .. } => MessageSummary::Chosen { ballot, slots },
        MessageSummary::Fetch { .. } => MessageSummary::Fetch { first: slot, last: slot },
        MessageSummary::Fetched { .. } => MessageSummary::Fetched { slots: Some(slots) },
        MessageSummary::Replies { .. } => MessageSummary::Replies { count: 1, slots },
        other => other,
    }
}

/// Orders a quorum of votes before each Chosen message. This constraint is needed if the leader is
/// dead, and so can't report when it received the votes.
fn order_votes_before_chosen(matched_messages: &[MatchedMessage], clocks: &mut ClockOffsets, quorum: usize) {
    let vote = |matched: &MatchedMessage, chosen_at: Ballot| match matched.brief {
        MessageSummary::Accepted { ballot, .. } if ballot == chosen_at => matched.sent,
        _ => None,
    };
    for matched in matched_messages {
        let MessageSummary::Chosen { ballot, .. } = matched.brief else { continue };
        let (None, Some(chosen)) = (matched.sent, matched.arrived) else { continue };
        let mut votes: Vec<Timestamp> =
            matched_messages.iter().filter_map(|matched| vote(matched, ballot)).collect();
        votes.sort_by_key(|vote| Reverse(clocks.max_between(*vote, chosen)));
        votes.into_iter().take(quorum).for_each(|vote| clocks.order(vote, chosen));
    }
}

/// Converts the messages to spans on a common clock that starts with the first span.
fn to_steps(matched_messages: &[MatchedMessage], corrections: &[i64]) -> Vec<Step> {
    let at = |timestamp: Option<Timestamp>| timestamp.map(|timestamp| timestamp.corrected(corrections));
    let begin = |matched: &MatchedMessage| {
        let sent = at(matched.sent).map(|us| us - matched.sync_us as i64);
        sent.into_iter().chain(at(matched.arrived)).min()
    };
    let start = matched_messages.iter().filter_map(begin).min().unwrap_or(0);
    let since = |us: i64| (us - start) as u64;

    let mut steps = Vec::new();
    for matched in matched_messages {
        let MatchedMessage { from, to, brief: summary, sync_us, .. } = *matched;
        let sent_us = at(matched.sent).map(since);
        if let Some(to_us) = sent_us.filter(|_| sync_us > 0) {
            steps.push(Step::Disk { who: from, from_us: to_us - sync_us, to_us });
        }
        let arrived_us = at(matched.arrived).map(|us| since(us).max(sent_us.unwrap_or(0)));
        let said = explain(from, to, summary, "");
        steps.push(Step::Message {
            from,
            to,
            brief: summary,
            what: said.what,
            why: said.why,
            sent_us,
            arrived_us,
        });
    }

    steps.sort_by_key(Step::span_us);
    steps
}

impl Step {
    /// The span's start and end, as far as they are known.
    pub(crate) fn span_us(&self) -> (u64, u64) {
        match self {
            Step::Disk { from_us, to_us, .. } => (*from_us, *to_us),
            Step::Message { sent_us, arrived_us, .. } => {
                let known = sent_us.or(*arrived_us).unwrap_or(0);
                (known, arrived_us.unwrap_or(known))
            }
        }
    }
}

fn name<S: Serializer>(node: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(node)
}

fn names<S: Serializer>(nodes: &[NodeId], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(nodes.iter().map(ToString::to_string))
}

#[cfg(test)]
mod tests;
