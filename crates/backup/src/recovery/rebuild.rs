//! Computes the result of a disaster recovery from the *survivors*: the old cluster's remaining
//! processes, directories, backups and archives.
//!
//! The best surviving state is loaded as the *base*, and checked against the other survivors. The
//! acceptors' votes are then applied to it, with the same state machine that learners use. The
//! result is written as a backup. If a base is unusable, the next best one is tried.
//!
//! - A slot is *certain* if the result is known to match the old cluster up to that slot.
//! - A state is *exact* if the old cluster's learners had precisely that state, including the
//!   client sessions.
//! - An acceptor *holds* a value if it has voted for the value, and knows that it was chosen.

use std::fs::File;
use std::io::{self, BufWriter, Seek};

use synod_engine::{checkpoint_files, lsm};
use synod_journal::directory::read_only::ReadOnly;
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchHeader, Call, Command, Operation, SessionId, commands};
use synod_protocol::{ClusterVersion, Slot, Value, is_for_load};
use synod_store::history::Replay;
use synod_store::{
    ArchiveLoader, AssumedSessions, BackupReader, BackupWriter, Cursor, MemoryStorage, SnapshotLoader,
    SnapshotOrigin, SnapshotSummary, StateMachine, Storage,
};

use crate::archive::KeylessState;
use crate::backup::{self, Reader, Target, Unpacked};
use crate::recovery::ancestry::{Ancestry, compare_keys, compare_states};
use crate::recovery::base::choose_base;
use crate::recovery::error::RecoveryError;
use crate::recovery::findings::{self, Findings, Point};
use crate::recovery::generations::{ForeignSurvivor, Generation, PartialClusterId};
use crate::recovery::paths;
use crate::recovery::rescue::Rescue;
use crate::recovery::survivors::{Candidate, Earlier, Source, Survivors};
use crate::recovery::votes::{AcceptorVotes, choose, has_quorum, newest_rosters};
use crate::restore::RestoreError;

/// The chunk size of the resulting backup, in bytes.
const CHUNK_BYTES: u64 = 256 << 10;
/// The tolerated difference between the clocks of two leaders, in microseconds. A slot's timestamp
/// may be this much earlier than the timestamp of a preceding slot.
const CLOCK_TOLERANCE_US: u64 = 5_000_000;
/// The explanations that the report gives if no part of the base is certain.
const UNTIED: &str = "the backup has no cluster ID, and may be from another cluster than the other survivors; make sure that it belongs to this cluster";
const NO_REPORT: &str = "this backup was saved by a recovery, and its report is needed to tell which writes are certain; put the report next to it, as FILE.report";

/// The explanations that the report gives if the replayed commands may have had different outcomes
/// in the old cluster.
const INFERRED: &str = "the archive lacks the latest sessions, storage quota and lease owners, so a retried or refused \
 write may have been applied, and the last writes may never have been acknowledged";
const UNLINKED: &str = "these votes can't be proven to follow the base state, and may be from a conflicting history after a rollback";
const NO_OWNERS: &str =
    "the outcome of these writes depends on which user owns each lease, which the base state doesn't record";

/// The reason why a candidate base can't be used.
type Unusable = Box<dyn std::error::Error + Send + Sync>;

/// A loaded base.
enum Loaded {
    Memory(Box<StateMachine<MemoryStorage>>),
    Disk(Box<StateMachine<lsm::DiskStorage>>),
}

/// A base with the votes applied.
struct Rebuilt {
    findings: Findings,
    generation: Generation,
    /// Writes the state as a backup, and returns the file and its checksum. The argument is
    /// recorded in the backup, and says where the state comes from.
    write: Box<dyn FnOnce(SnapshotOrigin) -> io::Result<(File, u64)> + Send>,
}

