//! The rules by which a client chooses its first cluster, and later moves to a cluster that has
//! replaced it. A client has no data, so it can outlive its cluster.
//!
//! A client's *seeds* are the addresses that it was configured with: the members in its cluster
//! file, or its endpoints. A seed may be a *tunnel*: an address that isn't in the roster, but
//! forwards connections to a member.
//!
//! A cluster *has* an address if it answers there, or if its roster lists the address and no other
//! cluster answers there. The manual gives examples of these rules in `cluster-identity.md`.

use std::collections::BTreeSet;

use super::choice::{choose_cluster, successor_of};
use super::verdict::{Found, Ground, Reason, Verdict};
use crate::cluster::Cluster;
use crate::identity::{ClusterName, Introduction, Layout, Profile, Sightings};
use crate::ids::{ClientId, ClusterId, NodeId};

/// How many of its former clusters a client remembers. The limit keeps memory bounded.
const MAX_FORMER: usize = 16;

/// Nodes with their addresses.
#[derive(Clone, Debug)]
struct NodeAddresses(Vec<(NodeId, String)>);

impl NodeAddresses {
    fn addresses(&self) -> BTreeSet<&str> {
        self.0.iter().map(|(_, address)| address.as_str()).collect()
    }

    /// The addresses of proposers and learners, which clients must be able to reach. Acceptors are
    /// left out, because a firewall may hide them from clients.
    fn client_facing_addresses(&self) -> BTreeSet<&str> {
        let open = self.0.iter().filter(|(node, _)| !matches!(node, NodeId::Acceptor(_)));
        open.map(|(_, address)| address.as_str()).collect()
    }

    /// Whether `holds` is true for more than half of all addresses, or for more than half of the
    /// addresses that clients must be able to reach.
    fn are_mostly(&self, holds: impl Fn(&str) -> bool) -> bool {
        [self.addresses(), self.client_facing_addresses()]
            .iter()
            .any(|all| all.iter().filter(|address| holds(address)).count() * 2 > all.len())
    }
}

/// A client's configuration, and the clusters that it has chosen so far.
#[derive(Clone, Debug)]
pub struct ClientKnowledge {
    /// The name in the client's cluster file. `None` if the client was given endpoints instead.
    file_name: Option<ClusterName>,
    /// The members in the client's cluster file, or its endpoints.
    seeds: NodeAddresses,
    own: Option<Profile>,
    /// The clusters that the client has left, the latest first.
    former: Vec<Profile>,
    /// The name of the client's first cluster.
    first_name: Option<ClusterName>,
    /// Whether the client chose a cluster that had only a minority of the seeds.
    has_few_seeds: bool,
    /// Whether the chosen cluster's roster listed none of the seeds, as happens if the seeds are
    /// tunnels. From the client's network, the roster's addresses may then lead to unrelated hosts.
    is_tunneled: bool,
    /// The socket addresses to which the seeds have resolved. They are kept only for seeds that
    /// don't appear literally in the roster, so that such a seed stays linked to its member's
    /// address.
    ///
    /// For example, the seed `db1:7000` once resolved to `10.0.0.1:7000`, which the roster lists.
    /// If the name `db1` is later given to a new host, that host counts as answering at
    /// `10.0.0.1:7000`.
    seed_sockets: Sightings,
}

impl ClientKnowledge {
    /// A placeholder id for the unknown member that answers at an endpoint.
    pub const ANY_MEMBER: NodeId = NodeId::Client(ClientId(0));

