//! Outbound connections: keeps one *link* (a connection that carries messages) to each node that
//! this process dials ([`synod_protocol::Cluster::dials`]), and reconnects with exponential
//! backoff. A link begins with a handshake, in which each side identifies itself with a *hello*.
//!
//! # Addresses and timeouts
//!
//! A node may have several addresses. Only one of them gets a hello at a time, beginning with the
//! address in the cluster file. Two hellos at once could reach the same process, which would then
//! drop the first connection in favour of the second. The other addresses only get a request for
//! their roster, to see whether they are alive. If one of them replies, the pending hello's timeout
//! is shortened, and the address that replied is dialed next. So a dead address costs little time.
//!
//! A hello may also be lost at a live address: a host that loses power forgets the hellos that it
//! has received, without notifying their senders. So while a hello is overdue, this process
//! regularly requests the roster from all addresses of that node, including the hello's own
//! address. A reply shows that the node is up. The hello's timeout is then shortened, so that a new
//! hello is sent sooner.
//!
//! # Which peers are used
//!
//! No link is opened until this process has *adopted* its cluster, which normally takes a quorum of
//! acceptors that confirm the cluster's ID (`adoption.rs`). No link is opened to an acceptor that
//! isn't formed, belongs to another cluster, or has a disk that was rolled back (rule S12).
//!
//! A peer's state is logged when it changes, not at each attempt.

use std::time::Duration;

use synod_protocol::advice::{ROUTINE_WAIT, Remedy, with_remedy};
use synod_protocol::transport::handshake::{
    self, Greeting, HandshakeRefusal, Hello, NodeIdentity, StopOrder,
};
use synod_protocol::{
    Backoff, ClusterId, ClusterName, DiskPositions, Introduction, Layout, NodeId, Profile, Rosters, Starts,
};
use tracing::{Level, debug, error, info, warn};

use super::adoption::EARLY_SESSION;
use super::adoption::Verdict;
use super::handshakes::{HEAD_START, Handshake, Purpose, Reply, failure_reason};
use super::{Network, Notification, discovery, duplicate};
use crate::host::{ConnectionId, HostCommand};

/// The state of the outbound connection to one node.
#[derive(Debug, Default)]
pub(super) struct Dial {
    state: State,
    /// The address that was dialed last.
    pub(super) address: String,
    /// A different address to dial next, because the node has moved there or a process has replied
    /// there.
    next_address: Option<String>,
    /// The number of failed attempts, which determines the backoff. It is reset when a connection
    /// has stayed up for `reconnect_max_ms`.
    failures: u32,
    /// How many hellos have run into a shortened timeout since the last successful connection.
    shortened_hellos: u32,
    /// The latest address at which a different node answered a hello, such as a spare that has
    /// taken over this node's former address.
    wrong_address: Option<String>,
    /// The last logged reason why the node isn't connected.
    logged_error: Option<(Level, String)>,
    /// The time of the first failed attempt since a connection was last opened.
    failing_since: Option<Duration>,
}

impl Dial {
    /// Makes the next attempt dial `address`, because the node has moved.
    pub(super) fn redirect(&mut self, address: Option<String>) {
        self.next_address = address;
    }
}

#[derive(Debug, Default)]
enum State {
    /// The node is dialed as soon as that is allowed.
    #[default]
    Due,
    BackingOff {
        until: Duration,
    },
    /// This process has sent a hello, or an order to stop, and waits for the reply.
    Handshaking,
    /// The node's hello shows that it knows a newer roster. This process fetches that roster before
    /// it verifies the hello.
    FetchingRoster {
        connection: ConnectionId,
        identity: NodeIdentity,
        known: DiskPositions,
    },
    /// The node is a formed acceptor. Its link waits until this process has adopted a cluster.
    AwaitingAdoption {
        connection: ConnectionId,
        theirs: ClusterId,
    },
    Open {
        since: Duration,
    },
}

impl State {
    /// The *parked* connection, if any. A connection is parked if it has exchanged hellos, but
    /// doesn't carry messages yet.
    fn parked(&self) -> Option<ConnectionId> {
        match self {
            State::FetchingRoster { connection, .. } | State::AwaitingAdoption { connection, .. } => {
                Some(*connection)
            }
            State::Due | State::BackingOff { .. } | State::Handshaking | State::Open { .. } => None,
        }
    }
}

