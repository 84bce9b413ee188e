//! The policy that determines which cluster a process uses when several clusters may answer at its
//! addresses. It upholds safety rule S13: a process that has data stays with the cluster of that
//! data, and a running client never leaves a cluster that can serve it, except for that cluster's
//! recorded successor. A new client's choice is only as reliable as its configuration.
//!
//! The inputs are what the process knows (`Caller`) and the answers that it has collected
//! (`Sightings`). The result is a `Verdict`: stay, move, wait or refuse. The policy does no I/O,
//! and has no clock. The manual describes it in `cluster-identity.md`.
//!
//! - A process that has data stays with the cluster of that data.
//! - A new process without data prefers, in this order: a successor, a cluster with the configured
//!   name, a cluster that can still form a quorum, and the cluster with more of the configured
//!   addresses. A proposer or learner first ranks only the clusters that list it as a member, and
//!   ranks all clusters if that gives no choice.
//! - A client leaves its cluster only for a cluster that has replaced it.
//! - A server that forms a cluster automatically refuses to run a twin. A twin is an empty cluster
//!   that has the name of an existing cluster, and runs on a server that the existing cluster still
//!   lists as a member.
//!
//! A proposer or learner *adopts* a cluster when it commits to working for that cluster.

mod choice;
mod client;
mod verdict;

use super::{ClusterName, Introduction, Profile, Relation, Sightings, relation};
use crate::cluster::Cluster;
use crate::ids::{ClusterId, NodeId};
use choice::choose_cluster;
pub use client::ClientKnowledge;
pub use verdict::{Found, Ground, Reason, Verdict};

/// The kind of process that consults the policy, and what that process knows.
#[derive(Clone, Copy, Debug)]
pub enum Caller<'a> {
    /// A client, a standalone gateway or a command asks which cluster to use.
    Client(&'a ClientKnowledge),
    /// A proposer or learner that hasn't adopted a cluster yet asks which cluster to contact.
    Daemon(Daemon<'a>),
    /// A proposer or learner asks whether it may adopt this cluster, after a quorum of the
    /// cluster's acceptors has answered.
    Adopter(Daemon<'a>, ClusterId),
    /// A server asks which cluster it belongs to. The list has the cluster of each of its data
    /// directories.
    Server(&'a [Profile]),
    /// A server that is about to form a cluster automatically has been contacted by an existing
    /// cluster, and asks whether it may go ahead.
    Founder {
        /// The name of the cluster that the server would form.
        name: &'a ClusterName,
        /// The existing cluster that has contacted the server.
        caller: &'a Profile,
        /// Whether the existing cluster lists this server as a member.
        is_listed: bool,
    },
    /// A running server has been contacted by another cluster, and asks whether it may keep
    /// running. The fields are the server's own cluster, and the other cluster's description of
    /// itself.
    Member(&'a Profile, &'a Introduction),
    /// `synod status` asks whether a process that has answered belongs to the right cluster. The
    /// fields are the cluster that the command is meant for, if known, and the cluster of that
    /// process. The variant has nothing to do with observers in the sense of read replicas.
    Observer(Option<&'a Profile>, &'a Profile),
}

/// The information that a proposer or learner has when it starts.
#[derive(Clone, Copy, Debug)]
pub struct Daemon<'a> {
    /// The daemon's id.
    pub node: NodeId,
    /// The cluster's name: from the daemon's cluster file, or from its server if it runs in one.
    pub name: &'a ClusterName,
    /// The daemon's cluster file.
    pub file: &'a Cluster,
    /// The data, if any, that binds the daemon to a cluster.
    pub tie: Tie,
}

/// The data that binds a process to a cluster when it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tie {
    /// The process has no data, only a cluster file.
    OnlyFile,
    /// The process's own data directory belongs to this cluster.
    OwnData(ClusterId),
    /// The data directories of the process's server belong to this cluster.
    Server(ClusterId),
}

/// Determines what `caller` should do, assuming that `seen` has all the answers that it will get.
pub fn judge(caller: Caller<'_>, seen: &Sightings) -> Verdict {
    match caller {
        Caller::Client(client) => client.judge(seen),
        Caller::Daemon(daemon) => daemon.choose_cluster_to_join(seen),
        Caller::Adopter(daemon, cluster) => daemon.adopt(cluster, seen),
        Caller::Server(stored) => compare_directories(stored),
        Caller::Founder { name, caller, is_listed } => {
            let planned =
                Profile { name: Some(name.clone()), is_unattended: true, ..Profile::new(ClusterId(0)) };
            let is_twin = relation(caller, &planned, is_listed) == Relation::Twin;
            if is_twin { Verdict::Refuse(Reason::Twin(caller.clone().into())) } else { Verdict::Stay }
        }
        Caller::Member(own, introduction) => stop_if_twin(own, introduction, seen),
        Caller::Observer(own, other) => observe(own, other, seen),
    }
}

impl Daemon<'_> {
    fn choose_cluster_to_join(self, seen: &Sightings) -> Verdict {
        if let Tie::OwnData(own) | Tie::Server(own) = self.tie {
            return Verdict::Move(own, Ground::Data);
        }

        let addresses = self.file.addresses();
        let choose = |must_list: bool| {
            choose_cluster(seen, Some(self.name), &addresses, |cluster| {
                !must_list || cluster.rosters.now.contains(self.node)
            })
        };

        // A cluster that lists this process is preferred.
        match choose(true).or_else(|_| choose(false)) {
            Ok(best) if seen.has_most_of(best, &addresses) => Verdict::Move(best.id, Ground::MostAddresses),
            Ok(best) => Verdict::Move(best.id, Ground::FewAddresses),
            Err(verdict) => verdict,
        }
    }

    fn adopt(self, id: ClusterId, seen: &Sightings) -> Verdict {
        let Some(cluster) = seen.profile(id) else { return Verdict::Wait(Reason::TooFewAnswers) };
        let fits_file =
            cluster.may_be_called(Some(self.name)) && seen.has_most_of(cluster, &self.file.addresses());
        let listed_at = cluster.rosters.now.addresses.get(&self.node);
        let is_listed_here = listed_at.is_some_and(|listed| self.file.address(self.node) == Some(listed));

        match self.tie {
            Tie::Server(own) | Tie::OwnData(own) if own == id => Verdict::Move(id, Ground::Data),
            // The daemon's data belongs to another cluster, but both its file and the roster make
            // it a member of this one. So it was started with the wrong data directory. Adopt the
            // cluster anyway, so that the role detects and reports the mistake.
            Tie::OwnData(_) if fits_file && is_listed_here => Verdict::Move(id, Ground::MostAddresses),
            Tie::Server(_) | Tie::OwnData(_) => Verdict::Stay,
            Tie::OnlyFile if fits_file => Verdict::Move(id, Ground::MostAddresses),
            Tie::OnlyFile => self.adopt_despite_file(cluster, seen),
        }
    }

    /// Determines whether a daemon without data may adopt a cluster that doesn't match its cluster
    /// file. The file is either outdated, or belongs to another cluster.
    fn adopt_despite_file(self, cluster: &Profile, seen: &Sightings) -> Verdict {
        let acceptors = &self.file.acceptors;
        let has_heard_enough = acceptors.iter().all(|(id, address)| seen.has_tried((*id).into(), address))
            || seen.has_most_of(cluster, &acceptors.values().map(String::as_str).collect());

        let is_chosen = match self.choose_cluster_to_join(seen) {
            Verdict::Move(chosen, _) => chosen == cluster.id && has_heard_enough,
            // The daemon has learned of this cluster earlier, but no cluster answers at any of the
            // file's addresses any more. Accept this cluster if no other was seen, and its name
            // matches.
            Verdict::Wait(_) | Verdict::Stay => !seen.are_mixed() && cluster.may_be_called(Some(self.name)),
            refusal @ Verdict::Refuse(_) => return refusal,
        };

        // A learner adopts the cluster even if it isn't a member yet, because it must catch up
        // before it can become one. A proposer waits until it is a member.
        let is_needed = cluster.rosters.now.contains(self.node) || matches!(self.node, NodeId::Learner(_));
        if is_chosen && is_needed {
            Verdict::Move(cluster.id, Ground::FewAddresses)
        } else {
            Verdict::Wait(Reason::TooFewAnswers)
        }
    }
}

