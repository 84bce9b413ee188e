//! The operator's side of the reconfiguration of a running cluster. The protocol itself runs in the
//! leader and the acceptors (rules M1 to M10 in `deploy/docs/specification.md`).
//!
//! The next roster is computed from an [`Edit`] and the current roster. New acceptors first *join*
//! the cluster: each gets a disk ID and the cluster's ID, but isn't in any roster yet. The request
//! for the next roster is then sent to the leader repeatedly, until that roster is in effect and
//! every reachable acceptor has recorded it.
//!
//! Reconfiguration is idempotent. An interrupted run can be repeated from any host, because each
//! run compares the edit with the members that it finds.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_link::host;
use synod_protocol::cluster::{Protection, is_loopback};
use synod_protocol::message::{FormStep, Formation, ReconfigProgress, ReconfigReply, ReconfigRequest};
use synod_protocol::{
    AcceptorId, Cluster, ClusterVersion, DiskId, LearnerId, NodeId, ProposerId, Roster, Rosters,
};
use tokio::time::{Instant, sleep};

use super::edit::{self, AcceptorList, Edit, next_roster};
use super::laggards::{Laggards, any_answers, slowest_acceptors};
use super::last_history::{LastHistory, wait_for_backfill};
use super::{Membership, RPC_TIMEOUT, ReconfigurationError, SHORT_TIMEOUT, discover};
use crate::poller::wait_until_listening;
use crate::progress::Progress;
use crate::rpc;
use crate::scoped_cluster::ScopedCluster;
use crate::waiter::Waiter;

/// Time between two requests to the leader.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for a silent acceptor or for another reconfiguration, before failing and
/// leaving the decision to the operator.
const ACCEPTOR_TIMEOUT: Duration = Duration::from_secs(10);

/// Applies `edit`, or finishes applying it. Returns the resulting rosters, and whether anything had
/// to be done. `report` gets progress lines. Fails after `timeout` without progress.
pub async fn reconfigure(
    file: &Cluster,
    edit: &Edit,
    timeout: Duration,
    report: impl FnMut(&str),
) -> Result<(Rosters, bool), ReconfigurationError> {
    reconfigure_and_move(&ScopedCluster::of(file), edit, &BTreeMap::new(), timeout, report).await
}

/// Like `reconfigure`, but also gives members the new addresses in `moves`.
///
/// An `Edit` moves at most one member, because processes that aren't at their roster addresses
/// can't connect to each other. `moves` may move several at once, so the caller must have checked
/// that those members already run at their new addresses.
pub(super) async fn reconfigure_and_move(
    file: &ScopedCluster,
    edit: &Edit,
    moves: &BTreeMap<NodeId, String>,
    timeout: Duration,
    mut report: impl FnMut(&str),
) -> Result<(Rosters, bool), ReconfigurationError> {
    let mut addresses = edit.moved.iter().chain(&edit.add);
    if let Some(remote) =
        addresses.find(|member| file.protection == Protection::OwnHost && !is_loopback(&member.address))
    {
        return Err(ReconfigurationError::OtherHost(remote.address.clone()));
    }

    let file = &file.affiliated();
    let mut reported_number = None;
    loop {
        let membership = discover(file, rpc_timeout(timeout)).await?;
        let current = &file.with_cluster(&membership.cluster);
        let now = &membership.rosters.now;
        keep_member_list(now, edit)?;

        let mut moved = (**now).clone();
        for (node, address) in moves {
            moved.addresses.get_mut(node).ok_or(edit::EditError::NoMember(*node))?.clone_from(address);
        }

        refuse_older_releases(current, &moved, edit, timeout).await?;
        let disks = join_acceptors(current, &membership, &moved, edit, timeout, &mut report).await?;
        let mut next = next_roster(&moved, edit, &disks)?;
        if file.with_rosters(&Rosters::formed(next.clone()), None).shared_address().is_some()
            && cluster_version(current).await < Some(ClusterVersion::V4)
        {
            let why = "two members can share one address only from cluster version 4 on (see `synod admin upgrade`)";
            return Err(edit::EditError::Fault(why).into());
        }

        let is_same = Roster { number: now.number, ..next.clone() } == **now;
        if is_same && reported_number.is_none() {
            return Ok((membership.rosters, false));
        }

        keep_fault_tolerance(now, &next, edit.survive)?;
        next.record_arrivals(now, host::unix_time().as_millis() as u64);

        let target = if is_same { (**now).clone() } else { next };
        if reported_number != Some(target.number) {
            reported_number = Some(target.number);
            report(&edit::difference(now, &target));
        }

        let mut waiter = Waiter::default();
        let explain = |LastHistory { holder, fetcher }| {
            let reason = format!("{fetcher} is still fetching the history of {holder}");
            waiter.explain(&reason, &mut report);
        };
        wait_for_backfill(current, now, &target, explain).await;

        if let Some(rosters) =
            drive_reconfiguration(current, &membership.rosters, target, edit, timeout, &mut report).await?
        {
            return Ok((rosters, true));
        }
    }
}