/// Why a dial attempt failed.
enum DialError {
    /// The peer is starting, joining or stopping. This is logged at debug level, and as a warning
    /// if it lasts.
    Routine(String),
    /// The peer may be down. This is logged at once, and as a warning if it lasts.
    Ordinary(String),
    /// The two processes are incompatible. This is logged as a warning.
    Refused(String),
    /// An operator must act at once. This is logged as an error.
    Severe(String),
}

/// Outbound handshakes.
impl Network {
    /// The other members for which `file` has no address, or a wrong one. `file` defaults to the
    /// cluster file with which the process started.
    pub fn unlisted_members(&self, file: Option<&synod_protocol::Cluster>) -> Vec<NodeId> {
        let is_listed = |node: NodeId, recorded: &str| {
            let Some(listed) = file.unwrap_or(&self.file).address(node) else { return false };
            // If the file and the roster have different addresses, either may be outdated. For a
            // node that this process dials, the file's address counts as wrong only if the node is
            // connected at another address. For any other node, the roster is taken to be right.
            let may_work = |dial: &Dial| dial.address == listed || !self.is_connected(node);
            listed == recorded || self.dials.get(&node).is_some_and(may_work)
        };
        let others = self.cluster().nodes().filter(|(node, _)| *node != self.node);
        others.filter(|(node, recorded)| !is_listed(*node, recorded)).map(|(node, _)| node).collect()
    }

    /// The connected members that this process has dialed, each with the dialed address.
    pub fn connected_dials(&self) -> Vec<(NodeId, String)> {
        let connected = self.dials.iter().filter(|(node, _)| self.is_connected(**node));
        connected.map(|(node, dial)| (*node, dial.address.clone())).collect()
    }

    /// The hello with which this process introduces itself to `to`.
    pub(super) fn hello(&self, to: NodeId) -> Hello {
        let known = self.membership.rosters().in_force().version();
        Hello { standing: self.identity(), known, ..Hello::new(self.node, to, &self.file) }
    }

    /// The hello for a new dial attempt. The attempt is remembered, so that this process can
    /// confirm it if `to` makes a callback.
    pub fn outbound_hello(&mut self, to: NodeId) -> Hello {
        let mut hello = Hello { call: self.handshakes.new_dial_number(to), ..self.hello(to) };
        // In a server, put the ID of the server's cluster into the hello even before adoption.
        // Otherwise an unrelated cluster with the same certificates would accept this process as
        // its own member.
        hello.standing.cluster = hello.standing.cluster.or(self.neighbours.of_server());
        hello
    }

    pub(super) fn hello_timeout(&self) -> Duration {
        Duration::from_millis(self.file.tuning.hello_timeout_ms)
    }

    /// Starts a handshake: commands the host to connect to `address` and send `greeting`.
    pub(super) fn greet(
        &mut self,
        now: Duration,
        to: NodeId,
        address: String,
        greeting: Greeting,
        purpose: Purpose,
    ) {
        let timeout = match purpose {
            // The peer whose connection is being verified waits only `hello_timeout` for its reply.
            // So the callback must end well before that.
            Purpose::Callback(_) => self.hello_timeout() / 2,
            Purpose::Link(_) | Purpose::Stop | Purpose::SelfCheck | Purpose::Members => self.hello_timeout(),
        };

        let connection =
            self.handshakes.start(Handshake { to, address: address.clone(), purpose }, now, timeout);
        self.commands.push_back(HostCommand::Call { connection, to, address, greeting: greeting.into() });
        self.wake_by(now + timeout);
    }

    /// Handles the reply to a handshake, or its failure.
    pub(crate) fn on_reply(&mut self, now: Duration, connection: ConnectionId, reply: Reply) {
        let Some((Handshake { to, address, purpose }, started_at)) = self.handshakes.finish(connection)
        else {
            return;
        };

        match &reply {
            Ok(Greeting::Hello(hello)) => {
                self.neighbours.record(to, &address, hello.standing.cluster.map(Profile::new))
            }
            Ok(Greeting::Rosters(members)) => self.neighbours.record(to, &address, Profile::of(members)),
            Err(_) => self.neighbours.record(to, &address, None),
            // Other replies, such as refusals, don't name a cluster. `on_introduction` records the
            // cluster if the peer described it separately.
            Ok(_) => {}
        }

        match purpose {
            Purpose::Link(known) => {
                self.on_hello_reply(now, to, connection, known, reply);
                return self.try_adopt(now, self.chosen_cluster());
            }
            Purpose::Stop => self.back_off(now, to),
            Purpose::SelfCheck => duplicate::on_self_check_reply(self, now, &address, &reply),
            Purpose::Members => {
                discovery::on_members_reply(self, now, to, address, reply, now.saturating_sub(started_at))
            }
            Purpose::Callback(callers) => self.on_callback_reply(now, (to, address), callers, reply),
        }
        self.close(connection);
    }

