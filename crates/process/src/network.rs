//! Connection management: everything that a process knows of other processes, without its role.
//!
//! [`Network`] composes components that own their state and don't call each other:
//!
//! | question | component |
//! |---|---|
//! | Who are the members, and at which addresses? | `membership.rs` |
//! | Which cluster does this process mean, and which others has it met? | `neighbours.rs` |
//! | Has another cluster replaced it? | `successor.rs` |
//! | Has a quorum confirmed that cluster, and which disks were rolled back? | `adoption.rs` |
//! | Which of its own handshakes wait for a reply? | `handshakes.rs` |
//! | Which inbound connections wait for a callback? | `callback.rs` |
//! | Which peers are connected, and still answer pings? | `peers.rs` |
//! | Which disks are slow? | `sync_times.rs` |
//! | Which cluster version is in force? | `cluster_version.rs` |
//!
//! Its handlers are in three files: outbound connections in `dialer.rs`, inbound ones in
//! `admission.rs`, and open connections and gossip here. `discovery.rs` asks for rosters, and
//! `duplicate.rs` detects another process with the same ID.

mod admission;
mod adoption;
mod callback;
mod cluster_version;
mod dialer;
mod discovery;
mod duplicate;
mod handshakes;
mod membership;
mod neighbours;
mod notification;
mod peers;
mod successor;
mod sync_times;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use synod_protocol::advice::Deployment;
use synod_protocol::random::Random;
use synod_protocol::role::ProtocolViolation;
use synod_protocol::transport::handshake::{Members, NodeIdentity};
use synod_protocol::transport::timeouts::{RoundTrips, Timeouts};
use synod_protocol::{
    Cluster, ClusterId, ClusterVersion, Control, DiskPositions, Halt, HaltCause, NodeId, Placement,
    PlacementEdits, Profile, Roster, Rosters,
};
use tracing::{debug, info, trace, warn};

use crate::coalescing::Grid;
use crate::error_counters::{ErrorCounters, RateLimitedCounter};
use crate::host::{ConnectionId, HostCommand};
use adoption::{Adoption, EARLY_SESSION};
use callback::Callbacks;
use cluster_version::{KnownVersion, Reaction};
use dialer::Dial;
use handshakes::Handshakes;
use membership::Membership;
use neighbours::Neighbours;
pub(crate) use notification::Notification;
use peers::Peers;
use successor::Successor;
use sync_times::SyncTimes;

/// The connections of one process, and its rules for them.
#[derive(Debug)]
pub struct Network {
    /// This process.
    pub node: NodeId,
    /// The counters of connection errors.
    pub complaints: ErrorCounters,
    /// The calls of a running cluster at an acceptor whose disk is empty.
    calls_without_disk: RateLimitedCounter,
    /// The cluster file. The members may have changed since it was written.
    file: Cluster,
    /// The role's identity when its records were last durable.
    durable_identity: NodeIdentity,
    adoption: Adoption,
    neighbours: Neighbours,
    successor: Option<Successor>,
    membership: Membership,
    peers: Peers,
    sync_times: SyncTimes,
    /// The role's timeouts.
    times: Timeouts,
    /// The nodes to which this process keeps a connection.
    dials: BTreeMap<NodeId, Dial>,
    /// Whether another process with this one's id answers at its listed address.
    is_yielding: bool,
    handshakes: Handshakes,
    callbacks: Callbacks,
    version: KnownVersion,
    /// The placement in the cluster file, and the operators' edits of it.
    placement: (Placement, PlacementEdits),
    /// The process's only generator, for backoff and for the role's timers.
    random: Random,
    /// `seal_ms` of the file, converted once because every sync needs it.
    idle_delay: Duration,
    started_at: Duration,
    /// No handshake is due to start or to time out before this moment.
    handshakes_due_at: Duration,
    /// Commands that the host hasn't taken yet.
    commands: VecDeque<HostCommand>,
    /// Control messages that the host hasn't taken yet.
    controls: Vec<(NodeId, Control)>,
    /// Notifications that the role hasn't got yet.
    notifications: VecDeque<Notification>,
}

