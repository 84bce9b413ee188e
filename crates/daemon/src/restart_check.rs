//! Tests whether a running role could restart: runs the startup checks on the files on disk, and
//! makes a trial handshake with each peer that the role has dialed.
//!
//! A running process depends on neither, because it has learned the members and holds open
//! connections. Without this test, a problem could go unnoticed until a restart fails.
//!
//! The test runs only for `synod status`, and outside the event loop. The wire protocol has no
//! separate request for it. In every release, the command opens a connection, asks for the counters
//! and then asks for the health report. So the test runs before the first health report on such a
//! connection. Gateways and dashboards, which poll continuously, get the latest result at once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures::future::join_all;
use synod_link::{FailedTrial, host, try_handshake};
use synod_process::{ConnectionId, Network};
use synod_protocol::{Cluster, NodeId};
use tokio::time::{Duration, Instant, timeout};

use crate::startup_check::StartupCheck;

/// How long the result of a test is reused.
const MAX_AGE: Duration = Duration::from_secs(2);
/// How long a report waits for the startup checks. Slower checks continue, and their result appears
/// in later reports. Both timeouts together must stay below the 3 s that `synod status` waits.
const FILES_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a trial handshake may take. It allows for one lost SYN.
const TRIAL_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The number of connections whose requests are remembered.
const MAX_CONNECTIONS: usize = 256;

/// The result of the latest test.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings {
    /// The cluster file on disk, if there is one and it has passed the checks.
    pub(crate) file: Option<Arc<Cluster>>,
    /// The reason why the role couldn't start or rejoin with its files.
    pub(crate) error: Option<String>,
    pub(crate) failed_trials: Vec<FailedTrial>,
}

#[derive(Debug, Default)]
struct Shared {
    findings: Mutex<Findings>,
    /// When the latest test ended. It is locked during a test, so that requests share one.
    ended_at: tokio::sync::Mutex<Option<Instant>>,
    /// Locked while the startup checks run, so that checks that hang don't pile up.
    checking: Arc<tokio::sync::Mutex<()>>,
}

/// The restart test of one role.
#[derive(Debug, Default)]
pub(crate) struct RestartCheck {
    shared: Arc<Shared>,
    /// The connections that have asked for the counters, and whether each has had its test.
    connections: BTreeMap<ConnectionId, bool>,
}

impl RestartCheck {
    pub(crate) fn findings(&self) -> Findings {
        self.shared.findings().clone()
    }

    pub(crate) fn on_counters_requested(&mut self, connection: ConnectionId) {
        self.connections.entry(connection).or_insert(false);
        if self.connections.len() > MAX_CONNECTIONS {
            self.connections.pop_first();
        }
    }

    /// Whether a health report on this connection must wait for a test.
    pub(crate) fn is_due(&self, connection: ConnectionId) -> bool {
        self.connections.get(&connection) == Some(&false)
    }

    /// Starts the test for this connection, and calls `done` when there is a fresh result.
    /// `running` is the cluster file with which the process started.
    pub(crate) fn start(
        &mut self,
        connection: ConnectionId,
        running: &Cluster,
        network: &Network,
        done: impl FnOnce() + Send + 'static,
    ) {
        self.connections.insert(connection, true);
        let shared = Arc::clone(&self.shared);
        let member = Arc::new(Member {
            node: network.node,
            running: running.clone(),
            recorded: network.cluster().address(network.node).map(Into::into),
            peers: network.connected_dials(),
        });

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

impl Shared {
    fn findings(&self) -> MutexGuard<'_, Findings> {
        self.findings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn refresh(self: &Arc<Self>, member: &Arc<Member>) {
        let mut ended_at = self.ended_at.lock().await;
        if ended_at.is_some_and(|at| at.elapsed() < MAX_AGE) {
            return;
        }

        // After a timeout, the previous result stays until the task replaces it.
        let checks = host::spawn(Arc::clone(self).check_files(Arc::clone(member)));
        let _ = timeout(FILES_TIMEOUT, checks).await;

        // The file on disk may name other certificates than those in use.
        let file = self.findings().file.clone();
        let cluster = file.as_deref().unwrap_or(&member.running);
        let mut trials = Vec::new();
        for (peer, address) in &member.peers {
            trials.push(try_handshake(cluster, member.node, (*peer, address.as_str()), TRIAL_TIMEOUT));
        }
        let failed = join_all(trials).await.into_iter().filter_map(Result::err).collect();

        self.findings().failed_trials = failed;
        *ended_at = Some(Instant::now());
    }

    async fn check_files(self: Arc<Self>, member: Arc<Member>) {
        let Some(check) = StartupCheck::of_this_process() else { return };
        let Ok(_turn) = Arc::clone(&self.checking).try_lock_owned() else { return };
        let checked = check.run(member.node, &member.running, member.recorded.as_deref()).await;

        let mut findings = self.findings();
        findings.error = checked.as_ref().err().cloned();
        findings.file = checked.ok().flatten().map(Arc::new);
    }
}
