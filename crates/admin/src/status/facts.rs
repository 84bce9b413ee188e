//! The facts that `synod status` or a monitor has collected about a cluster. From these facts,
//! `Assessment::of` determines whether the cluster serves, and which failures it would tolerate.

use std::collections::BTreeMap;
use std::io::ErrorKind;

use synod_protocol::advice::Deployment;
use synod_protocol::cluster::is_vacant;
use synod_protocol::message::{AcceptorStatus, Status};
use synod_protocol::{AcceptorId, Cluster, ClusterId, HealthReport, NodeId, RoleProblem, TroubleKind};

use super::disks::Disks;
use super::problem::Problem;
use super::topology::{Abilities, Nodes, Topology};
use super::unfinished::UnfinishedChange;
use super::{ClusterStatus, tabulate};
use crate::membership::HostReplacement;

/// The members' answers. Missing details are never treated as a problem, because they may not have
/// been requested, or an older release may not report them.
#[derive(Debug)]
pub struct Facts {
    pub(super) cluster: Cluster,
    /// The status of each process, or the reason why it is missing.
    pub(super) answers: BTreeMap<NodeId, Result<Status, String>>,
    pub(crate) reports: BTreeMap<NodeId, HealthReport>,
    /// How many processes refuse our cluster file or certificate.
    pub(crate) mismatches: usize,
    /// The processes that accept a connection, but with which the TLS handshake fails.
    pub(super) tls_failures: Nodes,
    /// Whether all processes are on this host, and each of their addresses refuses connections.
    pub(super) is_stopped: bool,
    /// The problems that the poll has found in processes that answer.
    pub(crate) notes: BTreeMap<NodeId, String>,
    /// The processes of other clusters.
    pub(super) foreign: Nodes,
    /// The processes that don't take part in the cluster, although their status looks normal.
    pub(super) excluded: Nodes,
    /// The members that don't answer this command, but that the other members don't report as down.
    /// They are presumed to work, but the cluster isn't assumed to be able to depend on them.
    pub(super) unreached: Nodes,
    pub(super) disks: Option<Disks>,
    pub(crate) background: Background,
}

/// The facts that rarely change, and that need separate requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Background {
    pub(super) problems: Vec<Problem>,
    /// The names of the learners that apply no slots.
    pub(super) stalled: Vec<String>,
}

impl Facts {
    /// The facts about the members of `cluster`. A member without an answer counts as down.
    pub fn new(
        cluster: Cluster,
        answers: BTreeMap<NodeId, Result<Status, String>>,
        reports: BTreeMap<NodeId, HealthReport>,
    ) -> Facts {
        Facts {
            cluster,
            answers,
            reports,
            mismatches: 0,
            tls_failures: Nodes::new(),
            is_stopped: false,
            notes: BTreeMap::new(),
            foreign: Nodes::new(),
            excluded: Nodes::new(),
            unreached: Nodes::new(),
            disks: None,
            background: Background::default(),
        }
    }

    /// Records whether the cluster is stopped, given each process with its socket's error, if any.
    pub(crate) fn detect_stop(&mut self, mut errors: impl Iterator<Item = (NodeId, Option<ErrorKind>)>) {
        self.is_stopped = errors.all(|(node, error)| {
            self.cluster.address(node).zip(error).is_some_and(|(address, error)| is_vacant(address, error))
        });
    }

    /// Copies some facts from `full`, the result of a complete poll, because a monitor's frequent
    /// polls don't collect them. These facts are the processes of other clusters, the acceptors
    /// with replaced or rolled-back disks, the unreached members, and any unfinished
    /// reconfiguration.
    pub(crate) fn add_identities(&mut self, full: &Facts) {
        let has_sign = |node: &NodeId| full.disks.iter().any(|it| it.signs.contains_key(node));
        for node in full.excluded.iter().filter(|node| full.foreign.contains(node) || has_sign(node)) {
            self.excluded.insert(*node);
            self.notes.extend(full.notes.get(node).map(|note| (*node, note.clone())));
        }

        self.foreign.clone_from(&full.foreign);
        self.disks.clone_from(&full.disks);
        self.unreached = &full.unreached & &self.find_unreached(&self.reports);
    }

    /// The old and the new host of an acceptor that answers at another address than the roster's.
    /// `--replace` would look for it at the old one.
    pub(crate) fn moved_host(&self, acceptor: NodeId) -> Option<HostReplacement> {
        HostReplacement::of_moved(acceptor, &self.disks.as_ref()?.rosters.now, &self.cluster)
    }

    /// The command that admits an acceptor's empty disk.
    pub(super) fn replacement(&self, acceptor: AcceptorId) -> String {
        let deployment = Deployment::of(&self.cluster.name);
        match self.moved_host(acceptor.into()) {
            Some(hosts) if deployment != Deployment::LikeEtcd => {
                format!("`synod admin change --replace-host {hosts}`")
            }
            Some(_) | None => deployment.replacement(acceptor),
        }
    }

