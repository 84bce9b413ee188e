//! Which cluster this process means before it has adopted one, and which others it has met (S13).
//!
//! With data, it means the cluster of that data. Without, it goes by its cluster file.

use synod_protocol::{Cluster, ClusterId, ClusterName, NodeId, Profile, Sightings};

/// What ties a process to a cluster from its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tie {
    OnlyFile,
    OwnData(ClusterId),
    Server(ClusterId),
}

#[derive(Debug)]
pub(super) struct Neighbours {
    node: NodeId,
    name: ClusterName,
    tie: Tie,
    sightings: Sightings,
}

impl Neighbours {
    pub(super) fn new(node: NodeId, file: &Cluster) -> Neighbours {
        Neighbours {
            node,
            name: ClusterName::new(&file.name, None),
            tie: Tie::OnlyFile,
            sightings: Sightings::default(),
        }
    }

    pub(super) fn tie_to_data(&mut self, cluster: ClusterId) {
        self.tie = Tie::OwnData(cluster);
    }

    pub(super) fn tie_to_server(&mut self, name: ClusterName, cluster: Option<ClusterId>) {
        self.name = name;
        self.tie = cluster.map_or(self.tie, Tie::Server);
    }

    pub(super) fn name(&self) -> &ClusterName {
        &self.name
    }

    /// The cluster of its own data, or of its server's.
    pub(super) fn stored(&self) -> Option<ClusterId> {
        match self.tie {
            Tie::OnlyFile => None,
            Tie::OwnData(id) | Tie::Server(id) => Some(id),
        }
    }

    /// The cluster of its server's data.
    pub(super) fn of_server(&self) -> Option<ClusterId> {
        if let Tie::Server(id) = self.tie { Some(id) } else { None }
    }

    pub(super) fn record(&mut self, node: NodeId, address: &str, answer: Option<Profile>) {
        self.sightings.record(node, address, answer);
    }

    pub(super) fn describe(&mut self, cluster: Profile) {
        self.sightings.describe(cluster);
    }

    /// Why `node` at `address` counts as down for the cluster `own`, if another one answers there.
    pub(super) fn stranger_at(&self, own: ClusterId, node: NodeId, address: &str) -> Option<String> {
        let other = self.sightings.at(node, address).filter(|other| other.id != own)?;
        let own = Profile { name: Some(self.name.clone()), ..Profile::new(own) };
        Some(format!(
            "{}; nothing was lost; check {node}'s address and data directory",
            other.instead_of(&own)
        ))
    }

    /// Whether this cluster has another name than the file.
    pub(super) fn is_renamed(&self, id: ClusterId) -> bool {
        self.sightings.profile(id).is_some_and(|cluster| !cluster.may_be_called(Some(&self.name)))
    }

    /// The cluster that this process means, by what it has seen so far; or why its file can't tell.
    pub(super) fn meant(&self, file: &Cluster) -> Result<Option<ClusterId>, String> {
        if let Some(id) = self.stored() {
            return Ok(Some(id));
        }

        let addresses = file.addresses();
        let choose = |must_list: bool| {
            self.sightings.choose(Some(&self.name), &addresses, |cluster| {
                !must_list || cluster.rosters.now.contains(self.node)
            })
        };
        // A cluster that lists this process is preferred.
        let chosen = if let Ok(Some(listing)) = choose(true) { Some(listing) } else { choose(false)? };
        Ok(chosen.map(|cluster| cluster.id))
    }

    /// Whether this process may adopt the cluster, once a quorum of its acceptors has answered.
    pub(super) fn may_adopt(&self, file: &Cluster, id: ClusterId) -> bool {
        let Some(cluster) = self.sightings.profile(id) else { return false };
        let roster = &cluster.rosters.now;
        let fits_file = self.sightings.has_most_of(cluster, &file.addresses());

        match self.tie {
            Tie::Server(own) => id == own,
            // It was started as that cluster's member, so its directory is wrong. The role says so.
            Tie::OwnData(own) => {
                id == own
                    || fits_file
                        && !self.is_renamed(id)
                        && roster
                            .addresses
                            .get(&self.node)
                            .is_some_and(|listed| file.address(self.node) == Some(listed))
            }
            Tie::OnlyFile if fits_file && !self.is_renamed(id) => true,
            Tie::OnlyFile => {
                let has_tried_all = file
                    .acceptors
                    .iter()
                    .all(|(id, address)| self.sightings.has_tried((*id).into(), address));
                let acceptors = file.acceptors.values().map(String::as_str).collect();
                let is_meant = match self.meant(file) {
                    Ok(Some(meant)) => {
                        meant == id && (has_tried_all || self.sightings.has_most_of(cluster, &acceptors))
                    }
                    // Whoever has told of its members has left the file's addresses since.
                    Ok(None) => !self.sightings.are_mixed() && !self.is_renamed(id),
                    Err(_) => false,
                };

                // A learner catches up before it becomes a member. A proposer can wait for that.
                let is_needed = roster.contains(self.node) || matches!(self.node, NodeId::Learner(_));
                is_meant && is_needed
            }
        }
    }
}
