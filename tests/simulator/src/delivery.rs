//! How messages get from one process to another, or get lost.

use bytes::Bytes;
use synod_protocol::message::{
    Fetched, Message, ProposeRefusal, ReadOutcome, Status, ToAcceptor, ToClient, ToLearner, ToProposer,
};
use synod_protocol::transport::timeouts::{RoundTrips, Timeouts};
use synod_protocol::tuning::Tuning;
use synod_protocol::{NodeId, Slot, Value, wire};

use crate::coverage::Happening;
use crate::network::End;
use crate::node::Input;
use crate::node_indexes::OPERATOR;
use crate::plan::Us;
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::{Event, World};

/// Messages that are encoded and decoded on their way, per thousand.
const ENCODED: u64 = 20;

impl<T: Tracer> World<T> {
    /// A message leaves at `at`, which may be in the future. The ledger checks what it claims; then
    /// it is delivered, delayed, repeated or lost.
    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, message: Message, at: Us) -> Check {
        self.ledger.on_sent(from, &message, self.now, &mut self.coverage)?;
        self.count_message(from, to, &message);
        if to == NodeId::Client(OPERATOR) {
            self.on_operator_reply(&message);
            return self.check_health(from, &message);
        }
        let (index, target) = (self.index_of(from), self.index_of(to));
        self.steps.on_sent(&self.nodes[index], to, &message, &self.plan.cluster.tuning)?;
        self.spring_ambush(index, &message);
        // A process that isn't there has no connection, nor has one whose id has changed.
        let Some(End { connection, .. }) = self.network.end(index, target).filter(|end| end.peer == to)
        else {
            return Ok(());
        };
        let ordered = self.weather.ordered || needs_order(&message);
        if self.network.is_cut(index, target) {
            self.see(Happening::MessageCut);
            if ordered {
                self.hold(
                    index,
                    target,
                    Event::Arrive { from, to, message: Box::new(message), connection, outlives: false },
                );
            }
            return Ok(());
        }
        if !ordered && self.random.network.happens(self.weather.lost) {
            self.see(Happening::MessageLost);
            return Ok(());
        }
        let Some(at) = self.transmit((index, target), connection, &message, at) else {
            // TCP loses nothing while the connection lasts.
            if ordered {
                self.reset(index, target);
            }
            return Ok(());
        };
        if self.random.network.happens(ENCODED) {
            round_trip(&message)?;
        }
        let with_client = matches!(from, NodeId::Client(_)) || matches!(to, NodeId::Client(_));
        // A learner's pin ends with its connection, so nothing that pins may arrive after that.
        let pins = matches!(
            message,
            Message::Proposer(ToProposer::Subscribe(_)) | Message::Learner(ToLearner::SnapshotFetch(_))
        );
        let outlives = !(ordered || with_client || pins);
        // A refused proposal is certain to have no effect only if it arrived once. Connections
        // ensure that.
        let once = matches!(
            message,
            Message::Proposer(ToProposer::Propose(_)) | Message::Learner(ToLearner::Forward(_))
        );
        if !(ordered || once) && self.random.network.happens(self.weather.repeated) {
            self.see(Happening::MessageRepeated);
            let at = at + self.random.network.between(0, self.weather.late_us.max(1_000));
            self.arrive(
                at,
                Event::Arrive { from, to, message: Box::new(message.clone()), connection, outlives },
            );
        }
        let mut at = at + self.way_us(index, target);
        if self.random.network.happens(self.weather.late) {
            self.see(Happening::MessageLate);
            at += self.random.network.between(0, self.weather.late_us);
        }
        if ordered {
            at = self.network.in_order(index, target, at);
        }
        self.arrive(at, Event::Arrive { from, to, message: Box::new(message), connection, outlives });
        Ok(())
    }

    fn arrive(&mut self, at: Us, event: Event) {
        self.after(at - self.now, event);
    }

    pub(crate) fn on_arrive(
        &mut self,
        from: NodeId,
        to: NodeId,
        message: Message,
        connection: u64,
        outlives: bool,
    ) {
        let (index, target) = (self.index_of(from), self.index_of(to));
        let socket = self.network.socket(target, connection);
        // No server's message reaches a role that doesn't know its cluster yet.
        let outlives =
            outlives && self.nodes[target].network().is_some_and(|own| own.identity().cluster.is_some());
        // A removed learner answers every request, and a peer tolerates the reply only if it has
        // seen the removal. TCP brings no request of a peer that has restarted since then.
        let is_for_removed = matches!(from, NodeId::Learner(_)) && self.removed_learners.contains(&to);
        let outlives = outlives && (socket.is_some() || !is_for_removed);
        if (socket.is_some() || outlives) && self.nodes[target].id == to {
            let on = socket.filter(|_| !outlives).map(|socket| socket.id);
            if let Some(message) = self.introduction(from, &message) {
                self.put_in(target, Input::Message { from, message, on });
            }
            self.put_in(target, Input::Message { from, message, on });
        }
        if socket.is_none() {
            self.refuse_stale(index, target, connection);
        }
    }

    fn count_message(&mut self, from: NodeId, to: NodeId, message: &Message) {
        let seen = match message {
            Message::Acceptor(ToAcceptor::Accept(accept)) => {
                if self.ballots.insert(accept.ballot) {
                    self.see(Happening::Election);
                }
                let healed = accept.entries.iter().filter(|entry| entry.slot <= accept.chosen).count();
                return self.coverage.add(Happening::CaughtUpSlot, healed as u64);
            }
            Message::Proposer(ToProposer::Promise(promise)) if promise.floor < self.ledger.floor() => {
                Happening::FloorsDiffer
            }
            Message::Proposer(ToProposer::Promise(promise)) if !promise.complete => {
                self.coverage.add(Happening::HeldIncomplete, u64::from(promise.held.0 > 0));
                Happening::ChunkedPromise
            }
            Message::Proposer(ToProposer::Nack { .. }) => Happening::Preempted,
            Message::Proposer(ToProposer::Settle { .. }) => Happening::Settled,
            Message::Proposer(ToProposer::Fetched(fetched)) => {
                return self.count_fetched(Happening::FetchedByLeader, fetched);
            }
            Message::Learner(ToLearner::Fetched(fetched))
                if fetched.values.is_empty() && (Slot::FIRST..fetched.floor).contains(&fetched.first) =>
            {
                Happening::FetchBelowFloor
            }
            Message::Learner(ToLearner::Fetched(fetched)) => match from {
                NodeId::Acceptor(_) => return self.count_fetched(Happening::FetchedByLearner, fetched),
                NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_) => {
                    return self.count_fetched(Happening::FetchedFromPeer, fetched);
                }
            },
            Message::Learner(ToLearner::SnapshotFetch(fetch)) => {
                let changed = self.transfers.asked(from, to, !fetch.cursor.is_empty());
                return self.coverage.add(Happening::SnapshotSenderChanged, u64::from(changed));
            }
            Message::Learner(ToLearner::SnapshotChunk(_)) => {
                if let Some((node, down_us)) = self.transfers.given(from, to) {
                    self.after(0, Event::Crash { node, down_us });
                }
                return;
            }
            Message::Learner(ToLearner::Forward(_)) if matches!(from, NodeId::Learner(_)) => {
                Happening::Relayed
            }
            Message::Learner(ToLearner::Forward(_)) => Happening::Forwarded,
            Message::Learner(ToLearner::Refused { reason: ProposeRefusal::Busy { .. }, .. })
            | Message::Client(ToClient::Refused { reason: ProposeRefusal::Busy { .. }, .. }) => {
                Happening::Busy
            }
            Message::Client(ToClient::ReadReplies(replies)) => {
                let busy = replies.iter().filter(|reply| matches!(reply.outcome, ReadOutcome::Busy { .. }));
                return self.coverage.add(Happening::Busy, busy.count() as u64);
            }
            Message::Acceptor(_) | Message::Proposer(_) | Message::Learner(_) | Message::Client(_) => return,
        };
        self.see(seen);
    }

    fn count_fetched(&mut self, seen: Happening, fetched: &Fetched) {
        self.coverage.add(seen, fetched.values.len() as u64);
    }

    /// The operator asks one of the servers for its status.
    pub(crate) fn ask(&mut self) -> Check {
        self.after(100_000, Event::Ask);
        let index = self.random.nodes.below(self.node_indexes.count() - 1);
        let message = match self.nodes[index].id {
            NodeId::Acceptor(_) => Message::Acceptor(ToAcceptor::Status { request: 0 }),
            NodeId::Proposer(_) => Message::Proposer(ToProposer::Status { request: 0 }),
            NodeId::Learner(_) => Message::Learner(ToLearner::Status { request: 0 }),
            NodeId::Client(_) => return Ok(()),
        };
        self.put_in(index, Input::Message { from: NodeId::Client(OPERATOR), message, on: None });
        Ok(())
    }

    /// I14: queues and buffers of a process stay within their limits.
    fn check_health(&mut self, from: NodeId, message: &Message) -> Check {
        let Message::Client(ToClient::Status { status, .. }) = message else { return Ok(()) };
        self.see(Happening::Healthy);
        let (tuning, limits) = (&self.plan.cluster.tuning, &self.plan.cluster.limits);
        // Long round trips allow more in flight.
        let quorum_ms = self.nodes[self.index_of(from)].longest_trip_ms;
        let times = Timeouts::new(tuning.election_timeout_ms, RoundTrips { quorum_ms, farthest_ms: 0 });
        let widest = Tuning { times, ..tuning.clone() };
        // One command may be larger than a batch that is drawn small.
        let in_flight_bytes = widest.bytes_in_flight() + Tuning::default().batch_bytes;
        let within = match status {
            Status::Acceptor(status) => status.highest >= status.held,
            Status::Proposer(status) => {
                status.in_flight <= widest.slots_in_flight()
                    && status.queued_bytes <= tuning.queue_bytes
                    && status.retained_bytes <= tuning.retained_bytes + in_flight_bytes
            }
            Status::Learner(status) => {
                check(!status.in_doubt, "S7", || format!("{from} suspects divergence: {status:?}"))?;
                status.waiting_reads <= tuning.waiting_reads && status.sessions <= limits.sessions
            }
        };
        check(within, "I14", || format!("{from} is over its limits: {status:?}"))
    }
}

