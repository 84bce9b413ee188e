//! `Cache`, a local copy of a namespace that updates itself, like a reflector in Kubernetes'
//! clients.
//!
//! A task lists the keys, and then watches them from the list's revision. It lists them again if
//! the watch fails, for example because it has fallen so far behind that the changes have left the
//! history. All changes of one revision become visible together.
//!
//! A silent watch doesn't prove that nothing has changed. So once per second, the task *confirms*
//! the copy with a linearizable read of the cluster's revision. Once the watch has reached that
//! revision, the copy contains every write that was acknowledged before the read began.

use std::convert::Infallible;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use imbl::OrdMap;
use synod_protocol::Revision;
use synod_protocol::message::{KeyRange, RangeQuery, WatchEvent};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::debug;

use crate::client::Client;
use crate::clock::timeout_at;
use crate::codec::{Codec, Raw};
use crate::driver::DEFAULT_DEADLINE;
use crate::error::Error;
use crate::fifo_watch;
use crate::namespace::{Entry, Namespace};
use crate::outcome::{CallError, Failure, Response};

/// The time between two reads that confirm the copy.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
/// A copy that is unconfirmed for this long counts as stale.
const STALE_AFTER: Duration = Duration::from_secs(3);

/// A local copy of a [`Namespace`] that keeps itself up to date, created by [`Namespace::cache`].
///
/// Reads are local, and keep working during outages. The copy always shows the keys as they were at
/// one revision, but that revision may advance between two reads. To read several keys without
/// seeing only part of a transaction, take a [`Cache::snapshot`].
///
/// The copy may lag behind the cluster. [`Cache::staleness`] returns a bound on the lag, and
/// [`Cache::sync`] waits for the copy to catch up. Clones share the copy, which is dropped with the
/// last clone.
#[must_use = "dropping a cache discards its copy"]
pub struct Cache<C = Raw> {
    namespace: Namespace<C>,
    copy: fifo_watch::Receiver<Contents>,
    /// The value of `Contents::updates` when [`Cache::changed`] last returned on this handle.
    seen_updates: u64,
    /// Used by `sync` to request an immediate confirmation of the copy.
    confirm: Arc<Confirmations>,
    _task: Arc<JoinSet<()>>,
}

/// An immutable view of a [`Cache`] at one revision, returned by [`Cache::snapshot`].
#[must_use]
pub struct CacheSnapshot<C = Raw> {
    namespace: Namespace<C>,
    keys: Values,
    revision: Revision,
}

/// Maps each full key to its value and modification revision. Clones of the map share their
/// unchanged parts.
type Values = OrdMap<Bytes, (Bytes, Revision)>;

/// The confirmations that `Cache::sync` requests from the cache's task.
#[derive(Default)]
struct Confirmations {
    wanted: Notify,
    /// The number of requests so far. `sync` uses this count to tell whether a confirming read
    /// began after its request. Timestamps can't tell that, because the read and the request may
    /// have the same timestamp.
    count: AtomicU64,
}

impl Confirmations {
    fn now(&self) -> Moment {
        Moment { time: Instant::now(), requests: self.count.load(SeqCst) }
    }
}

#[derive(Clone, Copy)]
struct Moment {
    time: Instant,
    /// The number of confirmation requests that were made before this moment.
    requests: u64,
}

struct Contents {
    keys: Values,
    revision: Revision,
    /// How often `keys` has changed.
    updates: u64,
    /// The copy has every write that was acknowledged before this moment.
    confirmed_at: Moment,
    /// The cluster's latest refusal of the task's requests, and when it arrived. Listing the keys
    /// successfully clears this field.
    refusal: Option<(CallError, Moment)>,
}

impl<C: Codec> Namespace<C> {
    /// Loads all keys into a [`Cache`], which then follows their changes. This is cancel-safe.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// let mut limits = client.namespace("limits/").json::<u32>().cache().await?;
    /// loop {
    ///     println!("at most {:?} uploads", limits.get("uploads")?);
    ///     limits.changed().await?;
    /// }
    /// # }
    /// ```
    pub async fn cache(&self) -> Result<Cache<C>, Error> {
        let confirm = Arc::new(Confirmations::default());
        let sender = fifo_watch::Sender::new(list(self.client(), self.keys(), confirm.now()).await?);
        let copy = sender.subscribe();
        let mut task = JoinSet::new();
        let client = self.client().with_deadline(DEFAULT_DEADLINE);
        let reflector = Reflector { client, keys: self.keys(), copy: sender, confirm: Arc::clone(&confirm) };
        self.client().background().runtime().spawn_in(&mut task, reflector.run());
        Ok(Cache { namespace: self.clone(), copy, seen_updates: 0, confirm, _task: Arc::new(task) })
    }
}

