//! Determines the health of a role, and of a whole process. Readiness probes, etcd's Status and
//! alarms, the metrics and `synod status` are all derived from this health.
//!
//! Health is defined so that a cluster of healthy members survives the loss of any one member. An
//! acceptor is therefore healthy only while its vote *counts*, which means that a leader receives
//! its votes. It isn't enough that its server answers requests normally.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_process::Network;
use synod_protocol::TroubleKind::{Corrupt, NotReady, Unreliable};
use synod_protocol::advice::Deployment;
use synod_protocol::message::Status;
use synod_protocol::role::Role;
use synod_protocol::transport::handshake::HandshakeRefusal;
use synod_protocol::transport::keepalive::STEADY_PING_INTERVAL;
use synod_protocol::transport::timeouts::HEALTH_GRACE;
use synod_protocol::{
    ClusterId, FileReport, HaltCause, HealthReport, Introduction, NodeId, RoleProblem, Rosters, Trouble,
    TroubleKind,
};

use crate::certificate_check::CertificateCheck;
use crate::restart_check::{Findings, is_explained};

const NO_LEADER: &str = "it has no contact with a leader";
const OVERDUE: &str = "its startup checks didn't finish in time, so a recent change to its files may prevent a \
                       restart; check its disk and its name server";

/// A role's report on its own state and health.
#[derive(Clone, Debug)]
pub struct RoleReport {
    /// The role's status, as `synod status` receives it.
    pub status: Status,
    /// The rosters that the role knows.
    pub rosters: Rosters,
    /// The time that slow disks add to a quorum's votes. Proposers and learners report this.
    pub disk_delay: Duration,
    /// The duration of a sync at each acceptor that has reported a slow disk.
    pub slow_syncs: BTreeMap<NodeId, Duration>,
    /// The most serious problem of the role itself or of its disk.
    own_problem: Option<RoleProblem>,
    /// Whether `own_problem` is a full disk, and hides no other problem. For an acceptor, its vote
    /// must also have counted at some time since it started.
    is_only_full: bool,
    /// Whether the role is a proposer or learner that isn't connected to a Phase-1 quorum.
    is_cut_off: bool,
    is_out_of_quota: bool,
}

impl RoleReport {
    /// Drops the role's own problem if it is only a full disk.
    pub(crate) fn exclude_full_disk(&mut self) {
        if self.is_only_full {
            self.own_problem = None;
        }
    }

    /// The role's problems, with the most serious first.
    pub(crate) fn troubles(&self) -> Vec<Trouble> {
        let cut_off = self.is_cut_off.then_some(RoleProblem::CutOff);
        let quota = self.is_out_of_quota.then_some(RoleProblem::StoreFull);
        [self.own_problem, cut_off, quota].into_iter().flatten().map(Trouble::from).collect()
    }
}

/// Determines the health of one role. Times are durations since the role started.
#[derive(Debug, Default)]
pub(crate) struct Examiner {
    /// The last time at which a leader is known to have received this acceptor's votes.
    counted_at: Option<Duration>,
    /// The last working cluster (one with a quorum) that dialed this role and listed it as a
    /// member, and the time at which it dialed.
    claim: Option<(ClusterId, Duration)>,
    certificates: CertificateCheck,
}

impl Examiner {
    /// The state of this role's files, including the `findings` of the latest restart test.
    pub(crate) fn file_report(&self, findings: &Findings, network: &Network) -> FileReport {
        // A bad certificate may also fail the startup checks. Report that cause only once.
        let mut files = self.certificates.report();
        files.is_unusable = findings.error.is_some() && files.peer_certificate.is_none();

        // Find the members whose addresses are missing or wrong in the cluster file. An acceptor
        // doesn't need these addresses, because the others dial it. In etcd mode, the member
        // updates the file itself.
        let needs_file = !matches!(network.node, NodeId::Acceptor(_))
            && Deployment::of(&network.cluster().name) != Deployment::LikeEtcd;
        if needs_file && findings.error.is_none() {
            files.unlisted = network.unlisted_members(findings.file.as_deref());
        }
        files
    }

    /// Adds to `report` whatever would keep this role from restarting. The report must already have
    /// its symptoms.
    pub(crate) fn report_restart(&self, report: &mut HealthReport, findings: Findings, network: &Network) {
        let files = self.file_report(&findings, network);
        report.warnings.extend(synod_link::trust_warning(network.cluster(), network.node));
        report.warnings.extend(synod_link::advertised_host_warning(network.cluster()));
        if files.is_unusable {
            report.warnings.extend(findings.error.map(|error| format!("a restart would fail: {error}")));
        }
        if findings.is_overdue {
            report.warnings.push(OVERDUE.into());
        }

        for trial in findings.failed_trials {
            if !is_explained(&trial, &report.symptoms, &files) {
                report.warnings.push(trial.to_string());
            }
        }
        report.files = Some(files);
    }

