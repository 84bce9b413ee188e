//! Point-in-time recovery from an archive, and verification of a whole archive. Neither needs a
//! cluster or writes a file.
//!
//! An archive consists of *bases* (full backups) and *pages* (blocks of consecutive changes). A
//! recovery picks a base, and replays the later pages up to the target.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use synod_protocol::message::WatchEvent;
use synod_protocol::{Revision, Slot};
use synod_store::history::{HistoryEntry, HistoryPosition, RecoveryTarget, Replay};

use super::ArchiveError;
use super::files::{self, Files, failed};
use super::keyless::KeylessState;
use super::timeline::{Moment, Timeline};
use crate::backup::{self, Reader};

/// Whether `directory` has any base backup of an archive.
pub fn is_archive(directory: &Path) -> bool {
    let files = Files::list(directory, None);
    files.map_or_else(|error| matches!(error, ArchiveError::OtherCluster), |files| !files.bases.is_empty())
}

/// Returns the last base before the recovery target `until`, and the changes from that base to the
/// target.
pub fn recover_to(directory: &Path, until: RecoveryTarget) -> Result<(File, Replay), ArchiveError> {
    let files = Files::list(directory, None)?;
    let (first, _) = files.bases.first().ok_or(ArchiveError::NoBase)?;
    let last_base = |is_before: &dyn Fn(&HistoryPosition) -> bool| {
        files.bases.iter().rfind(|(base, _)| is_before(base)).ok_or(ArchiveError::TooEarly(*first))
    };

    match until {
        RecoveryTarget::Latest => replay_from(&files, last_base(&|_| true)?, until, None),
        // A base with exactly this revision may already be past the target. It may include later
        // changes to users or leases, because those don't advance the revision. So use such a base
        // only if the recovery from an earlier base fails.
        RecoveryTarget::Revision(revision) => last_base(&|base| base.revision < revision)
            .and_then(|base| replay_from(&files, base, until, None))
            .or_else(|error| match last_base(&|base| base.revision == revision) {
                Ok(base) => replay_from(&files, base, until, None),
                Err(_) => Err(error),
            }),
        RecoveryTarget::Time(time_us) => {
            let is_earlier = |base: &HistoryPosition| base.time_us <= time_us;
            // To save time, scan only from the last base that is dated before the target. That date
            // comes from the archiver's clock, which may have been wrong, so the base may really be
            // past the target. The changes are dated by the leader's clock. If a change after the
            // base is dated at or before the target, both clocks agree. Otherwise, scan again from
            // the first base.
            let start = last_base(&is_earlier).map_or(*first, |(base, _)| *base);
            let mut timeline = scan(&files, start, time_us);
            if !timeline.has_earlier_entry() && start != *first {
                timeline = scan(&files, *first, time_us);
            }

            match timeline.moment() {
                Ok(Moment::Slot(slot)) => {
                    replay_from(&files, last_base(&|base| base.spot.0 <= slot.next())?, until, Some(slot))
                }
                Ok(Moment::Before(next)) => {
                    let base =
                        last_base(&|base| is_earlier(base) && next.is_none_or(|next| base.spot <= next))?;
                    replay_from(&files, base, until, None)
                }
                Err(ambiguous) => {
                    Err(failed(directory)(io::Error::new(io::ErrorKind::InvalidData, ambiguous)))
                }
            }
        }
    }
}

/// Returns the last intact base, and the changes after it up to the first corruption or gap.
/// `on_flaw` is called with the reason for each part that is left out.
pub fn salvage(
    directory: &Path,
    mut on_flaw: impl FnMut(ArchiveError),
) -> Result<(File, Replay), ArchiveError> {
    let files = Files::list(directory, None)?;
    for (base, path) in files.bases.iter().rev() {
        let verified = File::open(path).map_err(backup::ReadError::Open).and_then(backup::verify);
        if let Err(error) = verified {
            on_flaw(ArchiveError::Base(path.clone(), error));
            continue;
        }
        let mut replay = begin_replay(*base, path, RecoveryTarget::Latest)?;
        replay_pages(&files, &mut replay).unwrap_or_else(on_flaw);
        return Ok((File::open(path).map_err(failed(path))?, replay));
    }
    Err(ArchiveError::NoBase)
}

/// Returns the newest saved keyless snapshot (a learner's state without its keys) whose slot is
/// above `base_slot` and at most `end`. Also returns the changes from the base at `base_slot` up to
/// the snapshot's slot.
pub fn exact_moment(directory: &Path, base_slot: Slot, end: Slot) -> Option<(KeylessState, Replay)> {
    let files = Files::list(directory, None).ok()?;
    let base = files.bases.iter().rfind(|(base, _)| base.spot.0 == base_slot.next())?;
    let mut states = files.states.iter().rev().filter_map(|(_, path)| KeylessState::read(path));
    let state = states.find(|state| state.slot <= end).filter(|state| state.slot > base_slot)?;

    let mut replay = begin_replay(base.0, &base.1, RecoveryTarget::Latest).ok()?.up_to_slot(state.slot);
    // Corruption after the snapshot's slot does no harm.
    let _damage = replay_pages(&files, &mut replay);
    replay.has_reached_target().ok()?.then_some((state, replay))
}

/// Scans all changes from `base` on, to find where the time `time_us` lies among them.
fn scan(files: &Files, base: HistoryPosition, time_us: u64) -> Timeline {
    let mut timeline = Timeline::new(time_us);
    for (_, path) in &files.changes[files.first_after(base)..] {
        // A corrupt file is reported later, by the replay, if the replay needs that file.
        let pages = files::pages(path).map(|(pages, _)| pages).unwrap_or_default();
        pages.iter().for_each(|page| timeline.push_page(page, base.spot));
    }
    timeline
}

