//! Collects the *survivors* that a disaster recovery has found: the old cluster's remaining
//! processes, data directories, backups and archives. It also checks that they belong to one
//! cluster and one history.
//!
//! The survivors provide the acceptors' votes, and *candidate* states. The recovery later picks one
//! candidate as its *base*, and applies the votes to it.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use synod_engine::DiskStorage;
use synod_protocol::cluster::Limits;
use synod_protocol::{AcceptorId, Cluster, ClusterId, NodeId, PlacementEdits, Predecessors, Slot};
use synod_store::history::Replay;
use synod_store::{SnapshotOrigin, StateMachine};
use tempfile::TempDir;

use crate::archive::KeylessState;
use crate::backup::Flaw;
use crate::recovery::base::Base;
use crate::recovery::budget::Budget;
use crate::recovery::conclusion::Conclusion;
use crate::recovery::error::RecoveryError;
use crate::recovery::generations::{ForeignSurvivor, Generation, PartialClusterId};
use crate::recovery::votes::{AcceptorVotes, find_dispute};

/// The report's explanation for a survivor that the operator has excluded.
pub(crate) const LEFT_OUT: &str = "left out by --without";

/// Formats why the survivor `name` isn't used. The text becomes part of one line of the report, so
/// it omits the hint that an error may have on a second line.
fn describe_cause(name: &str, why: impl std::fmt::Display) -> String {
    format!("{name}: {}", why.to_string().lines().next().unwrap_or_default())
}

/// The place from which a candidate state is loaded.
pub(crate) enum Source {
    /// The state before the first slot.
    Empty,
    /// The directory of a learner that keeps its keys in memory, and writes checkpoints.
    Checkpoints(PathBuf),
    /// A temporary copy of the store of a learner that keeps its keys on disk.
    Store(Box<StateMachine<DiskStorage>>),
    /// A running learner, which is reached through this cluster file.
    Running(Box<Cluster>),
    /// A backup or an archive's newest base backup, with its uncompressed size in bytes.
    Backup(File, u64),
    /// A snapshot in etcd's format, with its uncompressed size in bytes. It lacks the client
    /// sessions.
    Snapshot(File, u64),
    /// An archive, up to the last slot for which it also has the state other than keys, such as the
    /// client sessions. The fields are the newest base backup, the changes after that backup, and
    /// that other state.
    ExactArchive(File, Box<Replay>, KeylessState),
    /// The end of an archive: the newest base backup, and all changes after that backup.
    Archive(File, Box<Replay>),
}

/// A state that may serve as the base.
pub(crate) struct Candidate {
    /// The state's name in the report.
    pub(crate) name: String,
    pub(crate) source: Source,
    pub(crate) slot: Slot,
    /// Whether the state is the end of an archive or a snapshot in etcd's format. Both lack the
    /// client sessions.
    pub(crate) is_archive: bool,
    /// The state hash, if the state comes from a learner.
    pub(crate) hash: Option<u64>,
    /// The timestamp of the state's slot or, failing that, the modification time of its file. In
    /// microseconds since 1970, or 0 if unknown.
    pub(crate) time_us: u64,
    /// Whether `time_us` is the timestamp of the slot, and not a file's modification time.
    pub(crate) is_dated: bool,
    /// Whether the state's cluster is known. Backups record their cluster only from cluster version
    /// 3 on.
    pub(crate) is_identified: bool,
    /// The facts that the state reveals about its cluster, such as the id and the lineage.
    pub(crate) generation: Generation,
    /// For a backup, its record of how it was created.
    pub(crate) origin: SnapshotOrigin,
    /// For a file in etcd's format, the reason why it is known to be incomplete.
    pub(crate) flaw: Option<Flaw>,
    /// The last storage quota that a backup or archive has recorded, in bytes.
    pub(crate) quota_bytes: Option<u64>,
    /// The name by which `--without` excludes this state.
    pub(crate) label: String,
    /// Present if the state is a backup that an earlier recovery has saved.
    pub(crate) earlier: Option<Earlier>,
}

/// The findings of the earlier recovery that saved a backup.
#[derive(Clone, Debug)]
pub(crate) struct Earlier {
    /// The earlier recovery's conclusion, or `None` if its report file is missing or unusable.
    pub(crate) conclusion: Option<Conclusion>,
}

