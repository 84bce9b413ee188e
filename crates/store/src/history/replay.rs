//! Point-in-time recovery: replays the pages of an archive on top of a backup, up to a target (I23:
//! every moment in an archive is restored with its keys, leases and users).
//!
//! The replay keeps the latest record of each changed key in memory. The backup's keys aren't
//! loaded into memory: they are streamed through `merge_records`, which applies the changes.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::command::Record;
use synod_protocol::rights::Rights;
use synod_protocol::{LeaseId, Revision, Slot, wire};

use super::entry::HistoryEntry;
use super::raised_limit::RaisedLimit;
use super::{HistoryPosition, Page};

/// The target of a point-in-time recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecoveryTarget {
    /// The state right after the command that made this revision.
    Revision(Revision),
    /// The state before the first slot whose time is later than this, in microseconds since 1970.
    Time(u64),
    /// The last state that the archive has.
    Latest,
}

/// Why the archive's pages don't lead to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// A page after this revision is missing, or is inconsistent with the earlier pages.
    #[error(
        "changes after revision {0} are missing from the archive. Put back the file that contains them, \
         or choose a point no later than that revision"
    )]
    Hole(Revision),
    /// The target is a time, but the slots after this revision have no timestamp.
    #[error(
        "changes after revision {0} have no timestamps, because the leader ran an earlier release. \
         Specify a revision instead of a time"
    )]
    NoTime(Revision),
}

/// A replay of pages, up to a recovery target.
#[derive(Clone, Debug)]
pub struct Replay {
    target: RecoveryTarget,
    /// All entries before this position have been replayed.
    pub reached: HistoryPosition,
    /// Whether the next entry lies beyond the target.
    is_past_target: bool,
    /// The last slot to replay, if the target is a slot.
    last_slot: Option<Slot>,
    /// If the last entry deleted a key that had a lease: the entry's slot, and that lease.
    emptied_lease: Option<(Slot, LeaseId)>,
    /// If the most recently replayed entries have no timestamp, the revision just before the first
    /// of them. `None` if the last replayed entry had a timestamp.
    untimed: Option<Revision>,
    /// Pages that end within a slot. They wait for the rest of that slot, because half a
    /// transaction is not a valid state.
    partial_slot: Vec<Page>,
    changed: BTreeMap<Bytes, Option<Record>>,
    raised_value_bytes: u64,
    /// The leases, each with its time to live in milliseconds.
    pub leases: BTreeMap<LeaseId, u64>,
    /// Users and roles.
    pub rights: Rights,
}

impl Replay {
    /// Starts a replay on top of a backup that was made at `base`, and that has these leases, users
    /// and roles.
    pub fn new(
        base: HistoryPosition,
        leases: BTreeMap<LeaseId, u64>,
        rights: Rights,
        target: RecoveryTarget,
    ) -> Replay {
        Replay {
            target,
            reached: base,
            is_past_target: false,
            last_slot: None,
            emptied_lease: None,
            untimed: None,
            partial_slot: Vec::new(),
            changed: BTreeMap::new(),
            raised_value_bytes: 0,
            leases,
            rights,
        }
    }

    /// Makes the end of `slot` the target.
    #[must_use]
    pub fn up_to_slot(self, slot: Slot) -> Replay {
        Replay { target: RecoveryTarget::Latest, last_slot: Some(slot), ..self }
    }

    /// Replays the next page. Pages from before the backup are ignored. Returns whether more pages
    /// are needed.
    pub fn push_page(&mut self, page: Page) -> Result<bool, ReplayError> {
        let (from, to) = (page.head.from, page.head.to);
        if self.is_past_target || to.spot < self.reached.spot {
            return Ok(!self.is_past_target);
        }
        if from.spot > self.partial_slot.last().map_or(self.reached, |last| last.head.to).spot {
            return Err(ReplayError::Hole(self.reached.revision));
        }

        // Only complete slots are replayed.
        self.partial_slot.push(page);
        if to.spot.1 > 0 && to.spot.0 == from.spot.0 {
            return Ok(true);
        }

        let mut pages = std::mem::take(&mut self.partial_slot);
        let whole = self.reached.spot..(to.spot.0, 0);
        for (position, entry) in
            pages.iter().flat_map(Page::entries).filter(|(at, _)| whole.contains(&at.spot))
        {
            self.entry(position, entry)?;
            if self.is_past_target {
                return Ok(false);
            }
        }

        // Several slots may have the same time, and some of them may be in the next page. So if
        // this page ends at time `t`, the replay is known to be complete only up to `t - 1`.
        self.reached.time_us = self.reached.time_us.max(to.time_us.saturating_sub(1));
        self.reached.spot = whole.end;
        self.partial_slot.extend(pages.pop().filter(|_| to.spot.1 > 0));
        Ok(true)
    }

