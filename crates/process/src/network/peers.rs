//! Tracks the open connections, at most one for each node, and detects failures on them.
//!
//! A node is *listed* if it is a member, or an observer that the cluster file names. This process
//! regularly pings the listed nodes ([`Keepalive`]). The role's timeouts are derived from the
//! measured round trips. This process doesn't ping clients and other observers, which send pings
//! themselves.
//!
//! This module also tracks the [transfers](synod_protocol::transport#transfers) of all peers. A
//! *transfer* is a large message that is still arriving over a slow link. It counts as a sign of
//! life, and pings may wait behind it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use synod_protocol::transport::LINGER;
use synod_protocol::transport::keepalive::{Keepalive, KeepaliveAction, STEADY_PING_INTERVAL};
use synod_protocol::transport::timeouts::RoundTrips;
use synod_protocol::{Cluster, NodeId, Roster};

use crate::coalescing::Grid;
use crate::host::ConnectionId;

/// If a poll is late by more than this, this process itself was stalled.
const STALL_THRESHOLD: Duration = Duration::from_millis(50);
/// After a stall, this process gets this long to read what arrived meanwhile. Only then may a peer
/// count as silent.
const STALL_GRACE: Duration = Duration::from_millis(10);

/// With each pong, the recorded shortest round trip may grow by this much. So if the network path
/// becomes permanently slower, the recorded value catches up within an hour or so.
const SHORTEST_TRIP_DRIFT: Duration = Duration::from_micros(20);

#[derive(Debug, Default)]
pub(super) struct Peers {
    connections: BTreeMap<NodeId, ConnectionId>,
    /// The inverse of `connections`.
    nodes: BTreeMap<ConnectionId, NodeId>,
    /// The keepalive state of each listed node, whether or not it is connected.
    keepalives: BTreeMap<NodeId, Keepalive>,
    /// The shortest round trip to each listed node, which estimates the latency without queueing or
    /// load.
    shortest_trips: BTreeMap<NodeId, Duration>,
    /// When each unanswered ping was sent, unless the ping waits behind a transfer.
    pinged_at: BTreeMap<NodeId, Duration>,
    /// The send time of each unanswered ping that waits behind a transfer.
    queued_at: BTreeMap<NodeId, Duration>,
    /// How long the latest answered ping took, if it waited behind a transfer.
    queued_trips: BTreeMap<NodeId, Duration>,
    /// The peers with a transfer in progress. The value is the time at which the transfer will
    /// count as ended, unless it makes further progress.
    transfers: BTreeMap<NodeId, Duration>,
    /// When the next keepalive is due, or a transfer ends.
    poll_at: Duration,
    /// If timers are coalesced, the shared instants to which the polls are delayed, so that one
    /// wake-up serves many timers.
    grid: Option<Grid>,
    /// The round trips that the role's timeouts were computed from.
    round_trips: RoundTrips,
    /// Whether the set of listed nodes was updated, or a listed node has connected, since the last
    /// pong.
    have_changed: bool,
}

fn next_poll(keepalive: &Keepalive, grid: Option<Grid>) -> Duration {
    grid.map_or(keepalive.next_poll(), |grid| grid.next(keepalive.next_poll()))
}

impl Peers {
    #[inline]
    pub(super) fn node_of(&self, connection: ConnectionId) -> Option<NodeId> {
        self.nodes.get(&connection).copied()
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.connections.contains_key(&node)
    }