/// State and outputs.
impl Network {
    pub(crate) fn new(
        node: NodeId,
        file: Cluster,
        identity: NodeIdentity,
        seed: u128,
        now: Duration,
    ) -> Network {
        let times = Timeouts::new(file.tuning.election_timeout_ms, RoundTrips::default());
        let mut network = Network {
            node,
            complaints: ErrorCounters::default(),
            calls_without_disk: RateLimitedCounter::default(),
            neighbours: Neighbours::new(node, &file),
            successor: None,
            membership: Membership::new(&file, now),
            idle_delay: Duration::from_millis(file.tuning.seal_ms),
            file,
            durable_identity: identity,
            adoption: Adoption::default(),
            peers: Peers::default(),
            sync_times: SyncTimes::new(Duration::from_millis(times.slow_sync_ms())),
            times,
            dials: BTreeMap::new(),
            is_yielding: false,
            handshakes: Handshakes::new(seed),
            callbacks: Callbacks::default(),
            version: KnownVersion::default(),
            placement: Default::default(),
            random: Random::new(seed as u64),
            started_at: now,
            handshakes_due_at: now,
            commands: VecDeque::new(),
            controls: Vec::new(),
            notifications: VecDeque::new(),
        };
        network.follow_members(now);
        network
    }

    pub(crate) fn deployment(&self) -> Deployment {
        Deployment::of(&self.file.name)
    }

    /// The identity that this process presents in its hellos.
    pub fn identity(&self) -> NodeIdentity {
        match self.node {
            NodeId::Acceptor(_) => self.durable_identity,
            NodeId::Proposer(_) | NodeId::Learner(_) | NodeId::Client(_) => {
                NodeIdentity { cluster: self.adoption.adopted(), ..self.durable_identity }
            }
        }
    }

    #[inline]
    pub(crate) fn set_durable_identity(&mut self, identity: NodeIdentity) {
        self.durable_identity = identity;
    }

    #[inline]
    pub(crate) fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    /// The time without a sync after which the disk counts as idle.
    #[inline]
    pub(crate) fn idle_delay(&self) -> Duration {
        self.idle_delay
    }

    #[inline]
    pub(crate) fn next_command(&mut self) -> Option<HostCommand> {
        self.commands.pop_front()
    }

    #[inline]
    pub(crate) fn has_notifications(&self) -> bool {
        !self.notifications.is_empty()
    }

    #[inline]
    pub(crate) fn next_notification(&mut self) -> Option<Notification> {
        self.notifications.pop_front()
    }

    pub(crate) fn send_controls(&mut self, controls: Vec<(NodeId, Control)>) {
        self.controls.extend(controls);
    }

    #[inline]
    pub(crate) fn take_controls(&mut self) -> Option<Vec<(NodeId, Control)>> {
        (!self.controls.is_empty()).then(|| std::mem::take(&mut self.controls))
    }

    /// Whether the host has a command to execute, or a control message to send.
    #[inline]
    pub fn has_commands(&self) -> bool {
        !self.commands.is_empty() || !self.controls.is_empty()
    }

    pub(crate) fn discard_controls(&mut self) {
        self.controls.clear();
    }

    pub(crate) fn coalesce_pings(&mut self, grid: Grid) {
        self.peers.coalesce_pings(grid);
    }

    #[inline]
    pub(crate) fn wake_at(&self) -> Duration {
        self.handshakes_due_at.min(self.peers.poll_at())
    }

    /// Does what is due. `positions` are the acceptors' journal positions, as the role knows them.
    pub(crate) fn wake(&mut self, now: Duration, positions: Option<&DiskPositions>) {
        if self.peers.poll_at() <= now {
            self.poll_keepalives(now);
            if self.sync_times.expire(now) {
                self.report_sync_time();
            }
        }
        if self.handshakes_due_at <= now {
            // Each of these steps calls `wake_by` with the time at which it is due again.
            self.handshakes_due_at = Duration::MAX;
            self.expire_handshakes(now);
            self.dial_due_peers(now, positions);
            self.send_callbacks(now);
            discovery::discover_members(self, now);
            discovery::check_successor(self, now);
        }
    }

    /// A handshake must start or time out at this moment.
    fn wake_by(&mut self, at: Duration) {
        self.handshakes_due_at = self.handshakes_due_at.min(at);
    }
}

/// Open connections.
impl Network {
    /// The node at the other end of a connection, if that is open.
    #[inline]
    pub fn peer_of(&self, connection: ConnectionId) -> Option<NodeId> {
        self.peers.node_of(connection)
    }