    pub(super) fn expire_handshakes(&mut self, now: Duration) {
        for (connection, started_at, timeout) in self.handshakes.timeouts() {
            if now < started_at + timeout {
                self.wake_by(started_at + timeout);
                continue;
            }

            if let Some(Handshake { to, purpose: Purpose::Link(_), .. }) = self.handshakes.get(connection)
                && timeout < self.hello_timeout()
            {
                self.dial_of(*to).shortened_hellos += 1;
            }
            self.on_reply(now, connection, Err(format!("no handshake reply within {timeout:.1?}")));
        }
    }

    /// Stores an acceptor's report that its disk syncs are slow, if the report arrives on a parked
    /// connection. The report affects the timeouts once the connection opens.
    pub(crate) fn on_early_sync_time(&mut self, connection: ConnectionId, sync: Duration) {
        let parked = self.dials.iter().find(|(_, dial)| dial.state.parked() == Some(connection));
        if let Some((from @ NodeId::Acceptor(_), _)) = parked {
            self.sync_times.on_report(*from, sync);
        }
    }

    /// Closes a connection that isn't open.
    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.commands.push_back(HostCommand::Close { connection });
    }
}

impl Network {
    /// Keeps connections to the current members, and to no others.
    pub(super) fn update_dials(&mut self, now: Duration) {
        let (mut before, cluster) = (std::mem::take(&mut self.dials), self.cluster());
        let dialed = cluster.nodes().map(|(peer, _)| peer).filter(|peer| cluster.dials(self.node, *peer));
        self.dials = dialed.map(|peer| (peer, before.remove(&peer).unwrap_or_default())).collect();

        // Drop the handshakes and connections of the nodes that are no longer dialed.
        for (peer, dial) in before {
            if let Some(connection) = self.handshakes.dial_to(peer).or(dial.state.parked()) {
                self.handshakes.finish(connection);
                self.close(connection);
            }
            self.disconnect(now, peer, "the peer is no longer a member");
        }
        self.wake_by(now);
    }

    /// Records an operator's hint that `node` may be at `address`. See
    /// [`Control::AlsoAt`](synod_protocol::Control::AlsoAt).
    pub(crate) fn on_also_at(&mut self, node: NodeId, address: &str) {
        self.membership.expect_at(node, address);
    }

    /// Dials the nodes whose backoff is over.
    pub(super) fn dial_due_peers(&mut self, now: Duration, positions: Option<&DiskPositions>) {
        for to in self.dials.keys().copied().collect::<Vec<_>>() {
            // Until a cluster is adopted, dial only acceptors, because only their hellos count
            // towards the adoption.
            let may_dial = matches!(to, NodeId::Acceptor(_)) || self.adoption.adopted().is_some();
            match self.dials[&to].state {
                State::BackingOff { until } if now < until => self.wake_by(until),
                State::BackingOff { .. } | State::Due if may_dial && !self.is_yielding => {
                    self.send_hello(now, to, positions)
                }
                _ => {}
            }
        }
    }

    fn send_hello(&mut self, now: Duration, to: NodeId, positions: Option<&DiskPositions>) {
        let mut addresses = self.membership.addresses(&self.file, to);
        let dial = self.dial_of(to);
        let preferred = dial.next_address.take().unwrap_or_else(|| dial.address.clone());
        let address = addresses.remove(addresses.iter().position(|known| *known == preferred).unwrap_or(0));
        dial.state = State::Handshaking;
        dial.address = address.clone();

        // Forget the acceptor's `Starts`, which identify the copy of its data directory. If the
        // next reply doesn't include any, the old ones must not be used to verify it.
        self.adoption.expect_starts(to, Starts::default());
        let hello = self.outbound_hello(to);
        let known = self.adoption.positions_before_dial(positions);
        self.greet(now, to, address, Greeting::Hello(hello), Purpose::Link(known));

        addresses.into_iter().for_each(|other| discovery::fetch_members(self, now, to, other));
    }

