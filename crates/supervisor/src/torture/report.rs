//! The result of a torture, as Markdown for people and as JSON for programs.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::io;
use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use super::workload::Gaps;

/// The result of a whole torture.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct Report {
    /// The seed of every choice.
    pub(super) seed: u64,
    /// Seconds that it lasted.
    pub(super) seconds: f64,
    /// Number of rounds that were finished.
    pub(super) rounds: u64,
    /// Calls of clients. All of them were checked.
    pub(super) calls: Calls,
    /// Number of elections.
    pub(super) elections: u64,
    /// Results by kind of fault.
    pub(super) faults: BTreeMap<&'static str, FaultStats>,
    /// Each failure as text, with the command that replays the faults.
    pub(super) failures: Vec<String>,
}

/// How calls ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Calls {
    /// Answered.
    pub(super) ok: u64,
    /// Failed for certain.
    pub(super) failed: u64,
    /// Outcome unknown.
    pub(super) unknown: u64,
}

/// Results of one kind of fault.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct FaultStats {
    /// Number of such faults.
    pub(super) times: u64,
    /// Longest time in milliseconds in which some session got no answer to a write.
    pub(super) no_writes_ms: u64,
    /// Longest time in milliseconds in which some session got no answer to a read.
    pub(super) no_reads_ms: u64,
    /// Longest time in milliseconds from the end of the fault until every session was answered.
    pub(super) back_after_ms: u64,
}

impl Report {
    /// Adds the measurements of a fault that has ended.
    pub(super) fn record_fault(&mut self, kind: &'static str, gaps: Gaps, back_after: Duration) {
        let ms = |time: Duration| time.as_millis() as u64;
        let stats = self.faults.entry(kind).or_default();
        stats.times += 1;
        stats.no_writes_ms = stats.no_writes_ms.max(ms(gaps.writes));
        stats.no_reads_ms = stats.no_reads_ms.max(ms(gaps.reads));
        stats.back_after_ms = stats.back_after_ms.max(ms(back_after));
    }

    /// Whether no check failed, some fault has struck, and some call was answered.
    pub(super) fn passed(&self) -> bool {
        self.failures.is_empty() && self.calls.ok > 0 && !self.faults.is_empty()
    }

    /// Writes `report.md` and `report.json`.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        let json = serde_json::to_string_pretty(self).expect("plain data with string keys");
        std::fs::write(dir.join("report.json"), json + "\n")?;
        std::fs::write(dir.join("report.md"), self.markdown())
    }

    /// The report as Markdown.
    pub(super) fn markdown(&self) -> String {
        let Report { seed, seconds, rounds, calls, elections, .. } = self;
        let Calls { ok, failed, unknown } = calls;
        let verdict = if self.passed() { "PASS" } else { "FAIL" };
        let mut text = format!(
            "# Torture: {verdict}\n\n{rounds} rounds in {:.1} minutes, `--seed {seed}`. Clients made {} requests, and every one was checked: \
             {ok} were answered, {failed} failed for certain, {unknown} ended as unknown, all by their deadline. A \
             proposer was elected {elections} times.\n\n",
            seconds / 60.0,
            ok + failed + unknown,
        );
        for failure in &self.failures {
            writeln!(text, "```text\n{}\n```\n", failure.trim_end()).expect("writing to a string can't fail");
        }
        text += "The longest time that any one session had no answer, from the start of the fault until all sessions were answered again:\n\n\
                 | fault | times | no write | no read | answered after its end |\n|---|---|---|---|---|\n";
        for (kind, stats) in &self.faults {
            let [writes, reads, back] =
                [stats.no_writes_ms, stats.no_reads_ms, stats.back_after_ms].map(|ms| ms as f64 / 1e3);
            writeln!(text, "| {kind} | {} | {writes:.2} s | {reads:.2} s | {back:.2} s |", stats.times)
                .expect("writing to a string can't fail");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_has_the_longest_gap_of_each_kind() {
        let mut report = Report { seed: 7, seconds: 90.0, rounds: 2, ..Report::default() };
        assert!(!report.passed(), "no call was answered");
        report.calls.ok = 10;
        assert!(!report.passed(), "there was no fault");
        let gaps = |writes, reads| Gaps {
            writes: Duration::from_millis(writes),
            reads: Duration::from_millis(reads),
        };
        report.record_fault("kill the leader", gaps(120, 30), Duration::from_millis(5));
        report.record_fault("kill the leader", gaps(90, 40), Duration::from_millis(1_500));
        let text = report.markdown();
        assert!(text.contains("| kill the leader | 2 | 0.12 s | 0.04 s | 1.50 s |"), "{text}");
        assert!(text.starts_with("# Torture: PASS\n"), "{text}");
        report.failures.push("round 1: a value was lost".into());
        let text = report.markdown();
        assert!(text.starts_with("# Torture: FAIL\n") && text.contains("a value was lost"), "{text}");
    }
}