/// Changes the roster's metadata with `amend`, unless that changes nothing. The members stay the
/// same, so no acceptor beyond a quorum is waited for.
pub async fn amend_roster(
    file: &Cluster,
    timeout: Duration,
    amend: impl Fn(&mut Roster),
) -> Result<(), ReconfigurationError> {
    let file = &ScopedCluster::of(file).affiliated();
    loop {
        let Membership { cluster, rosters, .. } = discover(file, rpc_timeout(timeout)).await?;
        let same = Roster { number: rosters.now.number + 1, ..(*rosters.now).clone() };
        let mut next = same.clone();
        amend(&mut next);
        if next == same {
            return Ok(());
        }

        let current = file.with_cluster(&cluster);
        let edit = Edit { without: next.disks.keys().copied().collect(), ..Edit::default() };
        if drive_reconfiguration(&current, &rosters, next, &edit, timeout, &mut |_| {}).await?.is_some() {
            return Ok(());
        }
    }
}

/// Refuses a roster that tolerates fewer failures than the current one, unless it still tolerates
/// `survive`.
fn keep_fault_tolerance(
    now: &Roster,
    next: &Roster,
    survive: Option<usize>,
) -> Result<(), ReconfigurationError> {
    let is_refused = |before: usize, after: usize| after < before && survive.is_none_or(|min| after < min);

    let acceptors_now = now.quorums.failures_survived();
    let acceptors_next = next.quorums.failures_survived();
    if is_refused(acceptors_now, acceptors_next) {
        return Err(ReconfigurationError::Fewer { now: acceptors_now, next: acceptors_next });
    }

    // One learner must remain. Learners limit the cluster's tolerance only if fewer of them may be
    // lost than of the acceptors.
    let spare_learners = |roster: &Roster| roster.learners().count().saturating_sub(1);
    let learners_now = spare_learners(now);
    let learners_next = spare_learners(next);
    if is_refused(learners_now.min(acceptors_next), learners_next) {
        return Err(ReconfigurationError::FewerLearners { now: learners_now, next: learners_next });
    }
    Ok(())
}

/// In etcd mode, refuses edits that would make the roster disagree with the member list that etcd's
/// clients see. That list is stored as text in the roster, and an `Edit` doesn't update it.
///
/// One kind of edit is allowed: removing roles that aren't in the list. An earlier release may have
/// added such roles.
pub(super) fn keep_member_list(roster: &Roster, edit: &Edit) -> Result<(), edit::EditError> {
    let list: serde_json::Value = roster.annotation().and_then(|text| text.parse().ok()).unwrap_or_default();
    let Some(members) = list["members"].as_array() else { return Ok(()) };
    let is_listed = |node: &NodeId| match *node {
        NodeId::Acceptor(AcceptorId(id))
        | NodeId::Proposer(ProposerId(id))
        | NodeId::Learner(LearnerId(id)) => members.iter().any(|member| member["number"] == id),
        NodeId::Client(_) => false,
    };

    let only_removes =
        edit.replace.is_empty() && edit.add.is_empty() && edit.moved.is_none() && edit.quorums.is_none();
    if only_removes && !edit.remove.iter().any(is_listed) {
        return Ok(());
    }
    Err(edit::EditError::Fault(
        "this cluster runs in etcd mode, so its members must be changed with `etcdctl member add`, `remove` or `update`",
    ))
}

