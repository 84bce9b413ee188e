//! Tests whether a running role could restart: runs the startup checks on the files on disk, and
//! makes a trial handshake with each peer that the role has dialed.
//!
//! A running process depends on neither, because it has learned the members and holds open
//! connections. Without this test, a problem could go unnoticed until a restart fails.
//!
//! Everything runs outside the event loop. The startup checks are repeated every few seconds,
//! because the metrics depend on them. The whole test runs for `synod status`, which sends
//! [`synod_link::RESTART_TEST`] and waits. Health reports and scrapes get the latest result at
//! once. A scrape also starts the trials for a later scrape, so a cluster that nobody monitors
//! makes none.

use std::sync::Arc;

use futures::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use synod_link::{FailedTrial, host, try_handshake};
use synod_process::Network;
use synod_protocol::{Cluster, FileReport, NodeId, Symptom};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Duration, Instant, timeout};

use crate::startup_check::StartupCheck;

/// How long the result of a test is reused.
const MAX_AGE: Duration = Duration::from_secs(2);
/// How long the test waits for the startup checks. Slower checks continue, and their result appears
/// in later reports. Both timeouts together must stay below the 3 s that `synod status` waits.
const FILES_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a trial handshake may take. It allows for one lost SYN.
const TRIAL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The time between two runs of the startup checks, if nobody requests a test.
const FILES_INTERVAL: Duration = Duration::from_secs(5);
/// The shortest time between two rounds of trials that scrapes start.
const TRIALS_INTERVAL: Duration = Duration::from_secs(20);
/// How long health reports show a failed trial, if no later trial replaces it.
const TRIAL_LIFETIME: Duration = Duration::from_secs(30);

/// The result of the latest test.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    /// The cluster file on disk, if there is one and it has passed the checks.
    pub(crate) file: Option<Arc<Cluster>>,
    /// The reason why the role couldn't start or rejoin with its files.
    pub(crate) error: Option<String>,
    /// Whether a test has stopped waiting for the startup checks, so that `file` and `error` may be
    /// out of date.
    pub(crate) is_overdue: bool,
    pub(crate) failed_trials: Vec<FailedTrial>,
    /// When the trials in `failed_trials` began.
    tried_at: Option<Instant>,
}

/// Whether the role's `symptoms` or `files` already show why `trial` has failed: a bad certificate,
/// or a peer that is down or cut off. A slow link explains only a timeout.
pub(crate) fn is_explained(trial: &FailedTrial, symptoms: &[Symptom], files: &FileReport) -> bool {
    let explains = |symptom: &Symptom| {
        symptom.peer() == Some(trial.peer)
            && (trial.error.is_none() || matches!(symptom, Symptom::Unreachable(_)))
    };
    files.peer_certificate.is_some() || symptoms.iter().any(explains)
}

#[derive(Debug, Default)]
struct Shared {
    findings: Mutex<Findings>,
    /// When the latest test ended. It is locked during a test, so that requests share one.
    tested_at: tokio::sync::Mutex<Option<Instant>>,
    /// Locked while the startup checks run, so that checks that hang don't pile up.
    checking: Arc<tokio::sync::Mutex<()>>,
}

/// The restart test of one role.
#[derive(Debug, Default)]
pub(crate) struct RestartCheck {
    shared: Arc<Shared>,
    /// When the startup checks were last due, as a duration since the role started.
    checked_at: Duration,
    /// When a scrape last started the trials, as a duration since the role started.
    scraped_at: Duration,
}

impl RestartCheck {
    pub(crate) fn findings(&self) -> Findings {
        let mut findings = self.shared.findings().clone();
        if findings.tried_at.is_some_and(|at| at.elapsed() > TRIAL_LIFETIME) {
            findings.failed_trials.clear();
        }
        findings
    }

