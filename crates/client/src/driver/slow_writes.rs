//! Reports slow writes to the attached learner, which records them in its log of slow requests. A
//! learner sees a write only once it is committed, so only the client knows whether a write had to
//! wait for a leader, or failed.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use synod_protocol::request_log::{REPORTED_AFTER, SlowWrite};

use crate::session::Session;

/// Writes that begin within this time share one start timestamp. This keeps the bookkeeping cheap
/// for the many writes that never become slow.
const RESOLUTION: Duration = Duration::from_millis(10);
/// The maximum number of slow writes that are tracked at a time. To bound memory use, further slow
/// writes aren't reported.
const MAX_WRITES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct SlowWrites {
    /// The recent writes, in groups. Each group is a range of write numbers and their shared start
    /// time.
    recent: VecDeque<(Range<u64>, Duration)>,
    overdue: Vec<Overdue>,
    /// The reports of slow writes that have ended. They wait here until a learner is connected.
    ended: Vec<SlowWrite>,
}

#[derive(Debug)]
struct Overdue {
    number: u64,
    began: Duration,
    report: SlowWrite,
}

impl SlowWrites {
    #[inline]
    pub(super) fn on_write(&mut self, number: u64, now: Duration) {
        match self.recent.back_mut() {
            Some((numbers, began)) if now < *began + RESOLUTION => numbers.end = number + 1,
            _ => self.recent.push_back((number..number + 1, now)),
        }
    }

    /// Starts a report for each pending write that is *overdue*, which means that it began at least
    /// `REPORTED_AFTER` ago.
    ///
    /// Call this before any step that can complete a write. The report is built from the write's
    /// operation, and the session discards the operation when the write completes.
    #[inline]
    pub(super) fn find_overdue<T>(&mut self, session: &Session<T>, now: Duration) {
        while let Some((numbers, began)) = self.recent.front().filter(|it| it.1 + REPORTED_AFTER <= now) {
            let capacity_left = MAX_WRITES - self.overdue.len() - self.ended.len();
            let open = numbers.clone().filter_map(|number| {
                let report = SlowWrite::of(session.open_write(number)?)?;
                Some(Overdue { number, began: *began, report })
            });
            self.overdue.extend(open.take(capacity_left));
            self.recent.pop_front();
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.overdue.is_empty() && self.ended.is_empty()
    }

    /// Completes the reports of the overdue writes that have ended.
    pub(super) fn find_ended<T>(&mut self, session: &Session<T>, now: Duration) {
        self.overdue.retain(|write| {
            let is_open = session.open_write(write.number).is_some();
            if !is_open {
                let duration_ms = (now - write.began).as_millis() as u64;
                self.ended.push(SlowWrite { duration_ms, ..write.report.clone() });
            }
            is_open
        });
    }

    pub(super) fn take_reports(&mut self) -> Vec<SlowWrite> {
        std::mem::take(&mut self.ended)
    }
}
