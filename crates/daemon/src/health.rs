//! Detects gray failures, in which a disk, this process or a peer is slow but still working.
//!
//! The result is a list of *symptoms*, which the log, the metrics and `synod status` show. Only the
//! last few seconds are considered, so a symptom appears and disappears soon after its cause.
//! Symptoms are only diagnostics. The rules by which a slow leader steps down are in
//! `synod-proposer`.
//!
//! A watchdog thread periodically sends the event loop a *tick*. The *lag* is how late the loop
//! handles that tick.

pub(crate) mod watchdog;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use synod_process::Network;
use synod_protocol::trace::histogram::DurationHistogram;
use synod_protocol::{NodeId, Symptom};
use tracing::{info, warn};

/// A sync counts as recent for this long after it was measured. A symptom must also be absent for
/// this long before its end is logged.
const WINDOW: Duration = Duration::from_secs(5);
/// A disk is slow if the median of the recent syncs takes this long.
const SLOW_SYNC: Duration = Duration::from_millis(50);
/// A single sync indicates a slow disk only if it takes at least this long.
const VERY_SLOW_SYNC: Duration = Duration::from_secs(1);
/// The mean lag is computed over this many ticks.
const LAG_TICKS: u32 = 16;
/// A process is slow if its mean lag is this long.
const SLOW_LAG: Duration = Duration::from_millis(15);
/// Each tick's lag is capped at this value, so that a single pause doesn't make a process count as
/// slow.
const MAX_LAG: Duration = Duration::from_millis(100);
/// A process that is starved of CPU has slow syncs even on a fast disk, because it also waits for a
/// CPU during each sync. The watchdog measures how long it waits for a CPU itself. A sync indicates
/// a slow disk only if it takes more than this many times the watchdog's mean wait.
const WAITS_PER_SYNC: u32 = 4;
/// A peer is slow if its round-trip time exceeds `2 * usual + SLOW_ROUND_TRIP_MARGIN`.
const SLOW_ROUND_TRIP_MARGIN: Duration = Duration::from_millis(50);
/// The usual round-trip time of a link is its shortest measured one, but at most this value. The
/// cap detects a link that has been slow from the start.
const MAX_USUAL_ROUND_TRIP: Duration = Duration::from_millis(250);
/// A peer is unreachable if a ping is unanswered for this long plus two round trips.
const MAX_PING_WAIT: Duration = Duration::from_secs(2);

/// The recent measurements of one process. Times are durations since the process started.
#[derive(Debug, Default)]
pub(crate) struct HealthMonitor {
    /// The recent samples of sync durations, as (time of the sample, duration).
    syncs: VecDeque<(Duration, Duration)>,
    /// The histogram of the role's syncs as of the last tick.
    counted_syncs: DurationHistogram,
    /// How late the latest ticks were handled, minus the delay caused by syncs. The newest is
    /// first.
    lags: VecDeque<Duration>,
    /// How long the watchdog waited for a CPU before it sent each of the latest ticks.
    cpu_waits: VecDeque<Duration>,
    /// The symptoms that have been logged, by kind and peer, and when each was last seen.
    logged: BTreeMap<(&'static str, Option<NodeId>), Duration>,
}

impl HealthMonitor {
    /// Records the measurements of one tick. `lag` is how late the tick was handled, and `cpu_wait`
    /// is the part of the lag that the watchdog spent waiting for a CPU. `synced` covers all of the
    /// role's syncs since startup. `probe` is the duration of the watchdog's test sync.
    pub(crate) fn measure(
        &mut self,
        now: Duration,
        (lag, cpu_wait): (Duration, Duration),
        synced: &DurationHistogram,
        probe: Option<Duration>,
    ) {
        let mut new = DurationHistogram::default();
        if *synced != self.counted_syncs {
            new = synced.since(&self.counted_syncs);
            self.counted_syncs.clone_from(synced);
        }

        let mean = new.sum_us().checked_div(new.count()).map(Duration::from_micros);
        self.syncs.retain(|(at, _)| now < *at + WINDOW);
        self.syncs.extend(mean.or(probe).map(|took| (now, took)));

        // Don't blame the process for time spent on the disk. A tick may wait for two syncs: the
        // sync in progress, and the sync of its own batch.
        let longest = Duration::from_micros(new.quantile_us(1.0).unwrap_or(0));
        self.lags.push_front(lag.saturating_sub(2 * longest).max(cpu_wait));
        self.lags.truncate(LAG_TICKS as usize);
        self.cpu_waits.push_front(cpu_wait);
        self.cpu_waits.truncate(LAG_TICKS as usize);
    }

