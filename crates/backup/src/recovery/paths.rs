//! Finds and reads the files that have survived a disaster: data directories, backups and archives.
//! These *survivors* are never modified, so they may be on a read-only volume.
//!
//! Acceptors' directories provide votes. Each other survivor provides *candidate* states, one of
//! which the recovery later picks as its starting point.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use synod_engine::checkpoint_files::{self, CheckpointError};
use synod_engine::conversion::{self, Contents};
use synod_engine::lsm;
use synod_journal::directory::read_only::ReadOnly;
use synod_protocol::{PlacementEdits, Slot};
use synod_store::{StateMachine, Storage};

use crate::archive::{exact_moment, salvage};
use crate::backup;
use crate::recovery::error::RecoveryError;
use crate::recovery::generations::{ForeignSurvivor, Generation, PartialClusterId};
use crate::recovery::journal;
use crate::recovery::report_file::{self, Facts, FactsError};
use crate::recovery::survivors::{Candidate, Earlier, LEFT_OUT, Source, Survivors};
use crate::recovery::votes::loaded_revision;

/// The marker files that a learner creates if its state may differ from that of the other learners
/// (which safety rule S7 forbids). A directory with such a file isn't used.
const DIVERGENCE_MARKS: [&str; 2] = ["declared-wrong", "suspected-divergence"];

/// The file in a data directory that stores the sites and priorities set by `synod admin place`.
const PLACEMENT_FILE: &str = "placement";

/// How many levels of subdirectories are searched for survivors.
const SEARCH_DEPTH: u32 = 3;

/// The kind of survivor in a directory, as recognized from its file names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// An acceptor's data directory.
    Journal,
    /// The data directory of a learner that keeps its keys in memory, and writes checkpoints.
    Checkpoints,
    /// The data directory of a learner that keeps its keys in a store on disk.
    Store,
    /// An archive, with the low 32 bits of its cluster's id. The archive's file names begin with
    /// these bits.
    Archive(u32),
}

/// The result of reading one survivor. The outer error aborts the recovery. The inner error is the
/// reason why this survivor isn't used.
type Outcome = Result<Result<(), String>, RecoveryError>;

/// Reads the states at `paths` and in their subdirectories. Returns the acceptors' directories,
/// which `read_journals` reads later.
pub(crate) fn read_states(
    survivors: &mut Survivors,
    paths: &[PathBuf],
) -> Result<Vec<PathBuf>, RecoveryError> {
    // Collect the survivors' paths. A directory is paired with its kind, and a backup file with
    // `None`.
    let mut found = Vec::new();
    for path in paths {
        let failed = |error| RecoveryError::File(path.clone(), error);
        if !fs::metadata(path).map_err(failed)?.is_dir() {
            found.push((path.clone(), None));
            continue;
        }
        let inside = entries(path).map_err(failed)?;
        let before = found.len();
        search(survivors, (path, &inside), SEARCH_DEPTH, &mut found);
        if found.len() == before {
            survivors.skip(&path.display().to_string(), "has no journal, no checkpoint and no archive");
        }
    }

    let mut journals = Vec::new();
    for (path, kind) in found {
        let name = path.display().to_string();
        let before = survivors.states.len();
        let outcome = match kind {
            None => read_backup(survivors, &path, &name)?,
            Some(kind) if survivors.leaves_out_path(&path) => leave_out(survivors, &path, kind, &name)?,
            Some(Kind::Journal) => {
                journals.push(path.clone());
                Ok(())
            }
            Some(Kind::Checkpoints) => read_checkpoints(survivors, &path, &name)?,
            Some(Kind::Store) => read_store(survivors, &path, &name)?,
            Some(Kind::Archive(low_bits)) => read_archive(survivors, &path, &name, low_bits),
        };
        outcome.unwrap_or_else(|why| survivors.skip(&name, why));
        survivors.states[before..].iter_mut().for_each(|state| state.label = name.clone());

        if let Some(mark) = DIVERGENCE_MARKS.into_iter().find(|mark| path.join(mark).exists()) {
            for state in survivors.states.split_off(before) {
                let why = format!("its state may be wrong, since it has the file {mark}");
                survivors.pass_over((&name, &name), state.slot, why);
            }
        }

        let edits =
            fs::read(path.join(PLACEMENT_FILE)).ok().and_then(|file| PlacementEdits::from_file(&file));
        edits.iter().for_each(|edits| _ = survivors.placement.merge(edits));
    }
    Ok(journals)
}