impl Candidate {
    /// Creates a candidate that is assumed to belong to the old cluster, with no further details.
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
            flaw: None,
            quota_bytes: None,
            earlier: None,
        }
    }

    /// Sets the timestamp of the state's slot, if it is known.
    pub(crate) fn dated(self, time_us: Option<u64>) -> Candidate {
        Candidate { time_us: time_us.unwrap_or(self.time_us), is_dated: time_us.is_some(), ..self }
    }

    /// The slot up to which the state is known to match the old cluster. This is normally the
    /// state's own slot.
    ///
    /// It is lower for a backup in which an earlier recovery has included votes that may not have
    /// been chosen. It is 0 if that recovery's report is lost.
    pub(crate) fn certain_slot(&self) -> Slot {
        self.earlier
            .as_ref()
            .map_or(self.slot, |earlier| earlier.conclusion.as_ref().map_or(Slot::ZERO, |it| it.certain))
    }

    /// Whether this is exactly a state that the learners had, including the sessions and the state
    /// hash.
    pub(crate) fn is_exact(&self) -> bool {
        !self.is_archive && self.earlier.is_none()
    }

    /// Whether the state lacks some or all client sessions, so that they must be inferred from the
    /// votes.
    pub(crate) fn lacks_sessions(&self) -> bool {
        self.is_archive || self.origin.lacks_sessions
    }

    pub(crate) fn as_base(&self) -> Base {
        let max_certain = (!self.is_exact()).then(|| self.certain_slot());
        Base { slot: self.slot, max_certain, is_identified: self.is_identified }
    }
}

/// A survivor of the old cluster that couldn't be used, but whose last slot is known. The recovery
/// fails if that slot is higher than the result's last slot, because writes would be lost.
pub(crate) struct PassedOver {
    /// The name by which `--without` excludes the survivor.
    pub(crate) label: String,
    /// The survivor's name and the reason why it isn't used, for the report.
    pub(crate) text: String,
    pub(crate) slot: Slot,
}