    /// Handles the reply to a hello, or its failure.
    pub(super) fn on_hello_reply(
        &mut self,
        now: Duration,
        to: NodeId,
        connection: ConnectionId,
        known: DiskPositions,
        reply: Reply,
    ) {
        // Forget any report of slow syncs from an earlier connection that ended while it was
        // parked.
        self.sync_times.on_disconnect(to);

        let address = self.dials[&to].address.clone();
        if let Ok(Greeting::Refused(HandshakeRefusal::WrongAddress { .. })) = reply {
            self.dial_of(to).wrong_address = Some(address.clone());
        }

        let foreign = self.foreign_cluster_at(to, &address);
        if let Ok(Greeting::Refused(why)) = &reply
            && (foreign.is_some()
                || matches!(
                    why,
                    HandshakeRefusal::OtherCluster { .. } | HandshakeRefusal::Certificate { .. }
                ))
        {
            // The peer seems to belong to another cluster. Fetch its roster, because only that
            // shows whether its cluster is a successor of this one, or is unrelated.
            discovery::fetch_members(self, now, to, address);
            if let Some(why) = foreign {
                return self.fail(now, to, connection, DialError::Severe(why));
            }
        }

        let error = match reply {
            Ok(Greeting::Hello(theirs)) => {
                // Check the reply against a hello without a cluster ID, so that this check ignores
                // the clusters. `verify_peer` compares them later.
                let own = Hello::new(self.node, to, &self.file);
                let identity = theirs.standing;
                match handshake::check_reply(&own, &theirs) {
                    Ok(()) if self.is_newer_roster(identity.cluster, theirs.known.0) => {
                        self.dial_of(to).state = State::FetchingRoster { connection, identity, known };
                        return discovery::fetch_members(self, now, to, self.dials[&to].address.clone());
                    }
                    Ok(()) => return self.verify_peer(now, to, connection, identity, &known),
                    Err(refused) => DialError::Refused(refused.to_string()),
                }
            }
            Ok(Greeting::Refused(
                HandshakeRefusal::Namesake { .. } | HandshakeRefusal::Certificate { .. },
            )) => DialError::Severe(failure_reason(reply)),
            Ok(Greeting::Refused(why)) if why.is_routine() => {
                DialError::Routine(why.worded(self.deployment()))
            }
            Ok(Greeting::Refused(why)) => DialError::Refused(why.to_string()),
            other => DialError::Ordinary(failure_reason(other)),
        };
        self.fail(now, to, connection, error);
    }

    /// Handles the end of a request for the roster of `to` at `address`. `result` is the time that
    /// the reply took, or the reason for the failure.
    pub(super) fn on_members_fetched(
        &mut self,
        now: Duration,
        to: NodeId,
        address: String,
        result: Result<Duration, String>,
    ) {
        let hello_timeout = self.hello_timeout();
        let is_foreign = self.foreign_cluster_at(to, &address).is_some();
        let Some(dial) = self.dials.get_mut(&to) else { return };

        match (&dial.state, result) {
            (State::FetchingRoster { connection, identity, known }, result) if address == dial.address => {
                let (connection, identity, known) = (*connection, *identity, known.clone());
                match result {
                    Ok(_) => self.verify_peer(now, to, connection, identity, &known),
                    Err(why) => self.fail(now, to, connection, DialError::Ordinary(why)),
                }
            }
            (State::Handshaking | State::BackingOff { .. }, Ok(took)) if !is_foreign => {
                let is_other_node = dial.wrong_address.as_ref() == Some(&address);
                if address != dial.address {
                    dial.next_address = Some(address);
                    // Any member replies with its roster, so this reply says nothing about `to`.
                    // The address is still tried again, because the node may move back there.
                    if is_other_node {
                        return;
                    }
                }

                // The node is alive, so stop waiting long for the pending hello. But the hello may
                // merely be slow, so double the shortened timeout each time that it expires.
                let timeout = Backoff::new(HEAD_START + 3 * took, hello_timeout).delay(dial.shortened_hellos);
                self.handshakes.shorten_hello(to, timeout);
                self.wake_by(now);
            }
            _ => {}
        }
    }

