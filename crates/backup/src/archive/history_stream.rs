//! The archiver's main task: fetches the cluster's changes from the learners, and appends them to
//! the archive.
//!
//! An archive consists of *bases* (full backups) and files of *pages* (blocks of consecutive
//! changes). Pages are appended to one *open* file. When that file is large or old enough, it is
//! *finished*: it is renamed, and never changes again. If the operator has given a `--carry`
//! command, another task then *ships* (copies) the file elsewhere.
//!
//! While no key changes, an empty page is appended now and then as a heartbeat. It records the time
//! up to which the archive is complete. That time comes from the archiver's clock, so a restore can
//! use it to detect that a leader's clock was wrong.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::history::{HistoryUnavailable, Replies};
use synod_protocol::Slot;
use synod_protocol::message::HistoryReply;
use synod_protocol::metamorphic::Cap;
use synod_store::history::{EntryOffset, Page};
use tokio::time::{Instant, timeout};

use super::continuity::{Continuity, Match};
use super::files::{self, CHANGES, OPEN, STATE, failed};
use super::keyless::KeylessFetcher;
use super::page_fetch::{PageFetch, page_of};
use super::{ArchiveError, Archiver, now_us};
use crate::backup::sync_directory;
use crate::source::Source;

/// The size in bytes at which a file is finished.
const FILE_BYTES: Cap<u64> = Cap::size(16 << 20, 100..=2_000);
/// The maximum time between two heartbeat pages. The interval starts short after a change, and
/// grows while the cluster is idle.
const MAX_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(60);
/// If some learners have discarded the changes that the archive needs next, the archiver waits this
/// long for another learner to provide them. After this time, the archive continues with a gap.
const ABSENT_LEARNER_TIMEOUT: Duration = Duration::from_secs(60);

/// At shutdown, how long to wait for a last keyless snapshot (a learner's state without its keys,
/// which disaster recovery uses).
const LAST_STATE_TIMEOUT: Duration = Duration::from_secs(2);

/// The file to which pages are appended.
struct OpenFile {
    path: PathBuf,
    /// The position in the history at which the file's first page begins.
    from: EntryOffset,
    bytes: u64,
    /// When the first page with changes was written to the file.
    since: Option<Instant>,
}

/// The state of the task that appends the cluster's changes to the archive.
pub(super) struct HistoryStream<'a> {
    archiver: &'a Archiver<'a>,
    learners: Source,
    continuity: Continuity<'a>,
    open: Option<OpenFile>,
    keyless: KeylessFetcher,
    needs_base: bool,
    /// Whether the stream has logged that it has caught up.
    has_reported_start: bool,
    /// When the last page was written.
    written_at: Instant,
    /// When the last page with changes was written.
    changed_at: Instant,
    /// When a learner first reported that it has discarded the next changes. It is set only while
    /// the archiver waits for the other learners, which may still have those changes.
    compacted_since: Option<Instant>,
}

impl<'a> HistoryStream<'a> {
    /// Resumes after the archive's last page.
    pub(super) fn resume(
        archiver: &'a Archiver<'a>,
        file: &ScopedCluster,
    ) -> Result<HistoryStream<'a>, ArchiveError> {
        let (mut files, mut open, now) = (archiver.files()?, None, Instant::now());
        files.bases.last().into_iter().for_each(|(base, _)| archiver.reached.set(*base));

        // Find the last page, and remove trailing files that have no complete page.
        while let Some((from, path)) = files.changes.pop() {
            let (pages, damage) = files::pages(&path)?;
            damage.map_or(Ok(()), Err)?;
            let Some(last) = pages.last() else {
                fs::remove_file(&path).map_err(failed(&path))?;
                continue;
            };
            archiver.reached.set(last.head.to);
            let since = pages.iter().any(|page| !page.body.is_empty()).then_some(now);
            let bytes = pages.iter().map(|page| page.head.bytes).sum();
            open = files::is_open(&path).then_some(OpenFile { path, from, bytes, since });
            break;
        }