    /// Whether the acceptors can choose values, as the admission of a disk requires.
    pub(crate) fn has_quorum(&self) -> bool {
        self.tabulate().acceptors.quorum
    }

    /// All acceptors, proposers and learners, without observers.
    pub(super) fn members(&self) -> Nodes {
        self.cluster.nodes().map(|(node, _)| node).collect()
    }

    pub(super) fn answering(&self) -> Nodes {
        self.members().into_iter().filter(|node| self.status(*node).is_some()).collect()
    }

    pub(super) fn down(&self) -> Nodes {
        &(&self.members() - &self.answering()) - &self.unreached
    }

    /// Whether no member answers, so that the fault may as well lie with this machine's network.
    pub(super) fn is_out_of_reach(&self) -> bool {
        self.answering().is_empty()
            && !self.is_stopped
            && self.mismatches == 0
            && self.tls_failures.is_empty()
    }

    /// The members without an answer that aren't known to be down, according to the
    /// `reports` of the others, which are their witnesses.
    pub(super) fn find_unreached(&self, reports: &BTreeMap<NodeId, HealthReport>) -> Nodes {
        let members = self.members();
        let witnesses = |node: NodeId| {
            let is_peer = |it: NodeId| self.cluster.dials(it, node) || self.cluster.dials(node, it);
            Vec::from_iter(reports.iter().filter(|(it, _)| members.contains(it) && is_peer(**it)))
        };
        // An unhealthy witness may have an outdated roster, and then omits new members.
        let is_vouched_for = |node: NodeId| {
            witnesses(node).into_iter().any(|(witness, report)| {
                !self.excluded.contains(witness)
                    && report.troubles.iter().all(|it| it.kind == TroubleKind::NoSpace)
                    && report.symptoms.iter().all(|it| it.peer() != Some(node))
            })
        };

        let silent = Nodes::from_iter(members.iter().copied().filter(|node| self.status(*node).is_none()));
        if !silent.iter().any(|node| is_vouched_for(*node)) {
            return Nodes::new();
        }

        // This command's view is partial. So nothing is known about a member without any witness,
        // such as an acceptor if only other acceptors answer.
        silent.into_iter().filter(|node| is_vouched_for(*node) || witnesses(*node).is_empty()).collect()
    }

    /// The cluster to which most of the answering acceptors belong.
    pub(super) fn cluster_id(&self) -> Option<ClusterId> {
        let mut counts = BTreeMap::<ClusterId, usize>::new();
        for answer in self.answers.values() {
            if let Ok(Status::Acceptor(acceptor)) = answer
                && let Some(cluster) = acceptor.formation.cluster()
            {
                *counts.entry(cluster).or_default() += 1;
            }
        }
        counts.into_iter().max_by_key(|(_, count)| *count).map(|(id, _)| id)
    }

