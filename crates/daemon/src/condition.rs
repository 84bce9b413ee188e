//! The condition of a role, and of a whole process. Probes, etcd's Status and alarms, metrics and
//! `synod status` are views of it.
//!
//! The rule: if every member calls itself healthy, the cluster survives the loss of any one. So an
//! acceptor is healthy only while a leader gets its votes, however well its server answers.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_process::Network;
use synod_protocol::TroubleKind::{Corrupt, NotReady, Unreliable};
use synod_protocol::message::Status;
use synod_protocol::role::Role;
use synod_protocol::transport::handshake::HandshakeRefusal;
use synod_protocol::transport::keepalive::STEADY_PING_INTERVAL;
use synod_protocol::transport::timeouts::HEALTH_GRACE;
use synod_protocol::{
    ClusterId, HaltCause, Introduction, NodeId, RoleProblem, Rosters, Trouble, TroubleKind,
};

use crate::file_check::FileCheck;

const NO_LEADER: &str = "it hears no leader";

/// What a role says of itself.
#[derive(Clone, Debug)]
pub struct RoleReport {
    /// Its status.
    pub status: Status,
    /// The members that it knows.
    pub rosters: Rosters,
    /// What slow disks add to a quorum's votes, as a proposer or learner knows it.
    #[doc(hidden)]
    pub disk_delay: Duration,
    /// What a sync takes at each acceptor with a slow disk.
    pub slow_syncs: BTreeMap<NodeId, Duration>,
    /// The trouble that lies in the role or its disk.
    own: Option<RoleProblem>,
    is_cut_off: bool,
    is_out_of_quota: bool,
}

impl RoleReport {
    /// Its troubles, the gravest first.
    pub(crate) fn troubles(&self) -> Vec<Trouble> {
        let cut = self.is_cut_off.then_some(RoleProblem::CutOff);
        let quota = self.is_out_of_quota.then_some(RoleProblem::StoreFull);
        [self.own, cut, quota].into_iter().flatten().map(Trouble::from).collect()
    }
}

/// Examines one role. Times are durations since its start.
#[derive(Debug, Default)]
pub(crate) struct Examiner {
    /// When a leader was last seen to get its votes.
    counted_at: Option<Duration>,
    /// The cluster that has last dialed it as a member while having a quorum, and when.
    claim: Option<(ClusterId, Duration)>,
    files: FileCheck,
}

impl Examiner {
    /// The state of the files at the latest report.
    pub(crate) fn files(&self) -> &FileCheck {
        &self.files
    }

    /// About a second has passed.
    pub(crate) fn on_tick(&mut self, now: Duration, role: &impl Role, network: &Network) {
        self.check_vote(now, role, network);
        self.files.begin(now, network);
    }

    pub(crate) fn on_introduction(&mut self, now: Duration, caller: &Introduction) {
        if caller.has_quorum && caller.lists_receiver {
            self.claim = caller.cluster.map(|cluster| (cluster, now));
        }
    }

    /// That cluster, if it keeps dialing.
    pub(crate) fn claimed_by(&self, now: Duration, network: &Network) -> Option<ClusterId> {
        let (cluster, at) = self.claim?;
        (now < at + Duration::from_millis(3 * network.cluster().tuning.reconnect_max_ms)).then_some(cluster)
    }

    /// Why this acceptor's vote doesn't count, if that has lasted.
    pub(crate) fn check_vote(
        &mut self,
        now: Duration,
        role: &impl Role,
        network: &Network,
    ) -> Option<&'static str> {
        let why = match role.votes_for()? {
            Ok(leader) if network.is_connected(leader) => {
                // Across a cut in one direction it hears a leader that gets no votes. The grace
                // then begins as for a silent leader: an election timeout after the last pong.
                let timeout = Duration::from_millis(network.cluster().tuning.election_timeout_ms);
                let overdue = network.unanswered_for(now, leader).checked_sub(timeout);
                let uncounted = overdue.map_or(Duration::ZERO, |overdue| overdue + STEADY_PING_INTERVAL);
                self.counted_at = Some(now.saturating_sub(uncounted));

                // After an earlier cut, the connection's timeout has doubled and outlasts the
                // grace. A pong may be waiting for this acceptor's own sync.
                return (uncounted > HEALTH_GRACE + network.slow_sync()).then_some(NO_LEADER);
            }
            Ok(_) => NO_LEADER,
            Err(why) => why,
        };