    fn entry(&mut self, position: HistoryPosition, entry: HistoryEntry<'_>) -> Result<(), ReplayError> {
        let hole = ReplayError::Hole(self.reached.revision);
        if position.revision != self.reached.revision {
            return Err(hole);
        }

        let (slot, emptied_lease) = (position.spot.0, self.emptied_lease.take());
        self.is_past_target = match self.target {
            // Changes of users, roles and leases have no revision. Those that follow the target
            // revision are beyond the target, with one exception. When a lease ends, the history
            // has the deletes of its keys first, and then an `Ended` entry. That entry belongs to
            // the revision of the deletes.
            RecoveryTarget::Revision(target) => match entry {
                HistoryEntry::Change(change) => change.revision > target,
                HistoryEntry::Ended(lease) if emptied_lease == Some((slot, lease)) => false,
                HistoryEntry::Granted(..) | HistoryEntry::Ended(_) | HistoryEntry::Rights(_) => {
                    position.revision >= target
                }
            },
            RecoveryTarget::Time(target) => position.time_us > target,
            RecoveryTarget::Latest => self.last_slot.is_some_and(|last| slot > last),
        };
        if self.is_past_target {
            return Ok(());
        }

        self.untimed = self.untimed.or(Some(position.revision)).filter(|_| position.time_us == 0);
        self.reached.time_us = self.reached.time_us.max(position.time_us);

        match entry {
            HistoryEntry::Change(change) => {
                self.reached.revision = change.revision;
                self.emptied_lease = change.leases[0].filter(|_| change.after.is_none()).map(|it| (slot, it));
                self.changed.insert(Bytes::copy_from_slice(change.key), change.record_after());
            }
            HistoryEntry::Granted(lease, ttl_ms) => drop(self.leases.insert(lease, ttl_ms)),
            HistoryEntry::Ended(lease) => {
                if self.leases.remove(&lease).is_none()
                    && let Some(raised) = RaisedLimit::of_unknown_lease(lease)
                {
                    self.raised_value_bytes = raised.value_bytes;
                }
            }
            HistoryEntry::Rights(change) => {
                self.rights.apply(wire::decode_opaque(change).map_err(|_| hole)?).map_err(|_| hole)?;
            }
        }
        Ok(())
    }

    /// The maximum size of a value in bytes, if the replayed slots have raised it. Otherwise 0.
    pub fn raised_value_bytes(&self) -> u64 {
        self.raised_value_bytes
    }

    /// Whether the pages so far reach the target.
    pub fn has_reached_target(&self) -> Result<bool, ReplayError> {
        match (self.target, self.untimed) {
            (RecoveryTarget::Time(_), Some(revision)) => Err(ReplayError::NoTime(revision)),
            (RecoveryTarget::Time(target), None) => Ok(self.is_past_target || self.reached.time_us >= target),
            (RecoveryTarget::Revision(target), _) => Ok(self.reached.revision == target),
            (RecoveryTarget::Latest, _) => {
                Ok(self.is_past_target || self.last_slot.is_none_or(|last| self.reached.spot.0 > last))
            }
        }
    }

    /// Applies the replayed changes to the backup's records, one batch at a time. Pass each batch
    /// as `old`, in key order. After the last batch, pass `None` until the result is `None`. That
    /// yields the changed keys which sort after the backup's last key.
    pub fn merge_records(&mut self, old: Option<Vec<(Bytes, Record)>>) -> Option<Vec<(Bytes, Record)>> {
        let live = |(key, record): (Bytes, Option<Record>)| Some((key, record?));
        let Some(old) = old else {
            let rest = std::mem::take(&mut self.changed);
            return (!rest.is_empty()).then(|| rest.into_iter().filter_map(live).collect());
        };

        let mut new = Vec::new();
        for (key, record) in old {
            while let Some(earlier) = self.changed.first_entry().filter(|earlier| *earlier.key() < key) {
                new.extend(live(earlier.remove_entry()));
            }
            let record = self.changed.remove(&key).unwrap_or(Some(record));
            new.extend(live((key, record)));
        }
        Some(new)
    }
}