    fn unfinished_change(&self) -> Option<UnfinishedChange<'_>> {
        self.disks.as_ref().and_then(|it| UnfinishedChange::of(&it.rosters, &it.voters))
    }

    pub(super) fn status(&self, node: NodeId) -> Option<&Status> {
        self.answers.get(&node)?.as_ref().ok()
    }

    /// The answers of the processes, except those of other clusters.
    pub(super) fn statuses(&self) -> impl Iterator<Item = (NodeId, &Status)> {
        let listed = self.cluster.nodes().chain(self.cluster.observers()).map(|(node, _)| node);
        listed.filter(|node| !self.foreign.contains(node)).filter_map(|node| Some((node, self.status(node)?)))
    }

    pub(super) fn acceptors(&self) -> impl Iterator<Item = (AcceptorId, &AcceptorStatus)> {
        self.statuses().filter_map(|(node, status)| {
            let (NodeId::Acceptor(id), Status::Acceptor(status)) = (node, status) else { return None };
            Some((id, status))
        })
    }

    /// The acceptors that are open in the cluster of [`Facts::cluster_id`].
    pub(super) fn open_acceptors(&self) -> impl Iterator<Item = (AcceptorId, &AcceptorStatus)> {
        let cluster = self.cluster_id();
        self.acceptors().filter(move |(_, status)| cluster.is_some() && status.formation.cluster() == cluster)
    }

    pub(super) fn has_trouble(&self, node: NodeId, kind: TroubleKind) -> bool {
        self.reports.get(&node).is_some_and(|report| report.troubles.iter().any(|it| it.kind == kind))
    }

    /// Whether `node` couldn't restart with its configuration.
    pub(super) fn has_unusable_file(&self, node: NodeId) -> bool {
        let files = self.reports.get(&node).and_then(|report| report.files.as_ref());
        files.is_some_and(|files| files.is_unusable)
    }

    /// The first corruption in the files of `node` that isn't repaired yet.
    pub(super) fn corruption(&self, node: NodeId) -> Option<&String> {
        self.reports.get(&node)?.scrub.as_ref()?.unrepaired.first()
    }

    /// Builds the table that `synod status` prints. The assessment adds the numbers of tolerated
    /// failures.
    pub(super) fn tabulate(&self) -> ClusterStatus {
        let rows = self.cluster.nodes().chain(self.cluster.observers()).map(|(node, address)| {
            (
                node,
                address.into(),
                self.answers.get(&node).cloned().unwrap_or_else(|| Err("no answer".into())),
            )
        });
        let mut status = tabulate(self, rows.collect());

        if let Some(change) = self.unfinished_change() {
            change.amend(&mut status);
        }
        status.mismatch = self.mismatches * 2 > status.processes.len();
        status
    }

    /// Determines what each member can contribute, and combines that with the state of the links.
    pub(super) fn topology(&self, table: &ClusterStatus) -> Topology<'_> {
        let working = self.members().into_iter().filter(|node| self.is_working(*node, table)).collect();
        let members = Abilities {
            working,
            reliable: Nodes::new(),
            full: self.members().into_iter().filter(|node| self.is_full(*node)).collect(),
            max_lost_acceptors: table
                .next_roster
                .and(self.unfinished_change())
                .map(|it| it.spare_acceptors()),
        };

        let mut topology = Topology::new(&self.cluster, members, &self.reports);
        let working = topology.members.working.iter().copied();
        topology.members.reliable =
            working.filter(|node| self.is_reliable(*node, table, &topology)).collect();
        topology
    }

    /// Whether `node` is an acceptor that has refused a vote for lack of space, or is about to.
    pub(super) fn is_full(&self, node: NodeId) -> bool {
        let disk = self.reports.get(&node).and_then(|report| report.disk);
        disk.is_some_and(|disk| disk.is_exhausted)
            || self.status(node).and_then(RoleProblem::of) == Some(RoleProblem::FullDisk)
    }

    /// Whether `node` would do its job at this moment, if its links worked.
    fn is_working(&self, node: NodeId, table: &ClusterStatus) -> bool {
        let Some(status) = self.status(node) else { return self.unreached.contains(&node) };
        let has_its_part = match (node, status) {
            (NodeId::Acceptor(id), Status::Acceptor(acceptor)) => {
                self.cluster.quorums.acceptors().any(|voter| voter == id)
                    && acceptor.formation.cluster() == self.cluster_id()
            }
            // A learner that is left behind (it needs slots below the floor) doesn't count. Compare
            // the slots here, because its status looks normal until it tries to fetch them.
            (_, Status::Learner(learner)) => learner.applied.next().0 >= table.learners.floor,
            _ => true,
        };
        let is_able = match RoleProblem::of(status) {
            None | Some(RoleProblem::FullDisk) => true,
            Some(RoleProblem::NoCheckpoints) => !self.background.stalled.contains(&node.to_string()),
            Some(_) => false,
        };
        has_its_part && is_able && !self.excluded.contains(&node)
    }

    /// Whether the cluster could depend on the working member `node` if another member failed. For
    /// example, `node` must be able to restart.
    fn is_reliable(&self, node: NodeId, table: &ClusterStatus, topology: &Topology<'_>) -> bool {
        let files = self.reports.get(&node).and_then(|report| report.files.as_ref());
        if files.is_some_and(|files| files.peer_certificate.is_some())
            || self.has_unusable_file(node)
            || self.corruption(node).is_some()
        {
            return false;
        }

        let name = node.to_string();
        let is_unready = self.has_trouble(node, TroubleKind::NotReady);
        let is_unreliable = self.has_trouble(node, TroubleKind::Unreliable);
        match self.status(node) {
            Some(Status::Acceptor(acceptor)) => {
                // An acceptor reports `Unreliable` if its vote doesn't count. Without a leader to
                // receive the votes, every acceptor may report that. So the report matters only
                // while there is a leader.
                let has_no_vote = is_unready || (is_unreliable && table.leader.is_some());
                table.acceptors.behind.iter().all(|it| it.id != name) && (acceptor.full || !has_no_vote)
            }
            Some(Status::Learner(learner)) => {
                // A learner that reaches no quorum reports `NotReady`, even if another learner
                // relays its quorum reads. The broken links are already in `topology`. So hold the
                // report against the learner only if it does reach a quorum.
                let has_own_fault = is_unready && topology.reaches_quorum(node, &topology.members.working);
                table.learners.holders.contains(&name) && !learner.full && !is_unreliable && !has_own_fault
            }
            Some(Status::Proposer(_)) => true,
            None => false,
        }
    }
}
