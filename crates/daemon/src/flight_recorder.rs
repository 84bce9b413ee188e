//! The flight recorder: a trace of the messages that this process has recently sent and received.
//!
//! The recorder is always on, so the trace is available after a failure. [`MessageSummary`]
//! summarizes each message. Keys and values are never recorded. There are three ring buffers of
//! fixed size:
//!
//! - Events about slots. Under load, this ring covers a few seconds.
//! - Rarer events, such as elections. This ring covers hours, because load doesn't evict them.
//! - Control messages (see `controls.rs`).
//!
//! Recording is cheap: it needs only a few clock readings per batch, and allocates nothing per
//! message. The trace is lost when the process exits, so the last events before a halt are only in
//! the process's log.

mod controls;

use std::collections::VecDeque;

use synod_link::host;
use synod_protocol::trace::events::{
    Counters, Health, MAX_EVENTS, TraceEvent, TraceEventKind, TraceReply, TraceRequest,
};
use synod_protocol::trace::summary::{MessageSummary, Retention, Summarize};
use synod_protocol::{Control, ControlEvent, NodeId, Slot};
use tokio::time::{Duration, Instant};

/// Capacity of the ring for events about slots.
const SLOT_RING_EVENTS: usize = 8_192;
/// Capacity of the ring for rarer events.
const RARE_RING_EVENTS: usize = 1_024;
/// How many of the latest rare events are searched for a duplicate.
const DEDUP_WINDOW: usize = 16;
/// Maximum number of slots whose latency is being measured.
const MAX_TIMED_SLOTS: usize = 4_096;

/// The recent trace and the counters of this process.
#[derive(Debug)]
pub(crate) struct FlightRecorder {
    /// A random number that identifies this start of the process.
    incarnation: u64,
    /// The origin of all timestamps.
    start: Instant,
    /// The timestamp of the current batch, in microseconds.
    now_us: u64,
    /// How long the disk took to sync the records of this batch.
    sync_us: u32,
    /// The sequence number of the latest event.
    seq: u64,
    slot_events: VecDeque<TraceEvent>,
    rare_events: VecDeque<TraceEvent>,
    controls: controls::ControlRing,
    counts: Counters,
    /// The slots that aren't chosen yet, each with the time at which this leader first proposed it.
    in_flight: VecDeque<(Slot, u64)>,
}

impl FlightRecorder {
    pub(crate) fn new() -> FlightRecorder {
        FlightRecorder {
            incarnation: host::random(),
            start: Instant::now(),
            now_us: 0,
            sync_us: 0,
            seq: 0,
            slot_events: VecDeque::with_capacity(SLOT_RING_EVENTS),
            rare_events: VecDeque::with_capacity(RARE_RING_EVENTS),
            controls: controls::ControlRing::default(),
            counts: Counters::default(),
            in_flight: VecDeque::new(),
        }
    }

    #[inline]
    pub(crate) fn start(&self) -> Instant {
        self.start
    }

    /// Records the start of a batch of messages.
    pub(crate) fn begin(&mut self, now: Duration) {
        (self.now_us, self.sync_us) = (now.as_micros() as u64, 0);
    }

    /// Records the end of a batch, whose messages are about to be sent. If the batch wrote records,
    /// `synced_from` is the time at which their sync began.
    pub(crate) fn release(&mut self, now: Duration, synced_from: Option<Duration>) {
        let now_us = now.as_micros() as u64;
        self.counts.turns.record(now_us - self.now_us);
        self.now_us = now_us;

        let took_us = synced_from.map_or(0, |from| (now - from).as_micros().max(1) as u64);
        if took_us > 0 {
            self.counts.synced.record(took_us);
        }
        self.sync_us = u32::try_from(took_us).unwrap_or(u32::MAX);
    }

    /// Records a received message.
    pub(crate) fn received(&mut self, from: NodeId, message: &impl Summarize) {
        message.brief(&mut |summary| self.record_message(from, TraceEventKind::Received(summary), summary));
    }

    /// Records a sent message.
    pub(crate) fn sent(&mut self, to: NodeId, message: &impl Summarize) {
        message.brief(&mut |summary| {
            self.count(&summary);
            self.record_message(to, TraceEventKind::Sent(summary), summary);
        });
    }

    /// Records a received control message.
    pub(crate) fn received_control(&mut self, from: NodeId, control: &Control) {
        self.controls.record(self.now_us, from, false, control);
    }

    /// Records a sent control message.
    pub(crate) fn sent_control(&mut self, to: NodeId, control: &Control) {
        self.controls.record(self.now_us, to, true, control);
    }

