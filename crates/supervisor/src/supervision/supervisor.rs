//! The supervisor's event loop. One task handles process exits, status replies and timers, one
//! event at a time, and restarts processes that die.
//!
//! Other tasks form the cluster, run workloads and inject faults. Each has a clone of the
//! [`Supervisor`] handle, through which it reads the shared state, or waits for a condition on that
//! state. Notable events are recorded in the *timeline*, which is the supervisor's event log.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_console::{Shutdown, println};
use synod_protocol::message::{Formation, LearnerStatus, Status};
use synod_protocol::{AcceptorId, Ballot, Cluster, DiskId, LearnerId, NodeId};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::fleet::{Fleet, Hold, ProcessCounts};
use super::status_poller::{self, LeaderTracker, Observation};
use crate::local_cluster::LocalCluster;
use crate::local_cluster::{Exit, Program, Servers, WatchedProcess};
use crate::network::Partition;
use crate::timeline::{Event, Timeline, Verbosity};

/// The absence of a leader is reported only if it lasts this long. Statuses are polled only every
/// 100 ms, so a handover can look like a short time without a leader.
const HANDOVER_GRACE: Duration = Duration::from_millis(150);
/// Time between two checks whether a restart is due, or the absence of a leader must be reported.
const TICK: Duration = Duration::from_millis(20);
/// Time between SIGTERM and SIGKILL at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle to a supervised cluster. Clones share one state.
#[derive(Clone, Debug)]
pub struct Supervisor {
    state: Arc<Mutex<ClusterState>>,
    /// Wakes the tasks that wait for a change of the state.
    changes: watch::Sender<()>,
    /// Wakes the event loop while it is idle.
    wake: Arc<Notify>,
}

/// The process id of a gateway (`None` while it is down), and how many times it was started.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct GatewayProcess {
    pub(crate) pid: Option<u32>,
    pub(crate) starts: u64,
}

/// The supervisor's view of the cluster.
#[derive(Debug)]
pub struct ClusterState {
    /// The processes.
    pub fleet: Fleet,
    leader_tracker: LeaderTracker,
    /// The time at which to record that there is no leader, unless one is elected first.
    report_leaderless_at: Option<Instant>,
    /// The latest status of each process that answers.
    pub statuses: BTreeMap<NodeId, Status>,
    /// The highest ballot at which a proposer was seen leading.
    highest_ballot: Option<Ballot>,
    /// Number of elections, counted each time a leader with a higher ballot is seen.
    pub elections: u64,
    /// Whether the supervisor may poll less often while the cluster is healthy. `up` sets this.
    /// Runs that inject random faults don't, because they need fresh statuses.
    may_idle: bool,
    /// The acceptors' disks in the roster. `None` while `members` is only read from the cluster
    /// file. Until then, the supervisor also restarts failed processes that aren't in `members`.
    disks: Option<BTreeMap<AcceptorId, DiskId>>,
    /// The members: those of the cluster file, until the cluster reports others.
    members: watch::Sender<Cluster>,
    /// The nodes whose first poll has ended, with or without an answer.
    polled: BTreeSet<NodeId>,
    /// The network partition that the user has created with `cut`. The relays (TCP proxies in front
    /// of the daemons) enforce it.
    partition: watch::Sender<Partition>,
    /// The gateways, by address.
    gateways: BTreeMap<String, GatewayProcess>,
    cluster_file: PathBuf,
    /// Whether the `ready:` line was printed, which tells the user that the cluster serves
    /// requests.
    is_ready: bool,
    /// Why the supervisor stops. This is written to the last line of the timeline.
    stop_reason: String,
}

impl ClusterState {
    pub(crate) fn members(&self) -> Cluster {
        self.members.borrow().clone()
    }

    /// Whether the members were reported by the cluster, rather than read from the cluster file.
    pub(super) fn follows_members(&self) -> bool {
        self.disks.is_some()
    }

    /// The latest statuses, in which an acceptor counts as empty if its disk isn't the one in the
    /// roster. A replacement that has failed leaves such a disk, whose votes don't count.
    pub(super) fn member_statuses(&self) -> BTreeMap<NodeId, Status> {
        let mut statuses = self.statuses.clone();
        for (id, member) in self.disks.iter().flatten() {
            if let Some(Status::Acceptor(status)) = statuses.get_mut(&(*id).into())
                && matches!(status.formation, Formation::Open { disk, .. } if disk != *member)
            {
                status.formation = Formation::Empty;
            }
        }
        statuses
    }

    /// Whether `node` is a current member that this supervisor runs. The addresses must match too,
    /// because a member that has moved to another address is run by something else.
    pub(crate) fn is_supervised(&self, node: NodeId) -> bool {
        let program = self.fleet.program(node);
        program.is_some_and(|program| self.members.borrow().address(program.node) == Some(&program.address))
    }