    /// The nodes with an open connection.
    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.connections.keys().copied()
    }

    pub(super) fn count(&self) -> usize {
        self.connections.len()
    }

    /// The number of connected nodes that aren't listed.
    pub(super) fn guests(&self) -> usize {
        self.count() - self.keepalives.keys().filter(|node| self.is_connected(**node)).count()
    }

    /// Adds the connection of a node that has none.
    pub(super) fn insert(&mut self, now: Duration, node: NodeId, connection: ConnectionId) {
        self.connections.insert(node, connection);
        self.nodes.insert(connection, node);
        if let Some(keepalive) = self.keepalives.get_mut(&node) {
            keepalive.on_connected();
            self.poll_at = self.poll_at.min(now);
            self.have_changed = true;
        }
    }

    /// Removes the connection of `node`. Returns whether it had one.
    pub(super) fn remove(&mut self, node: NodeId) -> bool {
        let Some(connection) = self.connections.remove(&node) else { return false };
        self.nodes.remove(&connection);
        for pings in [&mut self.pinged_at, &mut self.queued_at, &mut self.queued_trips] {
            pings.remove(&node);
        }
        true
    }

    /// Sets the nodes to ping: the members and observers of `cluster`, and no others.
    pub(super) fn monitor(&mut self, now: Duration, own: NodeId, cluster: &Cluster) {
        let mut before = std::mem::take(&mut self.keepalives);
        let timeout = Duration::from_millis(cluster.tuning.election_timeout_ms);
        let mut keepalive =
            |node| before.remove(&node).unwrap_or_else(|| Keepalive::new(own, node).at_least(timeout));
        self.keepalives =
            cluster.nodes().chain(cluster.observers()).map(|(node, _)| (node, keepalive(node))).collect();

        self.poll_at = self.poll_at.min(now);
        self.have_changed = true;
    }

    pub(super) fn coalesce_pings(&mut self, grid: Grid) {
        self.grid = Some(grid);
    }

    #[inline]
    pub(super) fn poll_at(&self) -> Duration {
        self.poll_at
    }

    /// Calls `ping` for each peer that is due for a ping, and `transfer_ended` for each peer whose
    /// transfer has made no progress for `LINGER`. Returns the peers that have been silent for too
    /// long.
    pub(super) fn poll(
        &mut self,
        now: Duration,
        mut ping: impl FnMut(NodeId),
        mut transfer_ended: impl FnMut(NodeId),
    ) -> Vec<NodeId> {
        let mut silent = Vec::new();
        if now > self.poll_at + STALL_THRESHOLD {
            // A slow disk or a pause has stalled this process, so it hasn't yet read what its peers
            // sent meanwhile. Poll again shortly, instead of declaring them silent.
            self.poll_at = now + STALL_GRACE;
            return silent;
        }

        self.poll_at = Duration::MAX;
        for (node, keepalive) in
            self.keepalives.iter_mut().filter(|(node, _)| self.connections.contains_key(node))
        {
            match keepalive.poll(now) {
                KeepaliveAction::Wait => {}
                KeepaliveAction::Ask => {
                    self.pinged_at.entry(*node).or_insert(now);
                    ping(*node);
                }
                KeepaliveAction::Silent => silent.push(*node),
            }
            self.poll_at = next_poll(keepalive, self.grid).max(now).min(self.poll_at);
        }

        self.transfers.retain(|peer, ends_at| {
            if *ends_at <= now {
                transfer_ended(*peer);
                return false;
            }
            self.poll_at = self.poll_at.min(*ends_at);
            true
        });
        silent
    }

    /// Records that a transfer to or from `peer` has made progress.
    pub(super) fn on_transfer(&mut self, now: Duration, peer: NodeId) {
        self.transfers.insert(peer, now + LINGER);
        self.queued_at.extend(self.pinged_at.remove_entry(&peer));
        self.poll_at = self.poll_at.min(now + LINGER);
        if let Some(keepalive) = self.keepalives.get_mut(&peer) {
            keepalive.on_transfer(now);
        }
    }

    /// Ends the transfer of `peer`. Returns whether one was under way.
    pub(super) fn end_transfer(&mut self, peer: NodeId) -> bool {
        self.transfers.remove(&peer).is_some()
    }

    /// The peers with a transfer under way.
    pub(super) fn transfers(&self) -> impl Iterator<Item = NodeId> {
        self.transfers.keys().copied()
    }

    /// Handles a pong. Returns whether the round trips may have changed.
    pub(super) fn on_pong(&mut self, now: Duration, connection: ConnectionId) -> bool {
        if let Some(peer) = self.node_of(connection) {
            self.queued_trips.remove(&peer);
            self.queued_trips.extend(self.queued_at.remove(&peer).map(|at| (peer, now.saturating_sub(at))));
        }

        if let Some((peer, pinged_at)) =
            self.node_of(connection).and_then(|it| self.pinged_at.remove_entry(&it))
        {
            let took = now.saturating_sub(pinged_at);
            let shortest = self.shortest_trips.entry(peer).or_insert(took);
            *shortest = took.min(*shortest + SHORTEST_TRIP_DRIFT);
        }

        let Some(keepalive) = self.node_of(connection).and_then(|peer| self.keepalives.get_mut(&peer)) else {
            return false;
        };
        let whole_ms = |keepalive: &Keepalive| keepalive.round_trip_time().map(|time| time.as_millis());
        let before = whole_ms(keepalive);
        keepalive.on_pong(now);

        if let Some(grid) = self.grid
            && keepalive.next_poll() >= now + STEADY_PING_INTERVAL
        {
            // This link's round trips are steady, so it is pinged at the long interval. Align all
            // such links to one coarse grid, so that a single wake-up pings them all. The next
            // instant of the coarse grid is at most one long interval away, rounded up to `grid`,
            // so no ping is delayed.
            let round = grid.coarser_than(STEADY_PING_INTERVAL).next(now);
            // Subtract 1 µs, because `next_poll` rounds up to the first grid instant strictly after
            // the given time. The result is then exactly `round`.
            keepalive.set_next_ping(round - Duration::from_micros(1));
        }

        self.poll_at = self.poll_at.min(next_poll(keepalive, self.grid));
        std::mem::take(&mut self.have_changed) || whole_ms(keepalive) != before
    }

    pub(super) fn round_trip_time(&self, node: NodeId) -> Option<Duration> {
        if !self.is_connected(node) {
            return None;
        }
        self.keepalives.get(&node)?.round_trip_time()
    }

    pub(super) fn shortest_round_trip(&self, node: NodeId) -> Option<Duration> {
        if self.is_connected(node) { self.shortest_trips.get(&node).copied() } else { None }
    }

    /// For how long a ping to `node` has been unanswered.
    pub(super) fn unanswered_for(&self, now: Duration, node: NodeId) -> Duration {
        self.pinged_at.get(&node).map_or(Duration::ZERO, |at| now.saturating_sub(*at))
    }

    /// How long pings to `node` wait behind transfers. The timeouts ignore this delay.
    pub(super) fn queueing_delay(&self, now: Duration, node: NodeId) -> Duration {
        let waiting = self.queued_at.get(&node).map(|at| now.saturating_sub(*at));
        waiting.max(self.queued_trips.get(&node).copied()).unwrap_or_default()
    }

    pub(super) fn round_trips(&self) -> RoundTrips {
        self.round_trips
    }

    /// Computes the round trips to the members of `rosters`.
    pub(super) fn update_round_trips<'a>(
        &mut self,
        own: NodeId,
        rosters: impl Iterator<Item = &'a Arc<Roster>>,
    ) -> RoundTrips {
        self.round_trips = RoundTrips::of(own, rosters, |peer| self.round_trip_time(peer));
        self.round_trips
    }
}

