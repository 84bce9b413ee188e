//! What a workload measures: counts, latencies, availability, and the longest time without an
//! acknowledged write.

use std::num::NonZeroU32;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::LABEL_BYTES;
use super::config::Config;
use crate::outcome::CallError;

/// The most violations that are described. All are counted.
const MAX_DESCRIBED: usize = 20;
/// The longest latency that is recorded, in microseconds: an hour.
const MAX_LATENCY_US: u64 = 3_600_000_000;
/// The cluster counts as unavailable while calls wait and none succeeds, if that lasts longer than
/// this. A shorter wait may be the ordinary latency of a distant or busy cluster.
const MIN_OUTAGE: Duration = Duration::from_millis(500);

/// The statistics of one second of a workload.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Second {
    /// The wall-clock time at the end of this second, in seconds since 1970.
    pub time: f64,
    /// The same moment, in seconds since the start of the workload.
    pub at: f64,
    /// The exact length of this second. The last one may be shorter.
    pub seconds: f64,
    /// The calls that succeeded in this second.
    pub ok: u64,
    /// The calls that failed for certain in this second.
    pub failed: u64,
    /// The calls that ended as unknown in this second.
    pub unknown: u64,
    /// The p50 latency of this second in microseconds, or `None` if no call succeeded.
    pub p50_us: Option<u64>,
    /// The p99 latency of this second in microseconds, or `None` if no call succeeded.
    pub p99_us: Option<u64>,
}

/// The statistics of a whole run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// The seconds from the start to the end, or to the last reply if that came later.
    pub seconds: f64,
    /// The calls that succeeded.
    pub ok: u64,
    /// The calls that failed for certain.
    pub failed: u64,
    /// The calls that ended as unknown.
    pub unknown: u64,
    /// The calls that were due, but that no client was free to send before the end.
    pub unsent: u64,
    /// The share of the time in which the cluster served, from 0 to 1.
    pub availability: f64,
    /// The throughput of successful calls, in ops/s.
    pub ops_per_s: f64,
    /// The p50 latency of successful calls in microseconds, or `None` if there were none. With a
    /// fixed rate, all other calls count too, each with the time that it has waited.
    pub p50_us: Option<u64>,
    /// The p99 latency of the same calls.
    pub p99_us: Option<u64>,
    /// Their max latency.
    pub max_us: Option<u64>,
    /// The longest time without an acknowledged write, in milliseconds, or `None` if the workload
    /// has no writes.
    pub longest_gap_ms: Option<u64>,
    /// The number of impossible replies.
    pub violations: u64,
    /// Descriptions of the first of them.
    pub violations_described: Vec<String>,
    /// The calls that were due per second, if that was fixed.
    pub rate: Option<NonZeroU32>,
    /// The number of logical clients.
    pub clients: usize,
    /// The number of sessions that they shared.
    pub sessions: usize,
    /// The size of a value in bytes.
    pub value_bytes: usize,
    /// The seed from which the operations were drawn.
    pub seed: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    ok: u64,
    failed: u64,
    unknown: u64,
}

#[derive(Debug)]
pub(super) struct Recorder {
    /// When the run was stopped early.
    stopped_at: Option<Instant>,
    started_at: Instant,
    has_rate: bool,
    total: Counts,
    latencies: Histogram<u64>,
    recent: Counts,
    recent_latencies: Histogram<u64>,
    /// When the current second began.
    recent_since: Instant,
    in_flight: usize,
    /// Since when calls have been waiting or failing without any success.
    waiting_since: Option<Instant>,
    /// The total length of the outages that have ended.
    unavailable: Duration,
    last_ok: Instant,
    last_write: Instant,
    longest_gap: Duration,
    violations: u64,
    described: Vec<String>,
}

impl Recorder {
    pub(super) fn new(started_at: Instant, config: &Config) -> Recorder {
        // Fixed bounds: in a histogram that grows by itself, `saturating_record` would cut a
        // latency to the size reached so far.
        let histogram = || {
            Histogram::new_with_bounds(1, MAX_LATENCY_US, 3).expect("the bounds and three digits are allowed")
        };
        Recorder {
            stopped_at: None,
            started_at,
            has_rate: config.rate.is_some(),
            total: Counts::default(),
            latencies: histogram(),
            recent: Counts::default(),
            recent_latencies: histogram(),
            recent_since: started_at,
            in_flight: 0,
            waiting_since: None,
            unavailable: Duration::ZERO,
            last_ok: started_at,
            last_write: started_at,
            longest_gap: Duration::ZERO,
            violations: 0,
            described: Vec::new(),
        }
    }

    /// Notes that a call is sent, which was `due` at that time.
    pub(super) fn begin(&mut self, due: Instant) {
        self.in_flight += 1;
        self.waiting_since.get_or_insert(due.max(self.last_ok));
    }

    /// Notes that a call has ended.
    pub(super) fn record(&mut self, due: Instant, now: Instant, result: &Result<(), CallError>, write: bool) {
        self.in_flight -= 1;
        let micros = (now - due).as_micros() as u64;
        if result.is_ok() || self.has_rate {
            self.latencies.saturating_record(micros);
        }

        let counts = [&mut self.total, &mut self.recent];
        match result {
            Ok(()) => {
                counts.into_iter().for_each(|counts| counts.ok += 1);
                self.recent_latencies.saturating_record(micros);
                self.unavailable += self.current_outage(now);
                self.waiting_since = (self.in_flight > 0).then_some(now);
                self.last_ok = now;
                if write {
                    self.longest_gap = self.longest_gap.max(now - self.last_write);
                    self.last_write = now;
                }
            }
            Err(CallError::Failed(_)) => counts.into_iter().for_each(|counts| counts.failed += 1),
            Err(CallError::Unknown) => counts.into_iter().for_each(|counts| counts.unknown += 1),
        }
    }

