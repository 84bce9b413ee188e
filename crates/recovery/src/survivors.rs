//! The survivors that were found: the states that may serve as the base, and the acceptors' votes.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use synod_engine::DiskStorage;
use synod_protocol::cluster::Limits;
use synod_protocol::{AcceptorId, Cluster, ClusterId, Slot};
use synod_store::StateMachine;
use synod_store::history::Replay;
use tempfile::TempDir;

use crate::base::Base;
use crate::error::RecoveryError;
use crate::votes::{AcceptorVotes, find_dispute};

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
    /// A backup, or the newest base of an archive.
    Backup(File),
    /// The end of an archive: its newest base, and the changes after it.
    Archive(File, Box<Replay>),
}

/// A state that may serve as the base.
pub(crate) struct Candidate {
    /// What the report calls it.
    pub(crate) name: String,
    pub(crate) source: Source,
    pub(crate) slot: Slot,
    /// Whether it is the end of an archive, which lacks the sessions.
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
    /// The digits of the cluster that a backup names.
    pub(crate) digits: Option<u32>,
    /// The findings of the earlier recovery that saved it.
    pub(crate) earlier: Option<Earlier>,
}

/// The findings of an earlier recovery.
#[derive(Clone, Debug)]
pub(crate) struct Earlier {
    /// The lines of its report that describe the result, unless the report is lost.
    pub(crate) text: Option<String>,
    /// The last slot that is known to be certain.
    pub(crate) certain: Slot,
}

impl Candidate {
    /// A state of the old cluster, of which no more is known.
    pub(crate) fn new(name: String, source: Source, slot: Slot) -> Candidate {
        Candidate {
            name,
            is_archive: matches!(source, Source::Archive(..)),
            source,
            slot,
            hash: None,
            time_us: 0,
            is_dated: false,
            is_identified: true,
            digits: None,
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
        self.earlier.as_ref().map_or(self.slot, |earlier| earlier.certain)
    }

    /// Whether learners have had this very state, with its sessions and its state hash.
    pub(crate) fn is_exact(&self) -> bool {
        !self.is_archive && self.earlier.is_none()
    }

    pub(crate) fn as_base(&self) -> Base {
        let max_certain = (!self.is_exact()).then(|| self.certain_slot());
        Base { slot: self.slot, max_certain, is_identified: self.is_identified }
    }
}

pub(crate) struct Survivors {
    pub(crate) limits: Limits,
    /// The old cluster, and the first survivor that named it.
    pub(crate) cluster: Option<(ClusterId, String)>,
    pub(crate) states: Vec<Candidate>,
    pub(crate) acceptors: Vec<AcceptorVotes>,
    /// The name of each of `acceptors`.
    pub(crate) acceptor_names: Vec<String>,
    /// The running acceptors, each with its floor: they send no vote below it.
    pub(crate) floors: Vec<(AcceptorId, Slot)>,
    /// The archives, each with the digits of its cluster that its files' names have.
    pub(crate) archives: Vec<(String, u32)>,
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
            cluster: None,
            states: Vec::new(),
            acceptors: Vec::new(),
            acceptor_names: Vec::new(),
            floors: Vec::new(),
            archives: Vec::new(),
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

    /// The slot above which votes are needed. The vote for a learner's own slot gives its time.
    /// All votes are needed to check a backup, and to infer the sessions of an archive.
    pub(crate) fn votes_needed_after(&self) -> Slot {
        let needed =
            |state: &Candidate| if state.hash.is_some() { state.slot.previous() } else { Slot::ZERO };
        self.states.iter().map(needed).min().unwrap_or_default()
    }

    /// Checks that the archives belong to the old cluster, and leaves out the backups of others.
    /// If there are only backups, they must name one cluster. Returns its digits, if any are known.
    pub(crate) fn check_cluster(&mut self) -> Result<Option<u32>, RecoveryError> {
        let named = self.cluster.as_ref().map(|(cluster, name)| (name.clone(), cluster.0 as u32));
        let mut named = Vec::from_iter(named.into_iter().chain(self.archives.iter().cloned()));
        if named.is_empty() {
            named.extend(self.states.iter().filter_map(|state| Some((state.name.clone(), state.digits?))));
        }
        let Some((first, own)) = named.first().cloned() else { return Ok(None) };
        if let Some((name, _)) = named.into_iter().find(|(_, digits)| *digits != own) {
            return Err(RecoveryError::TwoClusters(first, name));
        }
        let is_foreign = |state: &mut Candidate| state.digits.is_some_and(|digits| digits != own);
        for state in Vec::from_iter(self.states.extract_if(.., is_foreign)) {
            self.skip(&state.name, format!("it belongs to another cluster than {first}"));
        }
        Ok(Some(own))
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
