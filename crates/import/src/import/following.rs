//! The main loop of a live migration (an import) after the initial copy. It watches etcd, and
//! passes the events to the `Follower`, which replays them in Synod. It also reports when Synod has
//! caught up with etcd.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::FutureExt;
use synod_client::KeyRange;
use synod_console::println;
use synod_gateway::api::etcdserverpb::{Event, RangeRequest, WatchCreateRequest, WatchResponse};
use synod_gateway::convert::to_i64;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::access::AccessCheck;
use super::follower::{Follower, revision_of};
use super::leases::LeaseCopies;
use super::source;
use crate::etcd_client::{EtcdClient, etcd_key_range};

/// How often the loop cleans up the leases that have ended, and checks whether the import should
/// stop.
const TICK: Duration = Duration::from_millis(50);
/// While the watch hasn't reached the `Target`, the loop checks at this interval whether etcd has
/// changes that Synod lacks.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the loop checks that Synod is as well protected as etcd, even if no key changes.
const ACCESS_INTERVAL: Duration = Duration::from_secs(2);
/// Events that have already arrived are applied as one batch, up to about this number.
const MAX_EVENTS: usize = 4_096;

/// The flags that the import's main task shares with the task that stops it.
#[derive(Default)]
pub(super) struct Signals {
    /// Whether the initial copy is complete, and the import is following etcd's changes.
    pub(super) is_following: AtomicBool,
    /// Whether the import has been asked to stop.
    pub(super) is_stopping: AtomicBool,
}

pub(super) struct Following<'a> {
    pub(super) source: &'a EtcdClient,
    pub(super) keys: &'a KeyRange,
    pub(super) leases: &'a LeaseCopies,
    pub(super) follower: &'a mut Follower,
    pub(super) access: &'a mut AccessCheck,
}

/// An etcd revision that the follower must reach to count as caught up.
struct Target {
    revision: i64,
    /// When to check next whether etcd has changes that Synod lacks.
    check_at: Instant,
}

impl Following<'_> {
    /// Follows etcd's changes until the import is asked to stop. Returns once Synod has all changes
    /// that etcd had at that moment.
    pub(super) async fn run(mut self, signals: &Signals) -> Result<()> {
        // Start the watch at the last copied revision, not at the next one. A compaction at
        // revision N may discard the deletes of revision N, but etcd still accepts a watch that
        // starts at N. So a watch from the next revision could miss deletes without any error.
        //
        // The source may also be a Synod cluster that was restored at the last copied revision. It
        // has no events for that revision, so the watch fails as "compacted". In that case, check
        // that the revision can still be read, and watch from the next one.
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
        // The first `complete_len` entries of `events` form complete revisions.
        let mut events = Vec::new();
        let mut complete_len = 0;
        let mut tick_at = Instant::now();
        let mut access_checked_at = Instant::now();
        loop {
            tokio::select! {
                biased;
                () = sleep_until(tick_at) => {
                    self.follower.settle_leases(self.source).await?;
                    if !is_draining && signals.is_stopping.load(Ordering::Relaxed) {
                        (target, is_draining) = (Some(self.target().await?), true);
                    }

                    if is_draining || access_checked_at.elapsed() >= ACCESS_INTERVAL {
                        self.access.check(self.source).await?;
                        access_checked_at = Instant::now();
                    }

                    if let Some(waiting) = &mut target && self.has_reached(waiting).await? {
                        self.leases.tend().await;
                        self.leases.survey(self.source).await?;
                        self.follower.settle_leases(self.source).await?;
                        if is_draining {
                            return self.follower.check_count(self.keys).await;
                        }
                        target = None;
                        println!(
                            "level: everything up to revision {} is copied, and new changes are being \
                             followed. To switch over, disconnect the clients from etcd, press Ctrl-C, \
                             then point them at Synod",
                            self.follower.revision()
                        );
                    }

                    tick_at = Instant::now() + TICK;
                }
                response = changes.next() => {
                    let mut response = Some(response);
                    while let Some(arrived) = response {
                        let WatchResponse { events: more, fragment, .. } =
                            arrived?.ok_or_else(|| Status::unavailable("the watch stream was closed"))?;
                        events.extend(more);
                        // The source may be a Synod gateway, which can split a large revision into
                        // fragments. Apply a revision only when all its fragments have arrived.
                        if !fragment {
                            complete_len = events.len();
                        }
                        response = if complete_len < MAX_EVENTS { changes.next().now_or_never() } else { None };
                    }
                    self.apply(events.drain(..std::mem::take(&mut complete_len)).collect()).await?;
                }
            }
        }
    }

    async fn apply(&mut self, mut events: Vec<Event>) -> Result<()> {
        events.retain(|event| revision_of(event) > self.follower.revision());
        // etcd keeps serving a watch that was opened before authentication was enabled.
        if !events.is_empty() {
            self.access.check(self.source).await?;
        }
        self.follower.apply(self.source, events).await
    }

    /// Returns etcd's current revision as the target. Fails if etcd's revision has gone backwards.
    async fn target(&self) -> Result<Target> {
        let revision = source::header(self.source, self.keys, 0).await?.revision;
        let own = self.follower.revision();
        ensure!(
            revision >= own,
            "etcd went back to revision {revision} from {own}, so it was restored or replaced. The import \
             has stopped\nhint: to copy etcd's current state, import into a new cluster"
        );

        // A watch on the whole store receives every revision, so give it time to reach the target.
        // A watch on a prefix may never receive the target revision, so check for missing changes
        // at once.
        let delay = if *self.keys == KeyRange::all() { RECHECK_INTERVAL } else { Duration::ZERO };
        Ok(Target { revision, check_at: Instant::now() + delay })
    }

    /// Returns true if the follower has reached the target revision. If the copy isn't exact, also
    /// returns true once etcd has no change that Synod lacks.
    ///
    /// etcd's progress notifications would be a simpler test. But before etcd 3.5.8, they can
    /// arrive ahead of the events that they cover, and before 3.5.13, a requested one may never
    /// arrive.
    async fn has_reached(&self, target: &mut Target) -> Result<bool> {
        let own = self.follower.revision();
        if own >= target.revision || Instant::now() < target.check_at {
            return Ok(own >= target.revision);
        }

        // An exact copy (one that preserves etcd's revision numbers) must reach the target revision
        // itself. For any other copy, it is enough that no change is missing. No put is missing if
        // etcd has no key with a revision above `own`. No delete is missing if etcd also has
        // exactly as many keys as the follower expects.
        if !self.follower.is_exact() {
            let newer =
                RangeRequest { min_mod_revision: own + 1, limit: 1, keys_only: true, ..Default::default() };
            let in_etcd = self.source.range(self.keys, newer).await?;
            if in_etcd.kvs.is_empty() && in_etcd.count == to_i64(self.follower.key_count()) {
                return Ok(true);
            }
        }

        println!("following: at revision {own} of {}", target.revision);
        target.check_at = Instant::now() + RECHECK_INTERVAL;
        Ok(false)
    }
}
