//! A local copy of a namespace that follows the cluster, like a reflector in Kubernetes' clients.
//!
//! A task lists the keys, watches from the list's revision, and lists again if the watch falls out
//! of the history. It publishes only whole revisions. Silence doesn't show that nothing has
//! changed, so each second the task reads the cluster's revision linearizably. Once the watch has
//! reached that revision, the copy has every write that was acknowledged before that read began.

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
/// Reads need no network, and go on through outages. The copy always shows the keys as they were at
/// one revision, but it may move on between two calls: to read several keys without seeing a part
/// of a transaction, take a [`Cache::snapshot`]. It may lag: [`Cache::staleness`] says by how much,
/// and [`Cache::sync`] catches up. Clones share the copy, which is dropped with the last one.
#[must_use = "dropping a cache discards its copy"]
pub struct Cache<C = Raw> {
    namespace: Namespace<C>,
    copy: fifo_watch::Receiver<Contents>,
    /// The number of updates that [`Cache::changed`] has reported.
    seen_updates: u64,
    /// Asks the task to confirm the copy at once.
    confirm: Arc<Confirmations>,
    _task: Arc<JoinSet<()>>,
}

/// One revision of a [`Cache`], returned by [`Cache::snapshot`]. It never changes.
#[must_use]
pub struct CacheSnapshot<C = Raw> {
    namespace: Namespace<C>,
    keys: Values,
    revision: Revision,
}

/// The value and the revision of each whole key. Clones share all that hasn't changed.
type Values = OrdMap<Bytes, (Bytes, Revision)>;

/// The requests to confirm a copy.
#[derive(Default)]
struct Confirmations {
    wanted: Notify,
    /// It orders requests and reads. A clock may show the same time for both.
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
    /// The number of requests before it.
    requests: u64,
}

struct Contents {
    keys: Values,
    revision: Revision,
    /// How often `keys` has changed.
    updates: u64,
    /// The copy has every write that was acknowledged before this time.
    confirmed_at: Moment,
    /// The latest refusal of the task's calls since it listed the keys, and when that came.
    refusal: Option<(CallError, Moment)>,
}

impl<C: Codec> Namespace<C> {
    /// Lists all keys into a [`Cache`], which follows their changes from then on. This is
    /// cancel-safe.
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
    /// A key's value. This fails only if the value can't be decoded.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, Error> {
        let key = self.namespace.key(key);
        let found = self.copy.borrow().keys.get(&key).cloned();
        found.map(|(value, _)| self.namespace.decode(&key, value)).transpose()
    }

    /// All keys in order, at one revision. A value that can't be decoded is an error of its own.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = Result<Entry<C::Value>, Error>> + use<C> {
        self.snapshot().entries()
    }

    /// The copy's present revision, for reads that belong together. This copies no key, and delays
    /// no update. While it is kept, so are the values that have been replaced since.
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

    /// How far the copy may lag: it has every write that was acknowledged longer ago than this. In
    /// a healthy cluster that is at most about a second, though changes arrive at once. It grows in
    /// an outage, while the client's runtime is blocked, and if the user may no longer read the
    /// keys.
    pub fn staleness(&self) -> Duration {
        self.copy.borrow().confirmed_at.time.elapsed()
    }

    /// Whether the [staleness](Cache::staleness) exceeds 3 seconds, or the client is closed.
    pub fn is_stale(&self) -> bool {
        self.staleness() > STALE_AFTER || self.namespace.client().background().is_closing()
    }

    /// Waits until the keys have changed since this handle's last such call, or since the cache was
    /// created. Several changes may count as one. This has no deadline, fails only if the client is
    /// closed, and is cancel-safe.
    pub async fn changed(&mut self) -> Result<(), Error> {
        let changed = self.copy.wait_for(|copy| copy.updates != self.seen_updates).await;
        self.seen_updates = changed.map_err(|_| Failure::Closed)?.updates;
        Ok(())
    }

    /// Waits until the copy has every write that was acknowledged before this call, at most until
    /// the deadline. This is cancel-safe.
    pub async fn sync(&self) -> Result<(), Error> {
        let called_at = Instant::now();
        let earlier = self.confirm.count.fetch_add(1, SeqCst);
        self.confirm.wanted.notify_one();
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
        let refusal = self.copy.borrow().refusal.clone();
        match refusal {
            Some((error, at)) if at.requests > earlier => Err(error.into()),
            _ => Err(driver.diagnose().await.into()),
        }
    }
}

impl<C: Codec> CacheSnapshot<C> {
    /// A key's value. This fails only if the value can't be decoded.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<C::Value>, Error> {
        let key = self.namespace.key(key);
        self.keys.get(&key).map(|(value, _)| self.namespace.decode(&key, value.clone())).transpose()
    }

    /// All keys in order. A value that can't be decoded is an error of its own.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = Result<Entry<C::Value>, Error>> + use<C> {
        let CacheSnapshot { namespace, keys, .. } = self.clone();
        keys.into_iter().map(move |(key, (value, revision))| namespace.entry(&key, value, revision))
    }

    /// The revision that this shows.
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
            debug!(%error, "a cache lists its keys again");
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
        // The changes of a revision that hasn't arrived whole.
        let mut partial: Vec<WatchEvent> = Vec::new();
        // Either a read of the cluster's revision is due, or the watch must reach its result.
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
                        // A slice would keep the whole frame in memory.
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

    /// Waits until a confirmation is due. Returns the cluster's revision, and when its read began.
    async fn read_revision(&self) -> (Moment, Revision) {
        let _is_due = tokio::time::timeout(CONFIRM_INTERVAL, self.confirm.wanted.notified()).await;
        loop {
            let began_at = self.confirm.now();
            match self.client.driver().query(RangeQuery::read_barrier(0)).await {
                Ok(Response::Part(page)) => return (began_at, page.revision),
                // If the failure lasts, the watch reports it too.
                Ok(_) | Err(_) => self.client.background().pause_before_retry().await,
            }
        }
    }
}