/// Everything that a recovery has found so far.
pub(crate) struct Survivors {
    pub(crate) limits: Limits,
    pub(crate) budget: Budget,
    /// The old cluster, and the first survivor that named it.
    pub(crate) cluster: Option<(ClusterId, String)>,
    pub(crate) states: Vec<Candidate>,
    pub(crate) acceptors: Vec<AcceptorVotes>,
    /// The name of each of `acceptors`.
    pub(crate) acceptor_names: Vec<String>,
    /// The running acceptors, each with its floor. An acceptor sends no votes below its floor.
    pub(crate) floors: Vec<(AcceptorId, Slot)>,
    /// The archives, each with its cluster.
    pub(crate) archives: Vec<(String, PartialClusterId)>,
    /// The processes whose directories were read.
    pub(crate) stopped: BTreeSet<NodeId>,
    /// The sites and priorities that operators have set on the old cluster.
    pub(crate) placement: PlacementEdits,
    /// One entry for each report file of an earlier recovery: the id of the cluster that it
    /// recovered, and the clusters from which that cluster descends.
    pub(crate) predecessors: Vec<(ClusterId, Predecessors)>,
    /// The survivors of other clusters.
    pub(crate) foreign_survivors: Vec<ForeignSurvivor>,
    /// The names of running processes whose cluster is new or still loading, with one entry per
    /// cluster.
    pub(crate) new_members: Vec<String>,
    /// The old cluster's unused survivors whose slots are known.
    pub(crate) passed_over: Vec<PassedOver>,
    /// The backup files that were found in a directory. A file isn't used unless it was also named
    /// on the command line.
    pub(crate) unnamed_backups: Vec<PathBuf>,
    /// The process names and paths that the operator has excluded with `--without`.
    without: Vec<String>,
    /// The minimum number of revisions to skip, from `--bump-revision`.
    pub(crate) skip_revisions: u64,
    /// Whether the operator has given `--allow-incomplete`.
    pub(crate) allows_incomplete: bool,
    /// The survivors that aren't used, each as its name and the reason.
    pub(crate) unused: Vec<String>,
    /// The directory for temporary files. It must be the last field, so that it is dropped after
    /// the stores that it contains.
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
            foreign_survivors: Vec::new(),
            new_members: Vec::new(),
            passed_over: Vec::new(),
            unnamed_backups: Vec::new(),
            without: Vec::new(),
            skip_revisions: 0,
            allows_incomplete: false,
            unused: Vec::new(),
            scratch: scratch.map_err(RecoveryError::Scratch)?,
        })
    }

    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster.as_ref().map(|(id, _)| *id)
    }

    /// Records that the survivor `name` belongs to `cluster`. Fails if an earlier survivor belongs
    /// to a different cluster, because the data of two clusters must never be mixed (safety rule
    /// S12).
    pub(crate) fn identify(&mut self, name: &str, cluster: ClusterId) -> Result<(), RecoveryError> {
        let (known, first) = self.cluster.get_or_insert_with(|| (cluster, name.into()));
        if *known == cluster { Ok(()) } else { Err(RecoveryError::TwoClusters(first.clone(), name.into())) }
    }

    pub(crate) fn add_votes(&mut self, name: String, votes: AcceptorVotes) {
        self.acceptor_names.push(name);
        self.acceptors.push(votes);
    }

    /// Records for the report that the survivor `name` isn't used.
    pub(crate) fn skip(&mut self, name: &str, why: impl std::fmt::Display) {
        self.unused.push(describe_cause(name, why));
    }

    /// Like [`Survivors::skip`], but for a survivor of the old cluster that has data up to `slot`.
    /// The recovery fails later if its result ends before `slot`.
    pub(crate) fn pass_over(&mut self, (name, label): (&str, &str), slot: Slot, why: impl std::fmt::Display) {
        self.passed_over.push(PassedOver { label: label.into(), text: describe_cause(name, &why), slot });
        self.skip(name, why);
    }

    /// Sets the process names and paths to exclude. Fails if an entry is neither a process name nor
    /// an existing path.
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

    /// The slot above which the acceptors' votes must be read. This is the lowest slot that any
    /// candidate needs.
    ///
    /// If a state comes from a learner and has a timestamp, it needs only the votes from its own
    /// slot on. The vote for that slot is enough to check the state, by comparing the timestamps.
    /// Any other state needs all votes. The recovery checks the state against them, and infers from
    /// them the client sessions that an archive lacks.
    pub(crate) fn votes_needed_after(&self) -> Slot {
        let needed = |state: &Candidate| {
            if state.hash.is_some() && state.is_dated { state.slot.previous() } else { Slot::ZERO }
        };
        self.states.iter().map(needed).min().unwrap_or_default()
    }

    /// The cluster that data directories, running processes or archives have identified so far.
    pub(crate) fn named_cluster(&self) -> Option<PartialClusterId> {
        self.cluster_id().map(PartialClusterId::from).or(self.archives.first().map(|(_, name)| *name))
    }

    /// Determines the old cluster's id, and returns it if any survivor records it.
    ///
    /// Fails if an archive belongs to a different cluster. A backup of a different cluster is no
    /// error, and is moved from `states` to `foreign_survivors`.
    ///
    /// If only backups have survived, one backup's cluster may have been restored from another's.
    /// The descendant is then the cluster to recover, and the ancestor counts as a different
    /// cluster. The backups without a descendant must all belong to the same cluster.
    pub(crate) fn check_cluster(&mut self) -> Result<Option<PartialClusterId>, RecoveryError> {
        let named =
            self.cluster.as_ref().map(|(cluster, name)| (name.clone(), PartialClusterId::from(*cluster)));
        let mut named = Vec::from_iter(named.into_iter().chain(self.archives.iter().cloned()));
        let in_files = |state: &Candidate| Some((state.name.clone(), state.generation.cluster?));
        if named.is_empty() {
            let is_newest = |state: &&Candidate| {
                !self.states.iter().any(|it| it.generation.descends_from(&state.generation))
            };
            named.extend(self.states.iter().filter(is_newest).filter_map(in_files));
        }

        // Prefer a full id to the 32 bits that some files record.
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
            let not_excluded = vec![label];
            self.foreign_survivors.push(ForeignSurvivor {
                name,
                not_excluded,
                generation,
                is_running: false,
                is_healthy: false,
            });
        }

        let id = own.id.or(self.states.iter().find_map(|state| state.generation.cluster?.id));
        self.cluster = self.cluster.take().or(id.map(|id| (id, first)));
        Ok(Some(PartialClusterId { id, ..own }))
    }

    /// Checks that the survivors belong to one history:
    ///
    /// - No two acceptors may have different chosen values for a slot. That can happen if acceptors
    ///   voted again after their disks were rolled back (safety rule S12: a disk that has lost
    ///   votes isn't counted).
    /// - Learners at the same slot must have the same state (safety rule S7).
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
