//! How connections break, and how each end learns of that.
//!
//! Ends are notified as with TCP. A process that closes a connection notifies the other end, and so
//! does a host that receives data on a connection that it doesn't know. A host without power and a
//! cut cable send nothing: only silence shows these.

use synod_protocol::NodeId;

use crate::coverage::Happening;
use crate::network::{End, Socket};
use crate::node::Input;
use crate::plan::Us;
use crate::story::Tracer;
use crate::world::{Event, World};

/// Microseconds without data after which the kernel asks whether the other host is there.
const KEEP_ALIVE_US: Us = 3_000_000;

impl<T: Tracer> World<T> {
    /// Draws the one-way delay of a message between two nodes.
    pub(crate) fn way_us(&mut self, from: usize, to: usize) -> Us {
        let way = self.plan.hosts.way(from, to);
        self.random.network.between(way.least_us, way.most_us)
    }

    /// The node at `index` pings a peer, which answers as soon as its process runs. The outcome of
    /// both directions is worked out here.
    pub(crate) fn ask_whether_there(&mut self, index: usize, peer: usize) {
        let Some(End { connection, .. }) = self.network.end(index, peer) else { return };
        for (from, to) in [(index, peer), (peer, index)] {
            if self.network.is_cut(from, to) {
                return self.hold(from, to, Event::Question { index, peer, connection });
            }
        }
        if self.network.socket(peer, connection).is_none() {
            return self.refuse_stale(index, peer, connection);
        }
        let sent_at = self.now.max(self.nodes[index].busy_until);
        let there = self.queues.free_at(connection, index, sent_at) + self.way_us(index, peer);
        let there = if self.weather.ordered { self.network.in_order(index, peer, there) } else { there };
        let heard = there.max(self.nodes[peer].busy_until).max(self.nodes[peer].paused_until);
        let us = self.queues.free_at(connection, peer, heard) + self.way_us(peer, index) - self.now;
        self.after(us, Event::Answer { index, connection });
    }

    pub(crate) fn on_answer(&mut self, index: usize, connection: u64) {
        if let Some(Socket { id, peer, .. }) = self.network.socket(index, connection) {
            self.report_delay(peer, index);
            self.put_in(index, Input::Answered { peer: self.nodes[peer].id, connection: id });
        }
    }

    /// One end closes its open connection with a peer.
    pub(crate) fn hang_up(&mut self, index: usize, peer: usize) {
        if let Some(End { connection, .. }) = self.network.end(index, peer) {
            self.close(index, peer, connection);
        }
    }

    /// One end closes a connection. The other end is notified after everything that was sent.
    pub(crate) fn close(&mut self, index: usize, peer: usize, connection: u64) {
        let was_open = self.network.has(index, peer, connection);
        self.network.disconnect(index, connection);
        if self.network.socket(peer, connection).is_none() {
            return;
        }
        let end = Event::Down { index: peer, peer: index, connection };
        if self.network.is_cut(index, peer) {
            return self.hold(index, peer, end);
        }
        let at = self.now + self.way_us(index, peer);
        let at = if was_open { self.network.in_order(index, peer, at) } else { at };
        self.after(at - self.now, end);
    }

    /// One end is notified that its connection is gone.
    pub(crate) fn on_down(&mut self, index: usize, peer: usize, connection: u64) {
        if let Some(Socket { id, .. }) = self.network.disconnect(index, connection) {
            self.put_in(index, Input::Ended { peer: self.nodes[peer].id, connection: id });
        }
    }

    /// A partition holds an event back. TCP sends it again afterwards.
    pub(crate) fn hold(&mut self, from: usize, to: usize, event: Event) {
        let since = self.now;
        self.held.entry((from, to)).or_insert_with(|| (since, Vec::new())).1.push(event);
    }

    /// Partitions have ended. What they held back arrives after a pause that may be as long as the
    /// partition: TCP tries again more and more rarely.
    pub(crate) fn let_through(&mut self) {
        self.let_controls_through();
        let open = |(from, to): &(usize, usize)| !self.network.is_cut(*from, *to);
        let open: Vec<(usize, usize)> = self.held.keys().copied().filter(open).collect();
        for (from, to) in open {
            let Some((since, events)) = self.held.remove(&(from, to)) else { continue };
            let again = self.now + self.random.network.between(0, self.now - since);
            self.held_until = self.held_until.max(again);
            self.coverage.add(Happening::MessageHeldUp, events.len() as u64);
            for event in events {
                let at = again + self.way_us(from, to);
                let at = self.network.in_order(from, to, at);
                self.after(at - self.now, event);
            }
        }
    }

    /// A process has ended, and its ends of all connections with it. If its host lost power, the
    /// other ends aren't notified. Those that send no keepalives learn it from the kernel's TCP
    /// keepalive.
    pub(crate) fn drop_connections(&mut self, index: usize, power: bool) {
        for Socket { peer, connection, .. } in self.network.sockets[index].clone() {
            if !power {
                self.close(index, peer, connection);
                continue;
            }
            self.network.disconnect(index, connection);
            if !matches!(self.nodes[index].id, NodeId::Client(_)) {
                self.keep_alive(peer, index, connection);
            }
        }
    }

    /// The kernel ends a dead connection, unless the process's own keepalives will notice it. Those
    /// stop when the peer is removed, so this check is repeated.
    pub(crate) fn keep_alive(&mut self, index: usize, peer: usize, connection: u64) {
        let Some(own) = self.network.socket(index, connection).and(self.nodes[index].network()) else {
            return;
        };
        if self.network.has(index, peer, connection) && own.cluster().address(self.nodes[peer].id).is_some() {
            self.after(KEEP_ALIVE_US / 10, Event::KeepAlive { index, peer, connection });
        } else {
            self.held_until = self.held_until.max(self.now + KEEP_ALIVE_US);
            self.after(KEEP_ALIVE_US, Event::Down { index, peer, connection });
        }
    }

    /// A connection breaks at both ends.
    pub(crate) fn reset(&mut self, one: usize, other: usize) {
        let Some(End { connection, .. }) = self.network.end(one, other) else { return };
        self.see(Happening::Reset);
        for (index, peer) in [(one, other), (other, one)] {
            let us = self.random.network.between(0, 1_000);
            self.after(us, Event::Down { index, peer, connection });
        }
    }

    /// The receiver's host doesn't know this connection, so it refuses what was sent on it.
    pub(crate) fn refuse_stale(&mut self, index: usize, peer: usize, connection: u64) {
        if self.nodes[peer].is_up() && !self.network.is_cut(peer, index) {
            let us = self.way_us(peer, index);
            self.after(us, Event::Down { index, peer, connection });
        }
    }
}