    /// The length of the outage that is going on at `now`, or zero.
    fn current_outage(&self, now: Instant) -> Duration {
        self.waiting_since.map(|since| now - since).filter(|wait| *wait > MIN_OUTAGE).unwrap_or_default()
    }

    pub(super) fn violation(&mut self, what: String) {
        self.violations += 1;
        if self.described.len() < MAX_DESCRIBED {
            self.described.push(what);
        }
    }

    /// Makes the clients begin no new calls.
    pub(super) fn stop(&mut self) {
        self.stopped_at = Some(Instant::now());
    }

    pub(super) fn stopped_at(&self) -> Option<Instant> {
        self.stopped_at
    }

    /// Whether the clients should begin no new calls: the run was stopped, or `calls` have
    /// succeeded.
    pub(super) fn should_stop(&self, calls: Option<u64>) -> bool {
        self.stopped_at.is_some() || calls.is_some_and(|calls| self.total.ok >= calls)
    }

    /// The counts and latencies since the last call of this function.
    pub(super) fn second(&mut self) -> Second {
        let Counts { ok, failed, unknown } = std::mem::take(&mut self.recent);
        let now = Instant::now();
        let rounded = |time: Duration| time.as_millis() as f64 / 1e3;
        let latency = |quantile| (ok > 0).then(|| self.recent_latencies.value_at_quantile(quantile));
        let second = Second {
            time: rounded(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
            at: rounded(now - self.started_at),
            seconds: rounded(now - self.recent_since),
            ok,
            failed,
            unknown,
            p50_us: latency(0.5),
            p99_us: latency(0.99),
        };

        self.recent_latencies.reset();
        self.recent_since = now;
        second
    }

    /// The report of the whole run. The clients began calls until `stopped`. `unsent` has the times
    /// at which the calls were due that they didn't begin.
    pub(super) fn report(
        &self,
        config: &Config,
        stopped: Instant,
        unsent: impl Iterator<Item = Instant>,
    ) -> Report {
        let end = stopped.max(self.last_ok);
        let seconds = (end - self.started_at).as_secs_f64();
        let Counts { ok, failed, unknown } = self.total;
        let gap = self.longest_gap.max(end - self.last_write);
        let unavailable = self.unavailable + self.current_outage(end);

        let mut latencies = self.latencies.clone();
        unsent.for_each(|due| latencies.saturating_record((end - due).as_micros() as u64));
        let latency = |quantile| (ok > 0).then(|| latencies.value_at_quantile(quantile));

        Report {
            seconds,
            ok,
            failed,
            unknown,
            unsent: latencies.len() - self.latencies.len(),
            availability: if ok > 0 { 1.0 - unavailable.as_secs_f64() / seconds } else { 0.0 },
            ops_per_s: ok as f64 / seconds,
            p50_us: latency(0.5),
            p99_us: latency(0.99),
            max_us: latency(1.0),
            longest_gap_ms: (config.mix.get < 100).then_some(gap.as_millis() as u64),
            rate: config.rate,
            violations: self.violations,
            violations_described: self.described.clone(),
            clients: config.clients,
            sessions: config.session_count(),
            value_bytes: config.value_bytes.max(LABEL_BYTES),
            seed: config.seed,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter::empty;

    use super::*;

    #[test]
    fn the_report_has_the_percentiles_of_the_latencies() {
        let started_at = Instant::now();
        let mut recorder = Recorder::new(started_at, &Config::default());
        for millis in 1..=100 {
            recorder.begin(started_at);
            recorder.record(started_at, started_at + Duration::from_millis(millis), &Ok(()), true);
        }
        let report = recorder.report(&Config::default(), started_at, empty());
        let near =
            |reported: Option<u64>, expected: u64| reported.unwrap().abs_diff(expected) <= expected / 500;
        assert!(near(report.p50_us, 50_000) && near(report.p99_us, 99_000), "{report:?}");
        assert!(near(report.max_us, 100_000), "{report:?}");
        assert_eq!(report.longest_gap_ms, Some(1));
    }

    #[test]
    fn an_outage_counts_by_its_length_and_idle_time_does_not() {
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        let config = Config { rate: NonZeroU32::new(1), ..Config::default() };
        let mut recorder = Recorder::new(start, &config);
        let mut call = |due, end, result| {
            recorder.begin(at(due));
            recorder.record(at(due), at(end), &result, true);
            recorder.second()
        };

        // A slow reply, a pause of the client, an outage of 2 s, and one that lasts until the end.
        assert!(call(0, 500, Ok(())).p99_us.is_some());
        call(2_000, 4_000, Ok(()));
        assert_eq!(call(5_000, 6_000, Err(CallError::Unknown)).p99_us, None);

        let report = recorder.report(&config, at(10_000), [at(6_000)].into_iter());
        assert!((report.availability - 0.3).abs() < 1e-9, "{report:?}");
        assert!(report.unsent == 1 && report.p99_us >= Some(4_000_000), "{report:?}");
    }

    #[test]
    fn the_report_has_the_size_of_the_values_that_were_written() {
        let now = Instant::now();
        for (value_bytes, written) in [(1, LABEL_BYTES), (100, 100)] {
            let config = Config { value_bytes, ..Config::default() };
            let report = Recorder::new(now, &config).report(&config, now, empty());
            assert_eq!(report.value_bytes, written, "the reported size is wrong");
        }
    }
}
