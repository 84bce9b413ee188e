//! Compares the shipped alerting rules with the assessment of `synod status`.
//!
//! Each seed scrapes a cluster before and after degrading it, and has promtool evaluate the rules.
//! Both states are jobs of one Prometheus, as two clusters would be. Further jobs have only the
//! metrics of release 0.1.5, on all processes or on half of them. Some seeds give all targets a
//! `node` label, which collides with Synod's. In each job, these must hold:
//!
//! 1. An outage pages, and nothing else is called an outage.
//! 2. A role's alert pages if the role is configured with spare members, and has none left.
//! 3. It doesn't page otherwise. The rules may be too cautious only if several links are broken, or
//!    would fail to reconnect.
//! 4. Nothing pages for a cluster without a problem.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::process::Command;

use futures::future::join_all;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::*;

/// The number of scrapes. The rules see them a minute apart, which covers the delay of every page.
const SCRAPES: usize = 4;
const NEW_IN_0_1_6: [&str; 7] = [
    "synod_active",
    "synod_reliable",
    "synod_peer_reachable",
    "synod_peer_listed",
    "synod_peer_trial_failed",
    "synod_learner_loading",
    "synod_learner_quota_exceeded",
];
const RULES: &str = include_str!("../../../../../deploy/metrics/alerts.yml");
const OUTAGE_ALERTS: &str = "SynodNoLeader|SynodUnavailable";

/// Which processes export only the metrics of release 0.1.5.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Upgrade {
    Finished,
    Halfway,
    NotBegun,
}

impl Upgrade {
    fn is_old(self, process: usize) -> bool {
        self == Upgrade::NotBegun || (self == Upgrade::Halfway && process & 1 == 0)
    }
}

/// Whether the scrape job gives its targets a `node` label, as many Kubernetes jobs do.
#[derive(Clone, Copy, Debug)]
enum TargetLabel {
    Absent,
    /// Prometheus renames Synod's label to `exported_node`.
    Wins,
    /// With `honor_labels`, only the series without Synod's label get the target's.
    Yields,
}

impl TargetLabel {
    /// The labels that Prometheus stores for a sample that has these `labels` on the page.
    fn apply(self, labels: &str) -> String {
        match self {
            TargetLabel::Absent => labels.into(),
            TargetLabel::Yields if labels.contains("node=") => labels.into(),
            _ => format!("node=\"host\",{}", labels.replace("node=", "exported_node=")),
        }
    }
}

