//! Reads etcd's watch stream for the follower, and says when Synod is level with etcd.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::FutureExt;
use synod_client::KeyRange;
use synod_console::println;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::follower::{Follower, revision_of};
use super::leases::LeaseCopies;
use super::source;
use crate::api::etcdserverpb::{Event, RangeRequest, WatchCreateRequest, WatchResponse};
use crate::convert::to_i64;
use crate::etcd_client::{EtcdClient, etcd_key_range};

/// How often leases are settled, and the import checks whether it is to stop.
const TICK: Duration = Duration::from_millis(50);
/// How long it waits for changes, before it asks etcd whether there are any.
const PATIENCE: Duration = Duration::from_millis(500);
/// Events that have arrived are applied together, up to about this number.
const MAX_EVENTS: usize = 4_096;

/// What the work of an import and its end know of each other.
#[derive(Default)]
pub(super) struct Signals {
    pub(super) is_following: AtomicBool,
    pub(super) is_stopping: AtomicBool,
}

pub(super) struct Following<'a> {
    pub(super) source: &'a EtcdClient,
    pub(super) keys: &'a KeyRange,
    pub(super) leases: &'a LeaseCopies,
    pub(super) follower: &'a mut Follower,
}

/// A revision of etcd that the follower is to reach.
struct Target {
    revision: i64,
    /// When etcd is next asked whether it has changes that Synod lacks.
    ask_at: Instant,
}

impl Following<'_> {
    /// Follows until the import is to stop, and has the changes that etcd had by then.
    pub(super) async fn run(mut self, signals: &Signals) -> Result<()> {
        // Watch from the last copied revision, not the next: a compaction at the next one drops its
        // deletes. But a restored Synod has no changes at the revision from which it goes on.
        let last = self.follower.revision();
        match self.watch_from(last, signals).await {
            Err(error) if source::is_compacted(&error) && self.follower.revision() == last => {
                source::header(self.source, self.keys, last).await?;
                self.watch_from(last + 1, signals).await
            }
            ended => ended,
        }
    }

    async fn watch_from(&mut self, start_revision: i64, signals: &Signals) -> Result<()> {
        let (key, range_end) = etcd_key_range(self.keys);
        let mut changes = self
            .source
            .watch(WatchCreateRequest { key, range_end, start_revision, ..Default::default() })
            .await?;

        let mut target = Some(self.target().await?);
        let mut is_draining = false;
        // The first `whole` of the events make up complete revisions.
        let mut events = Vec::new();
        let mut whole = 0;
        let mut tick_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = sleep_until(tick_at) => {
                    self.follower.settle_leases(self.source).await?;
                    if !is_draining && signals.is_stopping.load(Ordering::Relaxed) {
                        (target, is_draining) = (Some(self.target().await?), true);
                    }

                    if let Some(waiting) = &mut target && self.has_reached(waiting).await? {
                        self.leases.tend().await;
                        self.leases.survey(self.source).await?;
                        self.follower.settle_leases(self.source).await?;
                        if is_draining {
                            return Ok(());
                        }
                        target = None;
                        println!(
                            "level: everything up to revision {} is here, and changes follow; cut the clients off from etcd, press Ctrl-C, then move them",
                            self.follower.revision()
                        );
                    }

                    tick_at = Instant::now() + TICK;
                }
                response = changes.next() => {
                    let mut response = Some(response);
                    while let Some(arrived) = response {
                        let WatchResponse { events: more, fragment, .. } =
                            arrived?.ok_or_else(|| Status::unavailable("the watch has broken"))?;
                        events.extend(more);
                        // A gateway may fragment a large revision. Half of it must not be copied.
                        if !fragment {
                            whole = events.len();
                        }
                        response = if whole < MAX_EVENTS { changes.next().now_or_never() } else { None };
                    }
                    self.apply(events.drain(..std::mem::take(&mut whole)).collect()).await?;
                }
            }
        }
    }

    async fn apply(&mut self, mut events: Vec<Event>) -> Result<()> {
        events.retain(|event| revision_of(event) > self.follower.revision());
        self.follower.apply(self.source, events).await
    }

    async fn target(&self) -> Result<Target> {
        let revision = source::header(self.source, self.keys, 0).await?.revision;
        let own = self.follower.revision();
        ensure!(
            revision >= own,
            "etcd is at revision {revision}, and was at {own}: it was restored or replaced. Synod stays as it is; to copy that \
             state, import into a new cluster"
        );
        // Of a whole store, every revision arrives.
        let patience = if *self.keys == KeyRange::all() { PATIENCE } else { Duration::ZERO };
        Ok(Target { revision, ask_at: Instant::now() + patience })
    }

    /// Whether the target is reached, or etcd has no change that Synod lacks. etcd's progress
    /// notifications won't do: before 3.5.13 they can overtake events.
    async fn has_reached(&self, target: &mut Target) -> Result<bool> {
        let own = self.follower.revision();
        if own >= target.revision || Instant::now() < target.ask_at {
            return Ok(own >= target.revision);
        }
        if !self.follower.is_exact() {
            let newer =
                RangeRequest { min_mod_revision: own + 1, limit: 1, keys_only: true, ..Default::default() };
            let theirs = self.source.range(self.keys, newer).await?;
            if theirs.kvs.is_empty() && theirs.count == to_i64(self.follower.key_count()) {
                return Ok(true);
            }
        }
        println!("following: at revision {own} of {}", target.revision);
        target.ask_at = Instant::now() + PATIENCE;
        Ok(false)
    }
}