impl<C: Codec> Cache<C> {
    /// Returns the value of a key. This fails only if the value can't be decoded.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, Error> {
        let key = self.namespace.key(key);
        let found = self.copy.borrow().keys.get(&key).cloned();
        found.map(|(value, _)| self.namespace.decode(&key, value)).transpose()
    }

    /// Returns all entries in key order, at one revision. A value that can't be decoded yields an
    /// error for that entry only.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = Result<Entry<C::Value>, Error>> + use<C> {
        self.snapshot().entries()
    }

    /// Returns an immutable view of the cache's current revision, so that several reads are
    /// consistent with each other. This copies no keys, and doesn't delay updates. Values that are
    /// replaced later stay in memory until the snapshot is dropped.
    ///
    /// ```no_run
    /// # use synod_client::{Cache, Error, Json};
    /// # fn example(accounts: Cache<Json<u64>>) -> Result<u64, Error> {
    /// let snapshot = accounts.snapshot();
    /// let total = snapshot.get("alice")?.unwrap_or(0) + snapshot.get("bob")?.unwrap_or(0);
    /// # Ok(total)
    /// # }
    /// ```
    pub fn snapshot(&self) -> CacheSnapshot<C> {
        let copy = self.copy.borrow();
        CacheSnapshot { namespace: self.namespace.clone(), keys: copy.keys.clone(), revision: copy.revision }
    }

    /// The revision that the copy shows.
    pub fn revision(&self) -> Revision {
        self.copy.borrow().revision
    }

    /// Returns an upper bound on the cache's lag. For example, 2 s means that the cache contains
    /// every write that was acknowledged more than 2 s ago.
    ///
    /// In a healthy cluster, changes arrive immediately, but the bound may still reach about a
    /// second. It grows beyond that during an outage, while the client's runtime is blocked, and if
    /// the user loses permission to read the keys.
    pub fn staleness(&self) -> Duration {
        self.copy.borrow().confirmed_at.time.elapsed()
    }

    /// Whether the [staleness](Cache::staleness) exceeds 3 seconds, or the client is closed.
    pub fn is_stale(&self) -> bool {
        self.staleness() > STALE_AFTER || self.namespace.client().background().is_closing()
    }

    /// Waits until the keys have changed since `changed` last returned on this handle, or since the
    /// cache was created. Several changes may be reported as one. This has no deadline, fails only
    /// if the client is closed, and is cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Error> {
        let changed = self.copy.wait_for(|copy| copy.updates != self.seen_updates).await;
        self.seen_updates = changed.map_err(|_| Failure::Closed)?.updates;
        Ok(())
    }

    /// Waits until the cache contains every write that was acknowledged before this call. Fails if
    /// the client's deadline passes first. This is cancel-safe.
    pub async fn sync(&self) -> Result<(), Error> {
        let called_at = Instant::now();
        let earlier = self.confirm.count.fetch_add(1, SeqCst);
        self.confirm.wanted.notify_one();

        // Succeed on a confirmation that began after this request. Fail on a permanent refusal that
        // arrived after this request.
        let result = |copy: &Contents| match &copy.refusal {
            _ if copy.confirmed_at.requests > earlier => Some(Ok(())),
            Some((error, at)) if at.requests > earlier && !error.is_transient() => Some(Err(error.clone())),
            _ => None,
        };
        let ended = async { result(&*self.copy.wait_for(|copy| result(copy).is_some()).await.ok()?) };
        let driver = self.namespace.client().driver();
        if let Some(ended) = timeout_at(called_at + driver.deadline(), ended).await {
            return Ok(ended.ok_or(Failure::Closed)??);
        }

        // The deadline has passed. If the cluster has refused the task since this request, report
        // that refusal as the cause.
        let refusal = self.copy.borrow().refusal.clone();
        match refusal {
            Some((error, at)) if at.requests > earlier => Err(error.into()),
            _ => Err(driver.diagnose().await.into()),
        }
    }
}

impl<C: Codec> CacheSnapshot<C> {
    /// Returns the value of a key. This fails only if the value can't be decoded.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, Error> {
        let key = self.namespace.key(key);
        self.keys.get(&key).map(|(value, _)| self.namespace.decode(&key, value.clone())).transpose()
    }

    /// Returns all entries in key order. A value that can't be decoded yields an error for that
    /// entry only.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = Result<Entry<C::Value>, Error>> + use<C> {
        let CacheSnapshot { namespace, keys, .. } = self.clone();
        keys.into_iter().map(move |(key, (value, revision))| namespace.entry(&key, value, revision))
    }

    /// The revision of this snapshot.
    pub fn revision(&self) -> Revision {
        self.revision
    }
}

impl<C> Clone for CacheSnapshot<C> {
    fn clone(&self) -> Self {
        CacheSnapshot { namespace: self.namespace.clone(), keys: self.keys.clone(), revision: self.revision }
    }
}