#[cfg(test)]
mod tests {
    use synod_protocol::{AcceptorId, ProposerId};

    use super::*;

    #[test]
    fn steady_links_are_pinged_together_and_no_later_than_alone() {
        let ms = Duration::from_millis;
        let mut peers = Peers::default();
        peers.coalesce_pings(Grid::new(ms(50), ms(7)));
        peers.monitor(ms(0), ProposerId(1).into(), &Cluster::example((3, 1, 1), ""));

        let mut rounds = Vec::new();
        for now in 0..6_000 {
            if [200, 400, 600].contains(&now) {
                peers.insert(ms(now), AcceptorId(now as u16 / 200).into(), ConnectionId::inbound(now));
            }
            if peers.poll_at() <= ms(now) {
                let mut pinged = Vec::new();
                peers.poll(ms(now), |peer| pinged.push(peer), drop);
                rounds.push((now, pinged.len()));
                pinged.iter().for_each(|peer| _ = peers.on_pong(ms(now), peers.connections[peer]));
            }
        }
        assert!(rounds.ends_with(&[(3_143, 3), (4_193, 3), (5_243, 3)]), "{rounds:?}");
    }

    #[test]
    fn a_ping_behind_a_transfer_shows_the_queue_until_one_is_answered_promptly() {
        let (mut peers, a1, at) = (Peers::default(), NodeId::from(AcceptorId(1)), Duration::from_secs);
        peers.monitor(at(0), ProposerId(1).into(), &Cluster::example((1, 1, 1), ""));
        peers.insert(at(0), a1, ConnectionId::inbound(1));
        peers.poll(at(0), drop, drop);
        peers.on_transfer(at(1), a1);
        assert_eq!((peers.queueing_delay(at(6), a1), peers.unanswered_for(at(6), a1)), (at(6), at(0)));
        peers.on_pong(at(7), ConnectionId::inbound(1));
        assert_eq!(peers.queueing_delay(at(8), a1), at(7));
        peers.on_pong(at(9), ConnectionId::inbound(1));
        assert_eq!(peers.queueing_delay(at(9), a1), at(0));
    }
}
