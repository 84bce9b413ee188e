//! Loads the base, checks it against the other survivors, applies the votes to it with the
//! learners' own state machine, and writes the result as a backup. If a base can't be loaded, the
//! next best is taken.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek};

use synod_engine::{checkpoint_files, lsm};
use synod_journal::directory::read_only::ReadOnly;
use synod_operator::backup::{self, Reader, Target};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchHeader, Command, SessionId, commands};
use synod_protocol::metamorphic::Cap;
use synod_protocol::{ClusterVersion, Slot, Value};
use synod_store::history::Replay;
use synod_store::{
    ArchiveLoader, AssumedSessions, BackupReader, BackupWriter, Cursor, MemoryStorage, SnapshotLoader,
    StateMachine, Storage,
};

use crate::ancestry::{Ancestry, compare_keys, compare_states};
use crate::base::choose_base;
use crate::error::RecoveryError;
use crate::findings::{self, Findings, Point};
use crate::rescue::Rescue;
use crate::survivors::{Candidate, Earlier, Source, Survivors};
use crate::votes::{AcceptorVotes, choose, has_quorum};

/// A larger backup is loaded into a temporary store on disk, in bytes.
const MAX_IN_MEMORY_BYTES: Cap<u64> = Cap::size(256 << 20, 1..=2_000);
/// The size of the chunks of the result, in bytes.
const CHUNK_BYTES: u64 = 256 << 10;
/// Microseconds by which a later slot may have an earlier time, since leaders' clocks differ.
const CLOCK_TOLERANCE_US: u64 = 5_000_000;
/// Why nothing of a base is certain.
const UNTIED: &str = "the backup doesn't name its cluster, and nothing ties it to the other survivors: make sure that it is this cluster's";
const NO_REPORT: &str = "a recovery has saved this backup, and only its report says how much is certain: put that beside it, as FILE.report";

/// Why a base wasn't used.
type Unusable = Box<dyn std::error::Error + Send + Sync>;

/// A loaded base.
enum Loaded {
    Memory(Box<StateMachine<MemoryStorage>>),
    Disk(Box<StateMachine<lsm::DiskStorage>>),
}

pub(crate) async fn rebuild(mut survivors: Survivors, certain_only: bool) -> Result<Rescue, RecoveryError> {
    let is_alone = survivors.states.len() == 1 && survivors.cluster.is_none();
    let digits = survivors.check_cluster()?;
    survivors.check_history()?;
    let found = findings::list(&survivors);
    let mut states = std::mem::take(&mut survivors.states);
    if !choose(Slot::ZERO, &survivors.acceptors).values.is_empty() {
        states.push(Candidate::new("the first slot".into(), Source::Empty, Slot::ZERO));
    }
    let applied = states.iter().filter(|state| state.hash.is_some()).map(|state| state.slot).max();
    let dates = Vec::from_iter(states.iter().filter(|it| it.is_dated).map(|it| (it.slot, it.time_us)));
    while let Some(best) =
        choose_base(&Vec::from_iter(states.iter().map(Candidate::as_base)), &survivors.acceptors)
    {
        let mut base = states.remove(best);
        let loaded = load(&mut base, &survivors).await;
        let plan = Plan { base: &base, survivors: &survivors, dates: &dates, digits, is_alone, certain_only };
        let result = match loaded {
            Ok(Loaded::Memory(machine)) => plan.run(*machine, &mut states).await?,
            Ok(Loaded::Disk(machine)) => plan.run(*machine, &mut states).await?,
            Err(why) => Err(why),
        };
        match result {
            Ok((mut findings, file, checksum)) => {
                for state in states.iter().filter(|state| state.slot > findings.last.slot) {
                    let why = "it reaches further than the result, but less of it is certain; to use it, name it alone";
                    survivors.skip(&state.name, why);
                }
                findings.choice.chosen = findings.choice.chosen.max(applied.unwrap_or_default());
                findings.survivors = found + &findings::list_unused(&survivors) + &findings.survivors;
                return Ok(Rescue::new(survivors.cluster_id(), findings, file, checksum));
            }
            Err(why) => survivors.skip(&base.name, why),
        }
    }
    let gap =
        findings::describe_gap(Slot::ZERO, &choose(Slot::ZERO, &survivors.acceptors), &survivors.floors);
    let text = found + &findings::list_unused(&survivors) + &gap.unwrap_or_default();
    Err(RecoveryError::NoState(text.trim_end().into()))
}

