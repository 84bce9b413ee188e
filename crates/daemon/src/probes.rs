//! Answers health probes (HTTP requests such as `/readyz`) and metrics scrapes for a whole process.
//! The process is either a daemon with one role or a server with several.
//!
//! A server labels each role's metrics with `node`. If a role is stuck, the server reports that
//! instead of waiting for the role.

use std::fmt;
use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, OptionFuture, join_all};
use synod_console::MetricsPage;
use synod_protocol::transport::timeouts::HEALTH_GRACE;
use synod_protocol::{NodeId, ProposerId, Trouble, TroubleKind};
use tokio::sync::{oneshot, watch};
use tokio::time::{Duration, Instant, timeout};

use crate::condition::{Condition, RoleReport, Silence};
use crate::data_dir::open::disk_waits;
use crate::inbox::{Chore, InboxHandle};
use crate::metrics;
use crate::readiness::{NO_READ, read_timeout};

type GatewayMetrics = Box<dyn Fn() -> BoxFuture<'static, MetricsPage> + Send + Sync>;

/// Whether a full disk makes a process unready.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum FullDisk {
    Fails,
    /// The probe routes clients, who need to reach the process to read and delete their keys.
    Excluded,
}

/// Answers probes and scrapes, on any thread.
#[derive(Clone)]
pub struct Probes {
    roles: Arc<[InboxHandle]>,
    is_server: bool,
    started: Instant,
    gateway: Arc<OnceLock<GatewayMetrics>>,
    /// A problem of a role that only its server can detect.
    noticed: watch::Sender<Option<(NodeId, Trouble)>>,
    /// The roles that belong to this server, but whose host names haven't resolved.
    unresolved: watch::Sender<Vec<NodeId>>,
}

impl fmt::Debug for Probes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Probes").finish_non_exhaustive()
    }
}

impl Probes {
    pub(crate) fn of_daemon(role: InboxHandle) -> Probes {
        Probes { is_server: false, ..Probes::of_server([role].into()) }
    }

    pub(crate) fn of_server(roles: Arc<[InboxHandle]>) -> Probes {
        Probes {
            roles,
            is_server: true,
            started: Instant::now(),
            gateway: Arc::default(),
            noticed: watch::Sender::new(None),
            unresolved: watch::Sender::default(),
        }
    }

    pub(crate) fn is_server(&self) -> bool {
        self.is_server
    }

    /// Adds the metrics of the server's gateway to each scrape.
    pub fn include_gateway(&self, metrics: GatewayMetrics) {
        self.gateway.get_or_init(|| metrics);
    }

    /// The proposer that runs here, if any.
    pub fn proposer(&self) -> Option<ProposerId> {
        self.roles
            .iter()
            .find_map(|role| if let NodeId::Proposer(id) = role.node() { Some(id) } else { None })
    }

    /// The health report of `node`, if that role runs in this process and answers.
    pub async fn report_of(&self, node: NodeId) -> Option<RoleReport> {
        self.ask(self.roles.iter().find(|role| role.node() == node)?, Chore::Examine).await.ok()
    }