/// The timeout for one reply, short enough that a silent process leaves time to try others.
pub(super) fn rpc_timeout(timeout: Duration) -> Duration {
    RPC_TIMEOUT.min(timeout / 3)
}

/// Fails if a new member runs a release that is too old for the cluster version. The existing
/// members would refuse that member's connections.
async fn refuse_older_releases(
    current: &ScopedCluster,
    now: &Roster,
    edit: &Edit,
    timeout: Duration,
) -> Result<(), ReconfigurationError> {
    let acceptors = edit.joining_acceptors(now)?.into_iter().map(|(id, address)| (NodeId::from(id), address));
    let others = edit
        .add
        .iter()
        .filter(|member| !matches!(member.node, NodeId::Acceptor(_)) && !now.contains(member.node));

    for (node, address) in acceptors.chain(others.map(|member| (member.node, member.address.clone()))) {
        if matches!(node, NodeId::Client(_)) {
            continue;
        }
        let cluster = current.with_node(node, &address);

        // The process may have just been started. If it doesn't reply, a later step reports that.
        wait_until_listening(&cluster, std::iter::once(node), SHORT_TIMEOUT.min(timeout), |_| {}).await;
        let Ok(connection) = cluster.connect(node, SHORT_TIMEOUT).await else { continue };
        if connection.protocol() >= ClusterVersion::NEWEST.min_protocol(node) {
            continue;
        }

        let version = cluster_version(current).await;
        if let Some(version) = version.filter(|version| connection.protocol() < version.min_protocol(node)) {
            let why = format!(
                "{node} runs a release that doesn't support cluster version {version}; start it with a newer release"
            );
            let leader = now.proposers().next().expect("a roster has a proposer");
            return Err(ReconfigurationError::Refused { leader, why });
        }
    }
    Ok(())
}

/// The highest cluster version that a member or observer reports.
async fn cluster_version(cluster: &ScopedCluster) -> Option<ClusterVersion> {
    let poller = cluster.poller_of_all(rpc::STATUS_TIMEOUT);
    let reports = poller.once(|mut connection| async move { connection.versions().await }).await;
    reports.into_iter().filter_map(|(_, report)| report.ok()?.known).max()
}

/// Makes the new acceptors join the cluster, and returns their disk ids.
pub(super) async fn join_acceptors(
    current: &ScopedCluster,
    membership: &Membership,
    now: &Roster,
    edit: &Edit,
    timeout: Duration,
    report: &mut impl FnMut(&str),
) -> Result<BTreeMap<AcceptorId, DiskId>, ReconfigurationError> {
    let mut disks = BTreeMap::new();
    for (acceptor, address) in edit.joining_acceptors(now)? {
        let cluster = current.with_node(acceptor.into(), &address);
        let peer = std::iter::once(acceptor.into());
        let report_wait = |_| report(&format!("waiting for {acceptor} to listen at {address}"));
        wait_until_listening(&cluster, peer, timeout, report_wait).await;

        let rosters = Box::new(membership.rosters.in_force());
        let step = FormStep::Join { disk: DiskId(host::random()), cluster: membership.id, rosters };
        match cluster.form(acceptor, step, RPC_TIMEOUT).await {
            Ok((Formation::Open { disk, .. }, None)) => drop(disks.insert(acceptor, disk)),
            Ok((_, why)) => {
                let why = why.unwrap_or_else(|| "its data directory isn't empty".into());
                return Err(ReconfigurationError::NotEmpty { acceptor, why });
            }
            Err(error) => return Err(ReconfigurationError::NoAnswer { acceptor, address, error }),
        }
    }
    Ok(disks)
}

