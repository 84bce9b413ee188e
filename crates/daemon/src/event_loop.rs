//! The event loop that drives one role. Each step collects all input that has arrived, runs the
//! role, syncs the disk once, and writes once to each peer. This is group commit.
//!
//! Batches form without an artificial delay, because a current-thread runtime runs its tasks in the
//! order in which they were woken. Each socket has a reader task, and epoll wakes the readers of
//! all readable sockets at once. The first reader that sends an input wakes this loop, which is
//! also a task, and is therefore queued *behind* the other readers. By the time the loop runs, all
//! inputs are in its inbox. During a sync, the next batch accumulates in the kernel.
//!
//! If the role is a learner that no client is waiting for, the loop yields the CPU before each
//! batch. Otherwise it could occupy a core for milliseconds, and delay another process that clients
//! are waiting for. It yields only once per batch, because a yield may also cost milliseconds.
//!
//! After a disk error, the process exits without sending the step's messages (rule S3 of the
//! specification). The loop only performs I/O, and leaves all protocol logic to [`Process`].

mod alarm;
mod chores;
mod slow_disk;
mod waiting;

use std::fmt::Display;
use std::sync::Arc;

use synod_link::host::{self, Host};
use synod_link::{Affiliation, Outbox};
use synod_process::{Batch, HostCommand, HostEvent, Maintenance, Process, StepOutput};
use synod_protocol::role::{Effects, Event, Role};
use synod_protocol::trace::summary::Summarize;
use synod_protocol::wire::Payload;
use synod_protocol::{
    Cluster, ClusterVersion, Control, Halt, HaltCause, Introduction, NodeId, Placement, PlacementEdits,
    Profile, Starts,
};
use tokio::sync::mpsc::{self, UnboundedReceiver};
use tokio::time::{Duration, Instant};
use tracing::{info, warn};

use crate::condition::Examiner;
use crate::data_dir::DataDir;
use crate::data_dir::{cluster_version, placement, starts};
use crate::flight_recorder::FlightRecorder;
use crate::health::HealthMonitor;
use crate::health::watchdog::Watchdog;
use crate::inbox::{Chore, InboxSender, Input};
use crate::readiness::ReadinessRead;
use crate::restart_check::RestartCheck;
use crate::scrubber::Scrubber;
use crate::slow_requests::SlowRequests;
use crate::transport::Transport;
use crate::transport::listener::Listener;
use waiting::Waiter;

/// Maximum number of inputs in one batch, which bounds the delay of timers and writes.
const BATCH_EVENTS: usize = 4_096;
/// The default of [`EventLoop::drain_timeout`].
const DRAIN_TIMEOUT: Duration = Duration::from_millis(200);
/// Time between two attempts to make the cluster version durable.
const VERSION_RETRY: Duration = Duration::from_millis(500);

/// A role's `Process`, together with its disk, its sockets and its clock.
pub(crate) struct EventLoop<R: Role, D> {
    process: Process<R>,
    disk: D,
    transport: Transport<R::Message>,
    inbox: UnboundedReceiver<Input<R::Message>>,
    recorder: FlightRecorder,
    slow_requests: SlowRequests,
    /// The total size of the messages received so far.
    received_bytes: u64,
    chores: Vec<Chore>,
    readiness: ReadinessRead,
    /// The reason for the shutdown, if one has been requested.
    stop: Option<&'static str>,
    /// Yields the CPU to another process. Tests can replace this function.
    yield_core: fn(),
    /// The data directory, if the role has one.
    data: Option<DataDir>,
    /// How long a shutdown waits for the last replies to be written.
    drain_timeout: Duration,
    /// The cluster version that the transport requires peers to support.
    version: Option<ClusterVersion>,
    /// The cluster version in the data directory's `cluster-version` file.
    recorded_version: Option<ClusterVersion>,
    /// When to retry making the cluster version durable. `None` if it is durable.
    version_retry_at: Option<Duration>,
    /// The placement edits that have been saved in the data directory.
    recorded_edits: PlacementEdits,
    monitor: HealthMonitor,
    examiner: Examiner,
    restart_check: RestartCheck,
    /// `None` if the role has no data directory.
    scrubber: Option<Scrubber>,
    /// A random id for each recent start of the server from this data directory. Peers use the ids
    /// to tell the directory from an old copy of it. Empty unless the role is a server's acceptor.
    starts: Starts,
    watchdog: Watchdog,
    /// The cluster that this role's server belongs to. `None` outside a server that stores data.
    server: Option<Arc<Affiliation>>,
    /// Whether the role's data already belonged to a cluster at startup.
    had_cluster: bool,
    /// When the latest step began.
    stepped_at: Duration,
    /// The simulated host, if the role is an acceptor in a virtual-time test.
    virtual_host: Option<Host>,
}