/// Checks the survivors, and builds the result from the best usable base.
pub(crate) async fn rebuild(mut survivors: Survivors, certain_only: bool) -> Result<Rescue, RecoveryError> {
    // A snapshot in etcd's format has a slot number only if it also names a Synod cluster. Without
    // a slot number, it can't be combined with votes or compared with other states, so it is used
    // only if it is the sole survivor.
    let is_alone = survivors.states.len() == 1 && survivors.cluster.is_none();
    let has_no_slot = |state: &mut Candidate| {
        matches!(state.source, Source::Snapshot(..)) && !state.is_identified && !is_alone
    };
    for Candidate { name, .. } in Vec::from_iter(survivors.states.extract_if(.., has_no_slot)) {
        survivors.skip(&name, "this snapshot is from etcd or an earlier release, and records no log position, so it can't be combined with other survivors; to use it, pass it as the only survivor");
    }

    let cluster = survivors.check_cluster()?;
    survivors.check_history()?;
    paths::note_unnamed_backups(&mut survivors, cluster);
    let found = findings::list(&survivors);

    let mut states = std::mem::take(&mut survivors.states);

    // If the votes reach back to the first slot, the empty state is a possible base too.
    if !choose(Slot::ZERO, &survivors.acceptors).values.is_empty() {
        states.push(Candidate::new("the first slot".into(), Source::Empty, Slot::ZERO));
    }

    // Remember the highest slot that any learner has applied. Even if that learner's state turns
    // out to be unusable, the report must show that the slots up to there were chosen.
    let applied = states.iter().filter(|state| state.hash.is_some()).map(|state| state.slot).max();
    let dates = Vec::from_iter(states.iter().filter(|it| it.is_dated).map(|it| (it.slot, it.time_us)));

    while let Some(best) =
        choose_base(&Vec::from_iter(states.iter().map(Candidate::as_base)), &survivors.acceptors)
    {
        let mut base = states.remove(best);
        let original = match &base.source {
            Source::Backup(file, _) | Source::Snapshot(file, _) => {
                Some(file.try_clone().map_err(RecoveryError::Scratch)?)
            }
            _ => None,
        };

        let loaded = load(&mut base, &survivors).await;
        let plan =
            Plan { base: &base, survivors: &survivors, dates: &dates, cluster, is_alone, certain_only };
        let result = match loaded {
            Ok(Loaded::Memory(machine)) => plan.run(*machine, &mut states).await?,
            Ok(Loaded::Disk(machine)) => plan.run(*machine, &mut states).await?,
            Err(why) => {
                survivors.pass_over((&base.name, &base.label), base.slot, why);
                continue;
            }
        };
        let mut rebuilt = match result {
            Ok(rebuilt) => rebuilt,
            Err(why) => {
                survivors.skip(&base.name, why);
                continue;
            }
        };

        let findings = &mut rebuilt.findings;
        for state in states.iter().filter(|state| state.slot > findings.last.slot) {
            let why = "this survivor has later writes than the recovered state, but fewer that are certain; to use it, pass it as the only survivor";
            if certain_only {
                survivors.skip(&state.name, why);
            } else {
                survivors.pass_over((&state.name, &state.label), state.slot, why);
            }
        }

        findings.choice.chosen = findings.choice.chosen.max(applied.unwrap_or_default());
        let original = original.filter(|_| findings.last.slot == base.slot);
        return conclude(survivors, found, rebuilt, &base, original);
    }

    let gap =
        findings::describe_gap(Slot::ZERO, &choose(Slot::ZERO, &survivors.acceptors), &survivors.floors);
    let foreign_survivors = survivors.foreign_survivors.iter().map(|it| findings::describe_foreign(it, None));
    let text = found
        + &findings::list_unused(&survivors)
        + &String::from_iter(foreign_survivors)
        + &gap.unwrap_or_default().concat();
    Err(RecoveryError::NoState(text.trim_end().into()))
}