/// Requests the roster `next` from the leader until that roster is in effect, and every reachable
/// acceptor has recorded it. Returns `None` if another reconfiguration has replaced the roster on
/// which `next` was based.
pub(super) async fn drive_reconfiguration(
    current: &ScopedCluster,
    rosters: &Rosters,
    next: Roster,
    edit: &Edit,
    timeout: Duration,
    report: &mut impl FnMut(&str),
) -> Result<Option<Rosters>, ReconfigurationError> {
    // The current leader may be removed and exit, so the new proposers are asked too.
    let mut cluster = current.clone();
    for (node, address) in &next.addresses {
        if let NodeId::Proposer(id) = node
            && !cluster.proposers.contains_key(id)
        {
            cluster = cluster.with_node(*node, address);
        }
    }

    let proposers: Vec<ProposerId> = cluster.proposers.keys().copied().collect();
    let (mut next_proposer, mut hint, mut leader_seen_at) = (0, None, Instant::now());
    let mut silent: BTreeMap<ProposerId, String> = BTreeMap::new();

    // `edit.without` lists the acceptors that need not be waited for. But the leader always waits
    // for an acceptor with a new disk, to make sure that the disk exists. So do the same here.
    let is_awaited =
        |id: &AcceptorId| !edit.without.contains(id) || rosters.now.disks.get(id) != next.disks.get(id);
    let acceptors = Vec::from_iter(next.disks.keys().copied().filter(is_awaited));
    let mut wait = Wait {
        current,
        next: &next,
        acceptors,
        timeout,
        progress: Progress::default(),
        checked_at: Instant::now(),
        report,
    };

    while leader_seen_at.elapsed() < timeout {
        let peer = hint.take().unwrap_or_else(|| {
            next_proposer += 1;
            proposers[(next_proposer - 1) % proposers.len()]
        });
        let change = ReconfigRequest { next: next.clone(), without: edit.without.clone() };
        match cluster.reconfigure(peer, change, rpc_timeout(timeout)).await {
            Ok(ReconfigReply::Done { untold }) => {
                let message = format!(
                    "{peer}: the new membership is in effect; notifying {}",
                    AcceptorList(untold.clone())
                );
                if untold.is_empty() || wait.record(Awaited::Notification(untold), 0, &message) > timeout {
                    return Ok(Some(Rosters { now: next.into(), since: rosters.since, next: None }));
                }
                (hint, leader_seen_at) = (Some(peer), Instant::now());
            }
            Ok(ReconfigReply::UnderWay(progress)) => {
                wait.on_under_way(peer, progress).await?;
                (hint, leader_seen_at) = (Some(peer), Instant::now());
            }
            Ok(ReconfigReply::Other(other)) if other.now.number > rosters.now.number => return Ok(None),
            Ok(ReconfigReply::Other(other)) => {
                let number = other.next.map_or(other.now.number, |(_, next)| next.number);
                leader_seen_at = Instant::now();
                let message = format!("waiting for another membership change, to version {number}");
                if wait.record(Awaited::OtherChange, number, &message) > ACCEPTOR_TIMEOUT.min(timeout) {
                    return Err(ReconfigurationError::Other(number));
                }
                hint = Some(peer);
            }
            Ok(ReconfigReply::NotLeading { leader }) => {
                hint = leader.filter(|leader| *leader != peer && proposers.contains(leader));
                silent.insert(peer, "doesn't lead".into());
            }
            Ok(ReconfigReply::Refused { why }) => {
                return Err(ReconfigurationError::Refused { leader: peer, why });
            }
            Err(error) => drop(silent.insert(peer, error.to_string())),
        }

        if leader_seen_at.elapsed() > rpc_timeout(timeout).min(SHORT_TIMEOUT) {
            wait.record(Awaited::Leader, 0, "waiting for a leader");
        }
        sleep(POLL_INTERVAL).await;
    }

    let list: Vec<_> = silent.iter().map(|(peer, why)| format!("{peer}: {why}")).collect();
    Err(ReconfigurationError::NoLeader(timeout, list.join(", ")))
}