impl<R, D> EventLoop<R, D>
where
    R: Role<Message: Payload + Summarize + Send, Record: Send, Timer: Send> + Send + 'static,
    D: Maintenance<R> + Send + 'static,
{
    pub(crate) fn new(node: NodeId, cluster: Cluster, role: R, disk: D) -> Self {
        let (inputs, inbox) = mpsc::unbounded_channel();
        let had_cluster = role.stored_cluster().is_some();
        let process = Process::new(node, cluster.clone(), role, host::random(), Duration::ZERO);

        EventLoop {
            process,
            server: None,
            had_cluster,
            stepped_at: Duration::ZERO,
            virtual_host: (matches!(node, NodeId::Acceptor(_)) && host::is_virtual()).then(Host::current),
            disk,
            transport: Transport::new(node, Arc::new(cluster), InboxSender::new(inputs)),
            inbox,
            recorder: FlightRecorder::new(),
            slow_requests: SlowRequests::default(),
            received_bytes: 0,
            chores: Vec::new(),
            readiness: ReadinessRead::new(),
            stop: None,
            yield_core: if host::is_virtual() { || () } else { std::thread::yield_now },
            data: None,
            drain_timeout: DRAIN_TIMEOUT,
            version: None,
            recorded_version: None,
            version_retry_at: None,
            recorded_edits: PlacementEdits::default(),
            monitor: HealthMonitor::default(),
            examiner: Examiner::default(),
            restart_check: RestartCheck::default(),
            scrubber: None,
            starts: Starts::default(),
            watchdog: Watchdog::default(),
        }
    }

    /// Restricts the role to the cluster of its server. Call this right after `new`.
    pub(crate) fn tie_to_server(&mut self, server: Arc<Affiliation>) {
        self.process.network.tie_to_server(server.name().clone(), server.own());
        self.server = Some(server);
    }

    pub(crate) fn inputs(&self) -> &InboxSender<R::Message> {
        self.transport.inputs()
    }

    /// Sets the data directory that the loop monitors, and in which it records the cluster version.
    pub(crate) fn set_data_dir(&mut self, data: Option<DataDir>) {
        if let (Some(data), Some(_), NodeId::Acceptor(_)) = (&data, &self.server, self.process.network.node) {
            // Start even if the ids can't be written, as on a full disk. That is safe: without ids,
            // peers can't tell this directory from an old copy that they have seen, and refuse
            // both.
            self.starts = starts::add(&data.directory()).unwrap_or_default();
        }
        self.data = data;
    }

    /// Initializes the placement (sites and leader priorities) from the cluster file and saved
    /// edits.
    pub(crate) fn resume_placement(&mut self, file: Placement) {
        self.recorded_edits =
            self.data.as_ref().map(|data| placement::read(&data.directory())).unwrap_or_default();
        self.process.network.set_placement(file, self.recorded_edits.clone());
    }

    /// Saves new placement edits in the data directory, and returns whether all edits are saved.
    /// After a failure, the next tick tries again.
    fn save_placement(&mut self) -> bool {
        let Some(data) = &self.data else { return true };

        let (_, edits) = self.process.network.placement();
        if *edits != self.recorded_edits && placement::write(&data.directory(), edits).is_ok() {
            self.recorded_edits = edits.clone();
        }
        *edits == self.recorded_edits
    }

    /// Starts the threads that measure how promptly this loop runs.
    pub(crate) fn start_watchdog(&mut self) {
        let inputs = self.inputs().clone();
        let lock = self.data.as_ref().map(DataDir::lock);
        self.watchdog =
            Watchdog::start(self.process.network.node, lock, move |tick| inputs.chore(Chore::Tick(tick)));
    }

    /// Initializes the cluster version. `version` is implied by the role's data, and `recorded` was
    /// read from the directory's `cluster-version` file.
    pub(crate) fn resume_cluster_version(
        &mut self,
        version: Option<ClusterVersion>,
        recorded: Option<ClusterVersion>,
    ) {
        self.recorded_version = recorded;

        // The file may be left over from another cluster, and its version must not upgrade the
        // cluster that this role joins. So trust the file only if the role's data already belongs
        // to a cluster.
        let has_cluster = self.process.role.stored_cluster().is_some();
        let version = if has_cluster { version.max(recorded) } else { version };
        version.into_iter().for_each(|version| self.process.network.raise_cluster_version(version));
    }

    /// Overwrites a `cluster-version` file that is left over from another cluster. This must happen
    /// as soon as the role has joined a cluster, because the next start would trust the file.
    #[cold]
    fn replace_leftover_version(&mut self, now: Duration) -> Result<(), Halt> {
        if self.process.role.stored_cluster().is_none() {
            return Ok(());
        }
        self.recorded_version = None;
        self.keep_cluster_version(now)
    }

    /// Disconnects the peers that don't support the raised cluster version, and records the
    /// version. Call this before sending the batch, so that no learner gets a slot that it can't
    /// apply (rule S7 of the specification).
    #[cold]
    fn raise_cluster_version(&mut self, now: Duration) -> Result<(), Halt> {
        self.version = self.process.network.cluster_version();
        self.version.into_iter().for_each(|version| self.transport.raise_fence(version));
        self.keep_cluster_version(now)
    }

    /// Makes the cluster version durable, or schedules a retry. A full disk doesn't stop the
    /// process, because it could learn the version from its peers again.
    #[cold]
    fn keep_cluster_version(&mut self, now: Duration) -> Result<(), Halt> {
        let Some(version) = self.version else { return Ok(()) };
        if self.recorded_version < self.version {
            match self.data.as_ref().map_or(Ok(()), |data| cluster_version::write(&data.directory(), version))
            {
                Ok(()) => self.recorded_version = self.version,
                Err(error) if self.version_retry_at.is_none() => {
                    warn!(%error, "can't record the cluster version; retrying")
                }
                Err(_) => {}
            }
        }

        let is_durable = self.disk.keep_cluster_version(&mut self.process.role, version);
        let is_durable =
            is_durable.map_err(|error| self.storage_failure("record the cluster version", &error))?;

        self.version_retry_at =
            (!is_durable || self.recorded_version < self.version).then_some(now + VERSION_RETRY);
        Ok(())
    }

    /// Runs until the process is asked to stop, or has to halt.
    pub(crate) async fn run(self, listener: Listener) -> Result<(), Halt> {
        self.run_until_reopened(listener).await.map(drop)
    }

    /// Like `run`, but also ends when the storage asks to be reopened, and then returns the
    /// listener. Until the next loop starts, the listener answers health probes and makes new
    /// connections wait.
    pub(crate) async fn run_until_reopened(mut self, listener: Listener) -> Result<Option<Listener>, Halt> {
        self.process.coalesce_timers(host::unix_time().saturating_sub(self.recorder.start().elapsed()));
        self.step(Some(Input::Event(HostEvent::Start.into())))?;
        listener.attach(self.transport.inputs().clone());

        let mut waiter = Waiter::new(self.recorder.start());
        while (self.stop.is_none() || self.process.role.report().delays_stop) && !self.disk.wants_reopening()
        {
            let wake_at = self.process.wake_at();
            let has_work =
                waiter.is_outdated(wake_at) && self.process.has_due_timer(self.recorder.start().elapsed());
            let first = if has_work {
                // A timer is already due, so don't sleep: tokio would round the delay up to a
                // millisecond. Only yield, so that the reader tasks can deliver their inputs first.
                tokio::task::yield_now().await;
                self.inbox.try_recv().ok()
            } else {
                waiter.wait(&mut self.inbox, wake_at).await
            };

            if self.virtual_sync_time().is_zero() {
                self.step(first)?;
            } else {
                Box::pin(self.step_slowly(first)).await?;
            }
            if !self.process.network.slow_sync().is_zero() {
                Box::pin(self.pause_after_sync()).await?;
            }
        }

        drop(std::mem::take(&mut self.watchdog));
        let kept_listener = if self.stop.is_some() {
            drop(listener);
            info!(why = self.stop, "shutting down");
            None
        } else {
            listener.detach();
            Some(listener)
        };

        self.transport.drain(Instant::now() + self.drain_timeout).await;
        self.disk
            .on_shutdown(&mut self.process.role)
            .map_err(|error| self.storage_failure("close its storage", &error))?;
        if kept_listener.is_none() {
            info!("stopped");
        }
        Ok(kept_listener)
    }

    /// One step: handles `first`, all other pending input and the due timers, then writes.
    pub(crate) fn step(&mut self, first: Option<Input<R::Message>>) -> Result<(), Halt> {
        let start = self.recorder.start();
        let mut now = start.elapsed();
        self.stepped_at = now;
        if first.is_some() {
            let batch = self.gather(now, first, BATCH_EVENTS);
            let done = self
                .process
                .release(batch, &mut self.disk, || start.elapsed())
                .map_err(|error| self.storage_failure("sync its records to disk", &error))?;
            now = done.at;
            self.send(done)?;
        }

        if self.process.wake_at() <= now {
            self.recorder.begin(now);
            match self.process.wake(now, &mut self.disk, || start.elapsed()) {
                Ok(Some(done)) => self.send(done)?,
                Ok(None) => self.execute_commands(),
                Err(error) => return Err(self.storage_failure("sync its records to disk", &error)),
            }
        }

        self.flush();
        self.process
            .maintain(now, &mut self.disk)
            .map_err(|error| self.storage_failure("maintain its storage", &error))?;
        self.process.time_maintenance(now, || start.elapsed());
        if self.version_retry_at.is_some_and(|at| at <= now) {
            self.keep_cluster_version(now)?;
        }
        if let Some(data) = &mut self.data {
            data.check(start + now)?;
        }

        if !self.chores.is_empty() {
            self.run_chores(now)?;
        }
        Ok(())
    }

    fn flush(&mut self) {
        let local_queues = self.transport.flush();
        self.disk.on_flushed(&mut self.process.role, local_queues);
    }

    /// Runs the queued chores, which are work for the daemon rather than the role, such as reports.
    fn run_chores(&mut self, now: Duration) -> Result<(), Halt> {
        std::mem::take(&mut self.chores).into_iter().try_for_each(|chore| self.run_chore(now, chore))?;
        self.flush();
        Ok(())
    }

    /// Passes up to `max_inputs` inputs to the process, as one batch.
    #[inline(always)]
    fn gather(&mut self, now: Duration, mut first: Option<Input<R::Message>>, max_inputs: usize) -> Batch<R> {
        self.recorder.begin(now);
        if self.process.role.gives_way() {
            (self.yield_core)();
        }

        let mut batch = Effects::default();
        self.process.role.on_event(Event::Clock(&|| host::unix_time().as_micros() as u64), &mut batch);
        for _ in 0..max_inputs {
            let Some(input) = first.take().or_else(|| self.inbox.try_recv().ok()) else { break };
            let event = match input {
                Input::Message { from: (node, connection), message, bytes, credit } => {
                    // `credit` lets the connection's reader read more. It can be returned before
                    // the message is handled, because no reader runs during this step.
                    drop(credit);
                    self.received_bytes += u64::from(bytes);
                    self.recorder.received(node, &message);
                    self.slow_requests.on_received(now, node, &message);
                    HostEvent::Message { connection, message }
                }
                Input::Event(event) => {
                    self.slow_requests.on_event(&*event);
                    *event
                }
                Input::Greeted(connection, from, greeting, other) => {
                    self.slow_requests.on_greeted(now, connection, from, &greeting);
                    if let Some(introduction) = other.introduction() {
                        self.process.network.on_introduction(connection, introduction);
                        self.examiner.on_introduction(now, greeting.from(), introduction);
                    }
                    self.transport.on_greeted(connection, from, greeting, other)
                }
                Input::Pong(connection) => HostEvent::Answered { connection },
                Input::Control(peer, control, credit) => {
                    self.recorder.received_control(peer.0, &control);
                    self.slow_requests.on_control(peer.0, &control);
                    match *control {
                        Control::AskControlTrace => self.chores.push(Chore::ReportControls(peer, credit)),
                        Control::AskVersions => self.chores.push(Chore::ReportVersions(peer, credit)),
                        Control::AskClientSettings => self.chores.push(Chore::ReportSettings(peer, credit)),
                        Control::AskHealth => self.chores.push(Chore::ReportHealth(peer, credit)),
                        Control::SlowWrite(write) => self.slow_requests.on_report(peer.0, &write),
                        Control::Scrub => {
                            self.scrubber.iter_mut().for_each(Scrubber::request);
                            self.chores.push(Chore::ReportHealth(peer, credit));
                        }
                        Control::Defragment(slot) => self.chores.push(Chore::Defragment(peer, slot, credit)),
                        control => self.process.handle_control(now, peer.1, control, &mut batch),
                    }
                    continue;
                }
                Input::Progress(connection) => {
                    self.process.handle_progress(now, connection, &mut batch);
                    continue;
                }
                Input::Ping(peer) => {
                    if matches!(peer.0, NodeId::Client(_)) {
                        self.explain_delays(peer.0);
                    }
                    self.transport.write(peer, Outbox::push_pong);
                    continue;
                }
                Input::Writable(peer) => {
                    self.transport.write(peer, Outbox::unblock);
                    continue;
                }
                Input::Chore(chore) => {
                    self.chores.push(*chore);
                    continue;
                }
                Input::Stop(why) => {
                    self.stop = Some(why);
                    self.process.role.on_event(Event::Stop, &mut batch);
                    break;
                }
            };
            self.process.handle_event(now, event, &mut batch);
        }

        self.process.role.end_of_batch(&mut batch);
        batch
    }

    /// Tells a client why replies are late, so that the client doesn't resend its requests.
    fn explain_delays(&mut self, client: NodeId) {
        if self.process.network.delays_clients() {
            self.send_control(client, &Control::Delayed);
        }

        let delay = self.process.network.disk_delay();
        if !delay.is_zero() {
            self.send_control(client, &Control::DiskDelay(delay.as_millis() as u64));
        }
    }

    /// Sends the output of a batch, after the batch's records have become durable.
    fn send(&mut self, done: StepOutput) -> Result<(), Halt> {
        if self.version != self.process.network.cluster_version() {
            self.raise_cluster_version(done.at)?;
        }
        if self.recorded_version > self.version {
            self.replace_leftover_version(done.at)?;
        }

        self.execute_commands();
        self.recorder.release(done.at, done.synced_from);
        self.slow_requests.on_sent(done.at, &done.messages, |slot| self.process.role.applied_value(slot));
        for (to, message) in &done.messages {
            if self.transport.send(done.at, *to, message) {
                self.recorder.sent(*to, message);
            } else {
                self.readiness.on_unsent(*to, message);
            }
        }

        done.halt.map_or(Ok(()), |halt| Err(*halt))
    }

    #[inline]
    fn execute_commands(&mut self) {
        if self.process.network.has_commands() {
            self.drain_commands();
        }
    }

    #[cold]
    fn drain_commands(&mut self) {
        if let Some(server) = &self.server
            && let Some(own) = Profile::of(&self.process.network.members())
        {
            // Tell the server about the role's cluster. `learn` only updates the roster that the
            // server knows. `bind` also makes a server without a cluster adopt this one. A role
            // that had a cluster at startup must not bind, because `server_cluster.rs` first
            // compares the clusters in the server's data directories.
            if self.had_cluster { server.learn(&own) } else { server.bind(&own) }
        }

        loop {
            let Some(command) = self.process.commands().next() else { break };
            if let HostCommand::Open { node, .. } | HostCommand::HangUp(node) = command {
                self.recorder.link_changed(node, matches!(command, HostCommand::Open { .. }));
                self.slow_requests.on_link_changed(self.stepped_at, node);
            }
            let opened = if let HostCommand::Open { node, .. } = command { Some(node) } else { None };
            self.transport.execute(command, |dialed| {
                let network = &self.process.network;
                let mut own = Introduction { starts: self.starts.clone(), ..network.introduction(dialed) };
                // `has_quorum` tells the peer that this node is part of a working cluster. Other
                // roles set it if they are connected to a quorum, but an acceptor has no lasting
                // connections to other acceptors. So in its replies, it sets the flag if it votes
                // for a connected leader.
                if let (None, Some(vote)) = (dialed, self.process.role.report().votes_for) {
                    own.has_quorum = vote.is_ok_and(|leader| network.is_connected(leader));
                }
                own
            });
            if let Some(peer) = opened.filter(|peer| !matches!(peer, NodeId::Client(_))) {
                self.process.allow_quiescence(peer, true);
            }
        }

        if let Some(controls) = self.process.controls() {
            controls.iter().for_each(|(to, control)| self.send_control(*to, control));
        }
    }

    fn send_control(&mut self, to: NodeId, control: &Control) {
        if self.transport.send_control(to, control) {
            self.recorder.sent_control(to, control);
        }
    }

    fn storage_failure(&self, what: &str, error: &dyn Display) -> Halt {
        HaltCause::Failed.because(format!(
            "S3: {} could not {what}: {error}. It stopped without acknowledging anything that depends on \
             this. Check that the disk is mounted, works and has free space, then restart this process",
            self.process.network.node
        ))
    }
}

#[cfg(test)]
impl<R: Role, D> EventLoop<R, D> {
    pub(crate) fn process_mut(&mut self) -> &mut Process<R> {
        &mut self.process
    }

    pub(crate) fn set_yield_core(&mut self, yield_core: fn()) {
        self.yield_core = yield_core;
    }

    pub(crate) fn set_drain_timeout(&mut self, timeout: Duration) {
        self.drain_timeout = timeout;
    }
}