/// Loads a state, which uses up its source.
async fn load(state: &mut Candidate, survivors: &Survivors) -> Result<Loaded, Unusable> {
    let (limits, scratch) = (survivors.limits, survivors.scratch.path());
    let (mut file, replay) = match std::mem::replace(&mut state.source, Source::Empty) {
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
            (File::open(path)?, None)
        }
        Source::Backup(file) => (file, None),
        Source::Archive(file, replay) => (file, Some(*replay)),
    };
    file.rewind()?;
    if file.metadata()?.len() > MAX_IN_MEMORY_BYTES.get() {
        match lsm::open(&tempfile::tempdir_in(scratch)?.keep(), limits, lsm::Options::default()) {
            Err(lsm::EngineError::KeysTooLong { .. }) => {}
            empty => return Ok(Loaded::Disk(read(&file, replay, limits, empty?.into_storage())?.into())),
        }
    }
    Ok(Loaded::Memory(read(&file, replay, limits, MemoryStorage::default())?.into()))
}

/// Reads a backup into an empty storage, with the changes of an archive, if any.
fn read<S: Storage>(
    file: &File,
    replay: Option<Replay>,
    limits: Limits,
    storage: S,
) -> Result<StateMachine<S>, Unusable> {
    if let Some(replay) = replay {
        let end = (replay.reached.spot.0.previous(), replay.reached.revision);
        let mut reader = Reader::new(file)?.with_replay(Some(replay));
        let mut loader = ArchiveLoader::new(storage, &reader.leases());
        while let Some(records) = reader.records()? {
            records.iter().for_each(|(key, record)| loader.push(key, record));
        }
        let machine = loader.finish(limits, end, reader.rights().clone(), reader.total_bytes());
        reader.finish()?;
        return Ok(machine);
    }
    let (mut reader, mut loader) =
        (BackupReader::new(BufReader::new(file))?, SnapshotLoader::new(limits, storage));
    while let Some(chunk) = reader.chunk()? {
        loader.push_chunk(&chunk)?;
        if loader.is_full() {
            loader.spill();
        }
    }
    Ok(loader.finish()?)
}

/// What is to be applied to a base.
struct Plan<'a> {
    base: &'a Candidate,
    survivors: &'a Survivors,
    /// Slots of the old cluster, each with a time at which it had no later one.
    dates: &'a [(Slot, u64)],
    /// The digits of the old cluster, if a survivor names it.
    digits: Option<u32>,
    /// Whether nothing but the base has survived.
    is_alone: bool,
    certain_only: bool,
}