/// The things that a reconfiguration can wait for. Progress is tracked separately for each value.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Awaited {
    Leader,
    OtherChange,
    /// A state of the reconfiguration, as `leader` has reported it. While the fields stay the same,
    /// only a falling lag of the acceptors counts as progress.
    Step {
        leader: ProposerId,
        silent: Vec<AcceptorId>,
        learners: Vec<LearnerId>,
        has_lag: bool,
    },
    /// The slowest acceptor. A rise of its held prefix counts as progress.
    SlowestAcceptor,
    /// These acceptors have yet to record the new roster.
    Notification(Vec<AcceptorId>),
}

/// Reports the progress of a reconfiguration, and decides when to give up.
struct Wait<'a, R> {
    current: &'a ScopedCluster,
    next: &'a Roster,
    /// The acceptors that must catch up.
    acceptors: Vec<AcceptorId>,
    timeout: Duration,
    progress: Progress<Awaited>,
    /// When the members were last queried directly, instead of through the leader.
    checked_at: Instant,
    report: R,
}

impl<R: FnMut(&str)> Wait<'_, R> {
    /// Records `number` as the current measure of `awaited`, and reports `message` if that is
    /// progress. Returns the time since the last progress.
    fn record(&mut self, awaited: Awaited, number: u64, message: &str) -> Duration {
        if self.progress.record(awaited, number) {
            (self.report)(message);
        }
        self.progress.stalled_for()
    }

    /// Handles the leader's reply that the reconfiguration is in progress. Fails if it has stalled.
    async fn on_under_way(
        &mut self,
        leader: ProposerId,
        state: ReconfigProgress,
    ) -> Result<(), ReconfigurationError> {
        let message = format!("{leader}: {}", describe(&state));
        let ReconfigProgress { silent, slots, learners } = state;
        let step =
            Awaited::Step { leader, silent: silent.clone(), learners: learners.clone(), has_lag: slots > 0 };
        let stalled = self.record(step, u64::MAX - slots, &message);
        if stalled.min(self.checked_at.elapsed()) <= ACCEPTOR_TIMEOUT.min(self.timeout) {
            return Ok(());
        }

        if !silent.is_empty() {
            return Err(self.no_answer(silent));
        }
        if slots > 0 && learners.is_empty() {
            self.check_acceptors().await?;
        } else if stalled > self.timeout && !any_answers(self.current, self.next, &learners).await {
            // Give up only if none of the awaited learners answers. A running learner gets
            // unlimited time, because its checkpoint takes longer the larger the state is.
            return Err(ReconfigurationError::Stuck(self.timeout, message));
        }

        self.checked_at = Instant::now();
        Ok(())
    }

    /// Called when the lag has stopped falling. Fails unless the slowest acceptor is still
    /// receiving slots.
    async fn check_acceptors(&mut self) -> Result<(), ReconfigurationError> {
        let Laggards { acceptors, held } = slowest_acceptors(self.current, self.next, &self.acceptors).await;
        let Some(held) = held else { return Err(self.no_answer(acceptors)) };

        let names = AcceptorList(acceptors);
        let message = format!("waiting for {names} to catch up from slot {held}");
        if self.record(Awaited::SlowestAcceptor, held, &message) > self.timeout {
            let fact = format!("{names} stayed at slot {held} for {:?}", self.timeout);
            return Err(ReconfigurationError::Waits(fact, names.to_string()));
        }
        Ok(())
    }

    fn no_answer(&self, acceptors: Vec<AcceptorId>) -> ReconfigurationError {
        let names = AcceptorList(acceptors);
        let fact = format!("{names} didn't answer for {:?}", ACCEPTOR_TIMEOUT.min(self.timeout));
        ReconfigurationError::Waits(fact, names.to_string())
    }
}

fn describe(ReconfigProgress { silent, slots, learners }: &ReconfigProgress) -> String {
    let learners: Vec<_> = learners.iter().map(ToString::to_string).collect();
    match (silent.as_slice(), slots, learners.as_slice()) {
        ([], 0, []) => "the acceptors are voting on the new membership".into(),
        ([], 0, _) => format!("waiting for {} to write a checkpoint", learners.join(", ")),
        ([], slots, _) => format!("acceptors catch up: {slots} slots to go"),
        (silent, ..) => format!("waiting for {}", AcceptorList(silent.to_vec())),
    }
}
