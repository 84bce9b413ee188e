//! Records the recent control messages for the flight recorder, which is the always-on trace of a
//! process's messages. Control messages are the auxiliary ones, such as health reports.
//!
//! They have a ring buffer of their own, and are requested separately, because the wire format of
//! trace events has no variant for them.
//!
//! Some control messages are repeated at every tick. So messages with the same kind, peer and
//! direction are merged into a single entry, called a *run*. When the ring is full, the run whose
//! last message is oldest is evicted.

use std::collections::VecDeque;

use synod_protocol::{ClientId, Control, ControlEvent, NodeId};

/// Capacity of the ring. A report of all entries fits in 64 KiB.
const MAX_RUNS: usize = 512;
/// A pause of this many microseconds ends a run.
const RUN_GAP_US: u64 = 5_000_000;

#[derive(Debug)]
struct Run {
    peer: NodeId,
    is_sent: bool,
    summary: &'static str,
    count: u64,
    first_us: u64,
    last_us: u64,
}

/// Runs of control messages, ordered by their last message.
#[derive(Debug, Default)]
pub(super) struct ControlRing(VecDeque<Run>);

impl ControlRing {
    pub(super) fn record(&mut self, now_us: u64, peer: NodeId, is_sent: bool, control: &Control) {
        let Some(summary) = control.summary() else { return };
        // Record all clients as one peer. Their ids are random, so each new client would otherwise
        // begin runs of its own.
        let peer = if let NodeId::Client(_) = peer { ClientId(0).into() } else { peer };

        let mut recent =
            self.0.iter().rev().take_while(|run| now_us.saturating_sub(run.last_us) < RUN_GAP_US);
        let from_end =
            recent.position(|run| (run.peer, run.is_sent, run.summary) == (peer, is_sent, summary));
        let run = match from_end.and_then(|from_end| self.0.remove(self.0.len() - 1 - from_end)) {
            Some(run) => Run { count: run.count + 1, last_us: now_us, ..run },
            None => Run { peer, is_sent, summary, count: 1, first_us: now_us, last_us: now_us },
        };
        super::push(&mut self.0, MAX_RUNS, run);
    }

    pub(super) fn report(&self, now_us: u64) -> Vec<ControlEvent> {
        let event = |run: &Run| ControlEvent {
            peer: run.peer,
            is_sent: run.is_sent,
            summary: run.summary.into(),
            count: run.count,
            first_ago_us: now_us.saturating_sub(run.first_us),
            last_ago_us: now_us.saturating_sub(run.last_us),
        };
        self.0.iter().map(event).collect()
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::{AcceptorId, Ballot, Fitness, HandoverNote, ProposerId, wire};

    use super::*;

    const A1: NodeId = NodeId::Acceptor(AcceptorId(1));

    fn note(note: HandoverNote) -> Control {
        Control::Relay(ProposerId(2), note)
    }

    #[test]
    fn ticks_clients_and_monitors_evict_no_handover() {
        let mut ring = ControlRing::default();
        ring.record(0, A1, true, &note(HandoverNote::Offer(Ballot::NONE)));
        for tick in 1..=10_000 {
            ring.record(tick * 100_000, A1, false, &note(HandoverNote::Candidate(Fitness::default())));
            ring.record(tick * 100_000, ClientId(tick).into(), false, &Control::Receiving);
            ring.record(tick * 100_000, ClientId(tick).into(), false, &Control::AskHealth);
        }
        ring.record(1_000_000_000, A1, true, &note(HandoverNote::Offer(Ballot::NONE)));
        let events = ring.report(1_000_000_007);
        let runs: Vec<_> = events.iter().map(|it| (it.count, it.first_ago_us, it.last_ago_us)).collect();
        let ticks = (10_000, 999_900_007, 7);
        assert_eq!(runs, [(1, 1_000_000_007, 1_000_000_007), ticks, ticks, (1, 7, 7)]);
    }

    #[test]
    fn the_ring_and_its_report_are_bounded() {
        let mut ring = ControlRing::default();
        let longest = note(HandoverNote::TakeOver { ballot: Ballot::NONE, delay_ms: 0 });
        (0..2 * MAX_RUNS as u64)
            .for_each(|run| ring.record(run * RUN_GAP_US, ClientId(1).into(), true, &longest));
        let events = ring.report(u64::MAX);
        assert_eq!(events.len(), MAX_RUNS);
        let mut frame = Vec::new();
        wire::encode_control(&Control::ControlTrace(events), &mut frame);
        assert!(frame.len() <= 64 << 10, "{} bytes", frame.len());
    }
}