    /// Opens, parks or closes a link, depending on the identity in the peer's hello.
    fn verify_peer(
        &mut self,
        now: Duration,
        to: NodeId,
        connection: ConnectionId,
        identity: NodeIdentity,
        known: &DiskPositions,
    ) {
        self.adoption.restrict(|id| self.neighbours.may_adopt(&self.file, id));
        let verdict = match (to, identity.cluster) {
            (NodeId::Acceptor(acceptor), _) => self.adoption.verify(acceptor, identity, known),
            (_, Some(theirs)) => return self.open_link(now, to, connection, theirs),
            (_, None) => {
                let why = format!("{to} doesn't know its cluster yet");
                return self.fail(now, to, connection, DialError::Routine(why));
            }
        };

        let address = self.dials[&to].address.clone();
        let why = match (verdict, identity.cluster) {
            (Verdict::RolledBack { disk, from, to: reported }, Some(cluster)) => {
                let stop = StopOrder { cluster, disk, known: from, told: reported };
                let why = format!("{to} was told to stop: {}", stop.halt().worded(self.deployment()));
                self.fail(now, to, connection, DialError::Severe(why));
                self.dial_of(to).state = State::Handshaking;
                let greeting = Greeting::Stop(self.outbound_hello(to), stop);
                return self.greet(now, to, address, greeting, Purpose::Stop);
            }
            (Verdict::RolledBack { .. }, None) => {
                format!(
                    "{to}'s disk was restored from a copy made before its cluster was formed, so its votes \
                     don't count"
                )
            }
            (Verdict::NotFormed, _) | (_, None) => {
                let remedy = if let NodeId::Acceptor(id) = to { Some(Remedy::OpenDisk(id)) } else { None };
                let why = with_remedy(
                    &format!("{to} hasn't joined a cluster, so it doesn't vote"),
                    remedy,
                    self.deployment(),
                );
                return self.fail(now, to, connection, DialError::Ordinary(why));
            }
            (Verdict::Member | Verdict::Waiting, _) if self.is_replaced_acceptor(to, &address, identity) => {
                format!(
                    "the acceptor at {address} is the old {to}, which was replaced; stop it, and put the new \
                     address of {to} in the cluster file"
                )
            }
            (Verdict::Member | Verdict::Foreign(_), Some(theirs)) => {
                return self.open_link(now, to, connection, theirs);
            }
            (Verdict::Waiting, Some(theirs)) => {
                return self.dial_of(to).state = State::AwaitingAdoption { connection, theirs };
            }
            (Verdict::Adopted(cluster, rosters), Some(theirs)) => {
                self.dial_of(to).state = State::AwaitingAdoption { connection, theirs };
                return self.on_adopted(now, cluster, rosters);
            }
        };
        self.fail(now, to, connection, DialError::Refused(why));
    }

    /// Whether the acceptor at `address` is an old one that was replaced but still runs. That is so
    /// if the member `node` has another address, and no known roster has the disk in `identity`.
    fn is_replaced_acceptor(&self, node: NodeId, address: &str, identity: NodeIdentity) -> bool {
        let (NodeId::Acceptor(id), Some(disk)) = (node, identity.disk) else { return false };
        let reported = self.adoption.rosters_of(identity.cluster);
        let mut rosters = self.membership.all().chain(reported.map(|reported| &reported.now));
        self.cluster().address(node) != Some(address) && !rosters.any(|roster| roster.is_member((id, disk)))
    }

    /// Notifies the role that `cluster` is adopted, and then opens the links that were waiting for
    /// the adoption.
    pub(super) fn on_adopted(&mut self, now: Duration, cluster: ClusterId, rosters: Rosters) {
        info!(%cluster, "reached a quorum of acceptors and joined their cluster");
        if self.neighbours.is_renamed(cluster) {
            warn!(name = %self.neighbours.name(), hint = "correct `name` in the cluster file", "the cluster's name differs from the name in the cluster file");
        }

        if self.neighbours.stored().is_some_and(|stored| stored != cluster) {
            for client in Vec::from_iter(self.peers.nodes()) {
                self.disconnect(now, client, "the client was given another cluster's ID");
            }
        }
        for client in self.adoption.early_sessions() {
            self.disconnect(now, client, EARLY_SESSION);
        }

        self.notifications.extend([Notification::Rosters(rosters), Notification::Cluster(cluster)]);
        for to in self.dials.keys().copied().collect::<Vec<_>>() {
            if let State::AwaitingAdoption { connection, theirs } = self.dials[&to].state {
                self.open_link(now, to, connection, theirs);
            }
        }
        self.wake_by(now);
    }

