//! Narrow links: each direction of a connection has a bandwidth, and a queue in which messages,
//! pings and pongs wait for their turn. A receiver whose link stays busy reports progress, as the
//! daemon's reader does.

use std::collections::{BTreeMap, HashSet};

use synod_protocol::message::Message;
use synod_protocol::transport::{LINGER, PROGRESS_INTERVAL};
use synod_protocol::{Control, NodeId, wire};
use xxhash_rust::xxh3::xxh3_64;

use crate::coverage::Happening;
use crate::node::Input;
use crate::plan::{Bandwidth, Us};
use crate::story::Tracer;
use crate::world::{Event, World};

const PROGRESS_US: Us = PROGRESS_INTERVAL.as_micros() as Us;

#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    /// When its last byte has left.
    busy_until: Us,
    /// When the next progress is due, if it is still busy then.
    progress_at: Us,
}

/// The queues of all connections.
#[derive(Debug, Default)]
pub(crate) struct Queues {
    /// By connection and sender.
    queues: BTreeMap<(u64, usize), Queue>,
    /// The hash of each value that was sent, with its receiver and that receiver's incarnation.
    sent: HashSet<(usize, u64, u64)>,
    /// How many reports of progress are planned. One message on a narrow link may have thousands.
    planned_reports: usize,
}

impl Queues {
    pub(crate) fn planned_reports(&self) -> usize {
        self.planned_reports
    }

    /// When a ping or pong leaves that is sent at `at`.
    pub(crate) fn free_at(&self, connection: u64, from: usize, at: Us) -> Us {
        self.queues.get(&(connection, from)).map_or(at, |queue| queue.busy_until.max(at))
    }
}

impl<T: Tracer> World<T> {
    /// The bandwidth from one node to another, if that link is narrow.
    fn bandwidth(&self, pair: (usize, usize)) -> Option<Bandwidth> {
        let is_narrow = |bandwidth: &Bandwidth| bandwidth.is_lasting || !self.is_calm;
        self.plan.hosts.bandwidth.filter(is_narrow).or_else(|| self.choked.get(&pair).copied())
    }

    /// Queues a message at `at`. Returns when its last byte leaves, or `None` if the queue is full.
    pub(crate) fn transmit(
        &mut self,
        (from, to): (usize, usize),
        connection: u64,
        message: &Message,
        at: Us,
    ) -> Option<Us> {
        let Some(bandwidth) = self.bandwidth((from, to)) else { return Some(at) };
        let (mut head, mut values) = (Vec::new(), Vec::new());
        wire::encode_frame(message, &mut head, &mut |value| values.push(value.clone()));
        let value_bytes: u64 = values.iter().map(|value| value.len() as u64).sum();
        let left_at =
            self.queue_bytes((from, to), connection, bandwidth, head.len() as u64 + value_bytes, at)?;
        self.coverage.add(Happening::NarrowBytes, value_bytes);
        for value in values {
            if !self.queues.sent.insert((to, self.nodes[to].incarnation, xxh3_64(value.bytes()))) {
                self.coverage.add(Happening::NarrowBytesRepeated, value.len() as u64);
            }
        }
        Some(left_at)
    }

    /// The same for a control message that is sent now.
    pub(crate) fn transmit_control(
        &mut self,
        pair: (usize, usize),
        connection: u64,
        control: &Control,
    ) -> Option<Us> {
        let Some(bandwidth) = self.bandwidth(pair) else { return Some(self.now) };
        let mut frame = Vec::new();
        wire::encode_control(control, &mut frame);
        self.queue_bytes(pair, connection, bandwidth, frame.len() as u64, self.now)
    }

    fn queue_bytes(
        &mut self,
        (from, to): (usize, usize),
        connection: u64,
        bandwidth: Bandwidth,
        bytes: u64,
        at: Us,
    ) -> Option<Us> {
        let mut queue = self.queues.queues.get(&(connection, from)).copied().unwrap_or_default();
        if queue.busy_until > at + bandwidth.queue_us {
            self.see(Happening::QueueFull);
            return None;
        }
        if queue.busy_until <= at {
            queue = Queue { busy_until: at, progress_at: at + PROGRESS_US };
        }
        queue.busy_until += bytes * 1_000_000 / bandwidth.bytes_per_s;
        let way_us = self.plan.hosts.way(from, to).least_us;
        while queue.progress_at < queue.busy_until {
            self.after(queue.progress_at + way_us - self.now, Event::Progress { index: to, connection });
            self.queues.planned_reports += 1;
            queue.progress_at += PROGRESS_US;
            // Until then, the transfer delays retries.
            self.held_until = self.held_until.max(queue.busy_until + way_us + LINGER.as_micros() as Us);
        }
        self.queues.queues.insert((connection, from), queue);
        Some(queue.busy_until)
    }

    /// The reader of a connection reports progress, unless a partition has stopped its bytes.
    pub(crate) fn on_progress(&mut self, index: usize, connection: u64) {
        self.queues.planned_reports -= 1;
        let Some(socket) = self.network.socket(index, connection) else { return };
        if !self.network.is_cut(socket.peer, index) && !self.network.is_cut(index, socket.peer) {
            self.see(Happening::Progress);
            self.put_in(index, Input::Progress { peer: self.nodes[socket.peer].id, connection: socket.id });
        }
    }

    /// A server answers a client's ping. Like the daemon, it says what delays its replies.
    pub(crate) fn report_delay(&mut self, server: usize, client: usize) {
        let (from, to) = (self.nodes[server].id, self.nodes[client].id);
        let (NodeId::Client(_), Some(network)) = (to, self.nodes[server].network()) else { return };

        let disk_delay_ms = network.disk_delay().as_millis() as u64;
        if network.delays_clients() {
            self.send_control(from, to, Control::Delayed);
        }
        if disk_delay_ms > 0 {
            self.send_control(from, to, Control::DiskDelay(disk_delay_ms));
        }
    }
}