    /// Called at shutdown. Checks the acceptor's journal, and waits for the repair of any corrupt
    /// file. The repair needs the other roles, so call this before they stop.
    ///
    /// This is done only if the cluster needs every acceptor for a quorum. An acceptor can't
    /// restart with a corrupt journal. The others would then lack the quorum that is needed to
    /// replace it.
    pub(crate) async fn secure_journal(&self) {
        // Ask the proposer for the roster. The acceptor might be blocked on a slow disk, and would
        // delay the shutdown even in a cluster that needs no check.
        let Some(proposer) = self.proposer() else { return };
        let Some(RoleReport { rosters, .. }) = self.report_of(proposer.into()).await else { return };
        if !rosters.now.is_known() || rosters.now.quorums.failures_survived() > 0 {
            return;
        }

        for acceptor in self.roles.iter().filter(|role| matches!(role.node(), NodeId::Acceptor(_))) {
            while matches!(self.ask_within(Duration::MAX, acceptor, Chore::Verify).await, Ok(false)) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }

    /// Sets or clears a problem of `node` that the server has detected.
    pub fn set_noticed(&self, node: NodeId, trouble: Option<Trouble>) {
        self.noticed.send_replace(trouble.map(|trouble| (node, trouble)));
    }

    /// Sets the roles that belong to this server, but wait for their host names to resolve.
    pub fn set_unresolved(&self, roles: Vec<NodeId>) {
        self.unresolved.send_replace(roles);
    }

    /// The health of all roles.
    pub async fn condition(&self) -> Condition {
        self.examine(FullDisk::Fails).await
    }

    async fn examine(&self, full_disk: FullDisk) -> Condition {
        let mut reports = join_all(self.roles.iter().map(|role| self.ask(role, Chore::Examine))).await;

        // A role that does several slow syncs in a row looks hung, as an acceptor does when it
        // starts a new journal segment. So if slow syncs were reported, ask a busy role again. Wait
        // for as long as four of its syncs take, or for twice `disk_delay` if that is longer.
        for (index, role) in self.roles.iter().enumerate() {
            let delays = reports.iter().flatten().map(|report| {
                let own_sync = report.slow_syncs.get(&role.node()).copied().unwrap_or_default();
                report.disk_delay.max(2 * own_sync)
            });
            let delay = delays.max().unwrap_or_default();
            if matches!(reports[index], Err(Silence::Busy)) && !delay.is_zero() {
                reports[index] = self.ask_within(2 * delay, role, Chore::Examine).await;
            }
        }

        if full_disk == FullDisk::Excluded {
            reports.iter_mut().flatten().for_each(RoleReport::exclude_full_disk);
        }

        let mut condition = Condition::default();
        if let Some((node, trouble)) = self.noticed.borrow().clone() {
            condition.add(node, trouble);
        }
        for (role, report) in self.roles.iter().zip(reports) {
            match report {
                Ok(report) => condition.add_report(role.node(), report),
                Err(silence) => condition.add_silence(role.node(), &silence),
            }
        }
        for node in self.unresolved.borrow().iter() {
            condition.add_unresolved(*node);
        }
        condition
    }

    /// Checks readiness, and fails with the reason for each role that isn't ready. A learner must
    /// also serve a linearizable read.
    pub async fn readiness(&self) -> Result<(), String> {
        self.check(false, FullDisk::Fails).await
    }

    /// Like [`Probes::readiness`]. With `is_strict`, a daemon also fails if it is `Unreliable`.
    /// That means that the cluster couldn't count on it if another member stopped, as in a rolling
    /// restart.
    pub(crate) async fn check(&self, is_strict: bool, full_disk: FullDisk) -> Result<(), String> {
        // By default, a daemon counts as ready even if it is `Unreliable`. An acceptor is
        // `Unreliable` whenever there is no leader to receive its votes. If that made it unready, a
        // deployment that starts the proposers only after the acceptors are ready would deadlock.
        let counts = |_, kind| {
            kind != TroubleKind::NoSpace && (kind != TroubleKind::Unreliable || self.is_server || is_strict)
        };

        // If most acceptors are full, a read may wait for a slot that can't be chosen. So the test
        // read is left out along with a full disk. A partition still shows in the connections.
        let mut condition = self.examine(full_disk).await;
        if condition.reasons(counts).is_empty() && !condition.has_full_acceptor() {
            for learner in self.roles.iter().filter(|role| matches!(role.node(), NodeId::Learner(_))) {
                let read =
                    timeout(read_timeout(condition.disk_delay()), self.ask(learner, Chore::TryRead)).await;
                if let Err(why) = read.ok().and_then(Result::ok).unwrap_or(Err(NO_READ)) {
                    condition.add(learner.node(), TroubleKind::NotReady.because(why));
                }
            }
        }

        let reasons = condition.reasons(counts);
        if reasons.is_empty() { Ok(()) } else { Err(reasons.join("\n")) }
    }

    /// Renders `/metrics`. This fails only in a daemon whose role isn't running.
    pub async fn metrics(&self) -> Result<String, String> {
        let gateway = OptionFuture::from(self.gateway.get().map(|metrics| metrics()));
        let snapshots = join_all(self.roles.iter().map(|role| self.ask(role, Chore::Scrape)));
        let (snapshots, condition, gateway) = tokio::join!(snapshots, self.condition(), gateway);

        let mut page = MetricsPage::default();
        page.process(self.started.elapsed());
        synod_console::request_log::add_metrics(&mut page);
        for (role, snapshot) in self.roles.iter().zip(snapshots) {
            if !self.is_server {
                let snapshot = snapshot.map_err(|silence| silence.describe(role.node()))?;
                page.merge(metrics::render(&snapshot), None);
                continue;
            }

            let part = snapshot.as_ref().ok().map(metrics::render);
            add_role(&mut page, role.node(), part, &condition);
        }
        for node in self.unresolved.borrow().iter().filter(|node| !condition.is_healthy(**node)) {
            add_role(&mut page, *node, None, &condition);
        }

        page.merge(gateway.unwrap_or_default(), None);
        Ok(page.encode())
    }

    /// Runs a chore in the role's event loop, and returns its reply, or the reason why the loop
    /// doesn't answer.
    async fn ask<T>(&self, role: &InboxHandle, chore: fn(oneshot::Sender<T>) -> Chore) -> Result<T, Silence> {
        self.ask_within(if self.is_server { HEALTH_GRACE } else { Duration::MAX }, role, chore).await
    }

    async fn ask_within<T>(
        &self,
        limit: Duration,
        role: &InboxHandle,
        chore: fn(oneshot::Sender<T>) -> Chore,
    ) -> Result<T, Silence> {
        if let Some(why) = disk_waits().get(&role.node()) {
            return Err(Silence::WaitsForDisk(why.clone()));
        }
        if let Some(why) = role.why_closed() {
            return Err(Silence::Closed(why));
        }

        let (sender, receiver) = oneshot::channel();
        role.chore(chore(sender));
        let reply = timeout(limit, receiver).await;
        // A timeout means that the role is busy. A closed channel means that no event loop is
        // running, so the chore was dropped together with its sender.
        reply.map_err(|_| Silence::Busy)?.map_err(|_| Silence::Loading)
    }
}

/// Adds a role to its server's metrics page. `metrics` is `None` unless the role runs and answers.
fn add_role(page: &mut MetricsPage, node: NodeId, metrics: Option<MetricsPage>, condition: &Condition) {
    let is_up = metrics.is_some();
    let mut part = metrics.unwrap_or_default();
    part.gauge("synod_role_up", "Whether this role of the server is running and responding")
        .value(is_up.into());
    part.gauge("synod_healthy", "Whether this role of the server is ready and has no active alarm")
        .value(condition.is_healthy(node).into());
    page.merge(part, Some(&node.to_string()));
}
