//! The survivors that were found: the states that may serve as the base, and the acceptors' votes.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use synod_engine::DiskStorage;
use synod_operator::archive::KeylessState;
use synod_protocol::cluster::Limits;
use synod_protocol::{AcceptorId, Cluster, ClusterId, NodeId, PlacementEdits, Predecessors, Slot};
use synod_store::history::Replay;
use synod_store::{SnapshotOrigin, StateMachine};
use tempfile::TempDir;

use crate::base::Base;
use crate::budget::Budget;
use crate::conclusion::Conclusion;
use crate::error::RecoveryError;
use crate::generations::{ClusterName, Generation, Stranger};
use crate::votes::{AcceptorVotes, find_dispute};

/// Why a survivor isn't used that the operator has named.
pub(crate) const LEFT_OUT: &str = "left out by --without";

/// Where a state comes from.
pub(crate) enum Source {
    /// The state before the first slot.
    Empty,
    /// The directory of a learner with the memory engine.
    Checkpoints(PathBuf),
    /// A copy of the store of a learner with the disk engine.
    Store(Box<StateMachine<DiskStorage>>),
    /// A running learner of this cluster file.
    Running(Box<Cluster>),
    /// A backup or the newest base of an archive, with its size in bytes when it is unpacked.
    Backup(File, u64),
    /// The same for a snapshot in etcd's format, which lacks the sessions.
    Snapshot(File, u64),
    /// An archive up to a slot of which it has the whole state: its newest base, the changes after
    /// it, and the rest.
    ExactArchive(File, Box<Replay>, KeylessState),
    /// The end of an archive: its newest base, and the changes after it.
    Archive(File, Box<Replay>),
}

/// A state that may serve as the base.
pub(crate) struct Candidate {
    /// What the report calls it.
    pub(crate) name: String,
    pub(crate) source: Source,
    pub(crate) slot: Slot,
    /// Whether it is the end of an archive or in etcd's format, and so lacks the sessions.
    pub(crate) is_archive: bool,
    /// The state hash, if the state is a learner's.
    pub(crate) hash: Option<u64>,
    /// The time of its slot in microseconds since 1970, or else when its file was written; 0 if
    /// unknown.
    pub(crate) time_us: u64,
    /// Whether `time_us` says when the cluster had this state, and not when a file was written.
    pub(crate) is_dated: bool,
    /// Whether its cluster is known. A backup from below cluster version 3 doesn't name one.
    pub(crate) is_identified: bool,
    /// What a backup or an archive says of its cluster.
    pub(crate) generation: Generation,
    /// What a backup says of how it was made.
    pub(crate) origin: SnapshotOrigin,
    /// The last size quota that an archive knows, in bytes.
    pub(crate) quota_bytes: Option<u64>,
    /// What `--without` calls it.
    pub(crate) label: String,
    /// The findings of the earlier recovery that saved it.
    pub(crate) earlier: Option<Earlier>,
}

/// The findings of an earlier recovery.
#[derive(Clone, Debug)]
pub(crate) struct Earlier {
    /// Its conclusion, unless the report is lost.
    pub(crate) conclusion: Option<Conclusion>,
}

impl Candidate {
    /// A state of the old cluster, of which no more is known.
    pub(crate) fn new(name: String, source: Source, slot: Slot) -> Candidate {
        Candidate {
            label: name.clone(),
            name,
            is_archive: matches!(source, Source::Archive(..) | Source::Snapshot(..)),
            source,
            slot,
            hash: None,
            time_us: 0,
            is_dated: false,
            is_identified: true,
            generation: Generation::default(),
            origin: SnapshotOrigin::default(),
            quota_bytes: None,
            earlier: None,
        }
    }

    /// Sets the time at which the cluster had this state, if it is known.
    pub(crate) fn dated(self, time_us: Option<u64>) -> Candidate {
        Candidate { time_us: time_us.unwrap_or(self.time_us), is_dated: time_us.is_some(), ..self }
    }

    /// The slot up to which the state is certain: an earlier recovery may have applied uncertain
    /// votes.
    pub(crate) fn certain_slot(&self) -> Slot {
        self.earlier
            .as_ref()
            .map_or(self.slot, |earlier| earlier.conclusion.as_ref().map_or(Slot::ZERO, |it| it.certain))
    }

    /// Whether learners have had this very state, with its sessions and its state hash.
    pub(crate) fn is_exact(&self) -> bool {
        !self.is_archive && self.earlier.is_none()
    }