    /// Whether `node` has an open connection.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.peers.is_connected(node)
    }

    /// The number of open connections.
    pub fn connections(&self) -> usize {
        self.peers.count()
    }

    /// The usual round trip to `node`, if it is connected.
    pub fn round_trip_time(&self, node: NodeId) -> Option<Duration> {
        self.peers.round_trip_time(node)
    }

    /// The round trip to `node` when nothing is slow, if it is connected.
    pub fn shortest_round_trip(&self, node: NodeId) -> Option<Duration> {
        self.peers.shortest_round_trip(node)
    }

    /// For how long a ping to `node` has been unanswered at `now`.
    pub fn unanswered_for(&self, now: Duration, node: NodeId) -> Duration {
        self.peers.unanswered_for(now, node)
    }

    /// How long pings to `node` wait behind transfers.
    pub fn queueing_delay(&self, now: Duration, node: NodeId) -> Duration {
        self.peers.queueing_delay(now, node)
    }

    /// The round trip to a quorum of the connected acceptors when nothing is slow.
    pub(crate) fn shortest_quorum_trip_ms(&self) -> u64 {
        RoundTrips::of(self.node, self.membership.all(), |peer| self.shortest_round_trip(peer)).quorum_ms
    }

    /// The round trips that the role's timeouts were computed from.
    pub fn round_trips(&self) -> RoundTrips {
        self.peers.round_trips()
    }

    /// Opens a connection. It replaces an older one of the same node, which has restarted.
    pub(crate) fn open(&mut self, now: Duration, node: NodeId, connection: ConnectionId) {
        self.disconnect(now, node, "replaced by a new connection");
        self.peers.insert(now, node, connection);
        if let (NodeId::Proposer(_) | NodeId::Learner(_), NodeId::Client(_)) = (self.node, node) {
            self.adoption.on_client(node);
            // A client whose file is right asks for no roster, but must know the ancestors (S13).
            if self.membership.rosters().now.has_ancestors() {
                self.controls.push((node, Control::Members(self.members().into())));
            }
        }
        self.commands.push_back(HostCommand::Open { connection, node });
        self.send_cluster_version(node);
        self.send_placement(node);
        if !self.sync_times.own_report().is_zero() {
            self.send_sync_time(node);
        }
        self.notifications.push_back(Notification::Link(node, true));
    }

    /// Whether a client is connected that wasn't told this process's cluster.
    #[inline]
    pub(crate) fn has_early_clients(&self) -> bool {
        self.adoption.has_early_clients()
    }

    /// Whether `peer` may name a session (S12). If not, it is disconnected.
    #[cold]
    pub(crate) fn admit_session(&mut self, now: Duration, peer: NodeId) -> bool {
        let is_admitted = self.adoption.on_session(peer);
        if !is_admitted {
            self.disconnect(now, peer, EARLY_SESSION);
        }
        is_admitted
    }

    /// Closes the open connection of `peer`, if it has one.
    pub(crate) fn disconnect(&mut self, now: Duration, peer: NodeId, why: &str) {
        if !self.peers.remove(peer) {
            return;
        }

        debug!(%peer, %why, "connection closed");
        self.adoption.on_disconnect(peer);
        self.sync_times.on_disconnect(peer);
        self.commands.push_back(HostCommand::HangUp(peer));
        self.notifications
            .extend(self.peers.end_transfer(peer).then_some(Notification::Transfer(peer, false)));
        self.notifications.push_back(Notification::Link(peer, false));
        self.on_link_lost(now, peer, why);
        self.update_timeouts();
    }

    /// A connection has ended, in whichever state it was.
    pub(crate) fn on_ended(&mut self, now: Duration, connection: ConnectionId, why: String) {
        match self.peer_of(connection) {
            Some(peer) => self.disconnect(now, peer, &why),
            None => {
                if self.callbacks.remove(connection) {
                    self.close(connection);
                }
                self.on_parked_link_ended(now, connection);
                self.on_reply(now, connection, Err(why));
            }
        }
    }

    pub(crate) fn on_violation(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        error: &ProtocolViolation,
    ) {
        if let Some(total) = self.complaints.garbage.record(now) {
            warn!(peer = %error.from, %error, total, "closed a connection after a protocol violation");
        }
        self.on_ended(now, connection, "closed by this process".into());
    }

    pub(crate) fn on_pong(&mut self, now: Duration, connection: ConnectionId) {
        if self.peers.on_pong(now, connection) {
            self.update_timeouts();
        }
    }

    /// A transfer to or from `peer` has made progress.
    pub(crate) fn on_transfer(&mut self, now: Duration, peer: NodeId) {
        self.peers.on_transfer(now, peer);
        self.notifications.push_back(Notification::Transfer(peer, true));
    }

    /// Whether a transfer to or from `peer` is under way.
    pub fn has_transfer(&self, peer: NodeId) -> bool {
        self.peers.transfers().any(|other| other == peer)
    }

    /// Whether a transfer holds up new slots here. The host then sends [`Control::Delayed`] with
    /// each pong to a client, which can't see that transfer and would repeat its requests.
    pub fn delays_clients(&self) -> bool {
        self.peers.transfers().any(|peer| {
            matches!(
                (self.node, peer),
                (NodeId::Proposer(_), NodeId::Acceptor(_) | NodeId::Learner(_))
                    | (NodeId::Learner(_), NodeId::Proposer(_))
            )
        })
    }

    /// Sends the pings that are due, and closes connections that have been silent for too long.
    fn poll_keepalives(&mut self, now: Duration) {
        let ping = |peer| self.commands.push_back(HostCommand::Ask(peer));
        let transfer_ended = |peer| self.notifications.push_back(Notification::Transfer(peer, false));
        for peer in self.peers.poll(now, ping, transfer_ended) {
            warn!(%peer, "closing the connection to a peer that has been silent for too long");
            self.complaints.silent += 1;
            self.disconnect(now, peer, "closed by this process");
        }
    }

    /// Passes new timeouts to the role, if they have changed.
    fn update_timeouts(&mut self) {
        let mut trips = self.peers.update_round_trips(self.node, self.membership.all());
        // Pongs that have waited for this acceptor's own disk say nothing about the leader.
        let own_sync = self.sync_times.if_slow(self.sync_times.own_report());
        trips.farthest_ms = trips.farthest_ms.saturating_sub(own_sync.as_millis() as u64);
        let syncs = self.acceptor_syncs(|sync| self.sync_times.if_slow(sync));
        let times = Timeouts::on_disks(self.file.tuning.election_timeout_ms, trips, syncs);
        if times != self.times {
            trace!(?trips, ?syncs, "adjusted timeouts to new round-trip times");
            self.times = times;
            self.notifications.push_back(Notification::Timeouts(times));
        }
    }
}