    /// Called at each tick of the watchdog, which is usually once a second.
    pub(crate) fn on_tick(&mut self, now: Duration, role: &impl Role, network: &Network) {
        self.check_vote(now, role, network);
        self.certificates.begin(now, network);
    }

    pub(crate) fn on_introduction(&mut self, now: Duration, from: Option<NodeId>, caller: &Introduction) {
        // An acceptor that dials can't tell whether its cluster has a quorum.
        let has_quorum = caller.has_quorum && !matches!(from, Some(NodeId::Acceptor(_)));
        if has_quorum && caller.lists_receiver {
            self.claim = caller.cluster.map(|cluster| (cluster, now));
        }
    }

    /// The cluster that has recently dialed this role and listed it as a member, if there is one.
    pub(crate) fn claimed_by(&self, now: Duration, network: &Network) -> Option<ClusterId> {
        let (cluster, at) = self.claim?;
        (now < at + Duration::from_millis(3 * network.cluster().tuning.reconnect_max_ms)).then_some(cluster)
    }

    /// Returns the reason why this acceptor's vote doesn't count. Returns `None` if the vote has
    /// counted within the grace period (`HEALTH_GRACE`), and for a proposer or learner.
    pub(crate) fn check_vote(
        &mut self,
        now: Duration,
        role: &impl Role,
        network: &Network,
    ) -> Option<&'static str> {
        let why = match role.report().votes_for? {
            Ok(leader) if network.is_connected(leader) => {
                // In a one-way partition, the acceptor hears the leader, but the leader doesn't
                // receive its votes. Unanswered pings reveal this. The vote stops counting one
                // election timeout after the last reply to a ping, just as it does when the leader
                // is silent. That reply arrived about `STEADY_PING_INTERVAL` before the unanswered
                // ping was sent.
                let timeout = Duration::from_millis(network.cluster().tuning.election_timeout_ms);
                let overdue = network.unanswered_for(now, leader).checked_sub(timeout);
                let uncounted = overdue.map_or(Duration::ZERO, |overdue| overdue + STEADY_PING_INTERVAL);
                self.counted_at = Some(now.saturating_sub(uncounted));

                // Report the problem although the connection is still open. The connection's
                // timeout doubles when a silent peer comes back, so it may exceed the grace period.
                // Allow extra time for a slow sync, because the acceptor can't read the reply to
                // its ping while it syncs.
                return (uncounted > HEALTH_GRACE + network.slow_sync()).then_some(NO_LEADER);
            }
            Ok(_) => NO_LEADER,
            Err(why) => why,
        };

        self.counted_at.is_none_or(|at| now > at + HEALTH_GRACE).then_some(why)
    }

    /// Builds the report of `role`, whose current status is `status`.
    pub(crate) fn report(
        &mut self,
        now: Duration,
        role: &impl Role,
        network: &Network,
        status: Status,
        is_read_only: bool,
    ) -> RoleReport {
        let state = role.report();
        let vote = self.check_vote(now, role, network);
        let quorums = &network.cluster().quorums;
        let reached = quorums.acceptors().filter(|id| network.is_connected((*id).into())).count();

        self.certificates.refresh(now, network);
        let lockout = self.certificates.lockout(network);
        let own_problem = match RoleProblem::of(&status) {
            Some(RoleProblem::Diverged) => Some(RoleProblem::Diverged),
            _ if is_read_only => Some(RoleProblem::ReadOnlyDisk),
            Some(problem) => Some(problem),
            None if state.is_unsaved => Some(RoleProblem::UnsavedState),
            None => lockout.or(vote.map(RoleProblem::NoVote)),
        };

        let is_only_full = match own_problem {
            Some(RoleProblem::NoCheckpoints) => lockout.is_none(),
            // A rollout must not get past a restarted member that has never voted.
            Some(RoleProblem::FullDisk | RoleProblem::NoVote(RoleProblem::NO_SPACE_FOR_VOTES)) => {
                lockout.is_none() && self.counted_at.is_some()
            }
            _ => false,
        };

        let is_cut_off = !matches!(status, Status::Acceptor(_)) && reached < quorums.phase1();
        RoleReport {
            status,
            rosters: role.rosters().clone(),
            disk_delay: network.disk_delay(),
            slow_syncs: network.reported_syncs(),
            own_problem,
            is_only_full,
            is_cut_off,
            is_out_of_quota: state.is_out_of_quota,
        }
    }
}