    /// Whether the sessions must be inferred from the log.
    pub(crate) fn lacks_sessions(&self) -> bool {
        self.is_archive || self.origin.lacks_sessions
    }

    pub(crate) fn as_base(&self) -> Base {
        let max_certain = (!self.is_exact()).then(|| self.certain_slot());
        Base { slot: self.slot, max_certain, is_identified: self.is_identified }
    }
}

/// A survivor of the old cluster that isn't used.
pub(crate) struct PassedOver {
    /// What `--without` calls it.
    pub(crate) label: String,
    /// Its line in the report.
    pub(crate) text: String,
    pub(crate) slot: Slot,
}

pub(crate) struct Survivors {
    pub(crate) limits: Limits,
    pub(crate) budget: Budget,
    /// The old cluster, and the first survivor that named it.
    pub(crate) cluster: Option<(ClusterId, String)>,
    pub(crate) states: Vec<Candidate>,
    pub(crate) acceptors: Vec<AcceptorVotes>,
    /// The name of each of `acceptors`.
    pub(crate) acceptor_names: Vec<String>,
    /// The running acceptors, each with its floor: they send no vote below it.
    pub(crate) floors: Vec<(AcceptorId, Slot)>,
    /// The archives, each with its cluster.
    pub(crate) archives: Vec<(String, ClusterName)>,
    /// The processes whose directories were read.
    pub(crate) stopped: BTreeSet<NodeId>,
    /// The sites and priorities that operators have set on the old cluster.
    pub(crate) placement: PlacementEdits,
    /// For the cluster of each saved recovery, those that had led to it.
    pub(crate) predecessors: Vec<(ClusterId, Predecessors)>,
    /// The survivors of other clusters.
    pub(crate) strangers: Vec<Stranger>,
    /// The processes of the new cluster, if it is formed.
    pub(crate) new_members: Vec<String>,
    /// The old cluster's survivors that aren't used, although it is known how far they reach.
    pub(crate) passed_over: Vec<PassedOver>,
    /// The backups in the directories that were searched.
    pub(crate) unnamed_backups: Vec<PathBuf>,
    /// The names and paths that the operator has left out.
    without: Vec<String>,
    /// The revisions that the operator wants the new cluster to skip.
    pub(crate) skip_revisions: u64,
    /// What isn't used, each with the reason.
    pub(crate) unused: Vec<String>,
    /// The directory for temporary files. It comes last, so that it outlives the stores in it.
    pub(crate) scratch: TempDir,
}

impl Survivors {
    pub(crate) fn new(limits: Limits) -> Result<Survivors, RecoveryError> {
        let mut builder = tempfile::Builder::new();
        let scratch = builder.prefix("synod-recover-").permissions(Permissions::from_mode(0o700)).tempdir();
        Ok(Survivors {
            limits,
            budget: Budget::of_process(),
            cluster: None,
            states: Vec::new(),
            acceptors: Vec::new(),
            acceptor_names: Vec::new(),
            floors: Vec::new(),
            archives: Vec::new(),
            stopped: BTreeSet::new(),
            placement: PlacementEdits::default(),
            predecessors: Vec::new(),
            strangers: Vec::new(),
            new_members: Vec::new(),
            passed_over: Vec::new(),
            unnamed_backups: Vec::new(),
            without: Vec::new(),
            skip_revisions: 0,
            unused: Vec::new(),
            scratch: scratch.map_err(RecoveryError::Scratch)?,
        })
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster.as_ref().map(|(id, _)| *id)
    }

    /// The survivor `name` belongs to `cluster`. All of them must belong to one (S12).
    pub(crate) fn identify(&mut self, name: &str, cluster: ClusterId) -> Result<(), RecoveryError> {
        let (known, first) = self.cluster.get_or_insert_with(|| (cluster, name.into()));
        if *known == cluster { Ok(()) } else { Err(RecoveryError::TwoClusters(first.clone(), name.into())) }
    }

    pub(crate) fn add_votes(&mut self, name: String, votes: AcceptorVotes) {
        self.acceptor_names.push(name);
        self.acceptors.push(votes);
    }

    pub(crate) fn skip(&mut self, name: &str, why: impl std::fmt::Display) {
        self.unused.push(format!("{name}: {why}"));
    }