/// Slow disks: see `sync_times.rs`.
impl Network {
    /// What slow disks add to a quorum's votes. The host tells each client with its pongs.
    pub fn disk_delay(&self) -> Duration {
        Duration::from_millis(self.times.disk_delay_ms)
    }

    /// What this acceptor's latest sync took; zero unless it was slow.
    #[inline]
    pub fn slow_sync(&self) -> Duration {
        self.sync_times.latest_slow()
    }

    /// What a sync takes at each connected acceptor that has reported a slow one.
    pub fn reported_syncs(&self) -> BTreeMap<NodeId, Duration> {
        self.sync_times.slow_reports()
    }

    /// How long a sync takes at a quorum of the acceptors, even if that is too short to be slow.
    pub(crate) fn quorum_sync_ms(&self) -> u64 {
        self.acceptor_syncs(|sync| sync).quorum_ms
    }

    /// Summarizes the reports of the connected acceptors, after passing each through `filter`.
    fn acceptor_syncs(&self, filter: impl Fn(Duration) -> Duration) -> RoundTrips {
        if !self.sync_times.has_reports() {
            return RoundTrips::default();
        }
        let sync_of = |peer| self.is_connected(peer).then(|| filter(self.sync_times.of(peer)));
        RoundTrips::of(self.node, self.membership.all(), sync_of)
    }

    pub(crate) fn disk_rested_at(&self) -> Duration {
        self.sync_times.rested_at()
    }

    #[inline]
    pub(crate) fn on_sync(&mut self, now: Duration, took: Duration) {
        if self.sync_times.on_sync(now, took) {
            self.report_sync_time();
        }
    }

    #[cold]
    fn report_sync_time(&mut self) {
        let peers: Vec<NodeId> = self.peers.nodes().collect();
        peers.into_iter().for_each(|peer| self.send_sync_time(peer));
    }

