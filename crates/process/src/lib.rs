//! A process: a role together with its timers and its connection management, without any I/O. The
//! daemon and the simulator run this same code.
//!
//! [`HostEvent`]s go in. Messages ([`StepOutput`]) and [`HostCommand`]s come out, and the *host*
//! carries them out: the daemon with sockets, the simulator with its virtual network. A host's
//! event loop:
//!
//! ```text
//! wait for an event, or until wake_at()
//! step()      all that has arrived; one sync     then commands(), controls() and the messages
//! wake()      what is still due after that       the same
//! maintain()  the disk's background work
//! ```
//!
//! So a process that was paused reads its messages before its timeouts fire.
//!
//! Upholds S2 and S3 (messages come only out of [`Effects::release`], and none after a disk error),
//! S12 (`network/adoption.rs`, `network/admission.rs`) and M10. Like the roles, it has no sockets,
//! files, threads or clocks. Points in time are durations on the host's clock, and randomness comes
//! from a seed.

mod coalescing;
mod error_counters;
mod host;
mod maintenance;
mod network;
mod timers;

use std::time::Duration;

use synod_protocol::random::Random;
use synod_protocol::role::{Delay, Effects, Event, Persist, Released, Role, TimerCommand, TimerKind};
use synod_protocol::{Cluster, Control, NodeId, Pace};
use tracing::debug;

use coalescing::Grid;
pub use error_counters::{ErrorCounters, RateLimitedCounter};
pub use host::{ConnectionId, HostCommand, HostEvent, StepOutput};
pub use maintenance::Maintenance;
pub use network::Network;
use network::Notification;
pub use timers::Timers;

/// How much coalescing may delay a ping.
const MAX_PING_DELAY: Duration = Duration::from_millis(50);

/// The effects of a role's current batch of events, before they are released.
pub type Batch<R> = Effects<<R as Role>::Record, <R as Role>::Timer>;

/// A role, its timers and its connections.
pub struct Process<R: Role> {
    /// The role.
    pub role: R,
    /// The connections: which are open, which to dial, and which to admit.
    pub network: Network,
    /// The role's timers.
    pub timers: Timers<R::Timer>,
    /// When the disk counts as idle, for [`Maintenance::on_idle`]. `Duration::MAX` while it has no
    /// such work left.
    idle_at: Duration,
    /// When routine timers fire, if the host coalesces them.
    grid: Option<Grid>,
}

impl<R: Role> Process<R> {
    /// The process `node` with this cluster file. Its first event must be [`HostEvent::Start`].
    /// `seed` must be secret: the numbers that authenticate its dial attempts derive from it.
    pub fn new(node: NodeId, file: Cluster, role: R, seed: u128, now: Duration) -> Self {
        let mut network = Network::new(node, file, role.identity(), seed, now);
        network.on_rosters_changed(now, role.rosters(), role.extra_roster());
        if let Some(cluster) = role.stored_cluster() {
            network.tie_to_data(cluster.id);
        }
        if let Some(members) = role.remembered_members() {
            network.learn_members(now, members);
        }

        Process { role, network, timers: Timers::default(), idle_at: now, grid: None }
    }

    /// Coalesces routine timers and pings. `origin` is the wall clock's time at the host's time
    /// zero.
    pub fn coalesce_timers(&mut self, origin: Duration) {
        let interval = Duration::from_millis(self.network.cluster().tuning.times.probe_ms);
        self.grid = Some(Grid::new(interval, origin));
        self.network.coalesce_pings(Grid::new(interval.min(MAX_PING_DELAY), origin));
    }

    /// One event-loop step: handles all that has arrived until `now` as one batch. `clock` is read
    /// before and after the sync.
    ///
    /// # Errors
    /// If the disk fails. Nothing may be sent, and the process must end (S3).
    pub fn step<D: Persist<R::Record>>(
        &mut self,
        now: Duration,
        arrived: impl IntoIterator<Item = HostEvent<R::Message>>,
        disk: &mut D,
        clock: impl Fn() -> Duration,
    ) -> Result<StepOutput, D::Error> {
        let mut batch = Effects::default();
        for event in arrived {
            self.handle_event(now, event, &mut batch);
        }
        self.role.end_of_batch(&mut batch);
        self.release(batch, disk, clock)
    }

    /// When [`Process::wake`] and [`Process::maintain`] must run, if nothing arrives before.
    #[inline]
    pub fn wake_at(&self) -> Duration {
        self.timers.wake_at().min(self.network.wake_at()).min(self.idle_at)
    }

    /// Whether a timer of the role may be due.
    pub fn has_due_timer(&self, now: Duration) -> bool {
        self.timers.wake_at() <= now
    }