/// Writes the result as a backup. Fails instead if an unused survivor is newer than the result.
///
/// `found` has the report's lines about the usable survivors. `original` is the backup file from
/// which the base was loaded, and is present only if no vote was applied.
fn conclude(
    survivors: Survivors,
    found: String,
    Rebuilt { mut findings, mut generation, write }: Rebuilt,
    base: &Candidate,
    original: Option<File>,
) -> Result<Rescue, RecoveryError> {
    let voted = base.slot.plus(findings.choice.values.len() as u64);
    let further = Vec::from_iter(survivors.passed_over.iter().filter(|it| it.slot > voted));
    if !further.is_empty() {
        return Err(findings::newer_survivors(&further, voted));
    }

    // With surviving votes, the report says what may be missing.
    if let Some(flaw) = base.flaw
        && survivors.acceptors.is_empty()
        && !survivors.allows_incomplete
    {
        return Err(RestoreError::Incomplete(flaw).into());
    }

    let is_newer =
        |it: &&ForeignSurvivor, result: &Generation| it.generation.is_newer_than(result, it.is_running);
    let is_own = |it: &&ForeignSurvivor| {
        it.generation.cluster.zip(generation.cluster).is_some_and(|(it, own)| it.matches(own))
    };

    // A different cluster is "given up" if it may have newer writes than the result, but the
    // operator has excluded it with `--without`.
    let is_given_up = |it: &&ForeignSurvivor| {
        it.not_excluded.is_empty() && !is_own(it) && it.generation.is_newer_than(&generation, true)
    };
    let given_up = Vec::from_iter(survivors.foreign_survivors.iter().filter(is_given_up));
    findings.given_up = findings::describe_given_up(&given_up);

    // The new cluster must also skip the revisions of those clusters, even if they are ahead of the
    // clock from which it continues.
    let ahead = given_up.iter().filter_map(|it| it.generation.revision);
    let skips = ahead.map(|revision| revision.0.saturating_sub(findings.last.revision.0));
    let skip = skips.fold(survivors.skip_revisions.max(base.origin.skip), u64::max);

    let mut origin = SnapshotOrigin::default();
    origin.cluster = generation.cluster.map(|name| name.low_bits);
    origin.cluster_id = generation.cluster.and_then(|name| name.id);
    origin.is_rescued = true;
    origin.lacks_sessions = base.lacks_sessions();
    origin.skip = skip;
    let (backup, checksum) = write(origin).map_err(RecoveryError::Scratch)?;
    generation.checksums.push(checksum);
    generation.checksums.extend(base.generation.checksums.iter().filter(|_| original.is_some()));

    // Fail if a newer cluster exists that the operator hasn't excluded. The exception is a healthy
    // cluster that an earlier run of this same recovery has created.
    let newer = survivors
        .foreign_survivors
        .iter()
        .filter(|it| !it.not_excluded.is_empty() && is_newer(it, &generation));
    let (successors, newer): (Vec<_>, Vec<_>) =
        newer.partition(|it| it.is_healthy && it.generation.is_recovered_from(&generation));
    if !newer.is_empty() {
        return Err(findings::newer_clusters(&newer));
    }

    let successor = successors.into_iter().find(|it| !it.generation.is_as_loaded()).cloned();
    let foreign_survivors =
        survivors.foreign_survivors.iter().map(|it| findings::describe_foreign(it, Some(&generation)));
    findings.survivors = found
        + &findings::list_unused(&survivors)
        + &String::from_iter(foreign_survivors)
        + &findings.survivors;

    // Pass the old cluster's predecessors (the clusters that it has replaced) on to the new
    // cluster. A member of any predecessor then stops if it contacts the new cluster.
    let rosters = newest_rosters(&survivors.acceptors);
    let saved = survivors.predecessors.iter().find(|(cluster, _)| Some(*cluster) == origin.cluster_id);
    let mut predecessors = saved.map_or_else(|| rosters.now.predecessors(), |(_, all)| all.clone());
    if let Some(disk) = rosters.now.disks.values().find(|disk| is_for_load(**disk)) {
        predecessors.push(*disk);
    }
    Ok(Rescue {
        cluster: survivors.cluster_id(),
        generation,
        findings,
        predecessors,
        backup,
        checksum,
        original,
        skip,
        successor,
    })
}

/// Loads a candidate state into memory, or into a temporary store if it is large. This consumes the
/// candidate's source, so each candidate can be loaded only once.
async fn load(state: &mut Candidate, survivors: &Survivors) -> Result<Loaded, Unusable> {
    let limits = survivors.limits;
    let scratch = survivors.scratch.path();
    let (mut file, bytes, changes) = match std::mem::replace(&mut state.source, Source::Empty) {
        Source::Empty => {
            return Ok(Loaded::Memory(StateMachine::new(limits, MemoryStorage::default()).into()));
        }
        Source::Checkpoints(path) => {
            return Ok(Loaded::Memory(checkpoint_files::read(ReadOnly::open(path)?, limits)?.0.into()));
        }
        Source::Store(machine) => return Ok(Loaded::Disk(machine)),
        Source::Running(cluster) => {
            let path = scratch.join("learner.backup");
            backup::back_up(&cluster, Target::file(&path, true)?, state.slot, |_| {}).await?;
            (File::open(path)?, 0, None)
        }
        Source::Backup(file, bytes) | Source::Snapshot(file, bytes) => (file, bytes, None),
        Source::ExactArchive(file, replay, keyless) => (file, 0, Some((*replay, Some(keyless)))),
        Source::Archive(file, replay) => (file, 0, Some((*replay, None))),
    };

    file.rewind()?;
    if !survivors.budget.holds_backup(file.metadata()?.len().max(bytes)) {
        let empty =
            lsm::open(&tempfile::tempdir_in(scratch)?.keep(), limits, survivors.budget.store_options())?;
        return Ok(Loaded::Disk(read(&file, changes, limits, empty.into_storage())?.into()));
    }
    Ok(Loaded::Memory(read(&file, changes, limits, MemoryStorage::default())?.into()))
}

