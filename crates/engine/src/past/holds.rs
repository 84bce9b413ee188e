//! Which slots archives still lack. A small file keeps that over a restart: a line for each
//! archive, with its number, the slot, and when it was last heard.

use std::collections::BTreeMap;
use std::io::{IoSlice, Result};

use synod_journal::{Disk, DiskFile};
use synod_protocol::Slot;
use tracing::warn;

use super::if_there;

const FILE: &str = "archives";
const NEW_FILE: &str = "archives.new";
/// Seconds of silence after which nothing is kept for an archive any more.
const SILENCE_S: u64 = 24 * 3_600;
/// Seconds after which the file is written again. An older one only keeps a little more.
const SAVE_S: u64 = 60;

#[derive(Clone, Default)]
pub(super) struct Holds {
    /// For each archive, the first slot that it lacks, and when it said so. No time: a moment ago.
    all: BTreeMap<u64, (Slot, Option<u64>)>,
    /// The archives in the file, and when it was written.
    saved: (Vec<u64>, u64),
}

impl Holds {
    pub(super) fn read(disk: &mut impl Disk) -> Result<Holds> {
        let Some(file) = if_there(disk.open(FILE))? else { return Ok(Holds::default()) };
        let mut bytes = vec![0; file.size()? as usize];
        file.read_at(0, &mut bytes)?;
        let hold = |line: &str| {
            let mut numbers = line.split(' ').map_while(|word| word.parse().ok());
            Some((numbers.next()?, (Slot(numbers.next()?), numbers.next())))
        };
        let all: BTreeMap<_, _> = String::from_utf8_lossy(&bytes).lines().filter_map(hold).collect();
        Ok(Holds { saved: (all.keys().copied().collect(), 0), all })
    }

    pub(super) fn note(&mut self, archive: u64, slot: Slot) {
        self.all.insert(archive, (slot, None));
    }

    /// The first slot that any archive lacks.
    pub(super) fn lowest(&self) -> Option<Slot> {
        self.all.values().map(|(slot, _)| *slot).min()
    }

    /// Forgets silent archives. Returns a copy if the file should be written.
    pub(super) fn unsaved(&mut self, now_s: u64) -> Option<Holds> {
        self.all.retain(|_, (slot, heard_s)| {
            let stays = now_s.saturating_sub(*heard_s.get_or_insert(now_s)) < SILENCE_S;
            if !stays {
                warn!(%slot, "`synod archive` was silent for a day: keeps no more changes for it");
            }
            stays
        });
        let is_old = !self.all.is_empty() && now_s.abs_diff(self.saved.1) >= SAVE_S;
        (is_old || self.all.keys().ne(&self.saved.0)).then(|| self.clone())
    }

    pub(super) fn save(&self, disk: &mut impl Disk) -> Result<()> {
        let lines = self
            .all
            .iter()
            .map(|(archive, (slot, heard_s))| format!("{archive} {} {}\n", slot.0, heard_s.unwrap_or(0)));
        if_there(disk.remove(NEW_FILE))?;
        disk.create(NEW_FILE)?
            .write_synced_at(0, &mut [IoSlice::new(lines.collect::<String>().as_bytes())])?;
        disk.rename(NEW_FILE, FILE)?;
        disk.sync_directory()
    }

    pub(super) fn note_saved(&mut self, saved: &Holds, now_s: u64) {
        self.saved = (saved.all.keys().copied().collect(), now_s);
    }
}