fn compare_directories(stored: &[Profile]) -> Verdict {
    let Some(first) = stored.first() else { return Verdict::Wait(Reason::TooFewAnswers) };
    match stored.iter().find(|other| other.id != first.id) {
        Some(other) => Verdict::Refuse(Reason::MixedData(first.clone().into(), other.clone().into())),
        None => Verdict::Move(first.id, Ground::Data),
    }
}

/// Determines whether a server must stop because its own cluster is a twin of the cluster that
/// contacted it. Two further conditions must hold:
///
/// - Both clusters have a quorum. A twin with a single acceptor is assumed to have one.
/// - At least half of the twin's acceptors are at addresses of the other cluster.
///
/// Without them, the other cluster might only be a test restore that has borrowed this host.
fn stop_if_twin(own: &Profile, introduction: &Introduction, seen: &Sightings) -> Verdict {
    let Some(caller) = introduction.profile() else { return Verdict::Stay };
    let is_twin =
        introduction.has_quorum && relation(&caller, own, introduction.lists_receiver) == Relation::Twin;

    let acceptors = || own.rosters.now.nodes().filter(|(node, _)| matches!(node, NodeId::Acceptor(_)));
    // Count at least this host, which is in both rosters even if they spell its address
    // differently.
    let shared = acceptors().filter(|(_, address)| introduction.layout.has(address)).count().max(1);

    if !is_twin || shared * 2 < acceptors().count() {
        Verdict::Stay
    } else if acceptors().count() == 1 || seen.has_quorum(own) {
        Verdict::Refuse(Reason::Twin(caller.into()))
    } else {
        Verdict::Wait(Reason::TooFewAnswers)
    }
}

/// Checks for `synod status` whether a process of the cluster `other` belongs to the right cluster.
/// `own` is the cluster that the command is meant for.
fn observe(own: Option<&Profile>, other: &Profile, seen: &Sightings) -> Verdict {
    let acceptors = |cluster: &Profile| {
        seen.nodes_of(cluster.id).filter(|node| matches!(node, NodeId::Acceptor(_))).count()
    };

    if let Some(own) = own
        && own.id != other.id
        && (acceptors(other) > 0 || !other.may_be_called(own.name.as_ref()))
    {
        return Verdict::Refuse(Reason::ForeignCluster(own.clone().into(), other.clone().into()));
    }

    // Find the cluster that is in use (`theirs`). Some of its acceptors must have answered. It is
    // `own` if that is known, and otherwise the cluster with the most such acceptors. A process of
    // any other cluster is left over from before a restore.
    let formed = seen.clusters().filter(|it| acceptors(it) > 0 && own.is_none_or(|own| own.id == it.id));
    match formed.max_by_key(|cluster| acceptors(cluster)) {
        Some(theirs) if theirs.id != other.id => Verdict::Wait(Reason::LeftOver(other.id)),
        Some(_) | None => Verdict::Stay,
    }
}

#[cfg(test)]
mod tests;