    fn send_sync_time(&mut self, to: NodeId) {
        if !matches!(to, NodeId::Client(_)) {
            self.controls.push((to, Control::SyncTime(self.sync_times.own_report().as_millis() as u64)));
        }
    }

    pub(crate) fn on_sync_time(&mut self, from: NodeId, sync: Duration) {
        self.sync_times.on_report(from, sync);
        self.update_timeouts();
    }
}

/// Member discovery (M10): see `membership.rs`.
impl Network {
    /// The cluster with the members known at the moment.
    pub fn cluster(&self) -> &Cluster {
        self.membership.cluster()
    }

    /// The roster in force, as this process reports it to others.
    pub fn members(&self) -> Members {
        Members { cluster: self.identity().cluster, rosters: self.membership.rosters().in_force() }
    }

    /// A process at a known address has reported its members. Until a cluster is adopted, they only
    /// serve as further addresses to dial. Returns whether they are of this process's own cluster.
    pub fn learn_members(&mut self, now: Duration, reported: &Members) -> bool {
        if let Some(own) = self.identity().cluster {
            let is_ours = reported.cluster == Some(own);
            self.notifications.extend(is_ours.then(|| Notification::Rosters(reported.rosters.clone())));
            self.wake_by(now);
            return is_ours;
        }

        self.adoption.learn_members(reported);
        Profile::of(reported).into_iter().for_each(|cluster| self.neighbours.describe(cluster));
        if self.chosen_cluster().zip(reported.cluster).is_none_or(|(chosen, found)| chosen == found) {
            let newest = self.adoption.rosters_of(reported.cluster).unwrap_or(&reported.rosters);
            self.membership.set_candidates(&self.file, &newest.now);
            self.follow_members(now);
        }

        // Acceptors that were no quorum of an older roster may be a quorum of this one.
        self.try_adopt(now, reported.cluster);
        false
    }

    /// Whether the role knows other rosters than it did at the last
    /// [`Network::on_rosters_changed`].
    #[inline]
    pub(crate) fn rosters_differ(&self, rosters: &Rosters, other: Option<&Arc<Roster>>) -> bool {
        self.membership.differs(rosters, other)
    }

    /// The role knows other rosters. Returns why this process must end, if it was removed. A
    /// removed leader stays as long as its `other` roster contains it: it must announce the new
    /// members.
    pub(crate) fn on_rosters_changed(
        &mut self,
        now: Duration,
        rosters: &Rosters,
        other: Option<&Arc<Roster>>,
    ) -> Option<Halt> {
        let node = self.node;
        let cluster = self.file.with_rosters(rosters, other.map(|other| &**other));

        let in_force = &self.membership.rosters().now;
        let before = self.membership.cluster();
        for (peer, dial) in self.dials.iter_mut().filter(|(peer, _)| in_force.contains(**peer)) {
            if cluster.address(*peer) != before.address(*peer) {
                dial.redirect(cluster.address(*peer).map(Into::into));
            }
        }

        // The first roster is the cluster file's, which clients have.
        let is_news = rosters.now.number > in_force.number.max(1);
        let is_removed = self.membership.update(node, cluster, rosters, other);
        self.follow_members(now);
        if is_news {
            self.announce_members();
        }

        is_removed.then(|| {
            HaltCause::Removed.because(format!(
                "M10: {node} was removed from the cluster. Don't start it again. Its data directory, if it \
                 has one, may be deleted"
            ))
        })
    }

    /// Tells the connected clients of the roster in force. Otherwise a client learns of it only
    /// when it dials again, and all members that it knows may be gone by then.
    fn announce_members(&mut self) {
        let announcement = Control::Members(self.members().into());
        let clients = self.peers.nodes().filter(|peer| matches!(peer, NodeId::Client(_)));
        self.controls.extend(clients.map(|client| (client, announcement.clone())));
    }

    /// Pings and dials the current members, and no others.
    fn follow_members(&mut self, now: Duration) {
        self.peers.monitor(now, self.node, self.membership.cluster());
        self.update_dials(now);
    }

    /// Whether the node is a member, or an observer of the cluster file.
    fn is_listed(&self, node: NodeId) -> bool {
        self.cluster().address(node).is_some()
    }

