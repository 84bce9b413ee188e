//! Measures and reports slow disk syncs, so that peers extend their timeouts instead of treating a
//! slow acceptor as failed.
//!
//! An acceptor can't reply while it syncs. Its peers' pings would show that delay only if they
//! happened to arrive during a sync, and only after the peers had already waited. So the acceptor
//! measures its own syncs. After a slow sync, it first reports the duration, and then sends the
//! votes that waited for that sync. A disk that hangs never finishes its sync, so it causes no
//! report, and no timeout is extended.
//!
//! *Noticeable* syncs are reported too. They are too short to affect any timeout, but the leader
//! would mistake the pongs that they delay for a slow network, and hand over needlessly.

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
/// A sync is noticeable if it takes at least the duration of a slow sync divided by this.
const NOTICEABLE_DIVISOR: u32 = 4;

/// The durations of an acceptor's own syncs, and the durations that acceptors have reported to this
/// process.
#[derive(Debug, Default)]
pub(super) struct SyncTimes {
    /// A sync of at least this duration is *slow*, and is rounded up to a multiple of it. A shorter
    /// sync is rounded down, so that the reports rarely change.
    unit: Duration,
    /// A sync below this duration counts as zero.
    noticeable: Duration,
    /// The duration of the latest sync. It remains the best estimate while nothing is written.
    latest: Duration,
    /// When the latest noticeable or slow sync ended.
    latest_at: Duration,
    /// The longest recent sync, and when it ended.
    peak: Duration,
    peak_at: Duration,
    reported: BTreeMap<NodeId, Duration>,
}

impl SyncTimes {
    pub(super) fn new(unit: Duration) -> SyncTimes {
        let noticeable = Duration::from_millis((unit / NOTICEABLE_DIVISOR).as_millis() as u64);
        SyncTimes { unit, noticeable, ..SyncTimes::default() }
    }

    /// Records a finished sync. Returns whether [`SyncTimes::own_report`] has changed.
    #[inline]
    pub(super) fn on_sync(&mut self, now: Duration, took: Duration) -> bool {
        if took < self.noticeable {
            self.latest = Duration::ZERO;
            return false;
        }

        let before = self.peak;
        let took_ms = took.min(MAX_DISK_DELAY / 2).as_millis();
        self.latest = if took < self.unit {
            self.noticeable * (took_ms / self.noticeable.as_millis().max(1)) as u32
        } else {
            self.unit * took_ms.div_ceil(self.unit.as_millis().max(1)) as u32
        };
        self.latest_at = now;
        if self.latest >= self.peak {
            self.peak = self.latest;
            self.peak_at = now;
        }
        self.peak != before
    }

    /// Forgets an old peak. Returns whether [`SyncTimes::own_report`] has changed.
    pub(super) fn expire(&mut self, now: Duration) -> bool {
        let is_outdated = self.latest < self.peak && now >= self.peak_at + PEAK_RETENTION;
        if is_outdated {
            self.peak = self.latest;
            self.peak_at = now;
        }
        is_outdated
    }

    /// Returns `sync` if it is slow, and zero otherwise.
    #[inline]
    pub(super) fn if_slow(&self, sync: Duration) -> Duration {
        if sync < self.unit { Duration::ZERO } else { sync }
    }

    /// The sync duration that this acceptor reports to its peers.
    pub(super) fn own_report(&self) -> Duration {
        self.peak
    }

    /// The duration of the latest sync, if it was slow.
    #[inline]
    pub(super) fn latest_slow(&self) -> Duration {
        self.if_slow(self.latest)
    }

    /// The earliest time at which postponed background work may use the disk again.
    pub(super) fn rested_at(&self) -> Duration {
        self.latest_at + REST_SYNCS * self.latest_slow()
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

    pub(super) fn slow_reports(&self) -> BTreeMap<NodeId, Duration> {
        self.reported
            .iter()
            .filter(|(_, sync)| **sync >= self.unit)
            .map(|(peer, sync)| (*peer, *sync))
            .collect()
    }

    pub(super) fn of(&self, peer: NodeId) -> Duration {
        self.reported.get(&peer).copied().unwrap_or_default()
    }
}

#[test]
fn a_slow_sync_counts_until_quick_ones_have_followed_for_a_while() {
    let ms = Duration::from_millis;
    let mut syncs = SyncTimes::new(ms(100));
    assert!(!syncs.on_sync(ms(0), ms(24)));
    assert!(syncs.on_sync(ms(1_000), ms(950)));
    assert!(!syncs.expire(ms(60_000)), "an idle disk has become no quicker");
    assert!(!syncs.on_sync(ms(61_000), ms(990)), "the report is the same");

    assert_eq!(syncs.rested_at(), ms(93_000));
    syncs.on_sync(ms(61_001), ms(1));
    assert!(syncs.rested_at() <= ms(61_001), "a quick disk needs no rest");
    assert!(!syncs.expire(ms(62_000)));
    assert_eq!(syncs.own_report(), ms(1_000));
    assert!(syncs.expire(ms(61_000) + PEAK_RETENTION));
    assert_eq!(syncs.own_report(), ms(0));
}

#[test]
fn a_noticeable_sync_is_reported_but_is_not_slow() {
    let ms = Duration::from_millis;
    let mut syncs = SyncTimes::new(ms(100));
    assert!(syncs.on_sync(ms(1_000), ms(99)));
    assert_eq!([syncs.own_report(), syncs.latest_slow(), syncs.rested_at()], [ms(75), ms(0), ms(1_000)]);
    assert!(!syncs.on_sync(ms(2_000), ms(30)), "the report changes with each sync");
}
