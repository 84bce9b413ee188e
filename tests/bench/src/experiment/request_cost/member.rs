//! Starts the single-member cluster of the request-cost experiment, and measures the CPU time that
//! the member uses for requests.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures::future::try_join_all;
use procfs_core::FromRead;
use procfs_core::process::Schedstat;
use serde::Serialize;
use synod_import::etcd_client::EtcdClient;

use super::requests::{Request, put};
use crate::process::{Process, ProcessKind, Usage, free_ports};

const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The duration of a measurement in `Member::repeat`. It is also the idle time before every
/// measurement.
const WINDOW: Duration = Duration::from_millis(200);
/// The largest error of [`Usage::cpu_us`]: one clock tick of user time, and one of system time.
const TICKS_US: u64 = 20_000;

/// The server under test: Synod with the memory engine or the disk engine, or etcd.
#[derive(Clone, Copy, Debug)]
pub(super) enum Server {
    Memory,
    Disk,
    Etcd,
}

/// The cost of one request.
#[derive(Clone, Copy, Debug, Serialize)]
pub(super) struct Cost {
    pub(super) cpu_ms: f64,
    pub(super) wall_ms: f64,
}

pub(super) struct Member {
    process: Process,
    url: String,
    client: EtcdClient,
}

impl Member {
    pub(super) async fn start(server: Server, bin_dir: &Path, dir: &Path) -> Result<Member> {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        let ports = free_ports(2)?;
        let [url, peer] = [ports[0], ports[1]].map(|port| format!("http://127.0.0.1:{port}"));

        let synod = |engine| {
            let mut command = Command::new(bin_dir.join("synod-server"));
            command.arg("--like-etcd").env("SYNOD_ENGINE", engine);
            command
        };
        let mut command = match server {
            Server::Memory => synod("memory"),
            Server::Disk => synod("disk"),
            Server::Etcd => Command::new("etcd"),
        };
        command.args(["--name", "m", "--initial-cluster", &format!("m={peer}")]);
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.arg("--data-dir").arg(dir.join("data"));

        let log = dir.join("log");
        let process = Process::start(ProcessKind::Member, command, &log)?;

        let ready = async {
            loop {
                if let Ok(client) = EtcdClient::connect(&url, &Default::default()).await
                    && put("ready", 1).send(&client).await.is_ok()
                {
                    return client;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let client = tokio::time::timeout(STARTUP_TIMEOUT, ready).await;
        let client = client.with_context(|| {
            format!("the member didn't answer after it was started; see {}", log.display())
        })?;
        Ok(Member { process, url, client })
    }

    pub(super) fn client(&self) -> &EtcdClient {
        &self.client
    }

    /// Opens another connection.
    pub(super) async fn connect(&self) -> Result<EtcdClient> {
        EtcdClient::connect(&self.url, &Default::default()).await
    }

    pub(super) async fn call<R: Request>(&self, request: R) -> Result<R::Response> {
        request.send(&self.client).await
    }

    /// Runs `work`, and returns its cost per request. `work` must return the number of requests
    /// that it has sent.
    pub(super) async fn measure(&self, work: impl Future<Output = Result<usize>>) -> Result<Cost> {
        tokio::time::sleep(WINDOW).await;
        let pid = self.process.pid();
        let usage = Usage::of(pid);
        let before = cpu_ns_by_thread(pid);
        let started_at = Instant::now();
        let calls = work.await? as f64;
        let wall_ms = started_at.elapsed().as_secs_f64() * 1e3;

        // Take the larger of two measurements. The sum of the per-thread times is precise, but
        // misses threads that have ended. The process's total time includes those threads, but is
        // coarse, so its possible error is subtracted.
        let after = cpu_ns_by_thread(pid);
        let used_ns = after.iter().map(|(thread, ns)| ns.saturating_sub(*before.get(thread).unwrap_or(&0)));
        let min_us = Usage::of(pid).since(usage).cpu_us.saturating_sub(TICKS_US);
        let cpu_ms = used_ns.sum::<u64>().max(min_us * 1_000) as f64 / 1e6;
        Ok(Cost { cpu_ms: cpu_ms / calls, wall_ms: wall_ms / calls })
    }

    /// Measures one request.
    pub(super) async fn once(&self, request: impl Request) -> Result<Cost> {
        self.measure(async { self.call(request).await.map(|_| 1) }).await
    }

    /// Measures `clients` concurrent clients that each repeat a request. `request` builds each
    /// request from a unique number.
    pub(super) async fn repeat<R: Request>(
        &self,
        clients: usize,
        request: impl Fn(usize) -> R,
    ) -> Result<Cost> {
        let client = async |number: usize| {
            let started_at = Instant::now();
            let mut calls = 0;
            while calls == 0 || started_at.elapsed() < WINDOW {
                self.call(request(calls * clients + number)).await?;
                calls += 1;
            }
            anyhow::Ok(calls)
        };
        self.measure(async { Ok(try_join_all((0..clients).map(client)).await?.iter().sum()) }).await
    }

    /// Measures one second without requests.
    pub(super) async fn idle(&self) -> Result<Cost> {
        self.measure(async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok(1)
        })
        .await
    }
}

fn cpu_ns_by_thread(pid: u32) -> BTreeMap<PathBuf, u64> {
    let read = |thread: PathBuf| {
        let schedule = Schedstat::from_file(thread.join("schedstat")).ok()?;
        Some((thread, schedule.sum_exec_runtime))
    };
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.filter_map(|thread| read(thread.path())).collect()
}
