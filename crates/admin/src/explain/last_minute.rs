//! Collects a recording of a cluster's last minute: the messages between its processes, on a common
//! clock.
//!
//! The recording contains the outages of processes, and all *rare* messages: Prepare, Promise,
//! refusals of a ballot, reports of a full disk, and the messages of formations and
//! reconfigurations. Of the messages about slots, it contains only those for a few sampled slots,
//! which are the same at every process. It contains no keys or values, so it is safe to save and to
//! view anywhere.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use synod_protocol::trace::events::{TraceEvent, TraceEventKind, TraceRequest};
use synod_protocol::trace::summary::{MessageSummary, Retention};
use synod_protocol::{Cluster, NodeId, Slot};

use super::{
    ExplainError, MatchedMessage, ProcessTrace, Stopwatch, Timestamp, clocks, match_event, matched_messages,
    order_votes_before_chosen, traces,
};
use crate::scoped_cluster::ScopedCluster;

/// One minute, in microseconds.
pub const MINUTE_US: i64 = 60_000_000;
/// The maximum number of sampled slots. The newest are kept.
const MAX_SAMPLED_SLOTS: u64 = 12;

/// A recording of the last minute. Times are in microseconds, relative to the moment when the
/// processes were queried, so most are negative.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastMinute {
    /// All processes of the cluster.
    pub nodes: Vec<NodeId>,
    /// The Phase-1 quorum size.
    pub promises: usize,
    /// The Phase-2 quorum size.
    pub votes: usize,
    /// The processes that didn't reply. Events that only they recorded are missing.
    pub silent: Vec<NodeId>,
    /// The messages. Each acceptor's latest promise is included, even if it is older than a minute.
    pub messages: Vec<RecordedMessage>,
    /// The outages of processes.
    pub gone: Vec<Outage>,
}

/// A message that passed between two processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordedMessage {
    /// The sender.
    pub from: NodeId,
    /// The intended receiver.
    pub to: NodeId,
    /// A summary of the message. It names at most one slot.
    pub brief: MessageSummary,
    /// The send time, or the arrival time if the sender has no record.
    pub sent_us: i64,
    /// The arrival time, if the receiver has a record.
    pub arrived_us: Option<i64>,
    /// Whether the message is known to be lost.
    pub is_lost: bool,
}

/// An interval in which a process was down or unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Outage {
    /// The process.
    pub who: NodeId,
    /// When the other processes lost their connections to the process.
    pub from_us: i64,
    /// When the process started again, or `None` if it still doesn't answer.
    pub to_us: Option<i64>,
}

/// Collects the last minute from all processes. Only slots that are divisible by `every` are
/// sampled.
pub async fn last_minute(cluster: &Cluster, every: u64) -> Result<LastMinute, ExplainError> {
    let ask = TraceRequest { every, ..TraceRequest::default() };
    let (traces, silent) = traces(&ScopedCluster::of(cluster), ask, Stopwatch::start()).await?;
    let nodes = cluster.nodes().chain(cluster.observers()).map(|(node, _)| node).collect();
    let (promises, votes) = (cluster.quorums.phase1(), cluster.quorums.phase2());
    let empty = LastMinute { nodes, promises, votes, silent, messages: Vec::new(), gone: Vec::new() };
    Ok(empty.fill(&traces, every))
}

impl LastMinute {
    pub(super) fn fill(mut self, traces: &[ProcessTrace], every: u64) -> LastMinute {
        let mut all = rare_messages(traces);
        let slots = sample(traces, every.max(1));
        let slot_messages: Vec<Vec<MatchedMessage>> =
            slots.iter().map(|slot| matched_messages(*slot, &filter_by_slot(*slot, traces))).collect();
        all.extend(slot_messages.iter().flatten());

        let mut clocks = clocks(&all, traces);
        slot_messages.iter().for_each(|work| order_votes_before_chosen(work, &mut clocks, self.votes));
        let corrections = clocks.corrections();
        let at = |timestamp: Timestamp| timestamp.corrected(&corrections) - corrections[traces.len()];

        self.gone = self.nodes.iter().filter_map(|node| gone(*node, traces, at)).collect();
        for MatchedMessage { from, to, brief: summary, sent, arrived, .. } in all {
            let Some(sent_us) = sent.or(arrived).map(at) else { continue };
            let arrived_us = arrived.map(|arrived| at(arrived).max(sent_us));
            let is_gone = |gone: &Outage| {
                gone.who == to && gone.from_us <= sent_us && gone.to_us.is_none_or(|back| sent_us < back)
            };
            let is_lost = arrived.is_none()
                && (self.gone.iter().any(is_gone) || would_have_recorded(to, &summary, sent_us, traces, at));
            self.messages.push(RecordedMessage { from, to, brief: summary, sent_us, arrived_us, is_lost });
        }

        self.messages.sort_by_key(|message| (message.sent_us, message.arrived_us));
        self.drop_older_messages();
        self
    }

    /// Drops the messages and outages that are older than a minute. Keeps each acceptor's last
    /// promise from before that minute.
    fn drop_older_messages(&mut self) {
        let mut known = BTreeSet::new();
        let mut is_kept = |message: &RecordedMessage| {
            message.sent_us >= -MINUTE_US
                || matches!(message.brief, MessageSummary::Promise { .. }) && known.insert(message.from)
        };
        let mut kept: Vec<RecordedMessage> =
            self.messages.iter().rev().filter(|it| is_kept(it)).copied().collect();
        kept.reverse();
        self.messages = kept;
        self.gone.retain(|gone| gone.to_us.is_none_or(|back| back >= -MINUTE_US));
    }
}