/// The health of a process: the problems of all of its roles.
#[derive(Clone, Debug, Default)]
pub struct Condition {
    /// The problems, each with its role. A problem's reason is a complete sentence that names the
    /// role.
    troubles: Vec<(NodeId, Trouble)>,
    /// Whether the process runs an acceptor that has no problem.
    has_vote: bool,
    /// Whether the process runs an acceptor whose only problem is a full disk.
    has_full_acceptor: bool,
    /// The newest rosters that any of the roles knows.
    rosters: Rosters,
    disk_delay: Duration,
}

impl Condition {
    /// Adds a role's report. Add the acceptor's report first, because it affects how the other
    /// reports are judged.
    pub(crate) fn add_report(&mut self, node: NodeId, mut report: RoleReport) {
        self.rosters.merge(&report.rosters);
        self.disk_delay = self.disk_delay.max(report.disk_delay);
        if matches!(node, NodeId::Acceptor(_)) {
            self.has_full_acceptor |= report.is_only_full;
            self.has_vote |= !report.is_only_full && report.troubles().is_empty();
        }

        // If this server's acceptor is healthy, the server can reach the leader's host, and that
        // host can relay its requests. So its proposer and learner aren't cut off, even without a
        // connection to a quorum.
        report.is_cut_off &= !self.has_vote;
        report.troubles().into_iter().for_each(|trouble| self.add(node, trouble));
    }

    /// Adds a role whose host name hasn't resolved, unless the reports show that the role was
    /// removed from the cluster.
    pub(crate) fn add_unresolved(&mut self, node: NodeId) {
        if !self.rosters.now.is_known() || self.rosters.now.contains(node) {
            self.add(node, RoleProblem::Unresolved.into());
        }
    }

    /// Adds a role that gave no report, with the reason.
    pub(crate) fn add_silence(&mut self, node: NodeId, silence: &Silence) {
        if let Silence::Closed(Closed::Halted(HaltCause::Diverged, _)) = silence {
            self.add(node, Corrupt.because("its state diverged from that of the other learners"));
        }
        self.troubles.push((node, NotReady.because(silence.describe(node))));
    }

    pub(crate) fn add(&mut self, node: NodeId, Trouble { kind, reason }: Trouble) {
        self.troubles.push((node, kind.because(format!("{node} isn't ready: {reason}"))));
    }

    /// The time that slow disks add to a quorum's votes.
    pub fn disk_delay(&self) -> Duration {
        self.disk_delay
    }

    pub(crate) fn has_full_acceptor(&self) -> bool {
        self.has_full_acceptor
    }

    /// Whether any role has a problem of this kind.
    pub fn has(&self, kind: TroubleKind) -> bool {
        self.troubles.iter().any(|(_, trouble)| trouble.kind == kind)
    }

    /// The reasons of the problems that the filter `counts` selects.
    pub(crate) fn reasons(&self, counts: impl Fn(NodeId, TroubleKind) -> bool) -> Vec<String> {
        let counted = self.troubles.iter().filter(|(node, trouble)| counts(*node, trouble.kind));
        counted.map(|(_, trouble)| trouble.reason.clone()).collect()
    }

    /// The reasons why the cluster can't rely on this server. Problems of the kinds `NoSpace` and
    /// `Corrupt` are left out, because they are reported as etcd's alarms. Roles that aren't in the
    /// roster are ignored, because they have yet to join or were removed.
    pub fn defects(&self) -> Vec<String> {
        let roster = &self.rosters.now;
        self.reasons(|node, kind| {
            matches!(kind, NotReady | Unreliable) && (!roster.is_known() || roster.contains(node))
        })
    }

    /// Whether `node` has no problem of any kind.
    pub(crate) fn is_healthy(&self, node: NodeId) -> bool {
        self.troubles.iter().all(|(troubled, _)| *troubled != node)
    }
}

/// Why a role doesn't run in its server.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Closed {
    #[error("it is waiting to be admitted to a cluster")]
    NotStarted,
    #[error("it has stopped")]
    Stopped,
    #[error("it has stopped: {1}")]
    Halted(HaltCause, String),
}

/// Why a role's event loop doesn't answer.
pub(crate) enum Silence {
    WaitsForDisk(HandshakeRefusal),
    Closed(Closed),
    Busy,
    Loading,
}

impl Silence {
    pub(crate) fn describe(&self, node: NodeId) -> String {
        match self {
            Silence::WaitsForDisk(refusal) => refusal.to_string(),
            Silence::Closed(why) => format!("{node} isn't ready: {why}"),
            Silence::Busy => {
                format!("{node} isn't ready: it didn't respond in time (it is busy, or blocked on disk I/O)")
            }
            Silence::Loading => format!("{node} isn't ready: it is loading its data or shutting down"),
        }
    }
}