    fn new<'a>(file_name: Option<ClusterName>, seeds: impl Iterator<Item = (NodeId, &'a str)>) -> Self {
        ClientKnowledge {
            file_name,
            seeds: NodeAddresses(seeds.map(|(node, address)| (node, address.into())).collect()),
            own: None,
            former: Vec::new(),
            first_name: None,
            has_few_seeds: false,
            is_tunneled: false,
            seed_sockets: Sightings::default(),
        }
    }

    /// A new client with this cluster file.
    pub fn of_file(file: &Cluster) -> ClientKnowledge {
        ClientKnowledge::new(Some(ClusterName::new(&file.name, None)), file.nodes())
    }

    /// A new client with these endpoints.
    pub fn of_endpoints(addresses: &[String]) -> ClientKnowledge {
        ClientKnowledge::new(None, addresses.iter().map(|address| (Self::ANY_MEMBER, address.as_str())))
    }

    /// The client's cluster, once it has chosen one.
    pub fn own(&self) -> Option<&Profile> {
        self.own.as_ref()
    }

    /// The nodes and addresses with which the client was configured.
    pub fn seeds(&self) -> &[(NodeId, String)] {
        &self.seeds.0
    }

    /// If the client chose a cluster that had only a minority of the seeds, returns the seeds
    /// outside that cluster's roster. The intended cluster may still appear there. Each address is
    /// listed once.
    pub fn doubtful_seeds(&self) -> Vec<(NodeId, String)> {
        if !self.has_few_seeds {
            return Vec::new();
        }
        let mut covered = self.own.as_ref().map(Profile::addresses).unwrap_or_default();
        self.seeds.0.iter().filter(|(_, address)| covered.insert(address.as_str())).cloned().collect()
    }

    /// The `Sightings` with which the client begins to ask the addresses again. They contain no
    /// answers, only the remembered socket addresses of the seeds.
    pub fn new_sightings(&self) -> Sightings {
        self.seed_sockets.clone()
    }

    /// Whether a daemon's `introduction` reports a quorum, and has exactly the name and members in
    /// the client's cluster file. A new client can then use that cluster without asking any other
    /// process.
    pub fn is_described_by(&self, introduction: &Introduction) -> bool {
        let layout = || Layout::of(self.seeds.0.iter().map(|(node, address)| (*node, address.as_str())));
        introduction.has_quorum
            && self.file_name.as_ref().is_some_and(|name| introduction.name.matches(name))
            && introduction.layout == layout()
    }

    /// Adopts `cluster` if the client has no cluster yet. Otherwise merges a newer roster of the
    /// client's own cluster. Returns whether the cluster or its roster is new.
    pub fn bind(&mut self, cluster: &Profile) -> bool {
        match &mut self.own {
            Some(own) => own.merge(cluster),
            None => {
                self.first_name.clone_from(&cluster.name);
                self.own = Some(cluster.clone());
                true
            }
        }
    }

    /// Carries out a `Verdict::Move` that the policy reached from `seen`.
    pub fn move_to(&mut self, cluster: ClusterId, ground: Ground, seen: &Sightings) {
        let mut new = seen.profile(cluster).expect("S13: a verdict names a cluster that was seen").clone();
        // Releases before 0.1.3 don't report their cluster's name.
        new.name = new.name.or_else(|| self.original_name().cloned());

        let seeds = self.seeds.addresses();
        if matches!(ground, Ground::MostAddresses | Ground::FewAddresses) {
            self.first_name.clone_from(&new.name);
            self.has_few_seeds = ground == Ground::FewAddresses;
            self.is_tunneled = new.rosters.now.is_known() && !seeds.iter().any(|seed| seen.lists(&new, seed));
        }

        self.seed_sockets = seen.sockets_of(&(&seeds - &new.addresses()));
        if let Some(old) = self.own.replace(new) {
            self.former.insert(0, old);
            self.former.truncate(MAX_FORMER);
        }
    }

    /// The name in the client's cluster file, or else the name of its first cluster.
    fn original_name(&self) -> Option<&ClusterName> {
        self.file_name.as_ref().or(self.first_name.as_ref())
    }

    fn has_most_seeds(&self, cluster: &Profile, seen: &Sightings) -> bool {
        self.seeds.are_mostly(|seed| seen.has(cluster, seed))
    }

    pub(super) fn judge(&self, seen: &Sightings) -> Verdict {
        let Some(mut own) = self.own.clone() else { return self.choose_first(seen) };
        seen.profile(own.id).inspect(|reported| _ = own.merge(reported));

        // Find the addresses that this client dials, which are normally those in the roster. It
        // dials the seeds instead if the roster is unknown, or if its cluster file lists tunnels. A
        // client with endpoints uses its seeds only to learn the roster. It then dials the roster's
        // addresses, even if the seeds are tunnels.
        let members = if self.is_tunneled && self.file_name.is_some() || !own.rosters.now.is_known() {
            self.seeds.clone()
        } else {
            NodeAddresses(own.rosters.now.nodes().map(|(node, address)| (*node, address.clone())).collect())
        };
        let addresses = members.addresses();
        let others = || seen.clusters().filter(|other| other.id != own.id);

        if let Some(successor) = successor_of(seen, &own, &addresses) {
            return Verdict::Move(successor.id, Ground::Successor);
        }
        if seen.can_serve(&own) {
            return Verdict::Stay;
        }

        // The client's cluster can't serve, so look for a cluster that has replaced it.
        let intruders = || others().filter(|other| seen.count_at(other, &addresses) > 0);
        let replacements = || others().filter(|other| self.may_replace(&own, &members, other, seen));
        let is_confirmed =
            |other: &Profile| seen.has_quorum(other) && !self.may_be_abandoned(&own, &members, other, seen);
        match replacements().max_by_key(|other| is_confirmed(other)) {
            Some(other) if is_confirmed(other) => Verdict::Move(other.id, Ground::Replacement),
            Some(_) => Verdict::Wait(Reason::TooFewAnswers),
            None if intruders().next().is_none() => Verdict::Stay,
            None => {
                let found = Found::at(&addresses, intruders(), seen);
                let reason = Reason::TakenAddresses(own.clone().into(), found);

                // Other clusters answer at some addresses, but none is an acceptable replacement.
                // An unrelated cluster on a dead member's host doesn't explain the outage, so
                // normally the client waits for its own cluster to return. It refuses in two cases:
                // - Its own cluster doesn't answer at all, and one of the others has the same name
                //   or is a restored copy.
                // - The others have taken most of the addresses.
                let is_replaced = seen.profile(own.id).is_none()
                    && intruders()
                        .any(|it| it.may_be_called(own.name.as_ref()) || self.is_restored(&own, it));
                let may_return =
                    !is_replaced && !members.are_mostly(|address| seen.is_taken_from(&own, address));
                if may_return { Verdict::Wait(reason) } else { Verdict::Refuse(reason) }
            }
        }
    }

    fn choose_first(&self, seen: &Sightings) -> Verdict {
        let seeds = self.seeds.addresses();
        let best = match choose_cluster(seen, self.file_name.as_ref(), &seeds, |_| true) {
            Ok(best) if self.has_most_seeds(best, seen) => {
                return Verdict::Move(best.id, Ground::MostAddresses);
            }
            Ok(best) => best,
            Err(verdict) => return verdict,
        };

        // The best cluster has only a minority of the seeds. That is plausible after a membership
        // change or a recovery. After a restore it isn't, because the cluster may be a test copy.
        let roster = &best.rosters.now;
        let has_changed = roster.number != roster.succession().map_or(1, |it| it.roster);
        let is_unexplained = !has_changed && !best.is_recovered();
        let mut silent = self.seeds.client_facing_addresses();
        silent.retain(|seed| seen.is_silent(seed));

        // Check whether the intended cluster may be at the seeds that haven't answered.
        // - A cluster file lists only members of the intended cluster, so one silent seed is
        //   enough.
        // - Endpoints may be tunnels, or include an address by mistake. So two conditions must
        //   hold: the roster of `best` lists a seed, and more seeds are silent than answer for
        //   `best`.
        let may_hide_another = match self.file_name {
            Some(_) => !silent.is_empty(),
            None => {
                seeds.iter().any(|seed| seen.lists(best, seed)) && silent.len() > seen.count_at(best, &seeds)
            }
        };

        if is_unexplained && may_hide_another {
            let silent = silent.into_iter().map(String::from).collect();
            return Verdict::Wait(Reason::SilentAddresses(best.clone().into(), silent));
        }
        Verdict::Move(best.id, Ground::FewAddresses)
    }

    /// Whether `other` may be an old cluster that was abandoned after a restore. For example, a
    /// cluster on the hosts A, B and C is restored onto A alone, and later B and C boot again.
    /// Their roster still lists A, but that must not attract the clients of A. So `other` is
    /// suspect unless it really answers at a majority of the addresses in `members`.
    ///
    /// A cluster doesn't record all of its ancestors, so the client can't always tell whether `own`
    /// was restored from `other`. The check therefore applies to every cluster, unless that cluster
    /// was loaded from `own`, or is its predecessor.
    fn may_be_abandoned(
        &self,
        own: &Profile,
        members: &NodeAddresses,
        other: &Profile,
        seen: &Sightings,
    ) -> bool {
        // A predecessor is exempt, because `may_replace` has its own rule for it.
        let is_explained = other.is_loaded_from(own) || self.is_predecessor(own, other);
        !is_explained && !members.are_mostly(|address| seen.is_at(other, address))
    }

    /// Whether `other` is a predecessor of `own`, or of one of the client's former clusters.
    fn is_predecessor(&self, own: &Profile, other: &Profile) -> bool {
        self.former
            .iter()
            .chain([own])
            .any(|it| it.succeeds(other) || it.is_recovered() && it.is_loaded_from(other))
    }

    /// Whether `other` was restored from `own`, from one of the client's former clusters, or from
    /// an ancestor of those.
    fn is_restored(&self, own: &Profile, other: &Profile) -> bool {
        self.former.iter().chain([own]).any(|it| other.is_restore_of(it))
    }

    /// Whether `other` may have taken the place of `own`, whose addresses are those of `members`.
    fn may_replace(&self, own: &Profile, members: &NodeAddresses, other: &Profile, seen: &Sightings) -> bool {
        // The client's cluster still answers at an endpoint, through a tunnel, so it hasn't been
        // replaced. Another cluster at the roster's addresses proves nothing: from the client's
        // network, those addresses may always have led to that cluster.
        if self.is_tunneled && self.file_name.is_none() && seen.count_at(own, &self.seeds.addresses()) > 0 {
            return false;
        }

        let answers_at_majority = members.are_mostly(|address| seen.is_at(other, address));
        if self.is_predecessor(own, other) {
            // `other` was replaced, so it isn't enough that some of its members have returned. The
            // client goes back only if an operator has undone the replacement, and has restarted
            // `other` where `own` was running. `other` must have the client's original name, and
            // one of these must hold:
            // - `other` answers at a majority of the addresses of `own`.
            // - `own` has a different name. `other` has most of the seeds, and answers at some
            //   address of `own`.
            let was_renamed = !own.may_be_called(self.original_name())
                && self.has_most_seeds(other, seen)
                && seen.count_at(other, &members.addresses()) > 0;
            return other.may_be_called(self.original_name()) && (answers_at_majority || was_renamed);
        }

        // Any other cluster qualifies in three cases:
        // - It has the name of `own`, and most of the member addresses.
        // - It has the client's original name, which `own` lacks, and most of the seeds.
        // - It is a restored copy (see `is_restored`), and answers at a majority of the member
        //   addresses.
        let has_name = other.may_be_called(own.name.as_ref());
        let has_original_name =
            !own.may_be_called(self.original_name()) && other.may_be_called(self.original_name());
        has_name && members.are_mostly(|address| seen.has(other, address))
            || has_original_name && self.has_most_seeds(other, seen)
            || self.is_restored(own, other) && answers_at_majority
    }
}