    /// Stops restarting the processes that have left the cluster.
    fn retire_former_members(&mut self) {
        let former = Vec::from_iter(self.fleet.nodes().filter(|node| !self.is_supervised(*node)));
        former.into_iter().for_each(|node| self.fleet.retire(node));
    }

    /// Whether the first poll of every member has ended, with or without an answer.
    pub(crate) fn has_polled_all(&self) -> bool {
        self.members.borrow().nodes().all(|(node, _)| self.polled.contains(&node))
    }

    pub(crate) fn partition(&self) -> &watch::Sender<Partition> {
        &self.partition
    }

    pub(crate) fn gateways(&self) -> &BTreeMap<String, GatewayProcess> {
        &self.gateways
    }

    /// Records that the gateway at `address` has started with `pid`, or has exited if `pid` is
    /// `None`.
    pub(super) fn on_gateway(&mut self, address: &str, pid: Option<u32>) {
        let gateway = self.gateways.entry(address.into()).or_default();
        gateway.pid = pid;
        gateway.starts += u64::from(pid.is_some());
    }

    /// The cluster file with which processes are started.
    pub(crate) fn cluster_file(&self) -> &Path {
        &self.cluster_file
    }

    /// Makes all later starts of processes use the cluster file `file`.
    pub(crate) fn set_cluster_file(&mut self, file: &Path) {
        self.cluster_file = file.into();
        let programs =
            Vec::from_iter(self.fleet.nodes().filter_map(|node| self.fleet.program(node).cloned()));
        for program in programs {
            self.fleet.replace_program(Program { cluster_file: file.into(), ..program });
        }
    }

    /// The ballot of the current leader, if there is one.
    pub fn leader(&self) -> Option<Ballot> {
        self.leader_tracker.leader()
    }

    /// The latest status of each learner.
    pub fn learners(&self) -> impl Iterator<Item = (LearnerId, &LearnerStatus)> {
        self.statuses.iter().filter_map(|(node, status)| match (node, status) {
            (NodeId::Learner(id), Status::Learner(status)) => Some((*id, status)),
            (_, Status::Learner(_) | Status::Acceptor(_) | Status::Proposer(_)) => None,
        })
    }

    /// Whether a process runs and does its job. For example, a learner that lags far behind doesn't
    /// serve.
    pub fn serves(&self, node: NodeId) -> bool {
        self.fleet.is_up(node) && self.statuses.get(&node).is_some_and(status_poller::serves)
    }

    /// The members whose processes don't run or don't serve. Processes that were removed from the
    /// cluster are left out.
    pub fn down(&self) -> BTreeSet<NodeId> {
        let is_member = |node| self.members.borrow().address(node).is_some();
        self.fleet.nodes().filter(|node| is_member(*node) && !self.serves(*node)).collect()
    }

    /// Whether the event loop may stop its timer and poll less often. That requires `may_idle`, and
    /// a cluster that is completely healthy.
    pub(super) fn is_idle(&self) -> bool {
        self.may_idle
            && self.leader().is_some()
            && self.down().is_empty()
            && self.partition.borrow().is_whole()
    }

    fn on_exit(&mut self, exit: &Exit) {
        self.statuses.retain(|node, _| self.fleet.servers().are_apart(*node, exit.node));
        self.fleet.on_exit(exit);
    }

    fn on_observation(&mut self, mut observation: Observation) {
        let node = observation.node;
        self.polled.insert(node);
        // Ignore a reply that was already in flight when its process was killed or paused.
        if self.is_supervised(node) && (self.fleet.hold(node).is_some() || !self.fleet.is_up(node)) {
            observation.status = None;
        }

        let change = self.leader_tracker.observe(&observation);
        match observation.status {
            Some(status) => self.statuses.insert(observation.node, status),
            None => self.statuses.remove(&observation.node),
        };
        match change {
            Some(Some(ballot)) => {
                self.report_leaderless_at = None;
                self.elections += u64::from(Some(ballot) > self.highest_ballot);
                self.highest_ballot = self.highest_ballot.max(Some(ballot));
                self.fleet.record(&Event::elected(ballot));
            }
            Some(None) => self.report_leaderless_at = Some(Instant::now() + HANDOVER_GRACE),
            None => {}
        }
    }

    fn on_time(&mut self, now: Instant) {
        if self.follows_members() {
            self.retire_former_members();
        }
        self.fleet.start_due(now);
        if self.report_leaderless_at.is_some_and(|at| at <= now) {
            self.report_leaderless_at = None;
            self.fleet.record(&Event::NoLeader);
        }
    }
}

