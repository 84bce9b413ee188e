//! Trace events, and the request with which a monitor, such as `synod top`, fetches them.
//!
//! Each daemon keeps its events in two bounded buffers. One has the latest messages about slots,
//! and the other has rarer events, such as elections. Events contain no keys or values, and any
//! client may fetch them. The daemon's event loop replies without involving the role. Consensus
//! doesn't depend on the trace, so losing it is harmless.

use serde::{Deserialize, Serialize};

use crate::ids::{NodeId, Slot, SlotRange};
use crate::trace::histogram::DurationHistogram;
use crate::trace::summary::MessageSummary;

/// Maximum events in one reply, so that it always fits in 64 KiB.
pub const MAX_EVENTS: usize = 800;

/// One event in a process's trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceEvent {
    /// The event's sequence number, counted from 1 in each incarnation of the process.
    pub seq: u64,
    /// The time of the event, in microseconds on the process's own clock.
    pub at_us: u64,
    /// For a sent message, the duration of the disk sync that it had to wait for, in microseconds.
    /// 0 if there was none.
    pub sync_us: u32,
    /// The other process.
    pub peer: NodeId,
    /// What happened between this process and the peer.
    pub what: TraceEventKind,
}

/// What happened between a process and its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TraceEventKind {
    /// The process sent this message. If messages to several clients were coalesced into one event,
    /// only the first client is named.
    Sent(MessageSummary),
    /// The process received this message. If several messages were coalesced into one event, only
    /// the first sender is named.
    Received(MessageSummary),
    /// A connection was established.
    Connected,
    /// The connection ended.
    Disconnected,
}

impl TraceEventKind {
    /// The message's summary, if the event is a message.
    pub fn summary(&self) -> Option<&MessageSummary> {
        match self {
            TraceEventKind::Sent(summary) | TraceEventKind::Received(summary) => Some(summary),
            TraceEventKind::Connected | TraceEventKind::Disconnected => None,
        }
    }
}

/// A request for trace events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceRequest {
    /// Selects only events with higher sequence numbers.
    pub after: u64,
    /// Samples the events about slots: only slots whose number is divisible by this value are
    /// selected. The same value selects the same slots in all processes. 0 and 1 select every slot.
    pub every: u64,
    /// Selects only the events about this slot, and none of the rarer events.
    pub slot: Option<Slot>,
}

impl TraceRequest {
    /// Whether the request selects any of these slots.
    pub fn wants(&self, slots: SlotRange) -> bool {
        let SlotRange { first, last } = slots;
        let every = self.every.max(1);
        self.slot.is_none_or(|slot| first <= slot && slot <= last) && last.0 / every * every >= first.0.max(1)
    }

    /// Whether the request selects every event after [`TraceRequest::after`].
    pub fn wants_all(&self) -> bool {
        self.every <= 1 && self.slot.is_none()
    }
}

/// The reply to a [`TraceRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceReply {
    /// The incarnation: random bits drawn when the process started. A new value means that the
    /// process has restarted, which resets its sequence numbers, clock and counters.
    pub life: u64,
    /// The process's own clock at this reply, in microseconds.
    pub now_us: u64,
    /// The requested events, oldest first.
    pub events: Vec<TraceEvent>,
    /// The value of [`TraceRequest::after`] for the next request.
    pub upto: u64,
    /// The number of requested events that were lost because newer events had overwritten them.
    pub overwritten: u64,
    /// The counters of this incarnation.
    pub counts: Counters,
    /// The health of the process.
    pub health: Health,
}

/// The state of a process's binary, disk and certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Health {
    /// The version of the program.
    pub version: String,
    /// The free space on the process's disk, if it has one.
    pub free_bytes: Option<u64>,
    /// When the process's certificate expires, in seconds since 1970. `None` without TLS.
    pub certified_until: Option<u64>,
    /// Whether the disk is read-only.
    pub is_read_only: bool,
    /// Whether the data directory is on a file system in memory, and is therefore lost when the
    /// machine stops.
    pub is_in_memory: bool,
}

/// Cumulative counters since the process started. To measure an interval, subtract an earlier
/// reply's counters from a later reply's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Counters {
    /// Puts, deletes and other writes that a learner has replied to.
    pub writes: u64,
    /// Reads that a learner has replied to.
    pub reads: u64,
    /// At the leader: latency from a slot's first Accept until it is chosen.
    pub chosen: DurationHistogram,
    /// Latency of disk syncs.
    pub synced: DurationHistogram,
    /// Duration of event-loop steps, syncs included. All other work waits during a step.
    pub turns: DurationHistogram,
}

/// A message between a monitor and a daemon's event loop. The role never sees it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TraceMessage {
    /// The request.
    Ask(TraceRequest),
    /// The reply.
    Events(Box<TraceReply>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{Ballot, ClientId};
    use crate::wire;

    fn slots(first: u64, last: u64) -> SlotRange {
        SlotRange { first: Slot(first), last: Slot(last) }
    }

    #[test]
    fn a_request_samples_slots_by_number() {
        let every = TraceRequest { every: 10, ..TraceRequest::default() };
        for (first, last, wanted) in
            [(10, 10, true), (9, 11, true), (11, 19, false), (0, 9, false), (1, 30, true)]
        {
            assert_eq!(every.wants(slots(first, last)), wanted, "{first}-{last}");
        }
        let one = TraceRequest { slot: Some(Slot(7)), ..TraceRequest::default() };
        assert!(one.wants(slots(7, 7)) && one.wants(slots(1, 9)) && !one.wants(slots(8, 9)));
        assert!(TraceRequest::default().wants(slots(3, 3)));
    }

    #[test]
    fn the_largest_reply_fits_64_kib() {
        let ballot = Ballot::NONE;
        let what = TraceEventKind::Sent(MessageSummary::Nack { ballot, promised: ballot });
        let event = TraceEvent { seq: 1, at_us: 2, sync_us: 3, peer: ClientId(4).into(), what };
        let mut chosen = DurationHistogram::default();
        chosen.record(u64::MAX);
        let (synced, turns) = (chosen.clone(), chosen.clone());
        let counts = Counters { chosen, synced, turns, ..Counters::default() };
        let events = vec![event; MAX_EVENTS];
        let health = Health {
            version: "10.10.10".into(),
            free_bytes: Some(u64::MAX),
            certified_until: Some(u64::MAX),
            ..Health::default()
        };
        let reply = TraceReply { life: 1, now_us: 2, events, upto: 3, overwritten: 4, counts, health };
        let mut frame = Vec::new();
        wire::encode_trace(&TraceMessage::Events(Box::new(reply)), &mut frame);
        assert!(frame.len() <= 64 << 10, "{} bytes", frame.len());
    }
}