/// Reads a directory that `--without` excludes. Its data isn't used, but its cluster and revision
/// are recorded. If that cluster is newer than the result, the new cluster must skip its revisions.
fn leave_out(survivors: &mut Survivors, path: &Path, kind: Kind, name: &str) -> Outcome {
    let mut alone = Survivors::new(survivors.limits)?;
    // Ignore errors, because the operator may have excluded the directory for being unreadable.
    let _ = match kind {
        Kind::Journal => read_journals(&mut alone, &[path.into()], Slot::ZERO).map(Ok),
        Kind::Checkpoints => read_checkpoints(&mut alone, path, name),
        Kind::Store => read_store(&mut alone, path, name),
        Kind::Archive(low_bits) => Ok(read_archive(&mut alone, path, name, low_bits)),
    };
    let Some(cluster) = alone.named_cluster() else { return Ok(Err(LEFT_OUT.into())) };

    let states = || alone.states.iter().map(|state| &state.generation);
    let loaded = alone.acceptors.iter().map(loaded_revision).max().flatten();
    let generation = Generation {
        cluster: Some(cluster),
        lineage: states().find_map(|it| it.lineage),
        revision: states().map(|it| it.revision).max().flatten().or(loaded),
        ..Generation::default()
    };

    let name = name.into();
    let not_excluded = Vec::new();
    survivors.foreign_survivors.push(ForeignSurvivor {
        name,
        not_excluded,
        generation,
        is_running: false,
        is_healthy: false,
    });
    Ok(Ok(()))
}