impl Supervisor {
    /// Starts every program, and spawns the event loop.
    ///
    /// # Errors
    /// If the timeline can't be written.
    pub fn start(
        local: &LocalCluster,
        programs: Vec<Program>,
        verbosity: Verbosity,
    ) -> io::Result<Supervisor> {
        Supervisor::start_servers(local, programs, Servers::default(), verbosity)
    }

    /// Like [`Supervisor::start`], but some of the programs may be servers that run several roles.
    pub(crate) fn start_servers(
        local: &LocalCluster,
        programs: Vec<Program>,
        servers: Servers,
        verbosity: Verbosity,
    ) -> io::Result<Supervisor> {
        let (exits_tx, exits) = mpsc::unbounded_channel();
        let (observations_tx, observations) = mpsc::unbounded_channel();

        let timeline = Timeline::begin(&local.timeline(), verbosity)?;
        let mut fleet = Fleet::start(programs, timeline, exits_tx).with_servers(servers);
        println!("{}", local.table(|node| fleet.pid(node)));
        let processes = BTreeSet::from_iter(fleet.nodes().filter_map(|node| fleet.pid(node))).len();
        fleet.record(&Event::Started { processes });

        let is_idle = watch::Sender::new(false);
        let members = watch::Sender::new(local.cluster.clone());
        status_poller::start_polling(members.subscribe(), &observations_tx, is_idle.subscribe());

        let state = ClusterState {
            fleet,
            leader_tracker: LeaderTracker::default(),
            report_leaderless_at: None,
            statuses: BTreeMap::new(),
            highest_ballot: None,
            elections: 0,
            may_idle: false,
            disks: None,
            members,
            polled: BTreeSet::new(),
            partition: watch::Sender::default(),
            gateways: BTreeMap::new(),
            cluster_file: local.cluster_file.clone(),
            is_ready: false,
            stop_reason: "the run has ended".into(),
        };
        let supervisor = Supervisor {
            state: Arc::new(Mutex::new(state)),
            changes: watch::Sender::new(()),
            wake: Arc::default(),
        };
        tokio::spawn(supervisor.clone().supervise(exits, observations, is_idle));
        Ok(supervisor)
    }