        let (learners, needs_base) = (Source::new(file, Some(archiver.id)), files.bases.is_empty());
        Ok(HistoryStream {
            archiver,
            learners,
            continuity: Continuity::resume(archiver)?,
            open,
            keyless: KeylessFetcher::new(),
            needs_base,
            has_reported_start: false,
            written_at: now,
            changed_at: now,
            compacted_since: None,
        })
    }

    /// Archives every change that was acknowledged so far. `is_last` means that the archiver is
    /// about to stop, so a keyless snapshot and a heartbeat page are due at once. Cancel-safe.
    pub(super) async fn catch_up(&mut self, is_last: bool) -> Result<(), ArchiveError> {
        let archiver = self.archiver;
        self.learners.learn_members(&archiver.cluster.borrow());
        let mut has_new_base = self.needs_base;
        if self.needs_base {
            self.begin_with_base().await?;
        }

        if self.has_reported_start && (is_last || self.keyless.is_due()) {
            let fetch = self.keyless.fetch(self.learners.cluster(), archiver.id, self.learners.learner());
            // The last changes are archived even if the keyless snapshot doesn't arrive in time.
            let _ = timeout(if is_last { LAST_STATE_TIMEOUT } else { Duration::MAX }, fetch).await;
        }

        // A failure of the linearizable read isn't returned yet. Even without a quorum, the changes
        // that the learners already have should be archived.
        let requested_us = now_us();
        let newest = archiver.linearizable_slot().await;
        if let Ok(newest) = newest {
            self.continuity.check_end(newest)?;
        }

        let is_caught_up = |page: &Page| newest.as_ref().is_ok_and(|newest| page.head.to.spot.0 > *newest);
        let min_slot = *newest.as_ref().unwrap_or(&Slot::ZERO);
        let mut is_behind = false;
        loop {
            let is_old = |since: Instant| since.elapsed() >= archiver.settings.finish_every;
            if self
                .open
                .as_ref()
                .is_some_and(|open| open.bytes >= FILE_BYTES.get() || open.since.is_some_and(is_old))
                || self.base_to_ship().is_some_and(|base| base <= archiver.reached.get().spot)
            {
                self.finish_file()?;
            }

            let take = |reply: &HistoryReply| {
                page_of(reply).filter(|page| is_caught_up(page) || !page.body.is_empty())
            };
            let unlinked_base = archiver.unlinked_base.get();
            let mut request = PageFetch { from: archiver.reached.get().spot, is_behind };
            let mut page = match self.learners.fetch(&mut request, min_slot, take).await {
                Ok(page) => page,
                Err(replies) => {
                    newest?;
                    self.on_history_unavailable(&replies);
                    return Err(HistoryUnavailable::new(&replies, |it| self.learners.obstacle(it)).into());
                }
            };
            self.compacted_since = None;

            // After each new connection, `check_page` compares the archive with the cluster, to
            // detect a rollback. Skip that comparison after a new base. The base came from the
            // cluster a moment ago, and the comparison would download all keys again.
            if has_new_base {
                self.continuity.trust(&self.learners);
                has_new_base = false;
            }
            if self.continuity.check_page(&page, &mut self.learners).await? == Match::Unknown {
                self.leave_gap("it can't be verified that the cluster still has the same history");
                return Box::pin(self.catch_up(is_last)).await;
            }

            // If the page reaches the slot of the linearizable read, the archive has every write
            // that was acknowledged before that read began. Record this time at the page's end.
            if is_caught_up(&page) {
                page.head.to.time_us = page.head.to.time_us.max(requested_us);
            }
            page.head.to.time_us = page.head.to.time_us.min(now_us());
            is_behind = true;

            if is_last
                || unlinked_base.is_some()
                || self.base_to_ship().is_some()
                || !page.body.is_empty()
                || self.written_at.elapsed() >= MAX_HEARTBEAT_INTERVAL.min(self.changed_at.elapsed() / 16)
            {
                self.append(&page)?;
            }

            // Another task takes periodic bases (`enforce_retention`). It stores a downloaded
            // base's position in `unlinked_base`, and may add the base only when the archived
            // changes have reached that position. Clear the field to tell it so.
            if unlinked_base.is_some_and(|base| base <= page.head.to.spot)
                && archiver.unlinked_base.get() == unlinked_base
            {
                archiver.unlinked_base.set(None);
            }
            if is_caught_up(&page) {
                break;
            }
        }

        self.save_state()?;
        if !self.has_reported_start {
            self.has_reported_start = true;
            (archiver.report)(&format!(
                "archiving: complete up to revision {}, and following new changes",
                archiver.reached.get().revision
            ));
        }
        Ok(())
    }

    /// Downloads and adds a base that doesn't continue any archived changes: either the archive's
    /// first base, or the first base after a gap.
    async fn begin_with_base(&mut self) -> Result<(), ArchiveError> {
        self.finish_file()?;
        self.open = None;

        let base = self.archiver.download_base().await?;
        self.continuity.check_gap().await?;
        self.archiver.reached.set(self.archiver.add_base(base)?);
        self.needs_base = false;
        Ok(())
    }

    /// The position of the newest base, if that base has to wait before it is shipped. The changes
    /// before a base should be shipped first, but only finished files are shipped. So the open file
    /// is finished as soon as it reaches this position.
    ///
    /// Returns `None` if shipping is off, or if those changes are all in finished files.
    fn base_to_ship(&self) -> Option<EntryOffset> {
        let (base, _) = self.archiver.last_base.get().filter(|_| self.archiver.settings.carry.is_some())?;
        let from = self.open.as_ref().map_or(self.archiver.reached.get().spot, |open| open.from);
        (from < base).then_some(base)
    }

    /// Schedules a new base if all learners have discarded the changes that the archive needs next.
    /// Also does so if only some have, and no other learner provides the changes within
    /// `ABSENT_LEARNER_TIMEOUT`. The archive then has a gap. The timeout restarts whenever a
    /// learner reports that it will serve the request later.
    fn on_history_unavailable(&mut self, answers: &Replies) {
        if answers.keys().any(|learner| self.learners.has_deferred(*learner)) {
            self.compacted_since = None;
        }

        let count = answers.values().filter(|answer| matches!(answer, Ok(HistoryReply::Forgotten))).count();
        if count == answers.len()
            || count > 0
                && self.compacted_since.get_or_insert_with(Instant::now).elapsed() > ABSENT_LEARNER_TIMEOUT
        {
            self.leave_gap("no learner has the next changes");
        }
    }

    /// Schedules a base that doesn't continue the archived changes.
    fn leave_gap(&mut self, why: &str) {
        self.needs_base = true;
        self.has_reported_start = false;
        self.compacted_since = None;

        let revision = self.archiver.reached.get().revision;
        (self.archiver.report)(&format!(
            "the archive will have a gap after revision {revision}, because {why}; taking a new base backup. If \
             all hosts were rolled back in the meantime, that backup belongs to another history"
        ));
    }

    fn append(&mut self, page: &Page) -> Result<(), ArchiveError> {
        let (directory, (slot, entries)) = (&self.archiver.settings.directory, page.head.from.spot);
        let open = self.open.get_or_insert_with(|| {
            let name = format!("{}-{:016}-{entries}.{OPEN}", self.archiver.prefix(), slot.0);
            OpenFile { path: directory.join(name), from: (slot, entries), bytes: 0, since: None }
        });
        open.write_at_end(&page.to_bytes()).map_err(failed(&open.path))?;
        if open.bytes == 0 {
            sync_directory(directory).map_err(failed(directory))?;
        }

        open.bytes += page.head.bytes;
        self.written_at = Instant::now();
        if !page.body.is_empty() {
            self.changed_at = self.written_at;
            open.since.get_or_insert(self.written_at);
            self.continuity.on_archived(page);
        }
        self.archiver.reached.set(page.head.to);
        self.save_state()
    }

    /// Saves the last keyless snapshot beside the open file, once the archive has reached the
    /// snapshot's slot.
    fn save_state(&mut self) -> Result<(), ArchiveError> {
        let Some(path) = self.open.as_ref().map(|open| open.path.with_extension(STATE)) else {
            return Ok(());
        };
        self.keyless.save(self.archiver.reached.get().spot.0, &path).map_err(failed(&path))
    }

    /// Finishes the open file. A file that ends at the position where it begins stays open, because
    /// the next file would get the same name.
    pub(super) fn finish_file(&mut self) -> Result<(), ArchiveError> {
        if let Some(open) = self.open.as_ref().filter(|open| open.from < self.archiver.reached.get().spot) {
            let finished = open
                .write_at_end(&[])
                .and_then(|()| fs::rename(&open.path, open.path.with_extension(CHANGES)));
            finished.map_err(failed(&open.path))?;
            self.open = None;
        }
        Ok(())
    }
}

impl OpenFile {
    /// Writes `bytes` durably after the last complete page, replacing any torn page.
    fn write_at_end(&self, bytes: &[u8]) -> std::io::Result<()> {
        let file = File::options().write(true).create(self.bytes == 0).truncate(false).open(&self.path)?;
        if file.metadata()?.len() > self.bytes {
            file.set_len(self.bytes)?;
        }
        file.write_all_at(bytes, self.bytes)?;
        file.sync_data()
    }
}
