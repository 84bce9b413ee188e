//! The torture's main loop. Each round injects a fault, waits for recovery, and runs every check.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use synod_checker::{Stats, certificate};
use synod_console::println;
use tokio::time::{Instant, timeout};

use super::fault_catalog::FaultKind;
use super::fault_order::{self, draw};
use super::history::RoundHistory;
use super::mixed_version::UpgradeSchedule;
use super::releases::Releases;
use super::report::Report;
use super::targets::Targets;
use super::workload::Workload;
use crate::fault::{inject, names_with_verb};
use crate::scenario::RECOVERY_TIMEOUT;
use crate::timeline::Event;

/// Size at which a log is rotated.
const MAX_LOG_BYTES: u64 = 16 << 20;

/// The rounds of one torture.
pub(super) struct Rounds {
    targets: Targets,
    kinds: Vec<FaultKind>,
    /// Set in a torture across two releases.
    schedule: Option<UpgradeSchedule>,
    /// The command that repeats the faults.
    replay: String,
    workload: Workload,
    report: Report,
    /// The number of this round.
    round: u64,
    /// The history of the previous round, whose keys still exist.
    previous: Option<Arc<RoundHistory>>,
}

impl Rounds {
    pub(super) fn new(
        targets: Targets,
        kinds: Vec<FaultKind>,
        schedule: Option<UpgradeSchedule>,
        replay: String,
        workload: Workload,
        seed: u64,
        first_round: u64,
    ) -> Rounds {
        let report = Report { seed, ..Report::default() };
        Rounds { targets, kinds, schedule, replay, workload, report, round: first_round, previous: None }
    }

    /// Runs rounds until the time `until`, or until a check fails.
    pub(super) async fn run(&mut self, until: Instant) {
        while self.report.failures.is_empty() && !self.is_over(until) {
            self.round().await;
            self.round += 1;
        }
        if self.report.failures.is_empty() {
            self.final_checks().await;
        }
    }

    fn is_over(&self, until: Instant) -> bool {
        until <= Instant::now() && self.schedule.as_ref().is_none_or(|schedule| schedule.may_end(self.round))
    }

    /// The kinds that this round draws from. Before the upgrade, also draws the releases that
    /// killed processes start.
    fn prepare_round(&mut self) -> Vec<FaultKind> {
        let Some(schedule) = &mut self.schedule else { return self.kinds.clone() };
        let kinds = schedule.kinds(self.round, &self.kinds);
        if schedule.upgraded_by(self.round).is_none() {
            self.targets
                .releases()
                .draw_next_releases(&mut fault_order::release_rng(self.report.seed, self.round));
        }
        kinds
    }

    async fn round(&mut self) {
        let kinds = self.prepare_round();
        let (kind, mut fault, lasts_ms) = draw(&kinds, self.report.seed, self.round, &self.targets);
        let releases_before = self.targets.releases.as_ref().map(Releases::running).unwrap_or_default();
        let (mut what, supervisor) = (fault.to_string(), self.targets.supervisor.clone());
        let (deaths, missed_deadlines) = (supervisor.counts().deaths, self.workload.missed_deadlines());
        self.workload.reset_gaps();
        inject(&supervisor, &mut *fault, Duration::from_millis(lasts_ms)).await;
        let recovery = async {
            timeout(RECOVERY_TIMEOUT, fault.end()).await.is_ok()
                && supervisor.wait_until_serving(RECOVERY_TIMEOUT).await
        };
        let (all_serve, recovery_time) =
            tokio::join!(recovery, self.workload.wait_for_replies(Instant::now(), RECOVERY_TIMEOUT));
        let gaps = self.workload.gaps();
        what.extend(self.targets.releases.as_ref().map(|releases| releases.changes(&releases_before)));
        let round_history = self.workload.start_next_round();
        let checked = match self.previous.replace(round_history) {
            Some(previous) => self.check(previous).await,
            None => 0,
        };
        supervisor.record(&Event::Round {
            round: self.round.to_string(),
            what: what.clone(),
            lasted_ms: lasts_ms,
            no_writes_ms: gaps.writes.as_millis() as u64,
            no_reads_ms: gaps.reads.as_millis() as u64,
            checked,
        });
        for finding in self.targets.releases.as_ref().map(Releases::take_findings).unwrap_or_default() {
            self.fail(self.round, &finding);
        }
        match recovery_time {
            Some(recovery_time) => self.report.record_fault(kind, gaps, recovery_time),
            None => self.fail(
                self.round,
                &format!(
                    "a client session got no response for {RECOVERY_TIMEOUT:?} after this fault: {what}"
                ),
            ),
        }
        if !all_serve {
            let down: Vec<_> = supervisor.state().down().into_iter().collect();
            let subject = if down.is_empty() {
                "a process that lost its disk is".into()
            } else {
                names_with_verb(&down)
            };
            self.fail(
                self.round,
                &format!("{subject} not back to normal {RECOVERY_TIMEOUT:?} after this fault: {what}"),
            );
        }
        if supervisor.counts().deaths > deaths {
            let why =
                "a process exited unexpectedly (see the timeline and the process's log) during this fault";
            self.fail(self.round, &format!("{why}: {what}"));
        }
        if self.workload.missed_deadlines() > missed_deadlines {
            let calls = self.workload.missed_deadlines() - missed_deadlines;
            self.fail(
                self.round,
                &format!("{calls} requests overran their deadline during this fault: {what}"),
            );
        }
        if super::partition_check::can_be_bypassed(&self.targets).await {
            self.fail(
                self.round,
                "the injected partitions have no effect, because the members' addresses bypass the proxies",
            );
        }
        self.report.rounds += 1;
        self.report.elections = supervisor.state().elections;
        if let Err(error) = self.targets.local.rotate_logs(MAX_LOG_BYTES) {
            tracing::warn!(%error, "a log wasn't rotated");
        }
    }

