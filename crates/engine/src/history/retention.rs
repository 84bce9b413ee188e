//! Retention for archives: the first slot that each archive still lacks (I23). It works like a
//! replication slot in PostgreSQL.
//!
//! A small file preserves this across restarts. It has one line for each archive, with its number,
//! the slot, and when it was last seen.

use std::collections::BTreeMap;
use std::io::{IoSlice, Result};

use synod_journal::{Disk, DiskFile};
use synod_protocol::Slot;
use tracing::warn;

use super::if_exists;

const FILE: &str = "archives";
const NEW_FILE: &str = "archives.new";
/// Seconds of silence after which history is no longer retained for an archive.
const ARCHIVE_TIMEOUT_S: u64 = 24 * 3_600;
/// Seconds between rewrites of the file. A stale file only retains a little more history.
const SAVE_INTERVAL_S: u64 = 60;

#[derive(Clone, Default)]
pub(super) struct Retention {
    /// For each archive, the first slot that it lacks, and when it last said so, in seconds since
    /// 1970. The time is `None` until the next write fills it in.
    all: BTreeMap<u64, (Slot, Option<u64>)>,
    /// The archives in the file, and when it was written, in seconds since 1970.
    saved: (Vec<u64>, u64),
}

impl Retention {
    pub(super) fn read(disk: &mut impl Disk) -> Result<Retention> {
        let Some(file) = if_exists(disk.open(FILE))? else { return Ok(Retention::default()) };
        let mut bytes = vec![0; file.size()? as usize];
        file.read_at(0, &mut bytes)?;
        let hold = |line: &str| {
            let mut numbers = line.split(' ').map_while(|word| word.parse().ok());
            Some((numbers.next()?, (Slot(numbers.next()?), numbers.next())))
        };
        let all: BTreeMap<_, _> = String::from_utf8_lossy(&bytes).lines().filter_map(hold).collect();
        Ok(Retention { saved: (all.keys().copied().collect(), 0), all })
    }

    pub(super) fn record(&mut self, archive: u64, slot: Slot) {
        self.all.insert(archive, (slot, None));
    }

    /// The first slot that any archive lacks.
    pub(super) fn lowest(&self) -> Option<Slot> {
        self.all.values().map(|(slot, _)| *slot).min()
    }

    /// Forgets silent archives. Returns a copy if the file should be written.
    pub(super) fn unsaved(&mut self, now_s: u64) -> Option<Retention> {
        self.all.retain(|_, (slot, last_seen_s)| {
            let stays = now_s.saturating_sub(*last_seen_s.get_or_insert(now_s)) < ARCHIVE_TIMEOUT_S;
            if !stays {
                warn!(%slot, "stopped retaining changes for `synod archive`, which hasn't been in contact for a day");
            }
            stays
        });
        let is_old = !self.all.is_empty() && now_s.abs_diff(self.saved.1) >= SAVE_INTERVAL_S;
        (is_old || self.all.keys().ne(&self.saved.0)).then(|| self.clone())
    }

    pub(super) fn save(&self, disk: &mut impl Disk) -> Result<()> {
        let lines = self.all.iter().map(|(archive, (slot, last_seen_s))| {
            format!("{archive} {} {}\n", slot.0, last_seen_s.unwrap_or(0))
        });
        if_exists(disk.remove(NEW_FILE))?;
        disk.create(NEW_FILE)?
            .write_synced_at(0, &mut [IoSlice::new(lines.collect::<String>().as_bytes())])?;
        disk.rename(NEW_FILE, FILE)?;
        disk.sync_directory()
    }

    pub(super) fn record_saved(&mut self, saved: &Retention, now_s: u64) {
        self.saved = (saved.all.keys().copied().collect(), now_s);
    }
}