    /// Whether a symptom is present, or may be about to appear.
    pub(crate) fn is_suspicious(&self) -> bool {
        !self.logged.is_empty()
            || self.lags.iter().take(LAG_TICKS as usize / 2).any(|lag| *lag >= SLOW_LAG)
            || self.slowest_sync() >= Some(SLOW_SYNC)
    }

    /// The slowest of the recent syncs.
    pub(crate) fn slowest_sync(&self) -> Option<Duration> {
        self.syncs.iter().map(|(_, took)| *took).max()
    }

    /// The symptom of this process or its disk, if any. A slow disk also causes lag, so it is
    /// reported in preference to a slow process. The exception is when waiting for a CPU explains
    /// the slow syncs.
    fn own_symptom(&self) -> Option<Symptom> {
        let mut syncs: Vec<Duration> = self.syncs.iter().map(|(_, took)| *took).collect();
        syncs.sort_unstable();
        let median = syncs.get(syncs.len() / 2).filter(|took| syncs.len() >= 3 && **took >= SLOW_SYNC);
        let latest = self.syncs.back().map(|(_, took)| took).filter(|took| **took >= VERY_SLOW_SYNC);
        let explained = self.cpu_waits.iter().sum::<Duration>() * WAITS_PER_SYNC / LAG_TICKS;
        if let Some(took) = latest.or(median).filter(|took| **took > explained) {
            return Some(Symptom::SlowDisk { sync_ms: took.as_millis() as u64 });
        }

        let capped = self.lags.iter().map(|lag| MAX_LAG.min(*lag)).sum::<Duration>() / LAG_TICKS;
        let lag_ms = (self.lags.iter().sum::<Duration>() / LAG_TICKS).as_millis() as u64;
        (capped >= SLOW_LAG).then_some(Symptom::SlowProcess { lag_ms })
    }

    /// All symptoms at this moment, of this process and of its peers.
    pub(crate) fn symptoms(&self, now: Duration, network: &Network) -> Vec<Symptom> {
        let own = self.own_symptom();
        let cluster = network.cluster();
        let peers = cluster.nodes().map(|(peer, _)| peer);
        let peers =
            peers.filter(|peer| cluster.dials(network.node, *peer) || cluster.dials(*peer, network.node));

        let links = peers.filter_map(|peer| {
            let trip = network.round_trip_time(peer).unwrap_or_default();
            if !network.is_connected(peer) || network.unanswered_for(now, peer) > MAX_PING_WAIT + 2 * trip {
                return Some(Symptom::Unreachable(peer));
            }

            // Pings may be queued behind large messages. Ignore a short delay, which one such
            // message can cause. Count a long delay as round-trip time, because the link then has
            // too little bandwidth.
            let queued = Some(network.queueing_delay(now, peer)).filter(|delay| *delay > MAX_PING_WAIT);
            let trip = trip.max(queued.unwrap_or_default());
            let usual = network.shortest_round_trip(peer)?;

            // If this process is slow itself, it reads the replies to its pings late. So it doesn't
            // report its peers as slow.
            let is_slow =
                own.is_none() && trip > 2 * usual.min(MAX_USUAL_ROUND_TRIP) + SLOW_ROUND_TRIP_MARGIN;
            let (round_trip_ms, usual_ms) = (trip.as_millis() as u64, usual.as_millis() as u64);
            is_slow.then_some(Symptom::SlowPeer { peer, round_trip_ms, usual_ms })
        });

        own.into_iter().chain(links).collect()
    }