    /// Whether a roster of this number is newer than any known here of `cluster`.
    fn is_newer_roster(&self, cluster: Option<ClusterId>, number: u64) -> bool {
        number > self.adoption.rosters_of(cluster).unwrap_or(self.membership.rosters()).now.number
    }

    /// Asks every known address for its roster soon.
    pub fn look_around(&mut self, now: Duration) {
        self.membership.suspect_stale();
        self.wake_by(now);
    }

    /// Whether the roster could change without this process learning of it. An acceptor learns of
    /// it as long as a daemon is connected, and one without a cluster waits for its operator. Other
    /// roles learn of it from a quorum of acceptors, one of which has voted for the next roster.
    fn is_isolated(&self) -> bool {
        if let NodeId::Acceptor(_) = self.node {
            return self.durable_identity.cluster.is_some()
                && self.peers.nodes().all(|peer| matches!(peer, NodeId::Client(_)));
        }
        let quorums = &self.membership.rosters().now.quorums;
        quorums.acceptors().filter(|acceptor| self.is_connected((*acceptor).into())).count()
            < quorums.phase1()
    }

    /// The newest roster of this process's cluster that it knows, even before adoption.
    fn own_roster(&self) -> &Roster {
        &self.adoption.rosters_of(self.own_cluster()).unwrap_or(self.membership.rosters()).now
    }
}

/// Gossip of the cluster version (S7): see `cluster_version.rs`.
impl Network {
    /// The cluster version, if this process has learned one.
    #[inline]
    pub fn cluster_version(&self) -> Option<ClusterVersion> {
        self.version.get()
    }

    /// Raises the cluster version, unless it is that high already. The host calls this before the
    /// first step, with the version in its data directory.
    pub fn raise_cluster_version(&mut self, version: ClusterVersion) {
        if !self.version.raise(version) {
            return;
        }

        info!(%version, "learned the minimum cluster version");
        self.notifications.push_back(Notification::ClusterVersion(version));
        let peers: Vec<NodeId> = self.peers.nodes().collect();
        peers.into_iter().for_each(|peer| self.send_cluster_version(peer));
    }

    /// A peer or an operator has sent a version. An observer outside the cluster file can't raise
    /// it.
    pub(crate) fn on_cluster_version(&mut self, from: NodeId, version: Option<ClusterVersion>) {
        let is_trusted = self.is_listed(from) || matches!(from, NodeId::Client(_));
        match self.version.react_to(version, is_trusted) {
            Reaction::Unsupported(version) => {
                warn!(%from, %version, "ignored a cluster version that this release doesn't support");
            }
            Reaction::Correct => self.send_cluster_version(from),
            Reaction::Raise(version) => self.raise_cluster_version(version),
            Reaction::Ignore => {}
        }
    }

    fn send_cluster_version(&mut self, to: NodeId) {
        if !matches!(to, NodeId::Client(_)) {
            self.controls.push((to, Control::ClusterVersion(self.version.get())));
        }
    }
}

/// Gossip of the placement: edits go to each daemon that connects, and to all when they are news.
impl Network {
    /// The placement in the cluster file, and the operators' edits of it.
    pub fn placement(&self) -> (&Placement, &PlacementEdits) {
        (&self.placement.0, &self.placement.1)
    }

    /// The host calls this before the first step, with the placement in its cluster file and the
    /// edits in its data directory.
    pub fn set_placement(&mut self, file: Placement, edits: PlacementEdits) {
        self.notifications.push_back(Notification::Placement(file.with(&edits)));
        self.placement = (file, edits);
    }

    /// A peer or an operator has sent its edits. Those of an observer outside the file don't count.
    pub(crate) fn on_placement(&mut self, from: NodeId, edits: &PlacementEdits) {
        let is_trusted = self.is_listed(from) || matches!(from, NodeId::Client(_));
        if is_trusted && self.placement.1.merge(edits) {
            info!(%from, "sites or priorities have changed");
            self.notifications.push_back(Notification::Placement(self.placement.0.with(&self.placement.1)));
            let peers: Vec<NodeId> = self.peers.nodes().collect();
            peers.into_iter().for_each(|peer| self.send_placement(peer));
        }
    }

    fn send_placement(&mut self, to: NodeId) {
        if !matches!(to, NodeId::Client(_)) && !self.placement.1.is_empty() {
            self.controls.push((to, Control::Placement(self.placement.1.clone())));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
