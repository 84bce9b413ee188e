//! Reads a directory of checkpoints: finds the latest usable state, and the files that can't be
//! used.
//!
//! A whole checkpoint and the changes after it are read in the order of their numbers. A file that
//! is damaged is renamed, and the others are read again: an older state will do, since the
//! learner gets the rest from the log or a peer. If recovery is interrupted, the next one has the
//! same result (I16). A failed read moves no file: the caller tries again.

use synod_journal::{Disk, DiskFile};
use synod_protocol::cluster::Limits;
use synod_protocol::{ClusterId, LearnerId, Slot};
use synod_store::{Builder, ImageError, MemoryStorage, StateMachine};

use super::format::{Flaw, Reader};
use super::{CheckpointFile, CheckpointFiles, KeeperError, Options, name_of, number_of};
use crate::stores;

/// The prefix of a renamed file that can't be used.
const ASIDE: &str = "unusable-";

/// A file that can't be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SetAside {
    /// Its name as a checkpoint.
    pub name: String,
    /// Its new name. The same name if nothing was changed.
    pub renamed: String,
    /// What is wrong with it.
    pub why: String,
}

/// The recovered state.
#[derive(Debug)]
pub struct Recovered {
    /// The state of the latest usable checkpoint, or the empty state.
    pub machine: StateMachine<MemoryStorage>,
    /// Its cluster, if there is a checkpoint.
    pub cluster: Option<ClusterId>,
    /// Files that can't be used.
    pub set_aside: Vec<SetAside>,
}

/// The result of checking a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    /// Files read, with their sizes in bytes, oldest first.
    pub files: Vec<(String, u64)>,
    /// The learner and the cluster that the checkpoints belong to.
    pub owner: Option<(LearnerId, ClusterId)>,
    /// The slot of the latest usable state.
    pub applied: Slot,
    /// Its hash chain.
    pub chain: u64,
    /// Its number of keys.
    pub keys: u64,
    /// Its number of sessions.
    pub sessions: u64,
    /// Files that can't be used.
    pub flaws: Vec<SetAside>,
}

fn numbers_of(names: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| number_of(name)).collect();
    numbers.sort_unstable();
    numbers
}

fn list<D: Disk>(disk: &D) -> Result<Vec<String>, KeeperError> {
    disk.names().map_err(|source| KeeperError::Unread { name: "the directory".into(), source })
}

pub(super) fn open<D: Disk>(
    mut disk: D,
    options: Options,
) -> Result<(CheckpointFiles<D>, Recovered), KeeperError> {
    let names = list(&disk)?;
    if names.iter().any(|name| stores::number_of(name.as_ref()).is_some()) {
        return Err(KeeperError::OtherEngine);
    }
    let mut numbers = numbers_of(&names);
    // Never use a number twice, so that a renamed file never replaces another.
    let aside = names.iter().filter_map(|name| number_of(name.strip_prefix(ASIDE)?));
    let number = numbers.iter().copied().chain(aside).max().unwrap_or(0);
    let mut set_aside = Vec::new();
    loop {
        let Read { machine, kept, flaw } =
            read_latest(&mut disk, Some(options.learner), (options.limits, options.seed), &numbers)?;
        if let Some((flawed, why)) = flaw {
            let (name, renamed) = (name_of(flawed), format!("{ASIDE}{}", name_of(flawed)));
            disk.rename(&name, &renamed).map_err(KeeperError::io(format!("set {name} aside")))?;
            set_aside.push(SetAside { name, renamed, why });
            numbers.retain(|number| *number != flawed);
            continue;
        }
        // If the last process was killed, file names may not be durable yet. Sync them before the
        // slot is reported as synced.
        disk.sync_directory().map_err(KeeperError::io("sync the directory"))?;
        let first = kept.first().map_or(0, |kept| kept.head.number);
        for obsolete in numbers.iter().filter(|number| **number < first) {
            disk.remove(&name_of(*obsolete)).map_err(KeeperError::io("remove an older checkpoint"))?;
        }
        let cluster = kept.last().map(|kept| kept.head.cluster);
        let latest = cluster.map(|_| machine.image().mark());
        let keeper = CheckpointFiles { disk, options, kept, latest, number, writing: None };
        return Ok((keeper, Recovered { machine, cluster, set_aside }));
    }
}

