//! The one policy of S13. From what a caller knows and has seen, it says stay, move, wait or
//! refuse. It does no I/O, and has no clock.
//!
//! | caller | rule |
//! |---|---|
//! | one with data | It stays with the cluster of that data. |
//! | a new one without data | It takes a successor, else its name, else most of its addresses. |
//! | a client with a cluster | It moves only to one that has taken that cluster's place. |
//! | a server that has formed a cluster unattended | It refuses to be a twin. |

mod choice;
mod client;
mod verdict;

use super::{ClusterName, Introduction, Profile, Relation, Sightings, relation};
use crate::cluster::Cluster;
use crate::ids::{ClusterId, NodeId};
use choice::choose_cluster;
pub use client::ClientKnowledge;
pub use verdict::{Found, Ground, Reason, Verdict};

/// Who asks, and what it knows.
#[derive(Clone, Copy, Debug)]
pub enum Caller<'a> {
    /// A client, a separate gateway or a command: which cluster does it use?
    Client(&'a ClientKnowledge),
    /// A proposer or learner that hasn't adopted a cluster: which one does it look for?
    Daemon(Daemon<'a>),
    /// The same: may it adopt this cluster, once a quorum of its acceptors has answered?
    Adopter(Daemon<'a>, ClusterId),
    /// A server whose data names these clusters: which one is its own?
    Server(&'a [Profile]),
    /// A server that is about to form a cluster unattended, and is called by another: may it?
    Founder {
        /// The name of the cluster that it would form.
        name: &'a ClusterName,
        /// The cluster that calls.
        caller: &'a Profile,
        /// Whether that lists this server.
        is_listed: bool,
    },
    /// A server of this cluster, which another one calls with this introduction: may it go on?
    Member(&'a Profile, &'a Introduction),
    /// `synod status`, with its cluster if it has one: what is a process of the second to it?
    Observer(Option<&'a Profile>, &'a Profile),
}

/// What a proposer or learner knows at its start.
#[derive(Clone, Copy, Debug)]
pub struct Daemon<'a> {
    /// Its id.
    pub node: NodeId,
    /// The name in its file, or of its server's cluster.
    pub name: &'a ClusterName,
    /// Its cluster file.
    pub file: &'a Cluster,
    /// Its data.
    pub tie: Tie,
}

/// What ties a process to a cluster from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tie {
    /// It has no data.
    OnlyFile,
    /// Its own directory names this cluster.
    OwnData(ClusterId),
    /// The directories of its server do.
    Server(ClusterId),
}

/// What `caller` does, if these are all answers.
pub fn judge(caller: Caller<'_>, seen: &Sightings) -> Verdict {
    match caller {
        Caller::Client(client) => client.judge(seen),
        Caller::Daemon(daemon) => daemon.look_for(seen),
        Caller::Adopter(daemon, cluster) => daemon.adopt(cluster, seen),
        Caller::Server(stored) => compare_directories(stored),
        Caller::Founder { name, caller, is_listed } => {
            let planned =
                Profile { name: Some(name.clone()), is_unattended: true, ..Profile::new(ClusterId(0)) };
            let is_twin = relation(caller, &planned, is_listed) == Relation::Twin;
            if is_twin { Verdict::Refuse(Reason::Twin(caller.clone().into())) } else { Verdict::Stay }
        }
        Caller::Member(own, introduction) => give_way_if_twin(own, introduction, seen),
        Caller::Observer(own, other) => observe(own, other, seen),
    }
}

impl Daemon<'_> {
    fn look_for(self, seen: &Sightings) -> Verdict {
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
            // It was started as that cluster's member, so its directory is wrong. The role says so.
            Tie::OwnData(_) if fits_file && is_listed_here => Verdict::Move(id, Ground::MostAddresses),
            Tie::Server(_) | Tie::OwnData(_) => Verdict::Stay,
            Tie::OnlyFile if fits_file => Verdict::Move(id, Ground::MostAddresses),
            Tie::OnlyFile => self.adopt_despite_file(cluster, seen),
        }
    }

    /// The file is outdated, or is another cluster's.
    fn adopt_despite_file(self, cluster: &Profile, seen: &Sightings) -> Verdict {
        let acceptors = &self.file.acceptors;
        let has_heard_enough = acceptors.iter().all(|(id, address)| seen.has_tried((*id).into(), address))
            || seen.has_most_of(cluster, &acceptors.values().map(String::as_str).collect());

        let is_chosen = match self.look_for(seen) {
            Verdict::Move(chosen, _) => chosen == cluster.id && has_heard_enough,
            // Whoever has told of its members has left the file's addresses since.
            Verdict::Wait(_) | Verdict::Stay => !seen.are_mixed() && cluster.may_be_called(Some(self.name)),
            refusal @ Verdict::Refuse(_) => return refusal,
        };

        // A learner catches up before it becomes a member. A proposer can wait for that.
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

/// A twin stops only if both clusters have a quorum, and at least half of it is at the caller's
/// addresses. Otherwise the caller may be a drill that has borrowed this host.
fn give_way_if_twin(own: &Profile, introduction: &Introduction, seen: &Sightings) -> Verdict {
    let Some(caller) = introduction.profile() else { return Verdict::Stay };
    let is_twin =
        introduction.has_quorum && relation(&caller, own, introduction.lists_receiver) == Relation::Twin;

    let acceptors = || own.rosters.now.nodes().filter(|(node, _)| matches!(node, NodeId::Acceptor(_)));
    // This host counts even if the two rosters spell its address differently.
    let shared = acceptors().filter(|(_, address)| introduction.layout.has(address)).count().max(1);

    if !is_twin || shared * 2 < acceptors().count() {
        Verdict::Stay
    } else if acceptors().count() == 1 || seen.has_quorum(own) {
        Verdict::Refuse(Reason::Twin(caller.into()))
    } else {
        Verdict::Wait(Reason::TooFewAnswers)
    }
}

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

    // A proposer or learner may be left over from before a restore. The acceptors tell.
    let formed = seen.clusters().filter(|it| acceptors(it) > 0 && own.is_none_or(|own| own.id == it.id));
    match formed.max_by_key(|cluster| acceptors(cluster)) {
        Some(theirs) if theirs.id != other.id => Verdict::Wait(Reason::LeftOver(other.id)),
        Some(_) | None => Verdict::Stay,
    }
}

#[cfg(test)]
mod tests;
