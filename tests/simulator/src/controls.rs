//! How control messages get from one process to another.
//!
//! Those of a handover, a link probe and a relayed read travel as any message: they take time, and
//! may be lost, late or repeated. The others rely on TCP, so they are read before later messages,
//! and wait for their receiver's next step. No kind crosses a cut, or overtakes the queue of a
//! choked link.

use synod_protocol::{Control, HandoverNote, NodeId};

use crate::coverage::{Happening, Repair, Slowness};
use crate::node::Input;
use crate::story::Tracer;
use crate::world::{Event, World};

impl<T: Tracer> World<T> {
    pub(crate) fn send_control(&mut self, from: NodeId, to: NodeId, control: Control) {
        // Left out: the simulator has no operator, and its clients have no driver, which takes the
        // members. The tests in virtual time run both.
        if let Control::LeaderMoved(_) | Control::Members(_) = control {
            return;
        }
        self.count_control(from, &control);
        let pair @ (index, target) = (self.index_of(from), self.index_of(to));
        let Some(end) = self.network.end(index, target).filter(|end| end.peer == to) else { return };
        let is_loose = matches!(
            control,
            Control::Relay(..)
                | Control::LinkProbe(..)
                | Control::LinkProbed(..)
                | Control::AskReadSlot(..)
                | Control::ReadSlot(..)
        );
        let is_repeated = matches!(
            control,
            Control::Follow { .. }
                | Control::HearsLeader
                | Control::Receiving
                | Control::Delayed
                | Control::DiskDelay(_)
                | Control::WritesStalled(..)
                | Control::Settle(_)
                | Control::AskTruncation(_)
        );
        if self.network.is_cut(index, target) {
            if !is_loose && !is_repeated {
                self.held_controls.entry(pair).or_default().push((end.connection, control));
            }
        } else if is_loose || self.choked.contains_key(&pair) {
            self.send_timed(pair, end.connection, control);
        } else if let Control::SyncTime(_) = control {
            // Nobody knows of a sync before it has ended. Nor may the report overtake a hello.
            let sent_at = self.now.max(self.nodes[index].busy_until);
            let us = self.network.in_order(index, target, sent_at) - self.now;
            self.after(
                us,
                Event::Note { from, index: target, connection: end.connection, control: control.into() },
            );
        } else {
            self.hand_in(pair, end.connection, control);
        }
    }

    fn count_control(&mut self, from: NodeId, control: &Control) {
        self.see(match (from, control) {
            (NodeId::Proposer(_), Control::Relay(_, HandoverNote::TakeOver { delay_ms: 0, .. })) => {
                Happening::HandedOver
            }
            (NodeId::Proposer(_), Control::Relay(_, HandoverNote::TakeOver { .. })) => {
                Happening::SlowLeaderGaveWay
            }
            (NodeId::Acceptor(_), Control::Settle(_)) => Happening::SettledByAcceptor,
            (_, Control::TxnCosts(..)) => Happening::CallersReported,
            (_, Control::SyncTime(1..)) => return self.coverage.note(Slowness::SyncReported),
            (_, Control::DiskDelay(_)) => return self.coverage.note(Slowness::DelayReported),
            (_, Control::AskTruncation(_)) => return self.coverage.note_repair(Repair::Requested),
            _ => return,
        });
    }

    fn hand_in(&mut self, (index, target): (usize, usize), connection: u64, control: Control) {
        if let Some(socket) = self.network.socket(target, connection) {
            let from = self.nodes[index].id;
            self.nodes[target].inbox.push(Input::Control { from, on: socket.id, control: control.into() });
        }
    }

    fn send_timed(&mut self, pair @ (index, target): (usize, usize), connection: u64, control: Control) {
        let is_ordered = self.weather.ordered;
        if !is_ordered && self.random.network.happens(self.weather.lost) {
            return;
        }
        let Some(left_at) = self.transmit_control(pair, connection, &control) else { return };
        let sender = &self.nodes[index];
        let left_at = if sender.slow_sync_us.is_some() { left_at.max(sender.busy_until) } else { left_at };
        for _ in 0..=u8::from(!is_ordered && self.random.network.happens(self.weather.repeated)) {
            let late_us =
                if self.random.network.happens(self.weather.late) { self.weather.late_us } else { 0 };
            let at = left_at + self.way_us(index, target) + self.random.network.between(0, late_us);
            let (from, control) = (self.nodes[index].id, Box::new(control.clone()));
            self.after(at - self.now, Event::Note { from, index: target, connection, control });
        }
    }

    /// Partitions have ended. The control messages that they held back come first.
    pub(crate) fn let_controls_through(&mut self) {
        for (pair, controls) in std::mem::take(&mut self.held_controls) {
            if self.network.is_cut(pair.0, pair.1) {
                self.held_controls.insert(pair, controls);
            } else {
                controls
                    .into_iter()
                    .for_each(|(connection, control)| self.hand_in(pair, connection, control));
            }
        }
    }
}