        self.counted_at.is_none_or(|at| now > at + HEALTH_GRACE).then_some(why)
    }

    /// The report of a role with this status.
    pub(crate) fn report(
        &mut self,
        now: Duration,
        role: &impl Role,
        network: &Network,
        status: Status,
        is_read_only: bool,
    ) -> RoleReport {
        let vote = self.check_vote(now, role, network);
        let quorums = &network.cluster().quorums;
        let reached = quorums.acceptors().filter(|id| network.is_connected((*id).into())).count();

        self.files.refresh(now, network);
        let own = match RoleProblem::of(&status) {
            Some(RoleProblem::Diverged) => Some(RoleProblem::Diverged),
            _ if is_read_only => Some(RoleProblem::ReadOnlyDisk),
            Some(problem) => Some(problem),
            None if role.is_unsaved() => Some(RoleProblem::UnsavedState),
            None => self.files.lockout(network).or(vote.map(RoleProblem::NoVote)),
        };

        let is_cut_off = !matches!(status, Status::Acceptor(_)) && reached < quorums.phase1();
        RoleReport {
            status,
            rosters: role.rosters().clone(),
            disk_delay: network.disk_delay(),
            slow_syncs: network.reported_syncs().clone(),
            own,
            is_cut_off,
            is_out_of_quota: role.is_out_of_quota(),
        }
    }
}

/// The troubles of a process's roles.
#[derive(Clone, Debug, Default)]
pub struct Condition {
    /// Each reason is a whole sentence, which names its role.
    troubles: Vec<(NodeId, Trouble)>,
    /// Whether it has an acceptor without a trouble.
    has_vote: bool,
    /// The newest members that a role knows.
    rosters: Rosters,
    disk_delay: Duration,
}

impl Condition {
    /// Adds a role's report. That of an acceptor must come first.
    pub(crate) fn add_report(&mut self, node: NodeId, mut report: RoleReport) {
        self.rosters.merge(&report.rosters);
        self.disk_delay = self.disk_delay.max(report.disk_delay);
        self.has_vote |= matches!(node, NodeId::Acceptor(_)) && report.troubles().is_empty();

        // The leader's host relays the calls of a server whose vote counts.
        report.is_cut_off &= !self.has_vote;
        report.troubles().into_iter().for_each(|trouble| self.add(node, trouble));
    }

    /// Adds a role that waits for its name, unless the reports show that it was removed.
    pub(crate) fn add_unresolved(&mut self, node: NodeId) {
        if !self.rosters.now.is_known() || self.rosters.now.contains(node) {
            self.add(node, RoleProblem::Unresolved.into());
        }
    }

    /// Adds why a role gives no report.
    pub(crate) fn add_silence(&mut self, node: NodeId, silence: &Silence) {
        if let Silence::Closed(Closed::Halted(HaltCause::Diverged, _)) = silence {
            self.add(node, Corrupt.because("its state was wrong"));
        }
        self.troubles.push((node, NotReady.because(silence.describe(node))));
    }

    pub(crate) fn add(&mut self, node: NodeId, Trouble { kind, reason }: Trouble) {
        self.troubles.push((node, kind.because(format!("{node} isn't ready: {reason}"))));
    }

    /// What slow disks add to a quorum's votes.
    #[doc(hidden)]
    pub fn disk_delay(&self) -> Duration {
        self.disk_delay
    }

    /// Whether a role has a trouble of this kind.
    pub fn has(&self, kind: TroubleKind) -> bool {
        self.troubles.iter().any(|(_, trouble)| trouble.kind == kind)
    }

    /// A line for each trouble that `counts`.
    pub(crate) fn reasons(&self, counts: impl Fn(NodeId, TroubleKind) -> bool) -> Vec<String> {
        let counted = self.troubles.iter().filter(|(node, trouble)| counts(*node, trouble.kind));
        counted.map(|(_, trouble)| trouble.reason.clone()).collect()
    }

    /// Why the cluster can't rely on this server, apart from alarms. It relies on no role that
    /// waits to be admitted, or was removed.
    pub fn defects(&self) -> Vec<String> {
        let roster = &self.rosters.now;
        self.reasons(|node, kind| {
            matches!(kind, NotReady | Unreliable) && (!roster.is_known() || roster.contains(node))
        })
    }

    /// Whether `node` has no trouble at all.
    pub(crate) fn is_healthy(&self, node: NodeId) -> bool {
        self.troubles.iter().all(|(troubled, _)| *troubled != node)
    }
}

/// Why a role doesn't run in its server.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Closed {
    #[error("it waits to be admitted to a cluster")]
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
            Silence::Busy => format!("{node} isn't ready: it is busy, or stuck on its disk"),
            Silence::Loading => format!("{node} isn't ready: it loads its data, or ends"),
        }
    }
}
