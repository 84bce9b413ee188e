//! Measures and reports slow disk syncs, so that peers extend their timeouts instead of treating a
//! slow acceptor as failed.
//!
//! An acceptor can't reply while it syncs. Its peers' pings would show that delay only if they
//! happened to arrive during a sync, and only after the peers had already waited. So the acceptor
//! measures its own syncs. After a slow sync, it first reports the duration, and then sends the
//! votes that waited for that sync. A disk that hangs never finishes its sync, so it causes no
//! report, and no timeout is extended.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::NodeId;
use synod_protocol::transport::timeouts::MAX_DISK_DELAY;

/// The longest sync is remembered for this long, even if faster syncs follow, because a throttled
/// disk is slow in bursts.
const PEAK_RETENTION: Duration = Duration::from_secs(5);
/// After a slow sync, background work that can wait is postponed by this many times the sync's
/// duration.
const REST_SYNCS: u32 = 32;

/// The durations of an acceptor's own syncs, and the durations that acceptors have reported to this
/// process.
#[derive(Debug, Default)]
pub(super) struct SyncTimes {
    /// The granularity of the durations. A sync that is shorter than this counts as zero. A longer
    /// sync is *slow*, and is rounded up to a multiple of this.
    unit: Duration,
    /// The duration of the latest sync. It remains the best estimate while nothing is written.
    latest: Duration,
    /// When the latest slow sync ended.
    latest_at: Duration,
    /// The longest recent sync, and when it ended.
    peak: Duration,
    peak_at: Duration,
    reported: BTreeMap<NodeId, Duration>,
}

impl SyncTimes {
    pub(super) fn new(unit: Duration) -> SyncTimes {
        SyncTimes { unit, ..SyncTimes::default() }
    }

    /// Records a finished sync. Returns whether [`SyncTimes::own`] has changed.
    #[inline]
    pub(super) fn on_sync(&mut self, now: Duration, took: Duration) -> bool {
        if took < self.unit {
            self.latest = Duration::ZERO;
            return false;
        }

        let before = self.peak;
        let units = took.min(MAX_DISK_DELAY / 2).as_millis().div_ceil(self.unit.as_millis().max(1));
        self.latest = self.unit * units as u32;
        self.latest_at = now;
        if self.latest >= self.peak {
            self.peak = self.latest;
            self.peak_at = now;
        }
        self.peak != before
    }

    /// Forgets an old peak. Returns whether [`SyncTimes::own`] has changed.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        let is_outdated = self.latest < self.peak && now >= self.peak_at + PEAK_RETENTION;
        if is_outdated {
            self.peak = self.latest;
            self.peak_at = now;
        }
        is_outdated
    }

    /// The sync duration that this acceptor reports to its peers.
    pub(super) fn own(&self) -> Duration {
        self.peak
    }

    #[inline]
    pub(super) fn latest(&self) -> Duration {
        self.latest
    }

    /// The earliest time at which postponed background work may use the disk again.
    pub(super) fn rested_at(&self) -> Duration {
        self.latest_at + REST_SYNCS * self.latest
    }

    pub(super) fn on_report(&mut self, from: NodeId, sync: Duration) {
        self.reported.insert(from, sync);
    }

    pub(super) fn on_disconnect(&mut self, peer: NodeId) {
        self.reported.remove(&peer);
    }

    pub(super) fn has_reports(&self) -> bool {
        !self.reported.is_empty()
    }

    pub(super) fn reported(&self) -> &BTreeMap<NodeId, Duration> {
        &self.reported
    }

    pub(super) fn of(&self, peer: NodeId) -> Duration {
        self.reported.get(&peer).copied().unwrap_or_default()
    }
}

#[test]
fn a_slow_sync_counts_until_quick_ones_have_followed_for_a_while() {
    let ms = Duration::from_millis;
    let mut syncs = SyncTimes::new(ms(100));
    assert!(!syncs.on_sync(ms(0), ms(99)));
    assert!(syncs.on_sync(ms(1_000), ms(950)));
    assert!(!syncs.expire(ms(60_000)), "an idle disk has become no quicker");
    assert!(!syncs.on_sync(ms(61_000), ms(990)), "the report is the same");

    assert_eq!(syncs.rested_at(), ms(93_000));
    syncs.on_sync(ms(61_001), ms(1));
    assert!(syncs.rested_at() <= ms(61_001), "a quick disk needs no rest");
    assert!(!syncs.expire(ms(62_000)));
    assert_eq!(syncs.own(), ms(1_000));
    assert!(syncs.expire(ms(61_000) + PEAK_RETENTION));
    assert_eq!(syncs.own(), ms(0));
}