/// Searches `directory` and its subdirectories for data directories and archives, and adds them to
/// `found`. `inside` lists the entries of `directory`.
///
/// Backup files and unreadable subdirectories aren't added. They are only recorded in `survivors`,
/// for the report.
fn search(
    survivors: &mut Survivors,
    (directory, inside): (&Path, &[PathBuf]),
    depth: u32,
    found: &mut Vec<(PathBuf, Option<Kind>)>,
) {
    let kind = kind_of(inside);
    found.extend(kind.map(|kind| (directory.into(), Some(kind))));
    // A data directory contains no further survivors, but an archive's directory may.
    if matches!(kind, Some(Kind::Journal | Kind::Checkpoints | Kind::Store)) {
        return;
    }

    for path in inside {
        let name = path.display().to_string();
        // Skip an archive's `carried` subdirectory. For each file that the archiver has copied
        // elsewhere, it has an empty file of the same name, so it would look like a second archive.
        if path.is_dir() && depth > 0 && !(kind.is_some() && path.ends_with("carried")) {
            match entries(path) {
                Ok(inner) => search(survivors, (path, &inner), depth - 1, found),
                Err(error) => survivors.skip(&name, error),
            }
        } else if kind_of(std::slice::from_ref(path)).is_none()
            && [".backup", ".backup.gz", ".db", ".db.gz"].iter().any(|end| name.ends_with(end))
        {
            survivors.unnamed_backups.push(path.clone());
        }
    }
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths =
        fs::read_dir(directory)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

fn kind_of(entries: &[PathBuf]) -> Option<Kind> {
    entries.iter().find_map(|path| {
        let (first, rest) = path.file_name()?.to_str()?.split_once('-')?;
        match (first, u64::from_str_radix(rest, 16).is_ok()) {
            ("segment", true) => Some(Kind::Journal),
            ("checkpoint", true) => Some(Kind::Checkpoints),
            ("store", true) => Some(Kind::Store),
            // An archive is recognized by its base backups. Their names begin with the cluster (8
            // hex digits) and the slot (16 hex digits). Check both parts, because an ordinary
            // backup that is named after its date also begins with 8 digits.
            _ if first.len() == 8 && rest.find('-') == Some(16) && rest.ends_with(".backup") => {
                u32::from_str_radix(first, 16).ok().map(Kind::Archive)
            }
            _ => None,
        }
    })
}

/// A file's modification time in microseconds since 1970, or 0 if it is unknown.
fn modified_us(path: &Path) -> u64 {
    let since = fs::metadata(path)
        .and_then(|file| file.modified())
        .ok()
        .and_then(|at| at.duration_since(UNIX_EPOCH).ok());
    since.map_or(0, |since| since.as_micros() as u64)
}

/// Describes a learner's state by its lineage and its revision. The cluster's id is left unknown,
/// because the state doesn't contain it.
fn generation_in<S: Storage>(machine: &StateMachine<S>) -> Generation {
    Generation { lineage: machine.lineage(), revision: Some(machine.revision()), ..Generation::default() }
}

fn read_checkpoints(survivors: &mut Survivors, path: &Path, name: &str) -> Outcome {
    let is_large = match conversion::contents(path) {
        // The learner was being converted to a store on disk. The store is complete, but the
        // conversion was interrupted while it was deleting the checkpoints.
        Ok(Contents::Store) => return read_store(survivors, path, name),
        Ok(Contents::Checkpoints { memory_bytes }) => !survivors.budget.holds_state(memory_bytes),
        // The attempt to read the checkpoints below will report the problem.
        Ok(Contents::Nothing) | Err(_) => false,
    };

    let copy = tempfile::tempdir_in(&survivors.scratch).map_err(RecoveryError::Scratch)?.keep();
    let read = ReadOnly::open(path).map(|disk| -> Result<_, CheckpointError> {
        if is_large {
            let (machine, verified) =
                conversion::copy(disk, &copy, survivors.limits, survivors.budget.store_options())?;
            Ok((machine.time_us(), generation_in(&machine), verified, Source::Store(Box::new(machine))))
        } else {
            let (machine, verified) = checkpoint_files::read(disk, survivors.limits)?;
            Ok((machine.time_us(), generation_in(&machine), verified, Source::Checkpoints(path.into())))
        }
    });
    let (time_us, generation, verified, source) = match read {
        Ok(Ok(read)) => read,
        // A large state is copied to a temporary store, so an I/O error may come from writing that
        // copy. The survivor itself may be intact, and skipping it could lose writes. So abort the
        // recovery.
        Ok(Err(CheckpointError::Io { source, .. })) if is_large => {
            return Err(RecoveryError::Scratch(source));
        }
        Ok(Err(CheckpointError::OtherLimits)) => return Err(RecoveryError::OtherLimits(name.into())),
        Ok(Err(error)) => return Ok(Err(error.to_string())),
        Err(error) => return Ok(Err(error.to_string())),
    };

    verified.flaws.iter().for_each(|flaw| survivors.skip(&format!("{name}/{}", flaw.name), &flaw.why));
    let (Some((learner, cluster)), Some((file, _))) = (verified.owner, verified.files.last()) else {
        return Ok(Err("has no checkpoint that can be used".into()));
    };

    survivors.identify(name, cluster)?;
    survivors.stopped.insert(learner.into());
    let state = Candidate::new(format!("{learner} in {name}"), source, verified.applied);
    let state = Candidate { hash: Some(verified.chain), time_us: modified_us(&path.join(file)), ..state };
    survivors.states.push(Candidate { generation, ..state }.dated(time_us));
    Ok(Ok(()))
}

/// Reads the directory of a learner that keeps its keys in a store on disk. Opening a store may
/// modify its files, so this opens a copy.
fn read_store(survivors: &mut Survivors, path: &Path, name: &str) -> Outcome {
    let copy = tempfile::tempdir_in(&survivors.scratch).map_err(RecoveryError::Scratch)?.keep();
    let verify = || -> Result<_, Box<dyn std::error::Error>> {
        let locked = ReadOnly::open(path)?;
        let owner = lsm::find_owner(path).map_err(|error| error.text)?.ok_or("has no checkpoint")?;
        let verified = lsm::verify(&owner.store_dir(path));
        if let Some((file, why)) = verified.flaws.iter().chain(&verified.unread).next() {
            return Err(format!("{file}: {why}").into());
        }
        Ok((locked, owner))
    };
    let (_locked, owner) = match verify() {
        Ok(verified) => verified,
        Err(error) => return Ok(Err(error.to_string())),
    };

    let store = owner.store_dir(path);
    match copy_store(&store, &copy, false) {
        Ok(()) => {}
        Err(CopyError::Read(error)) => return Ok(Err(error.to_string())),
        // The survivor is intact, and may be the newest one, so fail instead of skipping it.
        Err(CopyError::Write(error)) => return Err(RecoveryError::Scratch(error)),
    }
    let machine = match lsm::open(&copy, survivors.limits, survivors.budget.store_options()) {
        Ok(machine) => machine,
        Err(error) => return Ok(Err(error.to_string())),
    };
    let time_us = modified_us(&store);

    survivors.identify(name, owner.cluster)?;
    survivors.stopped.insert(owner.learner.into());

    let generation = generation_in(&machine);
    let slot = machine.applied();
    let hash = Some(machine.state_hash());
    let date = machine.time_us();
    let state =
        Candidate::new(format!("{} in {name}", owner.learner), Source::Store(Box::new(machine)), slot);
    survivors.states.push(Candidate { hash, time_us, generation, ..state }.dated(date));
    Ok(Ok(()))
}

/// The side on which the copying of a store failed.
#[derive(Debug)]
enum CopyError {
    /// The survivor can't be read.
    Read(io::Error),
    /// The temporary copy can't be written.
    Write(io::Error),
}

/// Copies a store. The table files of its LSM tree are immutable, so they get symbolic links
/// instead of copies. `has_tables` is set if `from` is the directory of the tables.
fn copy_store(from: &Path, to: &Path, has_tables: bool) -> Result<(), CopyError> {
    fs::create_dir_all(to).map_err(CopyError::Write)?;
    for entry in fs::read_dir(from).map_err(CopyError::Read)? {
        let entry = entry.map_err(CopyError::Read)?;
        let (source, target) = (entry.path(), to.join(entry.file_name()));
        if source.is_dir() {
            copy_store(&source, &target, entry.file_name() == "tables")?;
        } else if has_tables {
            let table = source.canonicalize().map_err(CopyError::Read)?;
            std::os::unix::fs::symlink(table, target).map_err(CopyError::Write)?;
        } else {
            let content = fs::read(source).map_err(CopyError::Read)?;
            fs::write(target, content).map_err(CopyError::Write)?;
        }
    }
    Ok(())
}

/// Extracts what a backup records about its cluster. `reader` must already have read the first
/// record.
fn generation_of(reader: &backup::Reader<impl io::Read>) -> Generation {
    let origin = reader.origin();
    Generation {
        cluster: origin.cluster.map(|low_bits| PartialClusterId { low_bits, id: origin.cluster_id }),
        lineage: reader.lineage(),
        is_restored: reader.is_restored(),
        time_us: reader.moment().1,
        ..Generation::default()
    }
}

/// Reads and verifies a whole backup, and returns it as a candidate state called `name`.
fn verify_backup(mut file: File, name: String) -> Result<Candidate, Box<dyn std::error::Error>> {
    file.rewind()?;
    let mut reader = backup::Reader::of_file(file.try_clone()?)?;
    let source = if reader.etcd_term().is_some() { Source::Snapshot } else { Source::Backup };
    while reader.records()?.is_some() {}

    let generation = generation_of(&reader);
    let origin = reader.origin();
    let flaw = reader.flaws().first().copied();
    let quota_bytes = reader.total_bytes();
    let backup::Verified { summary, bytes, checksum, .. } = reader.finish()?;
    let generation = Generation { checksums: vec![checksum], revision: Some(summary.revision), ..generation };
    let state = Candidate::new(name, source(file, bytes), summary.applied);
    Ok(Candidate { generation, origin, flaw, quota_bytes, ..state })
}

/// Reads the report file that an earlier recovery has saved beside `backup`, if there is one. A
/// corrupt report is skipped instead of aborting the recovery, because there may be no intact copy.
/// A report in a newer format does abort it, unless `--without` excludes the backup.
fn read_facts(survivors: &mut Survivors, backup: &Path) -> Result<Option<Facts>, RecoveryError> {
    let report = report_file::path_of(backup);
    match report_file::read(backup) {
        Ok(facts) => Ok(facts),
        Err(error @ FactsError::Newer(_)) if !survivors.leaves_out_path(backup) => {
            Err(RecoveryError::File(report, io::Error::other(error)))
        }
        Err(error) => {
            survivors.skip(&report.display().to_string(), error);
            Ok(None)
        }
    }
}

fn read_backup(survivors: &mut Survivors, path: &Path, name: &str) -> Outcome {
    let file = File::open(path).map_err(|error| RecoveryError::File(path.into(), error))?;
    let mut state = match verify_backup(file, format!("the backup {name}")) {
        Ok(state) => state,
        Err(error) => return Ok(Err(error.to_string())),
    };

    let facts = read_facts(survivors, path)?.filter(|facts| facts.checksum == state.generation.checksums[0]);
    // If release 0.1.1 has saved the backup, only the report has the cluster's full id.
    let cluster = facts.as_ref().and_then(|facts| facts.cluster);
    state.generation.cluster = cluster.map(PartialClusterId::from).or(state.generation.cluster);

    if survivors.leaves_out_path(path) {
        let Candidate { name, generation, .. } = state;
        survivors.foreign_survivors.push(ForeignSurvivor {
            name,
            not_excluded: Vec::new(),
            generation,
            is_running: false,
            is_healthy: false,
        });
        return Ok(Ok(()));
    }

    let earlier = match facts {
        Some(Facts { predecessors, conclusion, .. }) => {
            survivors.predecessors.extend(cluster.map(|cluster| (cluster, predecessors)));
            Some(Earlier { conclusion })
        }
        None => state.origin.is_rescued.then_some(Earlier { conclusion: None }),
    };
    let is_identified = state.generation.cluster.is_some();
    survivors.states.push(Candidate { time_us: modified_us(path), is_identified, earlier, ..state });
    Ok(Ok(()))
}

/// Reports the backup files that were found in a directory, but weren't named on the command line.
/// These backups are never used, but they may reveal that the result lacks newer data. For most of
/// them, only the header is read.
pub(crate) fn note_unnamed_backups(survivors: &mut Survivors, cluster: Option<PartialClusterId>) {
    const WHY: &str = "a backup is used only if its own path is given";
    for path in std::mem::take(&mut survivors.unnamed_backups) {
        let name = path.display().to_string();
        let title = format!("the backup {name}");
        if survivors.states.iter().any(|it| it.name == title)
            || survivors.foreign_survivors.iter().any(|it| it.name == title)
        {
            continue;
        }

        // Reads the backup's header, and returns:
        // - whether the backup belongs to the old cluster,
        // - whether a recovery has saved it,
        // - whether its cluster was created by a restore,
        // - its slot.
        let head = || {
            let mut reader = backup::Reader::open(&path).ok()?;
            while reader.records().ok()?.is_some_and(|records| records.is_empty()) {}
            let is_own = generation_of(&reader).cluster?.matches(cluster?);
            Some((is_own, reader.origin().is_rescued, reader.is_restored(), reader.moment().0))
        };
        let is_left_out = survivors.leaves_out_path(&path);
        match head() {
            Some((true, false, _, slot)) if !is_left_out => survivors.pass_over((&name, &name), slot, WHY),
            // The backup belongs to a different cluster, which was created by a restore. That
            // cluster may descend from the old one and have newer writes, so read the whole backup
            // to find out.
            Some((false, _, true, _)) => {
                match File::open(&path).ok().and_then(|file| verify_backup(file, title).ok()) {
                    Some(Candidate { name: title, generation, .. }) => {
                        let not_excluded = Vec::from_iter((!is_left_out).then_some(name));
                        survivors.foreign_survivors.push(ForeignSurvivor {
                            name: title,
                            not_excluded,
                            generation,
                            is_running: false,
                            is_healthy: false,
                        });
                    }
                    None => survivors.skip(&name, WHY),
                }
            }
            Some(_) | None => survivors.skip(&name, WHY),
        }
    }
}

/// Adds up to three candidate states from an archive:
///
/// - The archive's newest backup (a *base backup*).
/// - The state at the slot of the newest `.state` file. That file has the parts of the state other
///   than the keys, such as the client sessions.
/// - The state after the last archived change. Unlike the other two, it lacks the client sessions.
fn read_archive(survivors: &mut Survivors, path: &Path, name: &str, low_bits: u32) -> Result<(), String> {
    let on_flaw = |flaw| survivors.skip(&format!("a part of {name}"), flaw);
    let (file, replay) = salvage(path, on_flaw).map_err(|error| error.to_string())?;
    let same_file = || file.try_clone().map_err(|error| error.to_string());
    let base = verify_backup(same_file()?, format!("the last base of the archive {name}"))
        .map_err(|error| error.to_string())?;

    let base_slot = base.slot;
    let mut quota_bytes = base.quota_bytes;
    let end = replay.reached.spot.0.previous();
    let date = Some(replay.reached.time_us).filter(|time_us| *time_us > 0);
    survivors.archives.push((name.into(), PartialClusterId { low_bits, id: base.origin.cluster_id }));
    let revision = Some(replay.reached.revision);
    let generation = Generation { lineage: base.generation.lineage, revision, ..Generation::default() };
    survivors.states.push(base.dated(date.filter(|_| end <= base_slot)));

    let mut exact_slot = base_slot;
    if let Some((keyless, replay)) = exact_moment(path, base_slot, end) {
        (exact_slot, quota_bytes) = (keyless.slot, keyless.quota_bytes);
        let source = Source::ExactArchive(same_file()?, replay.into(), keyless);
        let state = Candidate::new(format!("the archive {name}, with its state file"), source, exact_slot);
        let state = Candidate { generation: generation.clone(), ..state };
        survivors.states.push(state.dated(date.filter(|_| end <= exact_slot)));
    }

    // If the archive has changes after those two states, add its end as a candidate too.
    if end > exact_slot {
        let state =
            Candidate::new(format!("the archive {name}"), Source::Archive(file, Box::new(replay)), end);
        survivors.states.push(Candidate { generation, quota_bytes, ..state }.dated(date));
    }
    Ok(())
}

/// Reads the votes for slots above `after` from the acceptors' directories at `paths`.
pub(crate) fn read_journals(
    survivors: &mut Survivors,
    paths: &[PathBuf],
    after: Slot,
) -> Result<(), RecoveryError> {
    for path in paths {
        let name = path.display().to_string();
        let (found, error) = match ReadOnly::open(path) {
            Ok(disk) => journal::read(disk, after),
            Err(error) => (None, Some(error)),
        };
        match (&found, error) {
            (Some(_), Some(error)) => survivors.skip(&format!("the rest of {name}"), error),
            (None, Some(error)) => survivors.skip(&name, error),
            (None, None) => survivors.skip(&name, "its acceptor never joined a cluster in this data format"),
            (Some(_), None) => {}
        }

        let Some((head, votes)) = found else { continue };
        if head.limits != survivors.limits.digest() {
            return Err(RecoveryError::OtherLimits(name));
        }

        head.formation.cluster().map_or(Ok(()), |cluster| survivors.identify(&name, cluster))?;
        survivors.stopped.insert(head.acceptor.into());
        survivors.add_votes(format!("{} in {name}", head.acceptor), votes);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use synod_protocol::cluster::Limits;

    use super::*;

    #[test]
    fn a_search_finds_nested_survivors_beside_a_dated_backup_and_names_that() {
        let mut survivors = Survivors::new(Limits::default()).unwrap();
        let root = survivors.scratch.path().to_owned();
        let base = "0000000a-0000000000000009-5-1.backup";
        let (archived, receipt) = (format!("far/{base}"), format!("far/carried/{base}"));
        for file in ["20261226-0300.backup", "host/a1/segment-01", &archived, &receipt] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), []).unwrap();
        }
        let mut found = Vec::new();
        search(&mut survivors, (&root, &entries(&root).unwrap()), SEARCH_DEPTH, &mut found);
        assert!(
            found
                == [(root.join("far"), Some(Kind::Archive(10))), (root.join("host/a1"), Some(Kind::Journal))]
        );
        note_unnamed_backups(&mut survivors, None);
        assert!(matches!(&survivors.unused[..], [line] if line.contains("20261226-0300.backup")));
    }

    #[test]
    fn a_copy_that_cannot_be_written_is_not_blamed_on_the_survivor() {
        let root = tempfile::tempdir().unwrap();
        let store = root.path().join("store");
        let copy = root.path().join("copy");
        let missing = copy_store(&store, &copy, false);
        assert!(matches!(missing, Err(CopyError::Read(_))), "{missing:?}");

        fs::create_dir_all(store.join("tables")).unwrap();
        fs::write(store.join("tables/1"), "table").unwrap();
        copy_store(&store, &copy, false).unwrap();

        // The table's link exists already, so it can't be created.
        let blocked = copy_store(&store, &copy, false);
        assert!(matches!(blocked, Err(CopyError::Write(_))), "the survivor is blamed: {blocked:?}");
    }
}