    async fn supervise(
        self,
        mut exits: mpsc::UnboundedReceiver<Exit>,
        mut observations: mpsc::UnboundedReceiver<Observation>,
        is_idle: watch::Sender<bool>,
    ) {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let is_idle_now = self.state().is_idle();
            is_idle.send_if_modified(|was_idle| std::mem::replace(was_idle, is_idle_now) != is_idle_now);
            tokio::select! {
                Some(exit) = exits.recv() => self.state().on_exit(&exit),
                Some(observation) = observations.recv() => self.state().on_observation(observation),
                _ = tick.tick(), if !is_idle_now => {}
                () = self.wake.notified() => {}
            }
            self.state().on_time(Instant::now());
            self.changes.send_replace(());
        }
    }

    /// Locks the state. The event loop is blocked until the guard is dropped.
    pub fn state(&self) -> MutexGuard<'_, ClusterState> {
        self.state.lock()
    }

    /// Makes the supervisor poll only every two seconds whenever there is a leader, every process
    /// serves, and the network isn't partitioned. A process that exits is still noticed at once.
    pub(crate) fn idle_while_healthy(&self) {
        self.state().may_idle = true;
    }

    /// Sets or clears a process's hold, which records that the user has killed or paused it; see
    /// [`Fleet::set_hold`]. A member with a hold counts as down at once, without waiting for a poll
    /// to fail.
    pub(crate) fn set_hold(&self, node: NodeId, hold: Option<Hold>) {
        let mut state = self.state();
        state.fleet.set_hold(node, hold);
        if hold.is_some() && state.is_supervised(node) {
            state.on_observation(Observation { node, status: None });
        }
        self.wake.notify_one();
    }

    /// Replaces the list of members that the supervisor polls and counts. Records a notice if
    /// members were added or removed.
    pub(super) fn set_members(&self, members: Cluster, disks: BTreeMap<AcceptorId, DiskId>) {
        let names = |cluster: &Cluster| Vec::from_iter(cluster.nodes().map(|(node, _)| node.to_string()));
        let present = names(&members);
        self.state().disks = Some(disks);
        let before = self.state().members.send_replace(members);
        if names(&before) != present {
            self.record(&Event::Members { members: present });
            self.wake.notify_one();
        }
        self.changes.send_replace(());
    }

    /// Waits until `condition` returns a value.
    pub async fn wait_for<T>(&self, mut condition: impl FnMut(&ClusterState) -> Option<T>) -> T {
        let mut changes = self.changes.subscribe();
        loop {
            if let Some(found) = condition(&self.state()) {
                return found;
            }
            // This never fails, because `self` holds the sender.
            let _changed = changes.changed().await;
        }
    }

    /// Waits up to `limit` until every process serves. Returns false if the time runs out.
    pub async fn wait_until_serving(&self, limit: Duration) -> bool {
        timeout(limit, self.wait_for(|state| state.down().is_empty().then_some(()))).await.is_ok()
    }

    /// Waits up to `limit` until all learners have applied the same slot. Returns the status of
    /// each learner at that moment, or `None` if the time runs out.
    pub(crate) async fn wait_for_learners_in_sync(
        &self,
        limit: Duration,
    ) -> Option<BTreeMap<LearnerId, LearnerStatus>> {
        // Discard the cached statuses, so that only fresh ones are compared.
        self.state().statuses.clear();
        let in_sync = |state: &ClusterState| {
            let learners: BTreeMap<_, _> = state.learners().collect();
            let applied: BTreeSet<_> = learners.values().map(|status| status.applied).collect();
            let all = state.fleet.nodes().filter(|node| matches!(node, NodeId::Learner(_))).count();
            (learners.len() == all && applied.len() == 1)
                .then(|| learners.into_iter().map(|(id, status)| (id, status.clone())).collect())
        };
        timeout(limit, self.wait_for(in_sync)).await.ok()
    }

    /// Kills a process, waits until it has exited, and keeps it down.
    pub async fn kill(&self, node: NodeId) {
        self.stop_with(node, WatchedProcess::kill).await;
    }

    /// Stops a process with `signal`, waits until it has exited, and keeps it down.
    pub(crate) async fn stop_with(&self, node: NodeId, signal: fn(&WatchedProcess)) {
        self.state().fleet.stop_with(node, signal);
        self.wait_for(|state| state.fleet.pid(node).is_none().then_some(())).await;
    }

    /// Restarts a process that was killed, unless the user has killed it with a control command.
    pub fn restart(&self, node: NodeId) {
        self.state().fleet.restart(node);
    }

    /// Restarts every process that an injected fault has killed, and resumes every paused process.
    /// This cleans up after faults that were interrupted.
    pub(crate) fn restore_all(&self) {
        let mut state = self.state();
        let nodes: Vec<_> = state.fleet.nodes().collect();
        for node in nodes {
            state.fleet.restart(node);
            state.fleet.pause(node, false);
        }
    }

    /// Records an event in the timeline.
    pub fn record(&self, event: &Event) {
        self.state().fleet.record(event);
    }

    /// The numbers of kills, restarts and unexpected exits so far.
    pub fn counts(&self) -> ProcessCounts {
        self.state().fleet.counts()
    }

    /// Runs `work` until it ends. Returns `None` if a shutdown is requested first, for example by a
    /// signal. The cause of that request, or an error from `work`, is kept as the stop reason for
    /// the timeline.
    pub(crate) async fn run_until_stopped<T>(
        &self,
        stop: &mut Shutdown,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<Option<T>> {
        let mut quit = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::quit())?;
        tokio::select! {
            _ = quit.recv() => {
                self.set_stop_reason("received SIGQUIT");
                Ok(None)
            }
            ended = work => ended.map(Some).inspect_err(|error| self.set_stop_reason(format!("{error:#}"))),
            cause = stop.next_cause() => {
                self.set_stop_reason(cause);
                Ok(None)
            }
        }
    }

    pub(crate) fn set_stop_reason(&self, why: impl Into<String>) {
        self.state().stop_reason = why.into();
    }

    /// Records that the `ready:` line was printed.
    pub(super) fn set_ready(&self) {
        self.state().is_ready = true;
        self.wake.notify_one();
    }

    /// Waits until the `ready:` line was printed, and enough gateways have begun to listen.
    /// `gateways` is the required number.
    pub(crate) async fn wait_until_ready(&self, gateways: usize) {
        self.wait_for(|state| (state.is_ready && state.gateways.len() >= gateways).then_some(())).await;
    }

    /// Stops every process with SIGTERM. Returns the number of processes that didn't exit in time,
    /// and had to be killed.
    pub async fn stop(&self) -> usize {
        self.state().fleet.terminate();
        let all_ended = || {
            self.wait_for(|state| {
                state.fleet.nodes().all(|node| state.fleet.pid(node).is_none()).then_some(())
            })
        };
        let mut killed = 0;
        if timeout(STOP_TIMEOUT, all_ended()).await.is_err() {
            killed = self.state().fleet.kill_rest();
            all_ended().await;
        }

        let mut state = self.state();
        let why = state.stop_reason.clone();
        state.fleet.timeline().record(&Event::Stopped { killed, why });
        killed
    }
}
