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
use crate::story::Teller;
use crate::world::{Event, World};

/// Microseconds without data after which the kernel asks whether the other host is there.
const KEEP_ALIVE_US: Us = 3_000_000;

impl<T: Teller> World<T> {
    /// Draws the one-way delay of a message between two nodes.
    pub(crate) fn way_us(&mut self, from: usize, to: usize) -> Us {
        let way = self.plan.hosts.way(from, to);
        self.random.network.between(way.least_us, way.most_us)
    }

    /// The node at `index` pings a peer, which answers as soon as its process runs. The outcome of
    /// both directions is worked out here.
    pub(crate) fn ask_whether_there(&mut self, place: usize, peer: usize) {
        let Some(End { connection, .. }) = self.network.end(place, peer) else { return };
        for (from, to) in [(place, peer), (peer, place)] {
            if self.network.is_cut(from, to) {
                return self.hold(from, to, Event::Question { place, peer, connection });
            }
        }
        if self.network.socket(peer, connection).is_none() {
            return self.refuse_stale(place, peer, connection);
        }
        let there = self.now.max(self.nodes[place].busy_until) + self.way_us(place, peer);
        let there = if self.weather.ordered { self.network.in_order(place, peer, there) } else { there };
        let heard = there.max(self.nodes[peer].busy_until).max(self.nodes[peer].paused_until);
        let us = heard + self.way_us(peer, place) - self.now;
        self.after(us, Event::Answer { place, connection });
    }

    pub(crate) fn on_answer(&mut self, place: usize, connection: u64) {
        if let Some(Socket { id, peer, .. }) = self.network.socket(place, connection) {
            self.put_in(place, Input::Answered { peer: self.nodes[peer].id, connection: id });
        }
    }

    /// One end closes its open connection with a peer.
    pub(crate) fn hang_up(&mut self, place: usize, peer: usize) {
        if let Some(End { connection, .. }) = self.network.end(place, peer) {
            self.close(place, peer, connection);
        }
    }

    /// One end closes a connection. The other end is notified after everything that was sent.
    pub(crate) fn close(&mut self, place: usize, peer: usize, connection: u64) {
        let was_open = self.network.has(place, peer, connection);
        self.network.disconnect(place, connection);
        if self.network.socket(peer, connection).is_none() {
            return;
        }
        let end = Event::Down { place: peer, peer: place, connection };
        if self.network.is_cut(place, peer) {
            return self.hold(place, peer, end);
        }
        let at = self.now + self.way_us(place, peer);
        let at = if was_open { self.network.in_order(place, peer, at) } else { at };
        self.after(at - self.now, end);
    }

    /// One end is notified that its connection is gone.
    pub(crate) fn on_down(&mut self, place: usize, peer: usize, connection: u64) {
        if let Some(Socket { id, .. }) = self.network.disconnect(place, connection) {
            self.put_in(place, Input::Ended { peer: self.nodes[peer].id, connection: id });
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
    pub(crate) fn drop_connections(&mut self, place: usize, power: bool) {
        for Socket { peer, connection, .. } in self.network.sockets[place].clone() {
            if !power {
                self.close(place, peer, connection);
                continue;
            }
            self.network.disconnect(place, connection);
            if !matches!(self.nodes[place].id, NodeId::Client(_)) {
                self.keep_alive(peer, place, connection);
            }
        }
    }

    /// The kernel ends a dead connection, unless the process's own keepalives will notice it. Those
    /// stop when the peer is removed, so this check is repeated.
    pub(crate) fn keep_alive(&mut self, place: usize, peer: usize, connection: u64) {
        let Some(own) = self.network.socket(place, connection).and(self.nodes[place].network()) else {
            return;
        };
        if self.network.has(place, peer, connection) && own.cluster().address(self.nodes[peer].id).is_some() {
            self.after(KEEP_ALIVE_US / 10, Event::KeepAlive { place, peer, connection });
        } else {
            self.held_until = self.held_until.max(self.now + KEEP_ALIVE_US);
            self.after(KEEP_ALIVE_US, Event::Down { place, peer, connection });
        }
    }

    /// A connection breaks at both ends.
    pub(crate) fn reset(&mut self, one: usize, other: usize) {
        let Some(End { connection, .. }) = self.network.end(one, other) else { return };
        self.see(Happening::Reset);
        for (place, peer) in [(one, other), (other, one)] {
            let us = self.random.network.between(0, 1_000);
            self.after(us, Event::Down { place, peer, connection });
        }
    }

    /// The receiver's host doesn't know this connection, so it refuses what was sent on it.
    pub(crate) fn refuse_stale(&mut self, place: usize, peer: usize, connection: u64) {
        if self.nodes[peer].is_up() && !self.network.is_cut(peer, place) {
            let us = self.way_us(peer, place);
            self.after(us, Event::Down { place, peer, connection });
        }
    }
}
