//! The verdict of a demo or soak test: its measurements, the conditions for passing, and the
//! report. No I/O.

use std::fmt::Write;

use crate::supervision::ProcessCounts;

/// Results of a demo or soak.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// Calls that ended ok, with those of the checks at the end.
    pub ok: u64,
    /// Calls that failed.
    pub failed: u64,
    /// Calls whose outcome is unknown.
    pub unknown: u64,
    /// Answers that contradict what was acknowledged.
    pub violations: u64,
    /// Keys that were read back at the end.
    pub read_back: u64,
    /// Median latency, in microseconds.
    pub p50_us: u64,
    /// 99th percentile of the latency, in microseconds.
    pub p99_us: u64,
    /// Maximum latency, in microseconds.
    pub max_us: u64,
    /// Longest time in microseconds in which no call ended ok.
    pub longest_gap_us: u64,
    /// Kills, restarts and other deaths.
    pub counts: ProcessCounts,
    /// Whether every process served at the end.
    pub all_serve: bool,
    /// Other errors, as sentences.
    pub others: Vec<String>,
}

impl Findings {
    /// The reasons why the run has failed; empty if it has passed.
    pub(crate) fn failures(&self) -> Vec<String> {
        let mut failures = Vec::new();
        let mut require = |holds: bool, otherwise: String| {
            if !holds {
                failures.push(otherwise);
            }
        };
        let ProcessCounts { kills, restarts, deaths } = self.counts;
        require(
            self.violations == 0,
            format!("{} responses contradict acknowledged writes", self.violations),
        );
        require(self.failed == 0, format!("{} requests failed", self.failed));
        require(self.unknown == 0, format!("the outcome of {} requests is unknown", self.unknown));
        require(self.ok > 0, "no request was answered".into());
        require(self.read_back > 0, "no key was read back".into());
        require(kills > 0, "no process was killed".into());
        require(kills == restarts, format!("{kills} processes were killed, but {restarts} were restarted"));
        require(deaths == 0, format!("processes exited unexpectedly {deaths} times"));
        require(self.all_serve, "some processes weren't serving at the end".into());
        failures.extend(self.others.iter().cloned());
        failures
    }

    /// The report, ending in the verdict.
    pub(crate) fn report(&self) -> String {
        let mut text = String::new();
        let mut line = |name: &str, rest: String| {
            writeln!(text, "  {name:<12} {rest}").expect("writing to a string can't fail");
        };
        line("operations", format!("{} ok, {} failed, {} unknown", self.ok, self.failed, self.unknown));
        let [p50, p99, max, gap] = [self.p50_us, self.p99_us, self.max_us, self.longest_gap_us].map(duration);
        line("latency", format!("p50 {p50}, p99 {p99}, max {max}; longest gap {gap}"));
        line("chaos", format!("{} kills, {} restarts", self.counts.kills, self.counts.restarts));
        line("checked", format!("{} keys read back, {} violations", self.read_back, self.violations));
        let failures = self.failures();
        let verdict =
            if failures.is_empty() { "PASS".into() } else { format!("FAIL: {}", failures.join("; ")) };
        text + "verdict: " + &verdict
    }
}

/// Microseconds in readable form: three digits and a unit.
fn duration(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} us"),
        1_000..100_000 => format!("{:.1} ms", us as f64 / 1e3),
        100_000..1_000_000 => format!("{} ms", us / 1_000),
        1_000_000.. => format!("{:.2} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn good() -> Findings {
        Findings {
            ok: 1_000,
            read_back: 10,
            p50_us: 900,
            p99_us: 12_300,
            max_us: 345_678,
            longest_gap_us: 1_234_567,
            counts: ProcessCounts { kills: 3, restarts: 3, deaths: 0 },
            all_serve: true,
            ..Findings::default()
        }
    }

    #[test]
    fn a_good_run_passes_with_this_report() {
        let expected = "  operations   1000 ok, 0 failed, 0 unknown\n  latency      p50 900 us, p99 12.3 ms, max 345 ms; \
                        longest gap 1.23 s\n  chaos        3 kills, 3 restarts\n  checked      10 keys read back, 0 violations\n\
                        verdict: PASS";
        assert_eq!(good().report(), expected);
    }

    #[test]
    fn each_failure_alone_fails_the_run_and_is_named() {
        let bad: [(&str, Findings); 10] = [
            ("contradict", Findings { violations: 1, ..good() }),
            ("requests failed", Findings { failed: 1, ..good() }),
            ("unknown", Findings { unknown: 1, ..good() }),
            ("no request", Findings { ok: 0, ..good() }),
            ("read back", Findings { read_back: 0, ..good() }),
            ("no process was killed", Findings { counts: ProcessCounts::default(), ..good() }),
            (
                "3 processes were killed, but 2",
                Findings { counts: ProcessCounts { kills: 3, restarts: 2, deaths: 0 }, ..good() },
            ),
            (
                "exited unexpectedly",
                Findings { counts: ProcessCounts { kills: 3, restarts: 3, deaths: 1 }, ..good() },
            ),
            ("weren't serving", Findings { all_serve: false, ..good() }),
            ("too large", Findings { others: vec!["too large".into()], ..good() }),
        ];
        for (word, findings) in bad {
            let failures = findings.failures();
            assert!(failures.len() == 1 && failures[0].contains(word), "{word}: {failures:?}");
            assert!(findings.report().contains("verdict: FAIL: "));
        }
    }
}
