//! The state at any moment: a backup, with the pages of an archive done on top of it.
//!
//! The last record of each key that has changed is kept in memory; the backup's keys only pass by.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::command::Record;
use synod_protocol::rights::Rights;
use synod_protocol::{LeaseId, Revision, wire};

use super::{Page, Point};
use crate::witness::Entry;

/// A moment in a cluster's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// The last one at which the cluster had this revision.
    Revision(Revision),
    /// Before the first slot with a later time, in microseconds since 1970.
    Time(u64),
    /// The last one that is known.
    Latest,
}

/// Why pages don't lead to a moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplayError {
    /// A page is missing, or doesn't fit.
    #[error(
        "changes after revision {0} are missing: bring back the file that has them, or name a moment up to there"
    )]
    Hole(Revision),
    /// A slot has no time.
    #[error(
        "changes after revision {0} have no time, since a proposer of an earlier release led: name a revision"
    )]
    NoTime(Revision),
}

/// A state that follows pages, up to a moment.
#[derive(Clone, Debug)]
pub struct Replay {
    until: Moment,
    /// All entries before this point are done.
    pub reached: Point,
    /// Whether the next entry lies behind the moment.
    is_over: bool,
    /// The first revision after which changes had no time, unless a later one had.
    untimed: Option<Revision>,
    /// Pages that end within a slot. They wait for its rest: half a transaction is no state.
    waiting: Vec<Page>,
    changed: BTreeMap<Bytes, Option<Record>>,
    /// The leases, each with its time to live in milliseconds.
    pub leases: BTreeMap<LeaseId, u64>,
    /// Users and roles.
    pub rights: Rights,
}

impl Replay {
    /// Begins with a backup that was made at `base`.
    pub fn new(base: Point, leases: BTreeMap<LeaseId, u64>, rights: Rights, until: Moment) -> Replay {
        Replay {
            until,
            reached: base,
            is_over: false,
            untimed: None,
            waiting: Vec::new(),
            changed: BTreeMap::new(),
            leases,
            rights,
        }
    }

    /// Takes the next page. Those before the backup do no harm. Returns whether more are needed.
    pub fn take(&mut self, page: Page) -> Result<bool, ReplayError> {
        let (from, to) = (page.head.from, page.head.to);
        if self.is_over || to.spot < self.reached.spot {
            return Ok(!self.is_over);
        }
        if from.spot > self.waiting.last().map_or(self.reached, |last| last.head.to).spot {
            return Err(ReplayError::Hole(self.reached.revision));
        }
        self.waiting.push(page);
        if to.spot.1 > 0 && to.spot.0 == from.spot.0 {
            return Ok(true);
        }
        let mut pages = std::mem::take(&mut self.waiting);
        let whole = self.reached.spot..(to.spot.0, 0);
        for (point, entry) in pages.iter().flat_map(Page::entries).filter(|(at, _)| whole.contains(&at.spot))
        {
            self.entry(point, entry)?;
            if self.is_over {
                return Ok(false);
            }
        }
        // More slots may have the time at which the page ends.
        self.reached.time_us = self.reached.time_us.max(to.time_us.saturating_sub(1));
        self.reached.spot = whole.end;
        self.waiting.extend(pages.pop().filter(|_| to.spot.1 > 0));
        Ok(true)
    }

    fn entry(&mut self, point: Point, entry: Entry<'_>) -> Result<(), ReplayError> {
        let hole = ReplayError::Hole(self.reached.revision);
        if point.revision != self.reached.revision {
            return Err(hole);
        }
        self.is_over = match self.until {
            Moment::Revision(until) => matches!(entry, Entry::Change(change) if change.revision > until),
            Moment::Time(until) => point.time_us > until,
            Moment::Latest => false,
        };
        if self.is_over {
            return Ok(());
        }
        self.untimed = self.untimed.or(Some(point.revision)).filter(|_| point.time_us == 0);
        self.reached.time_us = self.reached.time_us.max(point.time_us);
        match entry {
            Entry::Change(change) => {
                self.reached.revision = change.revision;
                self.changed.insert(Bytes::copy_from_slice(change.key), change.record_after());
            }
            Entry::Granted(lease, ttl_ms) => drop(self.leases.insert(lease, ttl_ms)),
            Entry::Ended(lease) => drop(self.leases.remove(&lease)),
            Entry::Rights(change) => {
                self.rights.change(wire::decode_place(change).map_err(|_| hole)?).map_err(|_| hole)?;
            }
        }
        Ok(())
    }

    /// Whether the pages so far reach the moment.
    pub fn has_arrived(&self) -> Result<bool, ReplayError> {
        match (self.until, self.untimed) {
            (Moment::Time(_), Some(revision)) => Err(ReplayError::NoTime(revision)),
            (Moment::Time(until), None) => Ok(self.is_over || self.reached.time_us >= until),
            (Moment::Revision(until), _) => Ok(self.reached.revision == until),
            (Moment::Latest, _) => Ok(true),
        }
    }

    /// Turns the backup's next records into those of the moment. Behind the backup's last ones,
    /// returns the rest, and then nothing.
    pub fn records(&mut self, old: Option<Vec<(Bytes, Record)>>) -> Option<Vec<(Bytes, Record)>> {
        let present = |(key, record): (Bytes, Option<Record>)| Some((key, record?));
        let Some(old) = old else {
            let rest = std::mem::take(&mut self.changed);
            return (!rest.is_empty()).then(|| rest.into_iter().filter_map(present).collect());
        };
        let mut new = Vec::new();
        for (key, record) in old {
            while let Some(earlier) = self.changed.first_entry().filter(|earlier| *earlier.key() < key) {
                new.extend(present(earlier.remove_entry()));
            }
            let record = self.changed.remove(&key).unwrap_or(Some(record));
            new.extend(present((key, record)));
        }
        Some(new)
    }
}