    /// Logs the symptoms that have begun or ended. Disconnected peers are left out, because the
    /// dialer already logs them.
    pub(crate) fn log_changes(&mut self, now: Duration, network: &Network) {
        for symptom in self.symptoms(now, network) {
            let is_down = symptom.peer().is_some_and(|peer| !network.is_connected(peer));
            if !is_down && self.logged.insert((symptom.kind(), symptom.peer()), now).is_none() {
                warn!("{symptom}");
            }
        }

        self.logged.retain(|(kind, peer), seen_at| {
            let is_over = now >= *seen_at + WINDOW;
            match peer {
                _ if !is_over => {}
                Some(peer) if network.is_connected(*peer) => {
                    info!(%peer, "a slow peer is responding normally again")
                }
                Some(_) => {}
                None => info!(%kind, "this process or its disk is no longer slow"),
            }
            !is_over
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kind of symptom after each run of ticks, which has a count, a lag and a sync.
    fn kinds(runs: &[(u32, u64, Option<u64>)]) -> Vec<&'static str> {
        kinds_with_cpu_wait(0, runs)
    }

    fn kinds_with_cpu_wait(wait_ms: u64, runs: &[(u32, u64, Option<u64>)]) -> Vec<&'static str> {
        let (mut monitor, mut now, mut synced) =
            (HealthMonitor::default(), Duration::ZERO, DurationHistogram::default());
        let run = |&(ticks, lag_ms, sync_ms): &(u32, u64, Option<u64>)| {
            for _ in 0..ticks {
                now += Duration::from_millis(250 + lag_ms);
                sync_ms.iter().for_each(|ms| synced.record(ms * 1_000));
                monitor.measure(
                    now,
                    (Duration::from_millis(lag_ms), Duration::from_millis(wait_ms)),
                    &synced,
                    None,
                );
            }
            monitor.own_symptom().map_or("", |symptom| symptom.kind())
        };
        runs.iter().map(run).collect()
    }

    #[test]
    fn a_symptom_follows_its_cause_and_names_it() {
        let (quick, idle) = ((24, 1, Some(2)), (24, 1, None));
        assert_eq!(kinds(&[quick, (12, 150, Some(100)), quick]), ["", "disk", ""]);
        assert_eq!(kinds(&[quick, (1, 4_000, Some(2_000)), idle]), ["", "disk", ""]);
        assert_eq!(kinds(&[quick, (12, 45, Some(2)), quick]), ["", "process", ""]);
    }

    #[test]
    fn the_disk_of_a_starved_process_is_blamed_only_for_what_its_waits_do_not_explain() {
        assert_eq!(
            kinds_with_cpu_wait(90, &[(24, 90, Some(200)), (24, 900, Some(900))]),
            ["process", "disk"]
        );
    }

    #[test]
    fn the_first_slow_measurement_makes_ticks_frequent_for_a_while() {
        let (ms, synced) = (Duration::from_millis, DurationHistogram::default());
        for (lag, sync) in [(ms(40), None), (ms(1), Some(ms(100)))] {
            let mut monitor = HealthMonitor::default();
            let suspicious = Vec::from_iter((0..40).filter(|&tick| {
                let (lag, sync) = if tick == 5 { (lag, sync) } else { (ms(1), Some(ms(2))) };
                monitor.measure(ms(250 * tick), (lag, ms(0)), &synced, sync);
                monitor.is_suspicious()
            }));
            assert!(suspicious.starts_with(&[5, 6, 7, 8]) && !suspicious.contains(&39), "{suspicious:?}");
        }
    }

    #[test]
    fn one_hiccup_or_an_ordinary_hard_disk_is_no_symptom() {
        let quick = (24, 1, Some(2));
        assert_eq!(kinds(&[quick, (1, 300, Some(300)), (1, 3_000, None), (24, 40, Some(25))]), [""; 4]);
    }
}