/// Reads a backup into an empty storage.
///
/// For an archive, `changes` has the archived changes, which are applied to the backup. It may also
/// have a `KeylessState`, which supplies the client sessions and the other parts of the state apart
/// from the keys.
fn read<S: Storage>(
    mut file: &File,
    changes: Option<(Replay, Option<KeylessState>)>,
    limits: Limits,
    storage: S,
) -> Result<StateMachine<S>, Unusable> {
    let (replay, keyless) = changes.unzip();
    let end = replay.as_ref().map(|replay| replay.reached.spot.0.previous());
    let mut reader = Reader::of_file(file.try_clone()?)?.with_replay(replay);

    // Archives and etcd snapshots are loaded key by key. A plain backup is loaded in chunks, below.
    if end.is_some() || reader.etcd_term().is_some() {
        let mut loader = ArchiveLoader::new(storage, &reader.leases());
        while let Some(records) = reader.records()? {
            records.iter().for_each(|(key, record)| loader.push(key, record));
        }

        let rights = reader.rights().clone();
        let etcd_passwords = reader.etcd_passwords();
        let raised_value_bytes = reader.raised_value_bytes();
        let SnapshotSummary { applied, revision, .. } = reader.finish()?.summary;
        let mut machine = match keyless.flatten() {
            Some(keyless) => loader.finish_exactly(limits, &keyless.chunks)?,
            // Load without a storage quota, because the quota may have been raised since the
            // backup. An outdated quota would refuse replayed writes that had succeeded, which is
            // worse than keeping a write that was refused.
            None => loader.finish(limits, (end.unwrap_or(applied), revision), rights, None),
        };
        machine.add_etcd_passwords(etcd_passwords);
        machine.assume_value_limit(raised_value_bytes);
        if machine.revision() != revision {
            return Err("the revision in its state file doesn't match its archived changes".into());
        }
        return Ok(machine);
    }

    file.rewind()?;
    let mut reader = BackupReader::new(Unpacked::new(file)?)?;
    let mut loader = SnapshotLoader::new(limits, storage);
    while let Some(chunk) = reader.chunk()? {
        loader.push_chunk(&chunk)?;
        if loader.is_full() {
            loader.spill();
        }
    }
    Ok(loader.finish()?)
}

/// A candidate base, with everything that is needed to check it and to apply the votes.
struct Plan<'a> {
    base: &'a Candidate,
    survivors: &'a Survivors,
    /// The slot and the timestamp of each surviving state whose timestamp is known.
    dates: &'a [(Slot, u64)],
    /// The old cluster, if any survivor names it.
    cluster: Option<PartialClusterId>,
    /// Whether the base is the only survivor.
    is_alone: bool,
    certain_only: bool,
}

