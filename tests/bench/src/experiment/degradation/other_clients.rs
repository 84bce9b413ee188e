//! Additional clients for the degradation experiment, which measures how much they slow down puts.
//! These clients watch keys, hold leases or list all keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures::{StreamExt, TryStreamExt, stream};
use synod_client::{Client, KeyRange, Lease};
use synod_protocol::Revision;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::load;
use crate::process::{Process, Usage};
use crate::system::synod::Synod;

/// Time to live of a lease.
const TTL: Duration = Duration::from_secs(10);
/// The number of leases that are granted concurrently, or of watches that are started concurrently.
const CONCURRENCY: usize = 2_000;
/// The time over which the CPU cost of leases is measured.
const IDLE_WINDOW: Duration = Duration::from_secs(20);

/// Clients that run until this is dropped.
pub(super) struct OtherClients {
    client: Client,
    tasks: JoinSet<()>,
    _leases: Vec<Lease>,
    /// Number of watch events received, or of keys listed.
    events: Arc<AtomicU64>,
    /// The revision after which the watchers' events are counted.
    start_revision: Revision,
}

impl OtherClients {
    async fn new(synod: &Synod) -> Result<OtherClients> {
        let client = synod.client();
        let start_revision = client.watch(KeyRange::one("first")).begin().await?;
        Ok(OtherClients {
            client,
            tasks: JoinSet::new(),
            _leases: Vec::new(),
            events: Arc::default(),
            start_revision,
        })
    }

    /// Starts `count` watchers, spread evenly over `keys` keys. Also returns a line of text about
    /// the memory that they take on the servers.
    pub(super) async fn watch(synod: &Synod, count: usize, keys: usize) -> Result<(OtherClients, String)> {
        let (mut others, before) = (OtherClients::new(synod).await?, usage(synod));
        let begin = |number: usize| {
            let mut watch = others.client.watch(KeyRange::one(load::key(number % keys)));
            async move { watch.begin().await.map(|_| watch) }
        };
        let starting = stream::iter(0..count).map(begin).buffer_unordered(CONCURRENCY);
        let watches: Vec<_> = starting.try_collect().await.context("cannot start a watch")?;

        for mut watch in watches {
            let events = Arc::clone(&others.events);
            others.tasks.spawn(async move {
                while watch.next().await.is_ok() {
                    events.fetch_add(1, Relaxed);
                }
            });
        }

        // Wait until the server has registered all watches. It registers them in order, so it is
        // enough to add one more watch, and wait for that watch's first event.
        let mut last = others.client.watch(KeyRange::one("last"));
        last.begin().await?;
        others.client.put("last", "").await?;
        others.start_revision = last.next().await?.revision;

        let more_mib = usage(synod).resident_bytes.saturating_sub(before.resident_bytes) >> 20;
        Ok((others, format!("{count} watchers, which use {more_mib} MiB of the servers' memory")))
    }

    /// Grants `count` leases, which the client keeps renewing. Also returns a line of text about
    /// the CPU time that they take on the servers.
    pub(super) async fn lease(synod: &Synod, count: usize) -> Result<(OtherClients, String)> {
        let mut others = OtherClients::new(synod).await?;
        let grants = (0..count).map(|_| others.client.lease(TTL));
        others._leases = stream::iter(grants).buffer_unordered(CONCURRENCY).try_collect().await?;
        let before = usage(synod);
        sleep(IDLE_WINDOW).await;
        let busy_us = usage(synod).since(before).cpu_us as f64;
        let percent = 100.0 * busy_us / IDLE_WINDOW.as_micros() as f64;
        Ok((others, format!("{count} leases of {TTL:?} take {percent:.1} % of a core, all servers together")))
    }

    /// Starts one client that lists all keys repeatedly.
    pub(super) async fn list(synod: &Synod) -> Result<OtherClients> {
        let mut others = OtherClients::new(synod).await?;
        let (client, events) = (others.client.clone(), Arc::clone(&others.events));
        others.tasks.spawn(async move {
            loop {
                let mut list = client.list(KeyRange::prefix("key-"));
                while let Ok(Some(_)) = list.next().await {
                    events.fetch_add(1, Relaxed);
                }
            }
        });
        Ok(others)
    }

    /// Number of watch events received, or of keys listed, so far.
    pub(super) fn events(&self) -> u64 {
        self.events.load(Relaxed)
    }

    /// Waits until the watchers have received all changes so far. Returns a line of text with the
    /// number of changes, and the time that the wait took.
    pub(super) async fn wait_until_caught_up(&mut self, watchers_per_key: u64) -> Result<String> {
        let since = Instant::now();
        let last = self.client.watch(KeyRange::one("first")).begin().await?;
        let changes = last.0 - self.start_revision.0;
        while self.events() < changes * watchers_per_key {
            if self.tasks.try_join_next().is_some() {
                bail!("a watch ended before it had received all changes");
            }
            sleep(Duration::from_millis(1)).await;
        }
        Ok(format!(
            "{changes} changes, each sent to {watchers_per_key} watchers; caught up {:.0?} after the last",
            since.elapsed()
        ))
    }
}

fn usage(synod: &Synod) -> Usage {
    let pids = synod.processes.iter().map(Process::pid);
    pids.map(Usage::of).fold(Usage::default(), Usage::plus)
}