    /// Opens a link, if the peer belongs to the adopted cluster.
    fn open_link(&mut self, now: Duration, to: NodeId, connection: ConnectionId, theirs: ClusterId) {
        let ours = self.adoption.adopted().expect("S12: links wait until the cluster is adopted");
        if ours != theirs {
            let why = format!(
                "{to} belongs to cluster {theirs}, but a quorum of acceptors belongs to {ours}; check \
                 {to}'s address and data directory"
            );
            return self.fail(now, to, connection, DialError::Severe(why));
        }

        self.open(now, to, connection);
        self.membership.on_reached(to, &self.dials[&to].address);
        duplicate::check_for_duplicate(self, now, to);
        let dial = self.dial_of(to);
        info!(peer = %to, address = %dial.address, "connected");
        dial.state = State::Open { since: now };
        dial.logged_error = None;
        dial.next_address = None;
        dial.shortened_hellos = 0;
        dial.wrong_address = None;
        dial.failing_since = None;
    }

    pub(super) fn on_parked_link_ended(&mut self, now: Duration, connection: ConnectionId) {
        if let Some((to, _)) = self.dials.iter().find(|(_, dial)| dial.state.parked() == Some(connection)) {
            let why = "the connection ended before a quorum of acceptors was reached";
            self.fail(now, *to, connection, DialError::Ordinary(why.into()));
        }
    }

    /// Handles the end of the open connection with `peer`. Redials at once if the connection had
    /// been up for `reconnect_max_ms`, and otherwise backs off.
    pub(super) fn on_link_lost(&mut self, now: Duration, peer: NodeId, why: &str) {
        let Some(dial) = self.dials.get_mut(&peer) else { return };
        let State::Open { since } = dial.state else { return };
        info!(%peer, %why, "connection lost; reconnecting");
        if now < since + Duration::from_millis(self.file.tuning.reconnect_max_ms) {
            return self.back_off(now, peer);
        }
        (dial.state, dial.failures) = (State::Due, 0);
        self.wake_by(now);
    }

    fn fail(&mut self, now: Duration, to: NodeId, connection: ConnectionId, error: DialError) {
        self.close(connection);
        self.back_off(now, to);
        self.log_failure(now, to, error);
    }

    fn log_failure(&mut self, now: Duration, to: NodeId, error: DialError) {
        let Dial { address, logged_error, failing_since, .. } = self.dial_of(to);
        let is_recent = now < *failing_since.get_or_insert(now) + ROUTINE_WAIT;
        let line = match error {
            DialError::Routine(why) if is_recent => (Level::DEBUG, why),
            DialError::Ordinary(why) if is_recent => (Level::INFO, why),
            DialError::Routine(why) | DialError::Ordinary(why) | DialError::Refused(why) => {
                (Level::WARN, why)
            }
            DialError::Severe(why) => (Level::ERROR, why),
        };
        if logged_error.as_ref() == Some(&line) {
            return;
        }

        let (level, why) = logged_error.insert(line);
        match *level {
            Level::ERROR => error!(peer = %to, %address, %why, "can't connect to a peer; retrying"),
            Level::WARN => warn!(peer = %to, %address, %why, "can't connect to a peer; retrying"),
            Level::INFO => info!(peer = %to, %address, %why, "can't connect to a peer; retrying"),
            _ => debug!(peer = %to, %address, %why, "can't connect to a peer; retrying"),
        }
    }

    /// Schedules the next attempt to dial `to`.
    pub(super) fn back_off(&mut self, now: Duration, to: NodeId) {
        let tuning = &self.file.tuning;
        let failures = self.dials[&to].failures;
        let [min, max] = [tuning.reconnect_min_ms, tuning.reconnect_max_ms].map(Duration::from_millis);
        // Jitter adds up to a quarter, so scale by 4/5 to keep the delay within its maximum.
        let until = now + Backoff::new(min, max.max(min)).jittered(failures, &mut self.random) * 4 / 5;

        let dial = self.dial_of(to);
        dial.state = State::BackingOff { until };
        dial.failures = failures.saturating_add(1);
        self.wake_by(until);
    }

    fn dial_of(&mut self, to: NodeId) -> &mut Dial {
        self.dials.get_mut(&to).expect("the hellos to a node end when it is no longer dialed")
    }
}

/// Keeping this process out of other clusters that answer at its addresses. See `neighbours.rs`.
impl Network {
    pub(crate) fn tie_to_data(&mut self, cluster: ClusterId) {
        self.neighbours.tie_to_data(cluster);
    }

