//! What a workload measures: counts, latencies, and the longest time without an acknowledged write.

use std::time::Duration;

use hdrhistogram::Histogram;
use serde::Serialize;
use tokio::time::Instant;

use super::LABEL_BYTES;
use super::config::Config;
use crate::outcome::CallError;

/// The most violations that are described. All are counted.
const MAX_DESCRIBED: usize = 20;
/// The longest latency that is recorded, in microseconds: an hour.
const MAX_LATENCY_US: u64 = 3_600_000_000;

/// The statistics of one second of a workload.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Second {
    /// The seconds since the start of the workload.
    pub at: f64,
    /// The calls that succeeded in this second.
    pub ok: u64,
    /// The calls that failed for certain in this second.
    pub failed: u64,
    /// The calls that ended as unknown in this second.
    pub unknown: u64,
    /// The p50 latency of this second, in microseconds.
    pub p50_us: u64,
    /// The p99 latency of this second, in microseconds.
    pub p99_us: u64,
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
    /// The throughput of successful calls, in ops/s.
    pub ops_per_s: f64,
    /// The p50 latency of successful calls, in microseconds.
    pub p50_us: u64,
    /// Their p99 latency, in microseconds.
    pub p99_us: u64,
    /// Their max latency, in microseconds.
    pub max_us: u64,
    /// The longest time without an acknowledged write, in milliseconds, or `None` if the workload
    /// has no writes.
    pub longest_gap_ms: Option<u64>,
    /// The number of impossible replies.
    pub violations: u64,
    /// Descriptions of the first of them.
    pub violations_described: Vec<String>,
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
    /// Whether the run was stopped early.
    is_stopped: bool,
    started_at: Instant,
    has_writes: bool,
    total: Counts,
    latencies: Histogram<u64>,
    recent: Counts,
    recent_latencies: Histogram<u64>,
    last_ok: Instant,
    last_write: Instant,
    longest_gap: Duration,
    violations: u64,
    described: Vec<String>,
}

impl Recorder {
    pub(super) fn new(started_at: Instant, has_writes: bool) -> Recorder {
        // Fixed bounds: in a histogram that grows by itself, `saturating_record` would cut a
        // latency to the size reached so far.
        let histogram = || {
            Histogram::new_with_bounds(1, MAX_LATENCY_US, 3).expect("the bounds and three digits are allowed")
        };
        Recorder {
            is_stopped: false,
            started_at,
            has_writes,
            total: Counts::default(),
            latencies: histogram(),
            recent: Counts::default(),
            recent_latencies: histogram(),
            last_ok: started_at,
            last_write: started_at,
            longest_gap: Duration::ZERO,
            violations: 0,
            described: Vec::new(),
        }
    }

    pub(super) fn record(
        &mut self,
        started_at: Instant,
        now: Instant,
        result: &Result<(), CallError>,
        write: bool,
    ) {
        let counts = [&mut self.total, &mut self.recent];
        match result {
            Ok(()) => {
                counts.into_iter().for_each(|counts| counts.ok += 1);
                let micros = (now - started_at).as_micros() as u64;
                self.latencies.saturating_record(micros);
                self.recent_latencies.saturating_record(micros);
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

    pub(super) fn violation(&mut self, what: String) {
        self.violations += 1;
        if self.described.len() < MAX_DESCRIBED {
            self.described.push(what);
        }
    }

    /// Makes the clients begin no new calls.
    pub(super) fn stop(&mut self) {
        self.is_stopped = true;
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Whether the clients should begin no new calls: the run was stopped, or `calls` have
    /// succeeded.
    pub(super) fn should_stop(&self, calls: Option<u64>) -> bool {
        self.is_stopped || calls.is_some_and(|calls| self.total.ok >= calls)
    }

    /// The counts and latencies since the last call of this function.
    pub(super) fn second(&mut self) -> Second {
        let Counts { ok, failed, unknown } = std::mem::take(&mut self.recent);
        let second = Second {
            at: self.started_at.elapsed().as_secs_f64(),
            ok,
            failed,
            unknown,
            p50_us: self.recent_latencies.value_at_quantile(0.5),
            p99_us: self.recent_latencies.value_at_quantile(0.99),
        };
        self.recent_latencies.reset();
        second
    }

    /// The report of the whole run. The clients began calls until `stopped`.
    pub(super) fn report(&self, config: &Config, stopped: Instant) -> Report {
        let end = stopped.max(self.last_ok);
        let seconds = (end - self.started_at).as_secs_f64();
        let Counts { ok, failed, unknown } = self.total;
        let gap = self.longest_gap.max(end - self.last_write);
        Report {
            seconds,
            ok,
            failed,
            unknown,
            ops_per_s: ok as f64 / seconds,
            p50_us: self.latencies.value_at_quantile(0.5),
            p99_us: self.latencies.value_at_quantile(0.99),
            max_us: self.latencies.max(),
            longest_gap_ms: self.has_writes.then_some(gap.as_millis() as u64),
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
    use super::*;

    #[test]
    fn the_report_has_the_percentiles_of_the_latencies() {
        let started_at = Instant::now();
        let mut recorder = Recorder::new(started_at, true);
        for millis in 1..=100 {
            recorder.record(started_at, started_at + Duration::from_millis(millis), &Ok(()), true);
        }
        let report = recorder.report(&Config::default(), started_at);
        let near = |reported: u64, expected: u64| reported.abs_diff(expected) <= expected / 500;
        assert!(near(report.p50_us, 50_000) && near(report.p99_us, 99_000), "{report:?}");
        assert!(near(report.max_us, 100_000), "{report:?}");
        assert_eq!(report.longest_gap_ms, Some(1));
    }

    #[test]
    fn the_report_has_the_size_of_the_values_that_were_written() {
        let now = Instant::now();
        for (value_bytes, written) in [(1, LABEL_BYTES), (100, 100)] {
            let report = Recorder::new(now, true).report(&Config { value_bytes, ..Config::default() }, now);
            assert_eq!(report.value_bytes, written, "the reported size is wrong");
        }
    }
}
