//! Opens many idle client sessions, as a background load. The sessions are spread over several
//! helper processes. Each session has two connections, so a single process would hit its limit on
//! open files.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use synod_admin::ScopedCluster;
use synod_client::{Client, Options};
use synod_protocol::Cluster;
use synod_protocol::message::Status;
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, sleep};

use crate::process::{Process, ProcessKind};
use crate::system::synod::Synod;

/// Sessions per process.
const SESSIONS_PER_PROCESS: usize = 2_000;
/// The number of sessions that a helper process opens concurrently.
const CONCURRENCY: usize = 100;
/// Timeout for opening all sessions.
const OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Starts helper processes that open `sessions` sessions in total, and waits until all sessions are
/// open.
///
/// # Errors
/// If the sessions aren't all open in time.
pub async fn start(synod: &Synod, sessions: usize, dir: &Path) -> Result<Vec<Process>> {
    let executable = std::env::current_exe().context("cannot find this executable")?;
    let mut processes = Vec::new();
    for first in (0..sessions).step_by(SESSIONS_PER_PROCESS) {
        let mut command = Command::new(&executable);
        command.arg("--hold-sessions").arg(SESSIONS_PER_PROCESS.min(sessions - first).to_string());
        command.arg("--cluster").arg(synod.file());
        let id = first / SESSIONS_PER_PROCESS;
        processes.push(Process::start(
            ProcessKind::Client,
            id,
            command,
            &dir.join(format!("idle-{id}.log")),
        )?);
    }

    let started_at = Instant::now();
    let learner = *synod.cluster.learners.keys().next().context("no learner")?;
    loop {
        let answer = ScopedCluster::of(&synod.cluster).status(learner.into(), OPEN_TIMEOUT).await?;
        if matches!(answer, Status::Learner(status) if status.sessions >= sessions as u64) {
            return Ok(processes);
        }
        ensure!(
            started_at.elapsed() < OPEN_TIMEOUT,
            "{sessions} sessions are not open after {OPEN_TIMEOUT:?}; see idle-*.log"
        );
        sleep(Duration::from_millis(200)).await;
    }
}

/// The main function of a helper process. It opens `sessions` sessions with the cluster whose
/// cluster file is `cluster`, and keeps them open until standard input closes.
///
/// # Errors
/// If a session can't be opened.
pub async fn keep_open(sessions: usize, cluster: &Path) -> Result<()> {
    let text =
        std::fs::read_to_string(cluster).with_context(|| format!("cannot read {}", cluster.display()))?;
    let cluster = Cluster::parse(&text, &[])?;

    let mut clients: Vec<Client> = Vec::new();
    while clients.len() < sessions {
        let batch: Vec<Client> = (0..CONCURRENCY.min(sessions - clients.len()))
            .map(|_| Client::connect(cluster.clone(), Options { deadline: OPEN_TIMEOUT }))
            .collect();
        // The first write opens a session.
        let opened = join_all(batch.iter().map(|client| client.put("idle", "")));
        opened.await.into_iter().collect::<Result<Vec<_>, _>>().context("a session could not be opened")?;
        clients.extend(batch);
    }

    // The parent sends nothing on standard input. The pipe closes when the parent exits, so this
    // process doesn't outlive its parent.
    let _ended = tokio::io::stdin().read_to_end(&mut Vec::new()).await;
    Ok(())
}