    /// Returns the recorded control messages.
    pub(crate) fn report_controls(&self) -> Vec<ControlEvent> {
        self.controls.report(self.now_us)
    }

    /// Records that a connection came up or ended. Clients' connections are too frequent to record.
    pub(crate) fn link_changed(&mut self, peer: NodeId, is_up: bool) {
        if !matches!(peer, NodeId::Client(_)) {
            self.record_rare_event(
                peer,
                if is_up { TraceEventKind::Connected } else { TraceEventKind::Disconnected },
            );
        }
    }

    /// The counters since the start.
    pub(crate) fn counts(&self) -> &Counters {
        &self.counts
    }

    /// Answers a trace request.
    pub(crate) fn report(&self, ask: &TraceRequest) -> TraceReply {
        let [mut slot_events, mut rare_events] = [&self.slot_events, &self.rare_events].map(|ring| {
            let from = ring.partition_point(|event| event.seq <= ask.after);
            ring.range(from..).peekable()
        });
        let retained = (slot_events.len() + rare_events.len()) as u64;
        let overwritten = self.seq.saturating_sub(ask.after).saturating_sub(retained);

        // Merge the two rings by sequence number.
        let in_order = std::iter::from_fn(|| {
            let is_rare_next = rare_events.peek().is_some_and(|rare_events| {
                slot_events.peek().is_none_or(|slot_events| rare_events.seq < slot_events.seq)
            });
            if is_rare_next { rare_events.next() } else { slot_events.next() }
        });

        let (mut events, mut upto) = (Vec::new(), self.seq);
        // Messages with clients' commands name no slot, so the filter drops them when a slot is
        // requested. To show where a slot's commands came from, remember the last such message, and
        // report it just before the next Accept.
        let mut commands = None;
        for event in in_order {
            if !is_wanted(ask, event) {
                if matches!(
                    event.what,
                    TraceEventKind::Received(MessageSummary::Propose | MessageSummary::Forward)
                ) {
                    commands = Some(event);
                }
                continue;
            }
            if events.len() + 2 > MAX_EVENTS {
                break;
            }
            if matches!(event.what, TraceEventKind::Sent(MessageSummary::Accept { .. })) {
                events.extend(commands.take());
            }
            events.push(*event);
            upto = event.seq;
        }
        if events.len() + 2 <= MAX_EVENTS {
            upto = self.seq;
        }

        let (incarnation, now_us, counts) =
            (self.incarnation, self.start.elapsed().as_micros() as u64, self.counts.clone());
        TraceReply { life: incarnation, now_us, events, upto, overwritten, counts, health: Health::default() }
    }

    fn record_message(&mut self, peer: NodeId, what: TraceEventKind, summary: MessageSummary) {
        match summary.retention() {
            Retention::Never => {}
            Retention::AsWork => self.record_slot_event(peer, what),
            Retention::AsRare => self.record_rare_event(peer, what),
        }
    }

    fn record_slot_event(&mut self, peer: NodeId, what: TraceEventKind) {
        if let Some(last) = self.slot_events.back_mut()
            && last.at_us == self.now_us
            && let (NodeId::Client(_), NodeId::Client(_)) = (last.peer, peer)
            && let (TraceEventKind::Sent(previous), TraceEventKind::Sent(next))
            | (TraceEventKind::Received(previous), TraceEventKind::Received(next)) =
                (&mut last.what, &what)
            && previous.coalesce(next)
        {
            return;
        }

        let event = self.event(peer, what);
        push(&mut self.slot_events, SLOT_RING_EVENTS, event);
    }

    /// Records a rare event, unless it repeats the latest event of the same peer. Otherwise
    /// repeated messages, such as the reports of a full disk, would fill the ring.
    fn record_rare_event(&mut self, peer: NodeId, what: TraceEventKind) {
        let latest = self.rare_events.iter().rev().take(DEDUP_WINDOW).find(|event| event.peer == peer);
        if latest.is_none_or(|event| event.what != what) {
            let event = self.event(peer, what);
            push(&mut self.rare_events, RARE_RING_EVENTS, event);
        }
    }

    fn event(&mut self, peer: NodeId, what: TraceEventKind) -> TraceEvent {
        self.seq += 1;
        TraceEvent { seq: self.seq, at_us: self.now_us, sync_us: self.sync_us, peer, what }
    }