/// Checks a learner's directory: reads it as [`CheckpointFiles::open`] does, but changes nothing.
///
/// # Errors
/// If it can't be read, or belongs to another release or to a cluster with other limits.
pub fn verify<D: Disk>(mut disk: D, limits: Limits) -> Result<Verified, KeeperError> {
    let names = list(&disk)?;
    let mut numbers = numbers_of(&names);
    let mut flaws = Vec::new();
    loop {
        let Read { machine, kept, flaw } = read_latest(&mut disk, None, (limits, 0), &numbers)?;
        if let Some((flawed, why)) = flaw {
            let name = name_of(flawed);
            flaws.push(SetAside { renamed: name.clone(), name, why });
            numbers.retain(|number| *number != flawed);
            continue;
        }
        return Ok(Verified {
            files: kept.iter().map(|kept| (name_of(kept.head.number), kept.bytes)).collect(),
            owner: kept.last().map(|kept| (kept.head.learner, kept.head.cluster)),
            applied: machine.applied(),
            chain: machine.chain(),
            keys: synod_store::Storage::len(machine.storage()),
            sessions: machine.session_count(),
            flaws,
        });
    }
}

/// The result of reading the files once.
struct Read {
    machine: StateMachine<MemoryStorage>,
    kept: Vec<CheckpointFile>,
    /// The first file that can't be used, with the reason. Then the other fields mean nothing.
    flaw: Option<(u64, String)>,
}

/// Reads the latest whole checkpoint among `numbers`, then the changes after it, in order. Stops at
/// the first file that can't be used.
fn read_latest<D: Disk>(
    disk: &mut D,
    learner: Option<LearnerId>,
    (limits, seed): (Limits, u64),
    numbers: &[u64],
) -> Result<Read, KeeperError> {
    let nothing = || StateMachine::new(limits, MemoryStorage::seeded(seed));
    let flawed =
        |number, why: String| Ok(Read { machine: nothing(), kept: Vec::new(), flaw: Some((number, why)) });
    let mut readers = Vec::new();
    for number in numbers.iter().rev() {
        let reader = match open_file(disk, *number) {
            Ok(reader) => reader,
            Err(Flaw::Format(format)) => return Err(KeeperError::Format { name: name_of(*number), format }),
            Err(Flaw::Unreadable(source)) => {
                return Err(KeeperError::Unread { name: name_of(*number), source });
            }
            Err(why) => return flawed(*number, why.to_string()),
        };
        let (found, on) = (reader.head().learner, reader.head().on);
        if let Some(wanted) = learner.filter(|wanted| *wanted != found) {
            return Err(KeeperError::OtherLearner { found, wanted });
        }
        readers.push(reader);
        if on.is_none() {
            break;
        }
    }
    let (mut machine, mut kept): (_, Vec<CheckpointFile>) = (nothing(), Vec::new());
    for mut reader in readers.into_iter().rev() {
        let head = *reader.head();
        if head.on != kept.last().map(|kept| kept.head.number) {
            return flawed(head.number, "the checkpoint before it is missing".into());
        }
        let mut builder = Builder::on(machine);
        let built = take_all(&mut reader, &mut builder);
        machine = match built.and_then(|()| builder.finish().map_err(|error| Unusable::image(&reader, error)))
        {
            Ok(machine) => machine,
            Err(Unusable::Image { error: ImageError::OtherLimits, .. }) => {
                return Err(KeeperError::OtherLimits);
            }
            Err(Unusable::File(Flaw::Unreadable(source))) => {
                return Err(KeeperError::Unread { name: name_of(head.number), source });
            }
            Err(why @ (Unusable::File(_) | Unusable::Image { .. })) => {
                return flawed(head.number, why.to_string());
            }
        };
        kept.push(CheckpointFile { head, bytes: reader.size() });
    }
    Ok(Read { machine, kept, flaw: None })
}

#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error(transparent)]
    File(#[from] Flaw),
    #[error("isn't usable before offset {offset}: {error}")]
    Image { offset: u64, error: ImageError },
}

impl Unusable {
    fn image<F: DiskFile>(reader: &Reader<F>, error: ImageError) -> Unusable {
        Unusable::Image { offset: reader.offset(), error }
    }
}

fn open_file<D: Disk>(disk: &mut D, number: u64) -> Result<Reader<D::File>, Flaw> {
    let reader = Reader::open(disk.open(&name_of(number)).map_err(Flaw::Unreadable)?)?;
    if reader.head().number != number {
        return Err(Flaw::Damaged { offset: 0, what: "it has another file's name" });
    }
    Ok(reader)
}

fn take_all<F: DiskFile>(
    reader: &mut Reader<F>,
    builder: &mut Builder<MemoryStorage>,
) -> Result<(), Unusable> {
    while let Some(chunk) = reader.chunk()? {
        builder.take(&chunk).map_err(|error| Unusable::image(reader, error))?;
    }
    Ok(())
}