impl<C> fmt::Debug for CacheSnapshot<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CacheSnapshot { namespace, revision, .. } = self;
        f.debug_struct("CacheSnapshot")
            .field("namespace", namespace)
            .field("revision", revision)
            .finish_non_exhaustive()
    }
}

impl<C> Clone for Cache<C> {
    fn clone(&self) -> Self {
        Cache {
            namespace: self.namespace.clone(),
            copy: self.copy.clone(),
            seen_updates: self.seen_updates,
            confirm: Arc::clone(&self.confirm),
            _task: Arc::clone(&self._task),
        }
    }
}

impl<C> fmt::Debug for Cache<C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").field("namespace", &self.namespace).finish_non_exhaustive()
    }
}

async fn list(client: &Client, keys: KeyRange, confirmed_at: Moment) -> Result<Contents, CallError> {
    let (mut list, mut keys) = (client.list(keys), Values::new());
    while let Some(found) = list.next().await? {
        keys.insert(found.key, (found.record.value, found.record.stamp.modified));
    }
    Ok(Contents {
        keys,
        revision: list.revision().unwrap_or(Revision::ZERO),
        updates: 0,
        confirmed_at,
        refusal: None,
    })
}

/// The task that keeps a copy up to date.
struct Reflector {
    client: Client,
    keys: KeyRange,
    copy: fifo_watch::Sender<Contents>,
    confirm: Arc<Confirmations>,
}

impl Reflector {
    /// Runs until the client is closed.
    async fn run(self) {
        let Err(mut error) = self.follow().await;
        while error != Failure::Closed.into() {
            debug!(%error, "reloading the keys of a cache");
            if matches!(error, CallError::Failed(Failure::Refused(_) | Failure::Mismatch { .. })) {
                self.copy.send_modify(|copy| copy.refusal = Some((error, self.confirm.now())));
            }
            self.client.background().pause_before_retry().await;
            let Err(next) = self.list_and_follow().await;
            error = next;
        }
    }

    async fn list_and_follow(&self) -> Result<Infallible, CallError> {
        let listed = list(&self.client, self.keys.clone(), self.confirm.now()).await?;
        self.copy.send_modify(|copy| {
            *copy = Contents { updates: copy.updates + u64::from(copy.keys != listed.keys), ..listed };
        });
        self.follow().await
    }

    /// Applies the changes after the copy's revision, until the watch fails.
    async fn follow(&self) -> Result<Infallible, CallError> {
        let mut watch =
            self.client.watch(self.keys.clone()).without_old_values().after(self.copy.borrow().revision);
        // The events of a revision that has only partly arrived.
        let mut partial: Vec<WatchEvent> = Vec::new();
        // The confirmation alternates between two states: `read` is fetching the cluster's
        // revision, or the watch is catching up to the resulting `target`.
        let mut read = pin!(self.read_revision().fuse());
        let mut target: Option<(Moment, Revision)> = None;

        loop {
            let events = tokio::select! {
                biased;
                events = watch.next_batch(target.is_some()) => events?,
                revision = &mut read => {
                    target = Some(revision);
                    continue;
                }
            };

            let revision = watch.cursor().unwrap_or_default().revision;
            partial.extend(events);
            let whole = partial.partition_point(|event| event.revision <= revision);
            let reached = target.take_if(|(_, target)| *target <= revision);
            self.copy.send_modify(|copy| {
                for WatchEvent { key, after, revision, .. } in partial.drain(..whole) {
                    match after {
                        // Copy the bytes, because a slice would keep the whole network frame in
                        // memory.
                        Some(record) => {
                            copy.keys.insert(key.to_vec().into(), (record.value.to_vec().into(), revision))
                        }
                        None => copy.keys.remove(&key),
                    };
                }
                (copy.revision, copy.updates) = (revision, copy.updates + u64::from(whole > 0));
                copy.confirmed_at = reached.map_or(copy.confirmed_at, |(began_at, _)| began_at);
            });

            if reached.is_some() {
                read.set(self.read_revision().fuse());
            }
        }
    }

    /// Waits until a confirmation is due, and then reads the cluster's revision. Returns the moment
    /// at which the read began, and the revision.
    async fn read_revision(&self) -> (Moment, Revision) {
        let _is_due = tokio::time::timeout(CONFIRM_INTERVAL, self.confirm.wanted.notified()).await;
        loop {
            let began_at = self.confirm.now();
            match self.client.driver().query(RangeQuery::read_barrier(0)).await {
                Ok(Response::Part(page)) => return (began_at, page.revision),
                // Just retry. A failure that persists also fails the watch, and is handled there.
                Ok(_) | Err(_) => self.client.background().pause_before_retry().await,
            }
        }
    }
}