/// A message must be the same after encoding and decoding.
fn round_trip(message: &Message) -> Check {
    let mut frame = Vec::new();
    let mut values: Vec<Bytes> = Vec::new();
    wire::encode_frame(message, &mut frame, &mut |value: &Value| values.push(value.bytes().clone()));
    values.iter().for_each(|value| frame.extend_from_slice(value));
    let body = Bytes::from(frame).slice(4..);
    let back = match message {
        Message::Acceptor(_) => wire::decode_frame(body).map(Message::Acceptor),
        Message::Proposer(_) => wire::decode_frame(body).map(Message::Proposer),
        Message::Learner(_) => wire::decode_frame(body).map(Message::Learner),
        Message::Client(_) => wire::decode_frame(body).map(Message::Client),
    };
    match back {
        Ok(back) => check(back == *message, "wire", || format!("{message:?} came out as {back:?}")),
        Err(error) => Err(Violation { rule: "wire", what: format!("{message:?}: {error}") }),
    }
}

/// Whether the receiver relies on TCP: these messages come in order, and each comes unless the
/// connection ends. All others may be lost, repeated and overtaken.
fn needs_order(message: &Message) -> bool {
    matches!(
        message,
        Message::Learner(ToLearner::Look(_) | ToLearner::Watch(_) | ToLearner::Unwatch { .. })
            | Message::Client(ToClient::Seen(_))
    )
}