    /// Like [`Survivors::skip`], for a survivor of the old cluster that reaches `slot`.
    pub(crate) fn pass_over(&mut self, (name, label): (&str, &str), slot: Slot, why: impl std::fmt::Display) {
        self.passed_over.push(PassedOver { label: label.into(), text: format!("{name}: {why}"), slot });
        self.skip(name, why);
    }

    /// Sets the names of running processes, and the paths, that are left out.
    pub(crate) fn leave_out(&mut self, names: Vec<String>) -> Result<(), RecoveryError> {
        let is_node =
            |name: &str| name.strip_prefix(['a', 'p', 'l']).is_some_and(|id| id.parse::<u16>().is_ok());
        if let Some(name) = names.iter().find(|name| !is_node(name) && !Path::new(name).exists()) {
            return Err(RecoveryError::NoSurvivor(name.clone()));
        }
        self.without = names;
        Ok(())
    }

    pub(crate) fn leaves_out_node(&self, node: NodeId) -> bool {
        self.without.contains(&node.to_string())
    }

    pub(crate) fn leaves_out_path(&self, path: &Path) -> bool {
        let Ok(path) = path.canonicalize() else { return false };
        self.without
            .iter()
            .any(|name| Path::new(name).canonicalize().is_ok_and(|named| path.starts_with(named)))
    }

    /// The slot above which votes are needed. The vote for a learner's own slot is compared with
    /// its time. All votes are needed to check any other state, and to infer an archive's sessions.
    pub(crate) fn votes_needed_after(&self) -> Slot {
        let needed = |state: &Candidate| {
            if state.hash.is_some() && state.is_dated { state.slot.previous() } else { Slot::ZERO }
        };
        self.states.iter().map(needed).min().unwrap_or_default()
    }

    /// The cluster that directories, running processes or archives have named so far.
    pub(crate) fn named_cluster(&self) -> Option<ClusterName> {
        self.cluster_id().map(ClusterName::from).or(self.archives.first().map(|(_, name)| *name))
    }

    /// Checks that the archives belong to the old cluster, and sets the backups of others aside.
    /// If there are only backups, they must name one cluster. Returns it, if any survivor names it.
    pub(crate) fn check_cluster(&mut self) -> Result<Option<ClusterName>, RecoveryError> {
        let named = self.cluster.as_ref().map(|(cluster, name)| (name.clone(), ClusterName::from(*cluster)));
        let mut named = Vec::from_iter(named.into_iter().chain(self.archives.iter().cloned()));
        let in_files = |state: &Candidate| Some((state.name.clone(), state.generation.cluster?));
        if named.is_empty() {
            let is_newest = |state: &&Candidate| {
                !self.states.iter().any(|it| it.generation.descends_from(&state.generation))
            };
            named.extend(self.states.iter().filter(is_newest).filter_map(in_files));
        }

        // A whole id says more than the digits in a file, so it comes first.
        named.sort_by_key(|(_, name)| name.id.is_none());
        let Some((first, own)) = named.first().cloned() else { return Ok(None) };
        if let Some((name, _)) = named.into_iter().find(|(_, name)| !name.matches(own)) {
            return Err(RecoveryError::TwoClusters(first, name));
        }

        let is_foreign =
            |state: &mut Candidate| state.generation.cluster.is_some_and(|name| !name.matches(own));
        for Candidate { name, label, generation, .. } in
            Vec::from_iter(self.states.extract_if(.., is_foreign))
        {
            let remaining = vec![label];
            self.strangers.push(Stranger {
                name,
                remaining,
                generation,
                is_running: false,
                is_healthy: false,
            });
        }

        let id = own.id.or(self.states.iter().find_map(|state| state.generation.cluster?.id));
        self.cluster = self.cluster.take().or(id.map(|id| (id, first)));
        Ok(Some(ClusterName { id, ..own }))
    }

    /// Checks that the learners at one slot agree (S7), and the acceptors (S12).
    pub(crate) fn check_history(&self) -> Result<(), RecoveryError> {
        if let Some((pair, slot)) = find_dispute(&self.acceptors) {
            let [one, other] = pair.map(|index| self.acceptor_names[index].clone());
            return Err(RecoveryError::Forked(one, other, slot));
        }

        for one in &self.states {
            let differs = |other: &&Candidate| {
                other.slot == one.slot && one.hash.zip(other.hash).is_some_and(|(a, b)| a != b)
            };
            if let Some(other) = self.states.iter().find(differs) {
                return Err(RecoveryError::Diverged(one.name.clone(), other.name.clone(), one.slot));
            }
        }
        Ok(())
    }
}