/// Whether a message belongs to the steady-state processing of slots.
fn is_slot_work(summary: &MessageSummary) -> bool {
    summary.retention() == Retention::AsWork
}

/// The messages that aren't part of the steady-state processing of slots, such as those of
/// elections.
fn rare_messages(traces: &[ProcessTrace]) -> Vec<MatchedMessage> {
    let mut matched_messages = Vec::new();
    for (clock, ProcessTrace { node, events, .. }) in traces.iter().enumerate() {
        let rare_messages =
            events.iter().filter(|event| event.what.summary().is_some_and(|summary| !is_slot_work(summary)));
        rare_messages
            .for_each(|event| match_event(&mut matched_messages, (*node, clock), event, |summary| summary));
    }
    matched_messages
}

/// Picks the slots to sample: the newest ones that are divisible by `every`, and that occur in a
/// recorded Accept or Accepted message.
fn sample(traces: &[ProcessTrace], every: u64) -> Vec<Slot> {
    let summaries = traces
        .iter()
        .flat_map(|process_trace| &process_trace.events)
        .filter_map(|event| event.what.summary());
    let mut slots = BTreeSet::new();
    for summary in summaries {
        let (MessageSummary::Accept { slots: asked, .. } | MessageSummary::Accepted { slots: asked, .. }) =
            summary
        else {
            continue;
        };
        let newest = (0..MAX_SAMPLED_SLOTS).map_while(|back| (asked.last.0 / every).checked_sub(back));
        slots.extend(
            newest.map(|part| Slot(part * every)).filter(|slot| *slot >= asked.first.max(Slot::FIRST)),
        );
    }
    let older = slots.len().saturating_sub(MAX_SAMPLED_SLOTS as usize);
    slots.into_iter().skip(older).collect()
}

/// Filters all traces to the events of one slot, and of the commands that may be in that slot.
fn filter_by_slot(slot: Slot, traces: &[ProcessTrace]) -> Vec<ProcessTrace> {
    let is_about = |event: &&TraceEvent| match event.what.summary() {
        Some(MessageSummary::Propose | MessageSummary::Forward) => true,
        Some(
            summary @ (MessageSummary::Accept { .. }
            | MessageSummary::Accepted { .. }
            | MessageSummary::Chosen { .. }
            | MessageSummary::Replies { .. }),
        ) => summary.slots().is_some_and(|slots| slots.first <= slot && slot <= slots.last),
        _ => false,
    };
    let restrict_to_slot = |process_trace: &ProcessTrace| ProcessTrace {
        node: process_trace.node,
        events: process_trace.events.iter().filter(is_about).copied().collect(),
        clock_samples: Vec::new(),
    };
    traces.iter().map(restrict_to_slot).collect()
}

/// The last outage of the process `who`. It begins when another process last lost its connection to
/// `who`, and ends when `who` restarted. A process's clock counts from its start, so the restart is
/// time 0 on that clock.
fn gone(who: NodeId, traces: &[ProcessTrace], at: impl Fn(Timestamp) -> i64) -> Option<Outage> {
    let clock = traces.iter().position(|process_trace| process_trace.node == who);
    let to_us = clock.map(|clock| at(Timestamp { clock, us: 0 }));
    let lost = traces.iter().enumerate().flat_map(|(clock, process_trace)| {
        let lost = process_trace
            .events
            .iter()
            .filter(|it| it.peer == who && it.what == TraceEventKind::Disconnected);
        lost.map(move |event| Timestamp { clock, us: event.at_us })
    });
    let from_us = lost.map(at).filter(|lost| to_us.is_none_or(|back| *lost < back)).max();
    match to_us {
        Some(_) => from_us.map(|from_us| Outage { who, from_us, to_us }),
        None => Some(Outage { who, from_us: from_us.unwrap_or(-MINUTE_US), to_us }),
    }
}

/// Whether the process `who` would have a record of a message that was sent at `sent_us`, had the
/// message arrived. If so, a missing record proves that the message was lost.
///
/// A process keeps messages about slots in one bounded buffer, and rare events in another. So two
/// conditions must hold:
///
/// - The buffer for this kind of message still has an event from before `sent_us`. Otherwise, the
///   record may have been evicted.
/// - The trace has an event from after `sent_us`. Otherwise, the trace may end too early.
fn would_have_recorded(
    who: NodeId,
    summary: &MessageSummary,
    sent_us: i64,
    traces: &[ProcessTrace],
    at: impl Fn(Timestamp) -> i64,
) -> bool {
    let Some(clock) = traces.iter().position(|process_trace| process_trace.node == who) else { return false };
    let events = &traces[clock].events;
    let time = |event: &TraceEvent| at(Timestamp { clock, us: event.at_us });
    let is_like =
        |event: &TraceEvent| event.what.summary().is_some_and(is_slot_work) == is_slot_work(summary);
    events.iter().any(|event| is_like(event) && time(event) < sent_us)
        && events.iter().any(|event| time(event) > sent_us)
}