    /// Does what is due: dials, keepalives and timers. Returns an output if the role was involved.
    ///
    /// # Errors
    /// As for [`Process::step`].
    pub fn wake<D: Persist<R::Record>>(
        &mut self,
        now: Duration,
        disk: &mut D,
        clock: impl Fn() -> Duration,
    ) -> Result<Option<StepOutput>, D::Error> {
        self.wake_network(now);
        let due = self.timers.due(now);
        if due.is_empty() && !self.network.has_notifications() {
            return Ok(None);
        }

        let mut batch = Effects::default();
        for (deadline, timer) in due {
            if self.role.timer_kind(timer) == TimerKind::Measured {
                let lag_ms = now.saturating_sub(deadline).as_millis() as u64;
                let mut pace = Pace::new(lag_ms, self.network.shortest_quorum_trip_ms());
                pace.sync_ms = self.network.quorum_sync_ms();
                self.role.on_event(Event::Pace(pace), &mut batch);
            }
            self.role.on_timer(timer, &mut batch);
        }
        self.notify_role(&mut batch);
        self.role.end_of_batch(&mut batch);
        self.release(batch, disk, clock).map(Some)
    }

    /// The part of [`Process::wake`] that fires no timer of the role: dials and keepalives.
    pub fn wake_network(&mut self, now: Duration) {
        if self.network.wake_at() <= now {
            self.network.wake(now, self.role.positions());
        }
    }

    /// Lets the disk do its background work. Call it after the messages were sent.
    ///
    /// # Errors
    /// If the disk fails. The process must end (S3).
    #[inline]
    pub fn maintain<D: Maintenance<R>>(&mut self, now: Duration, disk: &mut D) -> Result<(), D::Error> {
        disk.after_batch(&mut self.role)?;
        if self.idle_at <= now {
            self.use_idle_disk(now, disk)?;
        }
        Ok(())
    }

    #[cold]
    fn use_idle_disk<D: Maintenance<R>>(&mut self, now: Duration, disk: &mut D) -> Result<(), D::Error> {
        let rested_at = self.network.disk_rested_at();
        if now < rested_at {
            self.idle_at = if disk.on_pause(&mut self.role)? { now } else { rested_at };
        } else {
            self.idle_at = if disk.on_idle(&mut self.role)? { now } else { Duration::MAX };
        }
        Ok(())
    }

    /// Follows the [`Process::maintain`] of the time `began`. If that has left work, it has synced,
    /// and shows how slow the disk is: after a start, nothing else does.
    #[inline]
    pub fn time_maintenance(&mut self, began: Duration, clock: impl Fn() -> Duration) {
        if self.idle_at <= began && matches!(self.network.node, NodeId::Acceptor(_)) {
            let now = clock();
            // A step has a sync for each of two files.
            self.network.on_sync(now, now.saturating_sub(began) / 2);
        }
    }

    /// Takes what the host must do with connections, in order.
    #[inline]
    pub fn commands(&mut self) -> impl Iterator<Item = HostCommand> {
        std::iter::from_fn(|| self.network.next_command())
    }

    /// Tells the role whether the connection that has just opened allows quiescence.
    pub fn allow_quiescence(&mut self, peer: NodeId, is_allowed: bool) {
        let mut effects = Effects::default();
        self.role.on_event(Event::Quiescence { peer, is_allowed }, &mut effects);
        assert!(effects.is_empty(), "the role reacted to quiescence outside a batch");
    }

    /// Takes the control messages to send: after [`Process::commands`], and before
    /// [`StepOutput::messages`].
    #[inline]
    pub fn controls(&mut self) -> Option<Vec<(NodeId, Control)>> {
        self.network.take_controls()
    }

    /// The first part of a step: handles one event.
    #[inline]
    pub fn handle_event(&mut self, now: Duration, event: HostEvent<R::Message>, batch: &mut Batch<R>) {
        let network = &mut self.network;
        match event {
            HostEvent::Message { connection, message } => {
                let Some(from) = network.peer_of(connection) else { return ignore_closed(connection) };
                if network.has_early_clients()
                    && R::names_session(&message)
                    && !network.admit_session(now, from)
                {
                    return self.notify_role(batch);
                }
                let Err(violation) = self.role.on_message(from, message, batch) else { return };
                network.on_violation(now, connection, &violation);
            }
            HostEvent::Start => self.role.on_start(batch),
            HostEvent::Called { connection, from, greeting } => {
                network.on_inbound(now, connection, from, *greeting)
            }
            HostEvent::Replied { connection, greeting } => network.on_reply(now, connection, Ok(*greeting)),
            HostEvent::Answered { connection } => network.on_pong(now, connection),
            HostEvent::Ended { connection, why } => network.on_ended(now, connection, why),
        }
        self.notify_role(batch);
    }