    /// Completes a round's history, and checks it for linearizability. Returns its number of calls.
    async fn check(&mut self, round_history: Arc<RoundHistory>) -> u64 {
        let (missed, round_history) = self.workload.close(round_history).await;
        let round = round_history.round;
        if missed > 0 {
            self.fail(round, &format!("{missed} keys of the previous round couldn't be read and deleted"));
        }
        let history = round_history.into_history();
        let checking = tokio::task::spawn_blocking(move || (certificate(&history), history));
        let (checked, history) = checking.await.expect("the checker doesn't panic");
        let Stats { ok, failed, unknown, .. } = match checked {
            Ok(stats) => stats,
            Err(rejected) => {
                let file = self.targets.local.data_dir.join(format!("history-{round}.txt"));
                let calls: String = history
                    .operations()
                    .iter()
                    .map(|call| format!("{} {call}\n", String::from_utf8_lossy(&call.key)))
                    .collect();
                let detail = match std::fs::write(&file, calls) {
                    Ok(()) => format!("the history of requests is in {}", file.display()),
                    Err(error) => {
                        format!("cannot write the history of requests to {}: {error}", file.display())
                    }
                };
                self.fail(round, &format!("some responses were wrong; {detail}\n{rejected}"));
                return history.operations().len() as u64;
            }
        };
        self.report.calls.ok += ok as u64;
        self.report.calls.failed += failed as u64;
        self.report.calls.unknown += unknown as u64;
        (ok + failed + unknown) as u64
    }

    /// After the last round: checks the remaining histories, that no resources have leaked, and
    /// that all learners have the same, empty state.
    async fn final_checks(&mut self) {
        self.workload.stop().await;
        let last = self.workload.start_next_round();
        for round_history in self.previous.take().into_iter().chain([last]) {
            self.check(round_history).await;
        }
        self.workload.close_cleanup_session().await;
        for detail in super::leak_check::find_leaks(&self.targets).await {
            self.fail(self.round, &format!("all clients have disconnected, but {detail}"));
        }
        let Some(learners) = self.targets.supervisor.wait_for_learners_in_sync(RECOVERY_TIMEOUT).await else {
            return self.fail(self.round, "the learners didn't reach the same slot");
        };
        let states: BTreeMap<_, _> =
            learners.iter().map(|(id, status)| (*id, (status.chain, status.keys))).collect();
        if states.values().collect::<BTreeSet<_>>().len() > 1 {
            let why = "the learners' hash chains or numbers of keys differ";
            self.fail(self.round, &format!("{why}: {states:x?}"));
        } else if states.values().any(|(_, keys)| *keys > 0) {
            self.fail(self.round, &format!("deleted keys still exist: {states:x?}"));
        }
    }

    /// Records a failure, with the command that replays the faults.
    fn fail(&mut self, round: u64, why: &str) {
        let replay = match self.schedule.as_ref().and_then(|schedule| schedule.upgraded_by(self.round)) {
            // A new cluster has the earlier release, so a replay can't begin after the upgrade.
            Some(upgrade) => {
                format!("{} --round {} --upgrade-round {upgrade}", self.replay, round.min(upgrade))
            }
            None => format!("{} --round {round}", self.replay),
        };
        let failure = format!("round {round}: {why}\nto repeat the same faults: {replay}");
        println!("FAIL: {failure}");
        self.report.failures.push(failure);
    }

    /// Stops everything, writes the report, and removes the data of a run that has passed.
    pub(super) async fn finish(self, elapsed: Duration) -> Result<ExitCode> {
        let Rounds { targets: Targets { supervisor, local, .. }, mut report, .. } = self;
        report.seconds = elapsed.as_secs_f64();
        supervisor.stop().await;
        let dir: &Path = &local.data_dir;
        report.write(dir).context("cannot write the report")?;
        println!("\n{}\nreport.md, report.json and logs are in {}", report.markdown(), dir.display());
        if !report.passed() {
            return Ok(ExitCode::FAILURE);
        }
        local.remove_data().context("cannot remove the processes' data directories")?;
        Ok(ExitCode::SUCCESS)
    }
}