    /// Tells this role which cluster its server belongs to. A server calls this before the first
    /// step. `cluster` is the cluster of the server's data, or `None` if it has no data.
    pub fn tie_to_server(&mut self, name: ClusterName, cluster: Option<Profile>) {
        // An acceptor's cluster is determined only by its own disk.
        let cluster = if matches!(self.node, NodeId::Acceptor(_)) { None } else { cluster };
        self.neighbours.tie_to_server(name, cluster.as_ref().map(|cluster| cluster.id));
        if let Some(cluster) = cluster.filter(|cluster| cluster.rosters.now.is_known()) {
            self.learn_members(self.started_at, &cluster.members());
        }
    }

    /// The cluster that this process has adopted, or to which its data belongs.
    pub(super) fn own_cluster(&self) -> Option<ClusterId> {
        self.identity().cluster.or(self.neighbours.stored())
    }

    pub(super) fn chosen_cluster(&self) -> Option<ClusterId> {
        self.identity().cluster.or_else(|| self.neighbours.choice(&self.file))
    }

    fn foreign_cluster_at(&self, node: NodeId, address: &str) -> Option<String> {
        self.neighbours.foreign_cluster_at(self.chosen_cluster()?, node, address)
    }

    /// A compact summary of the members and their addresses. It is based on this process's current
    /// roster, or on its cluster file if it knows no roster.
    fn layout(&self) -> Layout {
        let roster = self.own_roster();
        if roster.is_known() {
            Layout::of(roster.nodes().map(|(node, address)| (*node, address.as_str())))
        } else {
            Layout::of(self.file.nodes())
        }
    }

    pub(super) fn is_current_address(&self, address: &str) -> bool {
        self.membership.has_reached(address) || self.layout().has(address)
    }

    /// The *introduction*: a description of this process's cluster, which it sends along with its
    /// first frame. `dialed` is the address of an outbound connection, or `None` for an inbound
    /// connection.
    pub fn introduction(&self, dialed: Option<&str>) -> Introduction {
        Introduction {
            name: self.neighbours.name().clone(),
            cluster: self.own_cluster(),
            layout: self.layout(),
            has_quorum: self.identity().cluster.is_some() && !self.is_isolated(),
            lists_receiver: dialed.is_some_and(|address| self.is_current_address(address)),
            starts: Starts::default(),
        }
    }

    /// Records the introduction that came with a peer's reply. Call this before passing on the
    /// reply itself.
    pub fn on_introduction(&mut self, connection: ConnectionId, introduction: &Introduction) {
        if let Some(handshake) = self.handshakes.get(connection) {
            self.neighbours.record(handshake.to, &handshake.address, introduction.profile());
            if matches!(handshake.to, NodeId::Acceptor(_))
                && introduction.has_quorum
                && let Some(own) =
                    introduction.cluster.filter(|theirs| Some(*theirs) == self.neighbours.stored())
            {
                self.adoption.on_leader_reported(own);
            }
            if matches!(handshake.purpose, Purpose::Link(_)) {
                self.adoption.expect_starts(handshake.to, introduction.starts.clone());
            }
        }
    }

    /// Adopts `cluster` if the conditions are met. Otherwise logs an error for each parked link
    /// that leads to an acceptor of the wrong cluster. If that node has further addresses, the link
    /// is also closed, because the right cluster may be at one of them.
    pub(super) fn try_adopt(&mut self, now: Duration, cluster: Option<ClusterId>) {
        self.adoption.restrict(|id| self.neighbours.may_adopt(&self.file, id));
        if let Some(Verdict::Adopted(cluster, rosters)) = cluster.map(|id| self.adoption.try_adopt(id)) {
            return self.on_adopted(now, cluster, rosters);
        }

        for to in Vec::from_iter(self.dials.keys().copied()) {
            let dial = &self.dials[&to];
            if let State::AwaitingAdoption { connection, .. } = dial.state
                && let Some(why) =
                    self.foreign_cluster_at(to, &dial.address).or_else(|| self.neighbours.refusal(&self.file))
            {
                if self.membership.addresses(&self.file, to).len() > 1 {
                    self.fail(now, to, connection, DialError::Severe(why));
                } else {
                    self.log_failure(now, to, DialError::Severe(why));
                }
            }
        }
    }
}