    /// Like [`Process::handle_event`], for a control message.
    pub fn handle_control(
        &mut self,
        now: Duration,
        connection: ConnectionId,
        control: Control,
        batch: &mut Batch<R>,
    ) {
        let Some(from) = self.network.peer_of(connection) else {
            // An acceptor says this only once, right after its hello.
            if let Control::SyncTime(ms) = control {
                self.network.on_early_sync_time(connection, Duration::from_millis(ms));
            }
            return ignore_closed(connection);
        };
        if let Control::ClusterVersion(version) = control {
            self.network.on_cluster_version(from, version);
        } else if let Control::Receiving = control {
            self.network.on_transfer(now, from);
        } else if let (Control::SyncTime(ms), NodeId::Acceptor(_)) = (&control, from) {
            self.network.on_sync_time(from, Duration::from_millis(*ms));
        } else if let Control::Placement(edits) = &control {
            self.network.on_placement(from, edits);
        } else if let (Control::AlsoAt(node, address), NodeId::Client(_)) = (&control, from) {
            self.network.on_also_at(*node, address);
        } else if let Err(violation) = self.role.on_control(from, control, batch) {
            self.network.on_violation(now, connection, &violation);
        }
        self.notify_role(batch);
    }

    /// Like [`Process::handle_event`], for the progress that the reader of a connection reports.
    pub fn handle_progress(&mut self, now: Duration, connection: ConnectionId, batch: &mut Batch<R>) {
        let Some(from) = self.network.peer_of(connection) else { return };
        self.network.on_transfer(now, from);
        self.network.send_controls(vec![(from, Control::Receiving)]);
        self.notify_role(batch);
    }

    /// The last part of a step: makes the records durable. Only then do timers start, and do hellos
    /// present the new identity (S12).
    ///
    /// # Errors
    /// As for [`Process::step`].
    pub fn release<D: Persist<R::Record>>(
        &mut self,
        batch: Batch<R>,
        disk: &mut D,
        clock: impl Fn() -> Duration,
    ) -> Result<StepOutput, D::Error> {
        let synced_from = batch.has_records().then(&clock);
        let Released { controls, messages, timers, hang_ups, mut halt } = batch.release(disk)?;
        let now = clock();

        let network = &mut self.network;
        network.set_durable_identity(self.role.identity());
        if network.rosters_differ(self.role.rosters(), self.role.extra_roster()) {
            halt = halt.or(network
                .on_rosters_changed(now, self.role.rosters(), self.role.extra_roster())
                .map(Box::new));
        }

        if let Some(from) = synced_from {
            let took = now.saturating_sub(from);
            network.on_sync(now, took);
            self.idle_at = now + network.idle_delay();

            // An acceptor reads nothing while it syncs. If that time counted, a slow sync would
            // make it report a silent leader whose heartbeats are waiting to be read (I27).
            if !network.slow_sync().is_zero() {
                self.timers.postpone(took);
            }
        }

        for command in timers {
            let grid = match command {
                TimerCommand::Set(timer, _) if self.role.timer_kind(timer) == TimerKind::Routine => self.grid,
                TimerCommand::Set(..) | TimerCommand::Cancel(_) => None,
            };
            self.timers.apply(command, |delay| deadline(now, delay, grid, network.random()));
        }

        if let Some(version) = self.role.cluster_version().filter(|it| Some(*it) > network.cluster_version())
        {
            network.raise_cluster_version(version);
        }
        if !controls.is_empty() {
            network.send_controls(controls);
        }
        for peer in hang_ups {
            network.disconnect(now, peer, "closed by this process");
        }

        if halt.is_some() {
            // The data may be another cluster's, and so may the cluster version that it shows.
            network.discard_controls();
        }
        Ok(StepOutput { messages, halt, synced_from, at: now })
    }

    fn notify_role(&mut self, batch: &mut Batch<R>) {
        while let Some(notification) = self.network.next_notification() {
            match notification {
                Notification::Cluster(cluster) => self.role.on_event(Event::Cluster(cluster), batch),
                Notification::ClusterVersion(version) => {
                    self.role.on_event(Event::ClusterVersion(version), batch)
                }
                Notification::Rosters(rosters) => self.role.on_rosters(&rosters, batch),
                Notification::Link(peer, up) => self.role.on_link(peer, up, batch),
                Notification::Transfer(peer, is_under_way) => {
                    self.role.on_event(Event::Transfer { peer, is_under_way }, batch)
                }
                Notification::Caller(client, address) => {
                    self.role.on_event(Event::Client(client, address), batch)
                }
                Notification::Placement(placement) => self.role.on_event(Event::Placement(&placement), batch),
                Notification::Timeouts(timeouts) => self.role.on_event(Event::Timeouts(timeouts), batch),
                Notification::Halt(halt) => batch.halt(halt),
            }
        }
    }
}

/// When a timer fires. An exact delay draws no random number, and only it is moved to the grid.
#[inline]
fn deadline(now: Duration, delay: Delay, grid: Option<Grid>, random: &mut Random) -> Duration {
    let min = Duration::from_millis(delay.least_ms);
    if delay.least_ms < delay.most_ms {
        return now + random.between(min, Duration::from_millis(delay.most_ms));
    }
    grid.map_or_else(|| now + min, |grid| grid.nearest(now, min))
}

fn ignore_closed(connection: ConnectionId) {
    debug!(?connection, "dropped a message for a connection that isn't open");
}

#[cfg(test)]
mod tests;
