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
use crate::story::Teller;
use crate::violation::{Check, Violation, check};
use crate::world::World;
use disk::Numbered;

/// Restores of one stretch of the archive.
const RESTORES: u64 = 3;

/// One learner's history store.
struct Kept {
    disk: Numbered,
    files: Option<Arc<HistoryFiles<Numbered>>>,
    /// The learner has applied every slot from here on itself, so its history must contain them.
    owed: EntryOffset,
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.disk.free();
    }
}

/// The histories of all learners, by node index, and the archive.
pub(crate) struct Pasts {
    random: Random,
    kept: BTreeMap<usize, Kept>,
    pub(crate) has_archive: bool,
    /// The slot of the archive's base, and the pages after it.
    base: Slot,
    pages: Vec<Page>,
    away_until: Us,
}

impl Pasts {
    pub(crate) fn new(seed: u64) -> Pasts {
        let mut random = Random::new(seed, stream::PASTS);
        let has_archive = random.happens(500);
        Pasts {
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
    pub(crate) fn lose(&mut self, place: usize) {
        self.kept.remove(&place);
    }

    /// A learner has installed a peer's snapshot, and may have applied slots since.
    pub(crate) fn on_installed(&mut self, place: usize, applied: Slot) {
        self.kept.entry(place).and_modify(|kept| kept.owed = (applied.next(), 0));
    }
}

fn broken(error: std::io::Error) -> Violation {
    Violation { rule: "I22", what: format!("the past fails on a sound disk: {error}") }
}

impl<T: Teller> World<T> {
    /// Opens the history of a learner that starts, and checks all of it.
    pub(crate) fn open_history(&mut self, place: usize, learner: &mut dyn StoredLearner) -> Check {
        let (archived, present) = (self.pasts.archived(), (learner.applied().next(), 0));
        let Pasts { random, kept, has_archive, .. } = &mut self.pasts;
        let kept =
            kept.entry(place).or_insert_with(|| Kept { disk: Numbered::new(), files: None, owed: present });
        let share = *random.pick(&[0, 500, 1_000]);
        kept.disk.get().power_loss(|| random.happens(share));
        let most_bytes = self.plan.cluster.tuning.history_bytes;
        let (files, bookmark) =
            HistoryFiles::open(kept.disk, (learner.applied(), learner.chain()), most_bytes, || {})
                .map_err(broken)?;
        // In later incarnations, the learner must remember the archive by itself.
        if *has_archive && kept.files.is_none() {
            files.hold(1, archived.0);
            files.write(0).map_err(broken)?;
        }
        learner.write_history_on(kept.files.insert(Arc::new(files)).clone(), bookmark);
        kept.owed = kept.owed.min(present);
        // No run fills a large budget. Of a small one, only what the archive lacks must be kept.
        let owed = match (most_bytes > 1 << 24, *has_archive) {
            (true, _) => kept.owed,
            (false, true) => kept.owed.max(archived).min(present),
            (false, false) => present,
        };
        let (id, found) = (self.nodes[place].id, learner.past().archive_page(owed, u64::MAX));
        let page = found.map_err(|_| Violation {
            rule: "I22",
            what: format!("{id} has lost its past from {owed:?} on"),
        })?;
        self.coverage.add(Happening::PastRecovered, u64::from(!page.body.is_empty()));
        self.ledger.is_page(&page)
    }

    /// What other threads and the archiver do after a learner's event-loop step.
    pub(crate) fn write_history(
        &mut self,
        place: usize,
        learner: &dyn StoredLearner,
        begins_checkpoint: bool,
    ) -> Check {
        let (archived, pasts) = (self.pasts.archived(), &mut self.pasts);
        let Some(Kept { disk, files: Some(files), owed }) = pasts.kept.get(&place) else { return Ok(()) };
        if begins_checkpoint {
            return files.sync(0).map_err(broken);
        }
        if !pasts.random.happens(30) {
            return Ok(());
        }
        disk.get().plant(pasts.random.between(0, 30), Fault::Fails);
        self.coverage.add(Happening::PastUnwritten, u64::from(files.write(0).is_err()));
        disk.get().clear_faults();
        if !pasts.has_archive || self.now < pasts.away_until || archived >= learner.past().end_position().spot
        {
            return Ok(());
        }
        pasts.away_until = self.now + pasts.random.magnitude(1, 2_000_000);
        files.hold(1, archived.0);
        match learner.past().archive_page(archived, pasts.random.magnitude(30, 100_000)) {
            Ok(page) => {
                self.ledger.is_page(&page)?;
                pasts.pages.push(page);
            }
            // Keys under a range tombstone aren't in the history until they are collected.
            Err(HistoryReadError::Failed) if !learner.is_swept() => {}
            Err(why) => {
                check(why == HistoryReadError::Forgotten && archived < *owed, "I23", || {
                    format!("{} has dropped {archived:?}, which the archive lacks", self.nodes[place].id)
                })?;
                if pasts.random.happens(100) {
                    self.restore_archive()?;
                    (self.pasts.base, self.pasts.pages) = (learner.applied(), Vec::new());
                }
            }
        }
        Ok(())
    }

    /// Restores some moments of the archive, each from some base before it.
    pub(crate) fn restore_archive(&mut self) -> Check {
        let last = self.pasts.archived().0.previous();
        let Pasts { random, base, pages, .. } = &mut self.pasts;
        for _ in (0..RESTORES).filter(|_| last > *base) {
            let base = Slot(random.between(base.0, last.0));
            self.ledger.restore(base, last, pages, random, &mut self.coverage)?;
        }
        Ok(())
    }
}
