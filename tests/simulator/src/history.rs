//! Learners' MVCC histories on their disks (I22), and an archive that follows them (I23).
//!
//! Pages are written now and then, and synced before each checkpoint, as in the daemon. Writes
//! fail, and every restart loses the power. The archiver is often away, and connects to any
//! learner; it reads there directly, not through the network. All of this has its own stream of
//! choices.

mod disk;

use std::collections::BTreeMap;
use std::sync::Arc;

use synod_engine::history::HistoryFiles;
use synod_journal::memory::Fault;
use synod_protocol::Slot;
use synod_store::history::{EntryOffset, HistoryReadError, HistoryStore, Page};

use crate::coverage::Happening;
use crate::learner::StoredLearner;
use crate::plan::{Us, stream};
use crate::random::Random;
use crate::story::Tracer;
use crate::violation::{Check, Violation, check};
use crate::world::World;
use disk::Numbered;

/// Restores of one stretch of the archive.
const RESTORES: u64 = 3;

/// One learner's history store.
struct LearnerHistory {
    disk: Numbered,
    files: Option<Arc<HistoryFiles<Numbered>>>,
    /// The learner has applied every slot from here on itself, so its history must contain them.
    owed: EntryOffset,
}

impl Drop for LearnerHistory {
    fn drop(&mut self) {
        self.disk.free();
    }
}

/// The histories of all learners, by node index, and the archive.
pub(crate) struct Histories {
    random: Random,
    kept: BTreeMap<usize, LearnerHistory>,
    pub(crate) has_archive: bool,
    /// The slot of the archive's base, and the pages after it.
    base: Slot,
    pages: Vec<Page>,
    away_until: Us,
}

impl Histories {
    pub(crate) fn new(seed: u64) -> Histories {
        let mut random = Random::new(seed, stream::PASTS);
        let has_archive = random.happens(500);
        Histories {
            random,
            kept: BTreeMap::new(),
            has_archive,
            base: Slot::ZERO,
            pages: Vec::new(),
            away_until: 0,
        }
    }

    fn archived(&self) -> EntryOffset {
        self.pages.last().map_or((self.base.next(), 0), |last| last.head.to.spot)
    }

    /// A learner's disk is lost.
    pub(crate) fn lose(&mut self, index: usize) {
        self.kept.remove(&index);
    }

    /// A learner has installed a peer's snapshot, and may have applied slots since.
    pub(crate) fn on_installed(&mut self, index: usize, applied: Slot) {
        self.kept.entry(index).and_modify(|stored| stored.owed = (applied.next(), 0));
    }
}

fn broken(error: std::io::Error) -> Violation {
    Violation { rule: "I22", what: format!("the history fails on a sound disk: {error}") }
}

impl<T: Tracer> World<T> {
    /// Opens the history of a learner that starts, and checks all of it.
    pub(crate) fn open_history(&mut self, index: usize, learner: &mut dyn StoredLearner) -> Check {
        let (archived, present) = (self.histories.archived(), (learner.applied().next(), 0));
        let Histories { random, kept: stored, has_archive, .. } = &mut self.histories;
        let stored = stored.entry(index).or_insert_with(|| LearnerHistory {
            disk: Numbered::new(),
            files: None,
            owed: present,
        });
        let share = *random.pick(&[0, 500, 1_000]);
        stored.disk.get().power_loss(|| random.happens(share));
        let max_bytes = self.plan.cluster.tuning.history_bytes;
        let (files, resume_state) =
            HistoryFiles::open(stored.disk, (learner.applied(), learner.chain()), max_bytes, || {})
                .map_err(broken)?;
        // In later incarnations, the learner must remember the archive by itself.
        if *has_archive && stored.files.is_none() {
            files.hold(1, archived.0);
            files.write(0).map_err(broken)?;
        }
        learner.write_history_on(stored.files.insert(Arc::new(files)).clone(), resume_state);
        stored.owed = stored.owed.min(present);
        // No run fills a large budget. Of a small one, only what the archive lacks must be kept.
        let owed = match (max_bytes > 1 << 24, *has_archive) {
            (true, _) => stored.owed,
            (false, true) => stored.owed.max(archived).min(present),
            (false, false) => present,
        };
        let (id, found) = (self.nodes[index].id, learner.history().archive_page(owed, u64::MAX));
        let page = found.map_err(|_| Violation {
            rule: "I22",
            what: format!("{id} has lost its history from {owed:?} on"),
        })?;
        self.coverage.add(Happening::HistoryRecovered, u64::from(!page.body.is_empty()));
        self.ledger.is_page(&page)
    }

    /// What other threads and the archiver do after a learner's event-loop step.
    pub(crate) fn write_history(
        &mut self,
        index: usize,
        learner: &dyn StoredLearner,
        begins_checkpoint: bool,
    ) -> Check {
        let (archived, histories) = (self.histories.archived(), &mut self.histories);
        let Some(LearnerHistory { disk, files: Some(files), owed }) = histories.kept.get(&index) else {
            return Ok(());
        };
        if begins_checkpoint {
            return files.sync(0).map_err(broken);
        }
        if !histories.random.happens(30) {
            return Ok(());
        }
        disk.get().plant(histories.random.between(0, 30), Fault::Fails);
        self.coverage.add(Happening::HistoryUnwritten, u64::from(files.write(0).is_err()));
        disk.get().clear_faults();
        if !histories.has_archive
            || self.now < histories.away_until
            || archived >= learner.history().end_position().spot
        {
            return Ok(());
        }
        histories.away_until = self.now + histories.random.magnitude(1, 2_000_000);
        files.hold(1, archived.0);
        match learner.history().archive_page(archived, histories.random.magnitude(30, 100_000)) {
            Ok(page) => {
                self.ledger.is_page(&page)?;
                histories.pages.push(page);
            }
            // Keys under a range tombstone aren't in the history until they are collected.
            Err(HistoryReadError::Failed) if !learner.has_no_tombstones() => {}
            Err(why) => {
                check(why == HistoryReadError::Forgotten && archived < *owed, "I23", || {
                    format!("{} has dropped {archived:?}, which the archive lacks", self.nodes[index].id)
                })?;
                if histories.random.happens(100) {
                    self.restore_archive()?;
                    (self.histories.base, self.histories.pages) = (learner.applied(), Vec::new());
                }
            }
        }
        Ok(())
    }

    /// Restores some moments of the archive, each from some base before it.
    pub(crate) fn restore_archive(&mut self) -> Check {
        let last = self.histories.archived().0.previous();
        let Histories { random, base, pages, .. } = &mut self.histories;
        for _ in (0..RESTORES).filter(|_| last > *base) {
            let base = Slot(random.between(base.0, last.0));
            self.ledger.restore(base, last, pages, random, &mut self.coverage)?;
        }
        Ok(())
    }
}