/// The part of an assessment that decides what must page.
#[derive(Debug, PartialEq)]
struct Verdict {
    outage: Option<ProblemKind>,
    /// For each role's alert, whether the role has lost all its spare members.
    exhausted: [(&'static str, bool); 3],
    problems: BTreeSet<ProblemKind>,
}

impl Verdict {
    fn of(fleet: &Fleet, seen: &Overview) -> Verdict {
        let (file, spare) = (&fleet.file, seen.assessment.spare);
        Verdict {
            outage: seen.assessment.outage().map(|problem| problem.kind),
            exhausted: [
                ("SynodNoMoreFailures", file.quorums.failures_survived() > 0 && spare.acceptors == 0),
                ("SynodNoSpareProposer", file.proposers.len() > 1 && spare.proposers == 0),
                ("SynodNoSpareLearner", file.learners.len() > 1 && spare.learners == 0),
            ],
            problems: seen.assessment.problems.iter().map(|problem| problem.kind).collect(),
        }
    }

    /// PromQL queries that return nothing if the alerts of `job` agree with this verdict.
    fn violations(&self, job: &str, upgrade: Upgrade, hides_full_disk: bool) -> Vec<String> {
        let pages = |names: &str| {
            format!("ALERTS{{job='{job}', severity='page', alertstate='firing', alertname=~'{names}'}}")
        };

        // Release 0.1.5 doesn't export all problems of a member, such as a disk that has yet to
        // refuse a vote. Something must still page, but it may be another alert.
        // The same holds if a proposer would need a full acceptor after it has lost a link.
        let has = |kind| self.problems.contains(&kind);
        let is_exact =
            !has(ProblemKind::Member) || (upgrade == Upgrade::Finished && !has(ProblemKind::Reconnect));
        let missing = |names: &str| format!("absent({})", pages(if is_exact { names } else { ".+" }));
        match self.outage {
            Some(ProblemKind::StoreFull) => return vec![missing("SynodClusterFull")],
            Some(_) => return vec![missing(OUTAGE_ALERTS)],
            None if self.problems.is_empty() => return vec![pages(".+")],
            None => {}
        }

        // Nothing in the metrics of release 0.1.5 shows a stale cluster file or a failed trial.
        let hides_file =
            upgrade != Upgrade::Finished && (has(ProblemKind::StaleFile) || has(ProblemKind::Reconnect));
        let is_visible = !hides_file && !hides_full_disk;
        let mut violations = vec![pages(OUTAGE_ALERTS)];
        for (alert, is_exhausted) in self.exhausted {
            if is_exhausted && is_visible {
                violations.push(missing(alert));
            } else if !is_exhausted && !has(ProblemKind::BrokenLinks) && !has(ProblemKind::Reconnect) {
                violations.push(pages(alert));
            }
        }
        violations
    }
}

/// The metrics and the assessment of the same period.
struct Observation {
    /// For each scrape, the page of each process that has answered.
    scrapes: Vec<Vec<Option<String>>>,
    verdict: Verdict,
    status: String,
}

impl Observation {
    async fn of(fleet: &Fleet) -> Observation {
        for _ in 0..5 {
            let before = Verdict::of(fleet, &overview(&fleet.file).await);
            let mut scrapes = Vec::new();
            for _ in 0..SCRAPES {
                scrapes.push(join_all(fleet.indices().map(|index| scrape(fleet, index))).await);
                sleep(Duration::from_millis(300)).await;
            }

            let seen = overview(&fleet.file).await;
            let verdict = Verdict::of(fleet, &seen);
            if verdict == before {
                return Observation { scrapes, verdict, status: seen.to_string() };
            }
        }
        panic!("the assessment keeps changing");
    }

    /// Whether a separate acceptor of release 0.1.5 has a full disk, but hasn't refused a vote
    /// since it started. Its metrics are then those of a healthy acceptor.
    fn hides_full_disk(&self, upgrade: Upgrade) -> bool {
        let signs = ["synod_active 0", "synod_acceptor_open 1", "synod_acceptor_disk_full 0"];
        let has_signs = |page: &str| signs.iter().all(|sign| page.lines().any(|line| line == *sign));
        let mut pages = self.scrapes[SCRAPES - 1].iter().enumerate();
        pages.any(|(index, page)| upgrade.is_old(index) && page.as_deref().is_some_and(has_signs))
    }

    /// The scrapes as promtool's input series.
    fn series(&self, job: &str, upgrade: Upgrade, target: TargetLabel) -> Vec<Value> {
        let mut series = BTreeMap::<String, [&str; SCRAPES]>::new();
        for (minute, pages) in self.scrapes.iter().enumerate() {
            for (index, page) in pages.iter().enumerate() {
                let up = if page.is_some() { "up 1" } else { "up 0" };
                for line in
                    page.iter().flat_map(|page| page.lines()).filter(|line| is_needed(line)).chain([up])
                {
                    let (selector, value) = line.rsplit_once(' ').unwrap();
                    let (name, labels) = selector.split_once('{').unwrap_or((selector, "}"));
                    if !(upgrade.is_old(index) && NEW_IN_0_1_6.contains(&name)) {
                        let labels = target.apply(labels);
                        let selector = format!("{name}{{job=\"{job}\",instance=\"host{index}\",{labels}");
                        series.entry(selector).or_insert(["stale"; SCRAPES])[minute] = value;
                    }
                }
            }
        }
        series
            .iter()
            .map(|(series, values)| json!({ "series": series, "values": values.join(" ") }))
            .collect()
    }
}

/// Whether a line of a page is a sample that the rules mention, apart from histograms and trials
/// that have succeeded. promtool limits the number of samples in a query.
fn is_needed(line: &str) -> bool {
    let name = line.split(['{', ' ']).next().unwrap();
    (name.starts_with("synod_") || name.starts_with("etcd_"))
        && !name.contains("_seconds")
        && !(name == "synod_peer_trial_failed" && line.ends_with(" 0"))
        && RULES.contains(name)
}

pub(super) async fn scrape(fleet: &Fleet, index: usize) -> Option<String> {
    let port = if fleet.layout == Layout::Etcd { 2379 } else { 7101 };
    let host = &fleet.processes[index].machine.host;
    let address = format!("{}:{port}", host.address());
    let request = async move { timeout(Duration::from_secs(10), page(&address, "/metrics")).await };

    // An encrypted cluster shows its metrics without a certificate only to the same host.
    let reply = if fleet.is_encrypted() { host.spawn(request).await.unwrap() } else { request.await };
    let (code, text) = reply.ok()?;
    (code == 200).then_some(text)
}

fn assert_alerts_agree(before: &Observation, after: &Observation) {
    let target = each_of("TARGET_LABEL", &[TargetLabel::Absent, TargetLabel::Wins, TargetLabel::Yields]);
    let mut series = Vec::new();
    let mut queries = Vec::new();
    for (name, observation) in [("before", before), ("after", after)] {
        for upgrade in [Upgrade::Finished, Upgrade::Halfway, Upgrade::NotBegun] {
            let job = format!("synod-{name}-{upgrade:?}");
            series.extend(observation.series(&job, upgrade, target));
            queries.extend(observation.verdict.violations(
                &job,
                upgrade,
                observation.hides_full_disk(upgrade),
            ));
        }
    }

    let last_scrape = format!("{}m", SCRAPES - 1);
    let is_empty = |query| json!({ "expr": query, "eval_time": last_scrape, "exp_samples": [] });
    let test = json!({
        "rule_files": ["alerts.yml"],
        "evaluation_interval": "1m",
        "tests": [{
            "interval": "1m",
            "input_series": series,
            "promql_expr_test": Vec::from_iter(queries.into_iter().map(is_empty)),
        }],
    });

    std::fs::write(folder().join("alerts.yml"), RULES).unwrap();

    // JSON is valid YAML.
    let file = folder().join("alerts_test.yml");
    std::fs::write(&file, format!("{test:#}")).unwrap();
    match Command::new("promtool").args(["test", "rules"]).arg(file).env("TMPDIR", folder()).output() {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            synod_tests::skip("promtool isn't installed; it comes with Prometheus");
        }
        output => {
            let output = output.unwrap();
            let report = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
            let Observation { verdict, status, .. } = after;
            assert!(output.status.success(), "the alerts disagree with {verdict:?}\n{report}\n{status}");
        }
    }
}

async fn check_alerts(mut fleet: Fleet, degrade: impl AsyncFnOnce(&mut Fleet)) {
    sleep(SETTLING).await;
    let before = Observation::of(&fleet).await;
    degrade(&mut fleet).await;
    sleep(SETTLING).await;
    assert_alerts_agree(&before, &Observation::of(&fleet).await);
}

#[test]
fn alerts_agree_with_the_assessment() {
    use Fault::*;
    for_several_seeds(12, async || {
        let layout = each_of("LAYOUT", &[Layout::Daemons, Layout::Servers, Layout::TwoNames, Layout::Etcd]);

        // `CutOffObserver` doesn't apply, because it changes only the view of `synod status`.
        let mut kinds = vec![FullDisk, FullStore, Crash, Partition, OneWayCuts, OneWayCuts];
        kinds.extend(match layout {
            Layout::Daemons => vec![PeerName, LearnersCutOff, Partition],
            Layout::Servers | Layout::TwoNames => vec![PeerName, OwnName],
            Layout::Etcd => vec![],
        });
        if layout != Layout::Etcd {
            kinds.extend([EditedFile, EditedFile, HalfRenewed, HalfRenewed, DeadGateway]);
        }
        let mut faults = some(kinds, [1, 1, 2, 3][below(4)]);
        faults.sort();
        faults.dedup();

        check_alerts(fleet_for(layout, &faults).await, async |fleet| {
            for fault in faults {
                inject(fleet, fault).await;
            }
        })
        .await;
    });
}

#[test]
fn alerts_page_when_a_role_loses_its_last_spare_or_its_last_member() {
    #[derive(Clone, Copy, Debug)]
    enum Role {
        Acceptors,
        Proposers,
        Learners,
    }
    use Role::*;

    for_seeds(async || {
        let losses = [
            (Learners, 3),
            (Learners, 2),
            (Learners, 1),
            (Proposers, 3),
            (Proposers, 2),
            (Proposers, 1),
            (Acceptors, 1),
        ];
        let (role, lost) = each_of("LOSS", &losses);
        let prefix = match role {
            Acceptors => "a",
            Proposers => "p",
            Learners => "l",
        };
        check_alerts(Fleet::form(Layout::Daemons, 3).await, async |fleet| {
            some(running(fleet, prefix), lost).into_iter().for_each(|index| fleet.kill(index));
        })
        .await;
    });
}

#[test]
fn alerts_page_when_failed_trial_handshakes_leave_no_spare() {
    for_seeds(async || {
        let (layout, role) = each_of(
            "RENEWED",
            &[
                (Layout::Daemons, "a1"),
                (Layout::Daemons, "p"),
                (Layout::Daemons, "l"),
                (Layout::Servers, "a1"),
            ],
        );
        let fleet = fleet_for(layout, &[Fault::HalfRenewed]).await;
        sleep(SETTLING).await;
        let before = Observation::of(&fleet).await;

        files::trust_both(&fleet.file);
        some(running(&fleet, role), 2).into_iter().for_each(|index| renew(&fleet, index));
        sleep(SETTLING).await;

        let after = Observation::of(&fleet).await;
        assert!(after.verdict.exhausted.iter().any(|(_, is_exhausted)| *is_exhausted), "{}", after.status);
        assert_alerts_agree(&before, &after);
    });
}

#[test]
fn alerts_dont_page_for_spare_members_that_were_never_configured() {
    for_seeds(async || {
        let (layout, count) = each_of(
            "SIZE",
            &[(Layout::Daemons, 1), (Layout::Servers, 1), (Layout::Etcd, 1), (Layout::Daemons, 2)],
        );
        check_alerts(Fleet::form(layout, count).await, async |fleet| fleet.kill(running(fleet, "l")[0]))
            .await;
    });
}