/// Replays the changes after a base, up to `last_slot` if that is given, and otherwise up to
/// `until`.
fn replay_from(
    files: &Files,
    (base, path): &(HistoryPosition, PathBuf),
    until: RecoveryTarget,
    last_slot: Option<Slot>,
) -> Result<(File, Replay), ArchiveError> {
    let mut replay = last_slot.into_iter().fold(begin_replay(*base, path, until)?, Replay::up_to_slot);
    let followed = replay_pages(files, &mut replay);
    // Corruption after the recovery target does no harm.
    if until == RecoveryTarget::Latest || !replay.has_reached_target()? {
        followed?;
    }
    if !replay.has_reached_target()? {
        return Err(ArchiveError::TooLate(replay.reached));
    }
    Ok((File::open(path).map_err(failed(path))?, replay))
}

fn begin_replay(base: HistoryPosition, path: &Path, until: RecoveryTarget) -> Result<Replay, ArchiveError> {
    let unusable = |error| ArchiveError::Base(path.into(), error);
    let mut reader = Reader::open(path).map_err(unusable)?;

    // The replay needs the base's leases, users and roles. A backup has those before its keys, so
    // read up to the first key.
    while reader.records().map_err(unusable)?.is_some_and(|records| records.is_empty()) {}
    Ok(Replay::new(HistoryPosition { time_us: 0, ..base }, reader.leases(), reader.rights().clone(), until))
}

/// Feeds the archive's pages to `replay`, until the replay needs no more or the pages end.
fn replay_pages(files: &Files, replay: &mut Replay) -> Result<(), ArchiveError> {
    for (_, path) in &files.changes[files.first_after(replay.reached)..] {
        let (pages, damage) = files::pages(path)?;
        for page in pages {
            if !replay.push_page(page)? {
                return Ok(());
            }
        }
        damage.map_or(Ok(()), Err)?;
    }
    Ok(())
}

/// Calls `on_event` for each archived change of `key`, oldest first, with the time of the change in
/// microseconds since 1970. Returns the revisions after which changes are missing.
pub fn key_history(
    directory: &Path,
    key: &[u8],
    mut on_event: impl FnMut(u64, WatchEvent),
) -> Result<Vec<Revision>, ArchiveError> {
    let files = Files::list(directory, None)?;
    let ((first, _), (last, _)) = files.bases.first().zip(files.bases.last()).ok_or(ArchiveError::NoBase)?;

    let mut end = *first;
    let mut gaps = Vec::new();
    for (_, path) in &files.changes[files.first_after(end)..] {
        let (pages, damage) = files::pages(path)?;
        damage.map_or(Ok(()), Err)?;
        for page in pages {
            if !is_continued(end, page.head.from) {
                gaps.push(end.revision);
            }
            for (position, entry) in page.entries().filter(|(position, _)| position.spot >= end.spot) {
                if let HistoryEntry::Change(change) = entry
                    && change.key == key
                {
                    on_event(position.time_us, change.to_event());
                }
            }
            end = std::cmp::max_by_key(end, page.head.to, |end| end.spot);
        }
    }

    gaps.extend((!is_continued(end, *last)).then_some(end.revision));
    Ok(gaps)
}

/// A part of an archive that has no gaps.
#[derive(Clone, Copy, Debug)]
pub struct RecoveryWindow {
    /// The window's first base. Without one, nothing in the window can be restored.
    pub base: Option<HistoryPosition>,
    /// The position at which the window ends.
    pub end: HistoryPosition,
}

/// Verifies every file. An archive without gaps has exactly one recovery window.
pub fn verify(directory: &Path) -> Result<Vec<RecoveryWindow>, ArchiveError> {
    let (files, mut parts) = (Files::list(directory, None)?, Vec::new());
    files.bases.first().ok_or(ArchiveError::NoBase)?;
    for (base, path) in &files.bases {
        backup::verify(File::open(path).map_err(failed(path))?)
            .map_err(|error| ArchiveError::Base(path.clone(), error))?;
        parts.push((*base, RecoveryWindow { base: Some(*base), end: *base }));
    }

    for (_, path) in &files.changes {
        let (pages, damage) = files::pages(path)?;
        damage.map_or(Ok(()), Err)?;
        for run in pages.chunk_by(|page, next| is_continued(page.head.to, next.head.from)) {
            let end = run[run.len() - 1].head.to;
            parts.push((run[0].head.from, RecoveryWindow { base: None, end }));
        }
    }

    // Merge the parts that overlap or touch.
    parts.sort_by_key(|(from, _)| from.spot);
    let mut windows: Vec<RecoveryWindow> = Vec::new();
    for (from, part) in parts {
        match windows.last_mut().filter(|last| is_continued(last.end, from)) {
            Some(last) => {
                last.base = last.base.or(part.base);
                last.end = std::cmp::max_by_key(last.end, part.end, |end| (end.spot, end.time_us));
            }
            None => windows.push(part),
        }
    }
    Ok(windows)
}

/// Whether a part that begins at `from` overlaps or continues a part that ends at `end`.
///
/// If the parts meet at the same position, their revisions must match too. Otherwise, they belong
/// to different histories. That can happen if an archiver of an earlier release has kept appending
/// after the cluster was rolled back.
fn is_continued(end: HistoryPosition, from: HistoryPosition) -> bool {
    from.spot < end.spot || (from.spot == end.spot && from.revision == end.revision)
}