    /// Counts sent replies, and measures how long slots take to be chosen.
    fn count(&mut self, summary: &MessageSummary) {
        if let MessageSummary::Replies { count, .. } = summary {
            self.counts.writes += u64::from(*count);
        } else if let MessageSummary::ReadReplies { count } = summary {
            self.counts.reads += u64::from(*count);
        } else if let MessageSummary::Accept { slots, .. } = summary {
            // An Accept is sent to each acceptor, and may be resent. Only the first Accept for a
            // slot starts the measurement.
            let first = self.in_flight.back().map_or(slots.first, |(last, _)| slots.first.max(last.next()));
            for slot in (first.0..=slots.last.0).map(Slot) {
                push(&mut self.in_flight, MAX_TIMED_SLOTS, (slot, self.now_us));
            }
        } else if let MessageSummary::Chosen { slots, .. } = summary {
            while let Some((_, proposed_us)) = self.in_flight.front().filter(|(slot, _)| *slot <= slots.last)
            {
                self.counts.chosen.record(self.now_us - proposed_us);
                self.in_flight.pop_front();
            }
        } else if let MessageSummary::Prepare { .. } = summary {
            // A Prepare means that this proposer has lost its leadership. Stop timing its slots,
            // because another leader may have completed them.
            self.in_flight.clear();
        }
    }
}

fn is_wanted(ask: &TraceRequest, event: &TraceEvent) -> bool {
    let summary = event.what.summary();
    match summary.and_then(MessageSummary::slots) {
        Some(slots) => ask.wants(slots),
        None => {
            ask.wants_all()
                || ask.slot.is_none()
                    && summary.is_none_or(|summary| summary.retention() == Retention::AsRare)
        }
    }
}

/// Adds to a ring of capacity `max`, evicting the oldest item.
fn push<T>(ring: &mut VecDeque<T>, max: usize, item: T) {
    if ring.len() == max {
        ring.pop_front();
    }
    ring.push_back(item);
}

#[cfg(test)]
mod tests {
    use synod_protocol::command::{Outcome, Reply, SessionId};
    use synod_protocol::membership::disk_positions::DiskPosition;
    use synod_protocol::message::{
        Accept, Accepted, Chosen, Message, Propose, ToAcceptor, ToClient, ToLearner, ToProposer,
    };
    use synod_protocol::value::Entry;
    use synod_protocol::{
        AcceptorId, Ballot, ClientId, DiskId, LearnerId, ProposerId, Revision, SlotRange, Value,
    };

    use super::*;

    const A1: NodeId = NodeId::Acceptor(AcceptorId(1));
    const L1: NodeId = NodeId::Learner(LearnerId(1));

    fn ballot() -> Ballot {
        Ballot { round: 3, proposer: ProposerId(1), life: 4 }
    }

    fn accept(slot: u64) -> Message {
        let entries = vec![Entry { slot: Slot(slot), value: Value::NOOP }];
        let accept = Accept { ballot: ballot(), chosen: Slot::ZERO, floor: Slot::FIRST, entries };
        Message::Acceptor(ToAcceptor::Accept(accept))
    }

    fn accepted(slot: u64) -> ToProposer {
        let slots = vec![SlotRange { first: Slot(slot), last: Slot(slot) }];
        let disk = DiskPosition { id: DiskId(1), position: 2 };
        let (held, floor) = (Slot::ZERO, Slot::FIRST);
        ToProposer::Accepted(Accepted {
            ballot: ballot(),
            disk,
            slots,
            held,
            floor,
            room_bytes: 9,
            known: (1, Ballot::NONE),
        })
    }

    fn chosen(slot: u64) -> Message {
        let (prefix, first, values) = (Slot(slot), Slot(slot), vec![Value::NOOP]);
        let (ballot, withheld_bytes, free_bytes) = (ballot(), 0, 9);
        Message::Learner(ToLearner::Chosen(Chosen {
            ballot,
            prefix,
            first,
            values,
            withheld_bytes,
            room_bytes: free_bytes,
        }))
    }

    fn propose() -> ToProposer {
        ToProposer::Propose(Propose { tag: 1, commands: Value::NOOP })
    }

    fn replies(slots: &[u64]) -> Message {
        let session = SessionId { slot: Slot(1), position: 0 };
        let outcome = Outcome::Put { revision: Revision(1) };
        let reply = |slot: &u64| Reply { session, sequence: 1, slot: Slot(*slot), outcome };
        Message::Client(ToClient::Replies(slots.iter().map(reply).collect()))
    }

    fn client(id: u64) -> NodeId {
        ClientId(id).into()
    }

    /// Pages through the whole trace.
    fn all(recorder: &FlightRecorder, mut ask: TraceRequest) -> Vec<TraceEvent> {
        let mut events = Vec::new();
        loop {
            let reply = recorder.report(&ask);
            assert!(reply.events.len() <= MAX_EVENTS);
            if reply.upto == ask.after {
                return events;
            }
            ask.after = reply.upto;
            events.extend(reply.events);
        }
    }