    /// Starts the trials if they are due, and returns the earlier findings. Those don't expire,
    /// because they are as old as the scrape interval, which is unknown.
    pub(crate) fn on_scrape(&mut self, now: Duration, running: &Cluster, network: &Network) -> Findings {
        if now >= self.scraped_at + TRIALS_INTERVAL {
            self.scraped_at = now;
            let shared = Arc::clone(&self.shared);
            let member = Member::new(running, network);
            host::spawn(async move { shared.try_peers(&member).await });
        }
        self.shared.findings().clone()
    }

    /// Starts the startup checks if they are due. `running` is the cluster file with which the
    /// process started.
    pub(crate) fn on_tick(&mut self, now: Duration, running: &Cluster, network: &Network) {
        // A trial fails if its peer is just stopping. Don't hold that against the restarted peer.
        self.shared.findings().failed_trials.retain(|trial| network.is_connected(trial.peer));

        if now < self.checked_at + FILES_INTERVAL {
            return;
        }

        self.checked_at = now;
        if let Some(check) = StartupCheck::of_this_process()
            && let Ok(turn) = Arc::clone(&self.shared.checking).try_lock_owned()
        {
            host::spawn(Arc::clone(&self.shared).check_files(check, Member::new(running, network), turn));
        }
    }

    /// Starts the whole test, and calls `done` when there is a fresh result.
    pub(crate) fn start(&self, running: &Cluster, network: &Network, done: impl FnOnce() + Send + 'static) {
        let (shared, member) = (Arc::clone(&self.shared), Member::new(running, network));
        host::spawn(async move {
            shared.refresh(&member).await;
            done();
        });
    }
}

/// What the test needs to know about the running role.
struct Member {
    node: NodeId,
    running: Cluster,
    /// Its address in the roster.
    recorded: Option<String>,
    /// The connected peers that it has dialed, each with the dialed address.
    peers: Vec<(NodeId, String)>,
}

impl Member {
    fn new(running: &Cluster, network: &Network) -> Arc<Member> {
        Arc::new(Member {
            node: network.node,
            running: running.clone(),
            recorded: network.cluster().address(network.node).map(Into::into),
            peers: network.connected_dials(),
        })
    }
}

impl Shared {
    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock()
    }

    async fn refresh(self: &Arc<Self>, member: &Arc<Member>) {
        let mut tested_at = self.tested_at.lock().await;
        if tested_at.is_some_and(|at| at.elapsed() < MAX_AGE) {
            return;
        }

        // Checks that are already running may have read the files before an edit, so start again.
        let checks = async {
            let Some(check) = StartupCheck::of_this_process() else { return };
            let turn = Arc::clone(&self.checking).lock_owned().await;
            let _ = host::spawn(Arc::clone(self).check_files(check, Arc::clone(member), turn)).await;
        };
        let is_overdue = timeout(FILES_TIMEOUT, checks).await.is_err();
        self.findings().is_overdue = is_overdue;

        self.try_peers(member).await;
        *tested_at = Some(Instant::now());
    }

    async fn try_peers(&self, member: &Member) {
        let began = Some(Instant::now());

        // The file on disk may name other certificates than those in use.
        let file = self.findings().file.clone();
        let cluster = file.as_deref().unwrap_or(&member.running);
        let mut trials = Vec::new();
        for (peer, address) in &member.peers {
            trials.push(try_handshake(cluster, member.node, (*peer, address.as_str()), TRIAL_TIMEOUT));
        }
        let failed = join_all(trials).await.into_iter().filter_map(Result::err).collect();

        // The trials of a scrape and of a test may overlap. The later ones have the newer files.
        let mut findings = self.findings();
        if findings.tried_at <= began {
            findings.failed_trials = failed;
            findings.tried_at = began;
        }
    }

    async fn check_files(
        self: Arc<Self>,
        check: Arc<StartupCheck>,
        member: Arc<Member>,
        _turn: OwnedMutexGuard<()>,
    ) {
        let checked = check.run(member.node, &member.running, member.recorded.as_deref()).await;

        let mut findings = self.findings();
        findings.is_overdue = false;
        findings.error = checked.as_ref().err().cloned();
        findings.file = checked.ok().flatten().map(Arc::new);
    }
}