impl Plan<'_> {
    /// Checks the base against the other survivors, and applies the votes. The inner error only
    /// rules out this base. Otherwise the sources of `others` are used up.
    async fn run<S: Storage>(
        &self,
        machine: StateMachine<S>,
        others: &mut [Candidate],
    ) -> Result<Result<(Findings, File, u64), Unusable>, RecoveryError> {
        if !self.base.is_identified && self.is_foreign(&machine) {
            return Ok(Err(
                "it doesn't fit the acceptors' votes, so it is another cluster's, or they were rolled back"
                    .into(),
            ));
        }
        if !self.base.is_identified && self.is_older(&machine) {
            let why = "it has a later slot than another survivor, but an earlier time, so it is another cluster's, or a clock was wrong";
            return Ok(Err(why.into()));
        }
        let is_tied = self.base.is_identified || self.is_alone || self.has_voted_session(&machine);
        let doubt = match &self.base.earlier {
            _ if !is_tied => Some(UNTIED),
            Some(Earlier { text: None, .. }) => Some(NO_REPORT),
            Some(_) | None => None,
        };
        let is_certain = is_tied && self.base.certain_slot() >= machine.applied();
        if self.certain_only && !is_certain {
            let why = "it has uncertain writes; for --certain-only, name the survivors that it was made from";
            return Ok(Err(doubt.unwrap_or(why).into()));
        }
        if !is_tied && others.iter().any(|other| other.is_identified) {
            return Err(RecoveryError::Untied(self.base.name.clone()));
        }
        let mut compared = String::new();
        if is_certain {
            self.check_last_vote(self.base, &machine)?;
            compared = self.compare(&machine, others).await?;
        }
        let (findings, machine) = self.apply(machine, is_certain, doubt)?;
        let (file, checksum) =
            write(&machine, self.digits.filter(|_| is_tied)).map_err(RecoveryError::Scratch)?;
        Ok(Ok((Findings { survivors: compared, ..findings }, file, checksum)))
    }

    /// Checks that the cluster's older states are ancestors of the base. Returns the report's lines
    /// about those for which that can't be proven.
    async fn compare<S: Storage>(
        &self,
        base: &StateMachine<S>,
        others: &mut [Candidate],
    ) -> Result<String, RecoveryError> {
        let is_due = |other: &&mut Candidate| {
            let is_same = other.hash == Some(base.state_hash());
            let is_older = (Slot::FIRST..=base.applied()).contains(&other.slot);
            other.is_identified && other.certain_slot() >= other.slot && is_older && !is_same
        };
        let mut lines = String::new();
        for other in others.iter_mut().filter(is_due) {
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
                    return Err(RecoveryError::TwoHistories(other.name.clone(), self.base.name.clone()));
                }
                // It is usual that the votes don't reach back to a backup.
                Ancestry::Possible if other.hash.is_some() => {
                    lines += &findings::describe_unlinked(&other.name)
                }
                Ancestry::Possible | Ancestry::Proven => {}
            }
        }
        Ok(lines)
    }

    fn ancestry<S: Storage, T: Storage>(
        &self,
        state: &Candidate,
        machine: StateMachine<T>,
        base: &StateMachine<S>,
    ) -> Result<Ancestry, RecoveryError> {
        self.check_last_vote(state, &machine)?;
        Ok(if machine.applied() > base.applied() {
            // A running learner has moved on since it was asked.
            Ancestry::Possible
        } else if state.is_exact() && self.base.is_exact() {
            compare_states(machine, base, &self.survivors.acceptors)
        } else {
            compare_keys(&machine, base)
        })
    }

    /// Checks that no acceptor holds another value for a state's last slot.
    fn check_last_vote<S: Storage>(
        &self,
        state: &Candidate,
        machine: &StateMachine<S>,
    ) -> Result<(), RecoveryError> {
        let forked =
            |acceptor: &str| RecoveryError::Forked(state.name.clone(), acceptor.into(), machine.applied());
        self.contradiction(machine).map(forked).map_or(Ok(()), Err)
    }

    /// Applies the votes. `is_certain` says whether all of the base is, and `doubt` why none is.
    fn apply<S: Storage>(
        &self,
        mut machine: StateMachine<S>,
        is_certain: bool,
        doubt: Option<&'static str>,
    ) -> Result<(Findings, StateMachine<S>), RecoveryError> {
        let base = machine.applied();
        let mut choice = choose(base, &self.survivors.acceptors);
        // A quorum that lacks the base's slot was rolled back. An uncertain slot of the base may
        // stand where another value was chosen.
        choice.is_complete &= self.is_voted(base) && is_certain;
        let mut sessions = self.base.is_archive.then(|| AssumedSessions::new(base));
        if let Some(sessions) = &mut sessions {
            let first = (1..=base.0).rev().map(Slot).take_while(|slot| self.held(*slot).is_some()).last();
            for slot in (first.unwrap_or(base.next()).0..=base.0).map(Slot) {
                self.held(slot).into_iter().for_each(|value| sessions.infer(&mut machine, slot, value));
            }
        }
        if !self.base.is_exact() || doubt.is_some() {
            choice.certain = base;
        }
        let time_us = machine.time_us().or(self.held(base).and_then(time_of)).unwrap_or(self.base.time_us);
        let mut last = Point { slot: base, revision: machine.revision(), time_us };
        let mut certain = last;
        for value in &choice.values {
            let slot = last.slot.next();
            if machine.version_of(value) > ClusterVersion::NEWEST {
                return Err(RecoveryError::Newer(slot));
            }
            if !machine.can_apply(value) {
                choice.certain = choice.certain.min(last.slot);
            }
            if self.certain_only && slot > choice.certain {
                break;
            }
            sessions.iter_mut().for_each(|sessions| sessions.infer(&mut machine, slot, value));
            machine.apply(slot, value);
            last =
                Point { slot, revision: machine.revision(), time_us: time_of(value).unwrap_or(last.time_us) };
            if slot <= choice.certain {
                certain = last;
            }
        }
        if machine.is_restoring() {
            return Err(RecoveryError::Restoring);
        }
        let findings = Findings {
            survivors: String::new(),
            base: (self.base.name.clone(), base),
            is_unidentified: self.is_alone && !self.base.is_identified,
            doubt,
            floors: self.survivors.floors.clone(),
            is_archive: self.base.is_archive,
            earlier: self
                .base
                .earlier
                .as_ref()
                .and_then(|earlier| earlier.text.clone())
                .filter(|_| doubt.is_none()),
            certain,
            last,
            keys: machine.storage().len(),
            choice,
        };
        Ok((findings, machine))
    }

    /// Whether a session of the state was opened by a surviving vote. Its nonce is random, and no
    /// restore brings it back, so that proves the state to be this cluster's.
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

    /// Whether any acceptor has come as far as `slot`.
    fn is_voted(&self, slot: Slot) -> bool {
        self.survivors.acceptors.iter().any(|it| it.held >= slot || it.votes.range(slot..).next().is_some())
    }

    /// An acceptor that holds another value for the state's last slot than the state has applied.
    /// The time in microseconds stands for the value.
    fn contradiction<S: Storage>(&self, machine: &StateMachine<S>) -> Option<&str> {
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

    /// Whether the state is older than an earlier slot of the cluster. So is a backup from before a
    /// restore, since the restored cluster has begun at the first slot again.
    fn is_older<S: Storage>(&self, machine: &StateMachine<S>) -> bool {
        let Some(own_us) = machine.time_us() else { return false };
        let votes = self.survivors.acceptors.iter().filter_map(|acceptor| {
            let mut earlier = acceptor.votes.range(..machine.applied()).rev();
            earlier.find_map(|(slot, vote)| Some((*slot, time_of(&vote.value)?)))
        });
        // If the acceptors hold the state's own slot, that is better evidence than any clock.
        self.held(machine.applied()).and_then(time_of).is_none()
            && votes.chain(self.dates.iter().copied()).any(|(slot, time_us)| {
                slot < machine.applied() && time_us > own_us.saturating_add(CLOCK_TOLERANCE_US)
            })
    }

    /// Whether the votes prove that a backup is another cluster's: it has a slot that a quorum
    /// never voted on or that has another value, or a session was used at a slot that has no
    /// command of that session.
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
            || self.contradiction(machine).is_some()
            || machine.renewals().any(is_absent)
    }
}

fn time_of(value: &Value) -> Option<u64> {
    BatchHeader::parse(value.bytes()).map(|header| header.time_us).filter(|time_us| *time_us > 0)
}

/// Writes the state as a backup of the cluster with these digits, into a file without a name.
/// Returns that and its checksum.
fn write<S: Storage>(machine: &StateMachine<S>, digits: Option<u32>) -> io::Result<(File, u64)> {
    let (snapshot, mut next) = (machine.snapshot().of_cluster(digits).rescued(), Some(Cursor::start()));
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