    #[test]
    fn load_evicts_no_election_and_overwritten_events_are_counted() {
        let mut recorder = FlightRecorder::new();
        recorder.received(client(1), &ToAcceptor::Prepare { ballot: ballot(), after: Slot::ZERO });
        recorder.link_changed(client(1), true);
        let slots = 3 * SLOT_RING_EVENTS as u64;
        (1..=slots).for_each(|slot| recorder.sent(A1, &accept(slot)));
        let first = recorder.report(&TraceRequest::default());
        assert_eq!(
            (first.overwritten, first.events.len()),
            (slots - SLOT_RING_EVENTS as u64, MAX_EVENTS - 1)
        );
        let events = all(&recorder, TraceRequest::default());
        assert!(
            matches!(events[0].what, TraceEventKind::Received(MessageSummary::Prepare { .. })),
            "{:?}",
            events[0]
        );
        assert_eq!(events.len(), 1 + SLOT_RING_EVENTS);
        assert!(events.is_sorted_by_key(|event| event.seq));
        let every = TraceRequest { every: 1_024, ..TraceRequest::default() };
        assert_eq!(all(&recorder, every).len(), 1 + SLOT_RING_EVENTS / 1_024);
    }

    #[test]
    fn client_messages_are_coalesced_and_reported_with_their_slot() {
        let mut recorder = FlightRecorder::new();
        (1..=1_000).for_each(|id| recorder.received(client(id), &propose()));
        recorder.sent(A1, &accept(7));
        recorder.received(A1, &accepted(7));
        (1..=1_000).for_each(|id| recorder.received(client(id), &propose()));
        recorder.sent(A1, &accept(8));
        let ask = TraceRequest { slot: Some(Slot(7)), ..TraceRequest::default() };
        let whats: Vec<TraceEventKind> = all(&recorder, ask).iter().map(|event| event.what).collect();
        let slots = SlotRange { first: Slot(7), last: Slot(7) };
        let [accept_summary, voted] = [
            MessageSummary::Accept { ballot: ballot(), slots },
            MessageSummary::Accepted { ballot: ballot(), slots },
        ];
        assert_eq!(
            whats,
            [
                TraceEventKind::Received(MessageSummary::Propose),
                TraceEventKind::Sent(accept_summary),
                TraceEventKind::Received(voted)
            ]
        );
        assert_eq!(recorder.seq, 5);
        (1..=1_000).for_each(|id| recorder.sent(client(id), &replies(&[7 + id % 2])));
        let reply = recorder.report(&TraceRequest { after: 5, ..TraceRequest::default() });
        let slots = SlotRange { first: Slot(7), last: Slot(8) };
        assert_eq!(
            reply.events[0].what,
            TraceEventKind::Sent(MessageSummary::Replies { count: 1_000, slots })
        );
        assert_eq!((reply.events.len(), reply.counts.writes), (1, 1_000));
    }

    #[test]
    fn a_slot_is_timed_from_its_first_accept_to_its_chosen_message() {
        let mut recorder = FlightRecorder::new();
        let moments = [10, 14, 20].map(Duration::from_millis);
        recorder.release(moments[0], None);
        recorder.sent(A1, &accept(7));
        recorder.release(moments[1], None);
        [accept(7), accept(8)].iter().for_each(|message| recorder.sent(A1, message));
        recorder.release(moments[2], Some(moments[1]));
        [chosen(7), chosen(7), chosen(8)].iter().for_each(|message| recorder.sent(L1, message));
        let reply = recorder.report(&TraceRequest::default());
        assert_eq!(reply.counts.chosen.count(), 2);
        let within = |share| reply.counts.chosen.quantile_us(share).unwrap();
        assert!((6_000..7_500).contains(&within(0.5)) && (10_000..12_500).contains(&within(1.0)));
        let last = reply.events.last().unwrap();
        assert_eq!((last.at_us, last.sync_us), (20_000, 6_000));
    }

    #[test]
    fn repeated_reports_of_a_full_disk_are_one_event() {
        let mut recorder = FlightRecorder::new();
        let ToProposer::Accepted(accepted) = accepted(7) else { unreachable!() };
        let full = ToProposer::Accepted(Accepted { room_bytes: 0, slots: Vec::new(), ..accepted });
        for _ in 0..100 {
            recorder.received(A1, &full);
            recorder.received(NodeId::Acceptor(AcceptorId(2)), &full);
        }
        assert_eq!(recorder.rare_events.len(), 2);
        recorder.link_changed(A1, false);
        recorder.link_changed(A1, true);
        recorder.received(A1, &full);
        assert_eq!(recorder.rare_events.len(), 5);
    }
}