impl Plan<'_> {
    /// Checks the base against the other survivors, and applies the votes.
    ///
    /// The outer error aborts the recovery. The inner error only rules out this base, and leaves
    /// `others` unchanged. After a success, the states in `others` may no longer be loadable,
    /// because each can be loaded only once.
    async fn run<S: Storage + Send + 'static>(
        &self,
        machine: StateMachine<S>,
        others: &mut [Candidate],
    ) -> Result<Result<Rebuilt, Unusable>, RecoveryError> {
        if !self.base.is_identified && self.is_foreign(&machine) {
            return Ok(Err(
                "this state conflicts with the acceptors' votes, so it belongs to another cluster, or the acceptors were rolled back"
                    .into(),
            ));
        }
        if !self.base.is_identified && self.is_older(&machine) {
            let why = "this state has a later slot than another survivor, but an earlier time, so it belongs to another cluster, or a clock was wrong";
            return Ok(Err(why.into()));
        }

        // The base is "tied" to the old cluster if it is known to belong to that cluster, if it is
        // the only survivor, or if it shares a session with the votes.
        let is_tied = self.base.is_identified || self.is_alone || self.has_voted_session(&machine);
        let doubt = match &self.base.earlier {
            _ if !is_tied => Some(UNTIED),
            Some(Earlier { conclusion: None }) => Some(NO_REPORT),
            Some(_) | None => None,
        };
        let is_certain = is_tied && self.base.certain_slot() >= machine.applied();
        if self.certain_only && !is_certain {
            let why = "this backup contains uncertain writes; to use --certain-only, pass the survivors from which the backup was made";
            return Ok(Err(doubt.unwrap_or(why).into()));
        }
        if !is_tied && others.iter().any(|other| other.is_identified) {
            return Err(RecoveryError::Untied(self.base.name.clone()));
        }

        let mut compared = String::new();
        let mut is_proven = false;
        if is_certain {
            self.check_last_vote(self.base, &machine)?;
            (compared, is_proven) = self.compare(&machine, others).await?;
        }

        let replay_doubt = if self.base.lacks_sessions() {
            Some(INFERRED)
        } else if self.base.is_exact() && !is_proven && !self.is_continued(&machine) {
            Some(UNLINKED)
        } else {
            None
        };

        let (findings, machine) = self.apply(machine, is_certain, doubt, replay_doubt)?;
        let generation = Generation {
            cluster: self.cluster.filter(|_| is_tied),
            lineage: machine.lineage().or(self.base.generation.lineage),
            disks: self.survivors.acceptors.iter().map(|acceptor| acceptor.disk.id).collect(),
            revision: Some(machine.revision()),
            // Below cluster version 3, the state has no timestamp of its own. Use the time of the
            // last applied slot instead, but only if the base `is_dated`. Otherwise that time might
            // be a file's modification time.
            time_us: machine.time_us().or(self.base.is_dated.then_some(findings.last.time_us)),
            ..Generation::default()
        };
        let write = Box::new(move |origin| write(&machine, origin));
        Ok(Ok(Rebuilt { findings: Findings { survivors: compared, ..findings }, generation, write }))
    }

    /// Checks that the cluster's older states are ancestors of the base.
    ///
    /// Returns the report's lines about the states for which this can't be proven. Also returns
    /// whether replaying the votes on some older state has reproduced the base.
    async fn compare<S: Storage>(
        &self,
        base: &StateMachine<S>,
        others: &mut [Candidate],
    ) -> Result<(String, bool), RecoveryError> {
        let needs_comparison = |other: &&mut Candidate| {
            let is_same = other.hash == Some(base.state_hash());
            // Comparing with the empty state at slot 0 means replaying the whole log. Skip this if
            // the base has a timestamp, because `check_last_vote` can then check the base against
            // the votes.
            let is_older =
                other.slot <= base.applied() && (other.slot > Slot::ZERO || base.time_us().is_none());
            other.is_identified && other.certain_slot() >= other.slot && is_older && !is_same
        };

        let mut lines = String::new();
        let mut is_proven = false;
        for other in others.iter_mut().filter(needs_comparison) {
            let ancestry = match load(other, self.survivors).await {
                Ok(Loaded::Memory(machine)) => self.ancestry(other, *machine, base)?,
                Ok(Loaded::Disk(machine)) => self.ancestry(other, *machine, base)?,
                Err(why) => {
                    lines += &findings::describe_unused(&format!("{}: {why}", other.name));
                    continue;
                }
            };

            match ancestry {
                Ancestry::Refuted => {
                    let name = if other.slot == Slot::ZERO {
                        self.survivors.acceptor_names.join(", ")
                    } else {
                        other.name.clone()
                    };
                    return Err(RecoveryError::TwoHistories(name, self.base.name.clone()));
                }
                // Mention the missing proof only for a learner's state. For a backup, it is normal
                // that the acceptors have discarded the votes that follow it.
                Ancestry::Possible if other.hash.is_some() => {
                    lines += &findings::describe_unlinked(&other.name)
                }
                Ancestry::Possible => {}
                Ancestry::Proven => is_proven |= other.slot < base.applied(),
            }
        }
        Ok((lines, is_proven))
    }

    fn ancestry<S: Storage, T: Storage>(
        &self,
        state: &Candidate,
        machine: StateMachine<T>,
        base: &StateMachine<S>,
    ) -> Result<Ancestry, RecoveryError> {
        self.check_last_vote(state, &machine)?;
        Ok(if machine.applied() > base.applied() {
            // `machine` comes from a running learner, which has advanced beyond the base since it
            // reported its status. It therefore can't be compared with the base.
            Ancestry::Possible
        } else if state.is_exact() && self.base.is_exact() {
            compare_states(machine, base, &self.survivors.acceptors)
        } else {
            compare_keys(&machine, base)
        })
    }

    /// Checks that no acceptor holds a different chosen value for the state's last slot.
    fn check_last_vote<S: Storage>(
        &self,
        state: &Candidate,
        machine: &StateMachine<S>,
    ) -> Result<(), RecoveryError> {
        let forked =
            |acceptor: &str| RecoveryError::Forked(state.name.clone(), acceptor.into(), machine.applied());
        self.contradicting_acceptor(machine).map(forked).map_or(Ok(()), Err)
    }

    /// Applies the votes to the base.
    ///
    /// - `is_certain` says whether the whole base is certain.
    /// - `doubt` is the reason why no part of the base is certain, if that is the case.
    /// - `replay_doubt` is the reason why the replayed commands may have had different outcomes in
    ///   the old cluster, if that is the case.
    fn apply<S: Storage>(
        &self,
        mut machine: StateMachine<S>,
        is_certain: bool,
        doubt: Option<&'static str>,
        mut replay_doubt: Option<&'static str>,
    ) -> Result<(Findings, StateMachine<S>), RecoveryError> {
        let base = machine.applied();
        let mut choice = choose(base, &self.survivors.acceptors);

        // The votes of a quorum normally prove that no acknowledged write is missing
        // (`is_complete`). Two exceptions are checked here, and another after the replay:
        // - No acceptor has reached the base's slot, so the acceptors were rolled back.
        // - The base is uncertain, so it may have applied a value that wasn't chosen.
        choice.is_complete &= self.is_voted(base) && is_certain;

        // The replay needs the client sessions in order to recognize retries. If the base lacks
        // them, infer them from the chosen values before it, going as far back as the acceptors
        // hold those values without a gap.
        let mut sessions = self.base.lacks_sessions().then(|| AssumedSessions::new(base));
        if let Some(sessions) = &mut sessions {
            let first = (1..=base.0).rev().map(Slot).take_while(|slot| self.held(*slot).is_some()).last();
            for slot in (first.unwrap_or(base.next()).0..=base.0).map(Slot) {
                self.held(slot).into_iter().for_each(|value| sessions.infer(&mut machine, slot, value));
            }
        }

        if !self.base.is_exact() || doubt.or(replay_doubt).is_some() {
            choice.certain = base;
        }

        let time_us = machine.time_us().or(self.held(base).and_then(time_of)).unwrap_or(self.base.time_us);
        let mut last = Point { slot: base, revision: machine.revision(), time_us };
        let mut certain = last;
        let mut refused = Vec::new();

        for value in &choice.values {
            let slot = last.slot.next();
            if machine.version_of(value) > ClusterVersion::NEWEST {
                return Err(RecoveryError::Newer(slot));
            }
            if !machine.can_apply(value) {
                choice.certain = choice.certain.min(last.slot);
                replay_doubt = replay_doubt.or(Some(NO_OWNERS));
            }
            if self.certain_only && slot > choice.certain {
                break;
            }

            sessions.iter_mut().for_each(|sessions| sessions.infer(&mut machine, slot, value));
            let replies = machine.apply(slot, value).replies;
            if replay_doubt.is_some() || !self.base.is_exact() {
                refused.extend(findings::describe_refused(slot, value, &replies));
            }
            last =
                Point { slot, revision: machine.revision(), time_us: time_of(value).unwrap_or(last.time_us) };
            if slot <= choice.certain {
                certain = last;
            }
        }

        if machine.is_restoring() {
            return Err(RecoveryError::Restoring);
        }
        if self.base.is_archive {
            self.keep_quota(&mut machine, &choice.values[..(last.slot.0 - base.0) as usize]);
        }

        // If the replay may differ from what the old cluster did, it may have dropped an
        // acknowledged write. The report then must not claim that nothing is missing.
        choice.is_complete &= replay_doubt.is_none() && (self.base.is_exact() || choice.values.is_empty());
        let findings = Findings {
            survivors: String::new(),
            base: (self.base.name.clone(), base),
            is_unidentified: self.is_alone && !self.base.is_identified,
            doubt,
            floors: self.survivors.floors.clone(),
            replay_doubt,
            refused,
            placement: findings::describe_placement(&self.survivors.placement),
            given_up: String::new(),
            earlier: self
                .base
                .earlier
                .as_ref()
                .and_then(|earlier| earlier.conclusion.clone())
                .filter(|_| doubt.is_none()),
            certain,
            last,
            keys: machine.storage().len(),
            choice,
        };
        Ok((findings, machine))
    }

    /// Sets the storage quota of a state that was loaded without a quota, such as the end of an
    /// archive. Does nothing if one of the `applied` values has already set the quota.
    ///
    /// The quota comes from the last command that set it before the base, if the acceptors still
    /// hold that command and all later values up to the base. Otherwise, it is the quota that the
    /// backup or archive has recorded.
    fn keep_quota<S: Storage>(&self, machine: &mut StateMachine<S>, applied: &[Value]) {
        let quota_in = |value: &Value| {
            let calls = commands(value.bytes()).flatten().filter_map(Command::unsigned);
            let quotas = calls.filter_map(|(actor, command)| match command {
                Command::Call(Call { operation: Operation::Limit { total_bytes }, .. }) => actor
                    .is_none_or(|actor| machine.authorizer().is_operator(&actor.owned()))
                    .then_some(total_bytes),
                _ => None,
            });
            quotas.last()
        };

        if applied.iter().all(|value| quota_in(value).is_none()) {
            let archived =
                (1..=self.base.slot.0).rev().map_while(|slot| self.held(Slot(slot))).find_map(quota_in);
            machine.assume_quota(archived.or(self.base.quota_bytes).filter(|bytes| *bytes > 0));
        }
    }

    /// Whether the acceptors' votes belong to the same history as the state.
    ///
    /// The check uses the last value that the state should have applied, ignoring no-ops. That
    /// value must have left a trace in the state: its timestamp, a cached reply to one of its
    /// commands, or a session that it opened. If no acceptor holds that value, nothing can be
    /// checked, and the result is true.
    fn is_continued<S: Storage>(&self, machine: &StateMachine<S>) -> bool {
        let mut overlap =
            (1..=machine.applied().0).rev().map_while(|slot| Some((Slot(slot), self.held(Slot(slot))?)));
        let Some((slot, value)) = overlap.find(|(_, value)| !value.is_noop()) else { return true };
        let time_us = machine.time_us().or(self.base.is_dated.then_some(self.base.time_us));
        let is_applied = |(_, command)| match command {
            Command::Call(call) => {
                machine.cached_replies(call.session, &[call.sequence]).any(|it| it.slot == slot)
            }
            Command::Open { nonce } => machine.session_of(nonce).is_some_and(|session| session.slot == slot),
            Command::Expire { .. } | Command::Lapse { .. } | Command::Signed { .. } => false,
        };
        time_of(value).is_some_and(|voted| Some(voted) == time_us)
            || commands(value.bytes()).flatten().filter_map(Command::unsigned).any(is_applied)
    }

    /// Whether the state has a session that was opened by a command in the acceptors' votes. If so,
    /// the state belongs to the acceptors' cluster. No other cluster can have the same session,
    /// because each session is opened with a random nonce, and a restore doesn't copy sessions.
    fn has_voted_session<S: Storage>(&self, machine: &StateMachine<S>) -> bool {
        let votes = self.survivors.acceptors.iter().flat_map(|acceptor| acceptor.votes.values());
        let mut all =
            votes.flat_map(|vote| commands(vote.value.bytes()).flatten().filter_map(Command::unsigned));
        all.any(
            |(_, command)| matches!(command, Command::Open { nonce } if machine.session_of(nonce).is_some()),
        )
    }

    /// The chosen value of `slot`, if an acceptor holds it.
    fn held(&self, slot: Slot) -> Option<&Value> {
        let votes = self.survivors.acceptors.iter().filter_map(|acceptor| acceptor.votes.get(&slot));
        votes.filter(|vote| vote.is_held).map(|vote| &vote.value).next()
    }

    /// Whether any acceptor has reached `slot` or a later slot.
    fn is_voted(&self, slot: Slot) -> bool {
        self.survivors.acceptors.iter().any(|it| it.held >= slot || it.votes.range(slot..).next().is_some())
    }

    /// The name of an acceptor that contradicts the state. Such an acceptor holds a value for the
    /// state's last slot, but the state has applied a different value. The two values are compared
    /// only by their timestamps, which are in microseconds.
    fn contradicting_acceptor<S: Storage>(&self, machine: &StateMachine<S>) -> Option<&str> {
        let applied = machine.time_us()?;
        let differs = |acceptor: &AcceptorVotes| {
            let held = acceptor.votes.get(&machine.applied()).filter(|vote| vote.is_held);
            held.and_then(|vote| time_of(&vote.value)).is_some_and(|time_us| time_us != applied)
        };
        self.survivors
            .acceptors
            .iter()
            .position(differs)
            .map(|index| self.survivors.acceptor_names[index].as_str())
    }

    /// Whether the state has a higher slot but an earlier timestamp than some vote or other
    /// surviving state.
    ///
    /// Such a state probably comes from an earlier cluster, because a restored cluster starts at
    /// slot 1 again. For example, Monday's backup at slot 900 can't belong to a cluster that chose
    /// slot 50 on Tuesday.
    fn is_older<S: Storage>(&self, machine: &StateMachine<S>) -> bool {
        let Some(own_us) = machine.time_us() else { return false };
        let votes = self.survivors.acceptors.iter().filter_map(|acceptor| {
            let mut earlier = acceptor.votes.range(..machine.applied()).rev();
            earlier.find_map(|(slot, vote)| Some((*slot, time_of(&vote.value)?)))
        });
        // Don't rely on clocks if an acceptor holds a timestamped value for the state's own slot.
        // `contradicting_acceptor` then compares that value with the state, which is more reliable.
        self.held(machine.applied()).and_then(time_of).is_none()
            && votes.chain(self.dates.iter().copied()).any(|(slot, time_us)| {
                slot < machine.applied() && time_us > own_us.saturating_add(CLOCK_TOLERANCE_US)
            })
    }

    /// Whether the votes prove that a backup belongs to a different cluster. Any of these is proof:
    ///
    /// - A quorum of acceptors has survived, but none of them has reached the backup's slot.
    /// - An acceptor holds a different value for the backup's slot.
    /// - The backup says that a session was last used in some slot, but the chosen value of that
    ///   slot has no command of that session, and opens no session.
    fn is_foreign<S: Storage>(&self, machine: &StateMachine<S>) -> bool {
        let is_absent = |(session, slot): (SessionId, Slot)| {
            let is_own = |(_, command)| match command {
                Command::Call(call) => call.session == session,
                Command::Open { .. } => true,
                Command::Expire { .. } | Command::Lapse { .. } | Command::Signed { .. } => false,
            };
            self.held(slot).is_some_and(|value| {
                !commands(value.bytes()).flatten().filter_map(Command::unsigned).any(is_own)
            })
        };
        (has_quorum(&self.survivors.acceptors) && !self.is_voted(machine.applied()))
            || self.contradicting_acceptor(machine).is_some()
            || machine.renewals().any(is_absent)
    }
}

/// The leader's timestamp in a value, in microseconds since 1970, if the value has one.
fn time_of(value: &Value) -> Option<u64> {
    BatchHeader::parse(value.bytes()).map(|header| header.time_us).filter(|time_us| *time_us > 0)
}

/// Writes the state as a backup into an unnamed temporary file. Returns the file and its checksum.
fn write<S: Storage>(machine: &StateMachine<S>, origin: SnapshotOrigin) -> io::Result<(File, u64)> {
    let snapshot = machine.snapshot().with_origin(origin);
    let mut next = Some(Cursor::start());
    let mut writer = BackupWriter::new(BufWriter::new(tempfile::tempfile()?))?;
    while let Some(cursor) = next {
        let chunk = snapshot.chunk(&cursor, CHUNK_BYTES);
        writer.chunk(&chunk.bytes)?;
        next = chunk.next;
    }

    let (out, _, checksum) = writer.finish()?;
    Ok((out.into_inner()?, checksum))
}

#[cfg(test)]
mod tests;
