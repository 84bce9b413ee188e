//! Transactions written as closures. They use optimistic concurrency control (Kung and Robinson,
//! 1981), like FoundationDB's bindings and etcd's STM.
//!
//! Each attempt reads all keys at one revision, its *snapshot*, and buffers its writes. It commits
//! with a single [`Txn`], whose conditions are true only if every read would still return the same
//! result. So a transaction that writes takes effect atomically at its commit, and a read-only
//! transaction at its snapshot. The closure runs again only if the previous attempt is certain to
//! have had no effect.

mod write_set;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use synod_protocol::command::{Record, Refusal};
use synod_protocol::message::{Consistency, KeyRange};
use synod_protocol::txn::{Comparison, Condition, Predicate, Step, Txn};
use synod_protocol::{LeaseId, Revision};
use tokio::time::Instant;

use crate::client::Client;
use crate::clock::{Deadline, conflict_pause, sleep_until, timeout_at, until};
use crate::codec::{Codec, Encode};
use crate::error::Error;
use crate::key_bounds::KeyBounds;
use crate::namespace::{Entry, Namespace};
use crate::outcome::{CallError, Failure};
use crate::recipes::Ticket;
use write_set::{KeyState, WriteSet, before};

/// One attempt of [`Client::transact`], through which its closure reads and writes.
///
/// All reads see the same revision, together with the attempt's own writes. Writes are buffered
/// until the closure returns. The methods take a [`Namespace`], which supplies the key prefix and
/// the codec, so one transaction can span several namespaces. All reads are cancel-safe, and may
/// run concurrently.
///
/// After the closure has returned, the methods fail with [`Error::TransactionEnded`].
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    deadline: Deadline,
    /// How many earlier attempts have conflicted.
    conflicts: u32,
    attempt: Arc<Mutex<Attempt>>,
}

/// A guard that marks an attempt as ended when the guard is dropped. So the attempt also ends if
/// the transaction's future is cancelled.
#[derive(Default)]
struct AttemptGuard(Arc<Mutex<Attempt>>);

impl AttemptGuard {
    fn end(&self) -> Attempt {
        std::mem::replace(&mut *self.0.lock(), Attempt { has_ended: true, ..Attempt::default() })
    }
}

impl Drop for AttemptGuard {
    fn drop(&mut self) {
        self.end();
    }
}

#[derive(Debug, Default)]
struct Attempt {
    /// The revision of the snapshot, which the first read sets. The second number is the client's
    /// cluster generation at that time, which changes if a different cluster replaces this one.
    snapshot: Option<(Revision, u64)>,
    /// The keys that were read, each with its modification revision, or 0 if the key was absent.
    read: BTreeMap<Bytes, Revision>,
    /// The leases of the keys that were read.
    leases: BTreeMap<Bytes, LeaseId>,
    /// The commit's conditions for the ranges that were read, and for the locks that must still be
    /// held.
    conditions: Vec<Condition<Bytes>>,
    written: WriteSet,
    /// The error of the first read that failed. An attempt with a failed read never commits,
    /// whatever its closure returns.
    failure: Option<ReadFailure>,
    has_ended: bool,
}

#[derive(Clone, Debug)]
enum ReadFailure {
    Cluster(CallError),
    /// The read timed out because the closure, or earlier attempts, had left too little time for
    /// it.
    TooLate,
}

impl ReadFailure {
    fn into_error(self, conflicts: u32) -> Error {
        match self {
            ReadFailure::Cluster(error) => error.into(),
            ReadFailure::TooLate => Error::TimedOut { conflicts },
        }
    }
}

impl Attempt {
    /// Commits the attempt's writes. Returns false if there was a conflict, in which case nothing
    /// was written.
    async fn commit(self, client: &Client, deadline: Deadline) -> Result<bool, CallError> {
        let unchanged = |(key, modified)| Condition {
            keys: KeyRange::one(key),
            test: Predicate::Modified(Comparison::Equal, modified),
        };
        let mut kept_leases = self.leases;
        kept_leases
            .retain(|key, lease| self.written.get(key).flatten().is_some_and(|(_, new)| new == Some(*lease)));
        let mut txn = Txn {
            when: self.read.into_iter().map(unchanged).chain(self.conditions).collect(),
            then: self.written.into_actions().into_iter().map(Step::Do).collect(),
            otherwise: Vec::new(),
        };

        // A put with a lease normally needs permission for the lease's other keys too. That
        // permission isn't needed if a `has_lease` condition proves that the key already has this
        // lease. But such conditions count towards the transaction's size limits. So try without
        // them first, and add them only if the commit is denied.
        if !kept_leases.is_empty() {
            match client.with_deadline(until(deadline.end)).txn(txn.clone()).await {
                Err(CallError::Failed(Failure::Refused(Refusal::Denied))) => {}
                ended => return Ok(ended?.value.held),
            }
            txn.when.extend(kept_leases.into_iter().map(|(key, lease)| Condition::has_lease(key, lease)));
        }
        Ok(client.with_deadline(until(deadline.end)).txn(txn).await?.value.held)
    }
}

impl Client {
    /// Runs a closure as one strictly serializable transaction, and returns the closure's result.
    ///
    /// If a key or a range that the closure has read changes before the commit, the closure runs
    /// again. It should therefore have no side effects outside its [`Transaction`]. If the closure
    /// returns an error, such as [`Error::abort`], nothing is written.
    ///
    /// **The writes take effect at most once.** The commit is retried through failures until the
    /// cluster replies. If the deadline passes first or the session expires, the closure isn't run
    /// again, and the outcome usually [is unknown](Error::is_unknown). The outcome is also unknown
    /// if this future is dropped. Every other error means that nothing was written.
    ///
    /// One deadline covers all attempts, but it doesn't interrupt the closure's own code. The last
    /// fifth of the time, up to one second, is reserved for the reply to the commit. A transaction
    /// that writes, and isn't ready to commit by then, fails with [`Error::TimedOut`]. For example,
    /// with the default deadline of 5 seconds, the commit must begin within 4 seconds.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// use synod_client::Error;
    ///
    /// let accounts = client.namespace("accounts/").json::<u64>();
    /// client.transact(async |tx| {
    ///     let alice = tx.get(&accounts, "alice").await?.unwrap_or(0);
    ///     let bob = tx.get(&accounts, "bob").await?.unwrap_or(0);
    ///     let left = alice.checked_sub(10).ok_or_else(|| Error::abort("insufficient funds"))?;
    ///     tx.put(&accounts, "alice", left)?;
    ///     tx.put(&accounts, "bob", bob + 10)
    /// }).await
    /// # }
    /// ```
    ///
    /// `?` in the closure converts [common errors](Error). For an error type of your own, use
    /// [`Client::try_transact`].
    ///
    /// # Captured values
    ///
    /// The closure may run several times, so it should only borrow: write `async |tx|` without
    /// `move`. If a spawned task must own values, move them into an `async move` block around the
    /// call of `transact`. To collect values, return them from the closure. A captured list would
    /// also keep the values of attempts that didn't commit.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// # use synod_client::tokio;
    /// let jobs = client.namespace("jobs/");
    /// let worker = String::from("worker-1");
    /// let task = tokio::spawn(async move {
    ///     client.transact(async |tx| {
    ///         let mut taken = Vec::new();
    ///         for job in tx.range(&jobs, .., 10).await? {
    ///             tx.put(&jobs, &job.key, &worker)?;
    ///             taken.push(job.key);
    ///         }
    ///         Ok(taken)
    ///     }).await
    /// });
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// A closure can also modify a captured value, such as a counter of attempts. Write an ordinary
    /// closure that modifies the value and then returns an `async move` block. Give that block
    /// references or clones. To modify a value inside the block, use a `Mutex` or an atomic.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// let jobs = client.namespace("jobs/");
    /// let mut attempts = 0;
    /// let seen = std::sync::Mutex::new(Vec::new());
    /// client.transact(|tx| {
    ///     attempts += 1;
    ///     let (jobs, seen) = (&jobs, &seen);
    ///     async move {
    ///         let state = tx.get(jobs, "17").await?;
    ///         seen.lock().unwrap().push(state);
    ///         tx.put(jobs, "17", "taken")
    ///     }
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    // The closure's bound isn't `AsyncFnMut`, because the compiler then couldn't prove that this
    // future is `Send`.
    pub async fn transact<T, F>(&self, closure: impl FnMut(Transaction) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.try_transact(closure).await
    }

    /// Like [`Client::transact`], but the closure may return any error type that converts from
    /// [`Error`], such as your own enum or `anyhow::Error`. If you apply `?` to the result, name
    /// the error type in the closure, as in `Ok::<_, ShopError>(())`.
    ///
    /// ```no_run
    /// #[derive(Debug, thiserror::Error)]
    /// enum ShopError {
    ///     #[error("sold out")]
    ///     SoldOut,
    ///     #[error(transparent)]
    ///     Store(#[from] synod_client::Error),
    /// }
    ///
    /// async fn sell(client: &synod_client::Client, item: &str) -> Result<(), ShopError> {
    ///     let stock = client.namespace("stock/").json::<u32>();
    ///     client.try_transact(async |tx| {
    ///         let count = tx.get(&stock, item).await?.unwrap_or(0);
    ///         Ok(tx.put(&stock, item, count.checked_sub(1).ok_or(ShopError::SoldOut)?)?)
    ///     }).await
    /// }
    /// ```
    pub async fn try_transact<T, E, F>(&self, mut closure: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let (deadline, queues) =
            (Deadline::after(self.driver().deadline()), self.background().retry_queues());
        let (mut conflicts, mut queue_head) = (0, None);
        while deadline.allows_commit() {
            let started_at = Instant::now();
            let guard = AttemptGuard::default();
            let tx = Transaction { client: self.clone(), deadline, conflicts, attempt: Arc::clone(&guard.0) };
            let output = closure(tx).await;
            let mut attempt = guard.end();

            // Fail the attempt if a different cluster has replaced the cluster that it read from,
            // because the revisions that it read are then meaningless.
            let generation = self.driver().cluster_generation();
            if attempt.snapshot.is_some_and(|(_, then)| then != generation) {
                attempt.failure.get_or_insert(ReadFailure::Cluster(Failure::OTHER_HISTORY.into()));
            }

            let mut contended = None;
            match attempt.failure.take() {
                Some(ReadFailure::Cluster(error)) if error.needs_new_snapshot() => {}
                Some(failure) => return Err(failure.into_error(conflicts).into()),
                None if output.is_err() || attempt.written.is_empty() => return output,
                None if !deadline.allows_commit() => break,
                None => {
                    let mut updated = attempt.read.keys().filter(|key| attempt.written.get(key).is_some());
                    contended = updated.next().filter(|_| queue_head.is_none()).cloned();
                    // The `contended` key is the first key that the attempt both read and wrote.
                    // After a conflict, this client's transactions queue up by that key, and retry
                    // one at a time. If the key already has such a queue, join it below instead of
                    // committing, so that this transaction doesn't overtake the waiting ones.
                    if !contended.as_ref().is_some_and(|key| queues.is_in_use(key))
                        && attempt.commit(self, deadline).await.map_err(Error::Call)?
                    {
                        return output;
                    }
                }
            }

            // Before the next attempt, wait in the queue of the contended key. If there is no such
            // key, or this transaction has already had its turn in a queue, pause for a random time
            // instead.
            conflicts += 1;
            if let Some(key) = contended {
                let turn = queues.turn(key, self.background().runtime());
                queue_head = timeout_at(deadline.last_commit, turn).await;
            } else {
                let pause = conflict_pause(started_at.elapsed(), conflicts);
                sleep_until(deadline.last_commit.min(Instant::now() + pause)).await;
            }
        }
        Err(Error::TimedOut { conflicts }.into())
    }
}

impl<C: Codec> Namespace<C> {
    /// Atomically sets a key to `new` if its value equals `expected`. `None` stands for an absent
    /// key, so this method can also create and delete keys. Returns whether the values were equal.
    ///
    /// The comparison uses the decoded values. Errors and cancellation behave as for
    /// [`Client::transact`]. Like any put, this detaches the key from its lease. To keep the lease,
    /// use [`Transaction::put_keeping_lease`].
    ///
    /// ```no_run
    /// # async fn example(jobs: synod_client::Namespace) -> Result<(), synod_client::Error> {
    /// assert!(jobs.compare_and_swap("17", None, Some("waiting")).await?);
    /// assert!(jobs.compare_and_swap("17", Some("waiting"), Some("taken")).await?);
    /// assert!(!jobs.compare_and_swap("17", Some("waiting"), None).await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn compare_and_swap<V>(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<V>,
        new: Option<V>,
    ) -> Result<bool, Error>
    where
        C: Encode<V, Value: PartialEq>,
    {
        let encode =
            |value: Option<V>| value.map(|value| Ok::<_, Error>(self.encode(&key, value)?.1)).transpose();
        let (expected, new, key) = (&encode(expected)?, &encode(new)?, &self.key(&key));
        let swap = |tx: Transaction| async move {
            let current = tx.read(key.clone()).await?.map(|(value, _)| value);
            let decode = |value: Option<Bytes>| value.map(|value| self.decode(key, value)).transpose();
            let is_equal = current == *expected || decode(current)? == decode(expected.clone())?;
            if is_equal {
                tx.open()?.written.set(key.clone(), new.clone().map(|value| (value, None)));
            }
            Ok(is_equal)
        };
        self.client().transact(swap).await
    }
}

impl Transaction {
    /// Reads a key. Any change to the key before the commit causes a conflict, including its
    /// creation if it was absent.
    pub async fn get<C: Codec>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<C::Value>, Error> {
        let key = namespace.key(key);
        self.read(key.clone()).await?.map(|(value, _)| namespace.decode(&key, value)).transpose()
    }

    /// Reads all entries of a namespace, in key order. Any change to these keys before the commit
    /// causes a conflict, and so does any new key in the namespace. An entry that this transaction
    /// has written has the revision 0.
    ///
    /// Each key that is read becomes a condition of the commit, and so counts towards the limit on
    /// a transaction's size. The default limit allows about 10,000 short keys. A transaction that
    /// writes nothing has no such limit.
    pub async fn list<C: Codec>(&self, namespace: &Namespace<C>) -> Result<Vec<Entry<C::Value>>, Error> {
        self.range(namespace, .., usize::MAX).await
    }

    /// Reads the first key of a namespace. The transaction conflicts with a change of that key, and
    /// with a new key before it, but not with later keys.
    pub async fn first<C: Codec>(&self, namespace: &Namespace<C>) -> Result<Option<Entry<C::Value>>, Error> {
        Ok(self.range(namespace, .., 1).await?.pop())
    }

    /// Reads the first `limit` entries of a range, in key order. Pass `usize::MAX` to read all of
    /// them. If the limit is reached, changes to keys after the last returned key cause no
    /// conflict. In other respects, this is like [`Transaction::list`].
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// let events = client.namespace("events/");
    /// let oldest = client.transact(async |tx| {
    ///     let oldest = tx.range(&events, "2025".."2026", 100).await?;
    ///     if let Some((first, last)) = oldest.first().zip(oldest.last()) {
    ///         tx.delete_range(&events, &first.key..=&last.key)?;
    ///     }
    ///     Ok(oldest)
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn range<C: Codec>(
        &self,
        namespace: &Namespace<C>,
        range: impl KeyBounds,
        limit: usize,
    ) -> Result<Vec<Entry<C::Value>>, Error> {
        let found = self.read_range(namespace.keys_within(&range), limit).await?.into_iter().take(limit);
        found.map(|(key, (value, revision))| namespace.entry(&key, value, revision)).collect()
    }

    /// Sets a key when the transaction commits, and detaches the key from its lease. Within the
    /// closure, this fails only if the value can't be encoded.
    pub fn put<C: Encode<V>, V>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
        value: V,
    ) -> Result<(), Error> {
        let (key, value) = namespace.encode(key, value)?;
        self.open()?.written.set(key, Some((value, None)));
        Ok(())
    }

    /// Like [`Transaction::put`], for a key that is deleted when the lease ends.
    pub fn put_leased<C: Encode<V>, V>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
        value: V,
        lease: LeaseId,
    ) -> Result<(), Error> {
        let (key, value) = namespace.encode(key, value)?;
        self.open()?.written.set(key, Some((value, Some(lease))));
        Ok(())
    }

    /// Like [`Transaction::put`], but the key stays attached to its lease, if it has one. This
    /// reads the key, so the closure runs again if the lease ends before the commit.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::Error> {
    /// let carts = client.namespace("carts/").json::<u32>();
    /// client.transact(async |tx| {
    ///     let items = tx.get(&carts, "ada").await?.ok_or("the cart has expired")?;
    ///     tx.put_keeping_lease(&carts, "ada", items + 1).await
    /// }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put_keeping_lease<C: Encode<V>, V>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
        value: V,
    ) -> Result<(), Error> {
        let (key, value) = namespace.encode(key, value)?;
        let lease = self.read(key.clone()).await?.and_then(|(_, lease)| lease);
        self.open()?.written.set(key, Some((value, lease)));
        Ok(())
    }

    /// Deletes a key when the transaction commits. If the closure has already returned, this only
    /// logs the error that [`Transaction::try_delete`] would return.
    pub fn delete<C: Codec>(&self, namespace: &Namespace<C>, key: impl AsRef<[u8]>) {
        if let Err(error) = self.try_delete(namespace, key) {
            tracing::error!(%error, "a key isn't deleted");
        }
    }

    /// Deletes a key when the transaction commits. This fails only if the closure has already
    /// returned.
    pub fn try_delete<C: Codec>(&self, namespace: &Namespace<C>, key: impl AsRef<[u8]>) -> Result<(), Error> {
        self.open()?.written.set(namespace.key(key), None);
        Ok(())
    }

    /// Deletes a range of keys when the transaction commits. Keys that the transaction puts after
    /// this call are kept. The range `..` is the whole namespace.
    ///
    /// This method reads nothing, so it causes no conflict. It fails only if the closure has
    /// already returned. [`Transaction::range`] has an example.
    pub fn delete_range<C: Codec>(
        &self,
        namespace: &Namespace<C>,
        range: impl KeyBounds,
    ) -> Result<(), Error> {
        self.open()?.written.delete_range(&namespace.keys_within(&range));
        Ok(())
    }

    /// Makes the transaction commit only if this [`Lock`](crate::Lock) or
    /// [`Leadership`](crate::Leadership) is still held, according to the cluster. Fails with
    /// [`Error::Fenced`] if it has been lost.
    pub async fn fence(&self, holder: &impl AsRef<Ticket>) -> Result<(), Error> {
        let ticket: &Ticket = holder.as_ref();
        let Ticket { key, made, .. } = ticket;
        let record = self.track_failure(self.record(key)).await?;

        // A ticket is valid only in the cluster that issued it (rule S13), although a successor
        // cluster may have a copy of its key. Add a condition that is never true, so that the
        // attempt can't commit even if the closure ignores the error.
        if !ticket.is_from_current_cluster() {
            let test = Predicate::Version(Comparison::Equal, u64::MAX);
            self.open()?.conditions.push(Condition { keys: KeyRange::one(key.clone()), test });
            return Err(Error::Fenced);
        }

        let test = Predicate::Created(Comparison::Equal, *made);
        self.open()?.conditions.push(Condition { keys: KeyRange::one(key.clone()), test });
        if record.is_some_and(|record| record.stamp.created == *made) { Ok(()) } else { Err(Error::Fenced) }
    }

    fn attempt(&self) -> MutexGuard<'_, Attempt> {
        self.attempt.lock()
    }

    /// The attempt, unless it has ended.
    fn open(&self) -> Result<MutexGuard<'_, Attempt>, Error> {
        let attempt = self.attempt();
        if attempt.has_ended { Err(Error::TransactionEnded) } else { Ok(attempt) }
    }

    /// Runs a read. If the read fails, records the failure so that the attempt can't commit.
    async fn track_failure<T>(&self, read: impl Future<Output = Result<T, CallError>>) -> Result<T, Error> {
        drop(self.open()?);
        let had_time = self.deadline.allows_commit();
        let had_most_time = until(self.deadline.end) > self.client.driver().deadline() / 2;

        // If little time was left when the read began, report a timeout of the transaction instead
        // of a fault of the cluster.
        let failure = match read.await {
            Ok(found) => return Ok(found),
            Err(CallError::Failed(Failure::NoQuorum { .. })) if !had_time => ReadFailure::TooLate,
            Err(CallError::Failed(Failure::OUT_OF_TIME)) if !had_most_time => ReadFailure::TooLate,
            Err(error) => ReadFailure::Cluster(error),
        };
        self.open()?.failure.get_or_insert_with(|| failure.clone());
        Err(failure.into_error(self.conflicts))
    }

    /// Returns a client whose deadline is the transaction's remaining time.
    fn reader(&self) -> Client {
        self.client.with_deadline(until(self.deadline.end))
    }

    /// Returns the revision of the snapshot. If there is no snapshot yet, `revision` becomes the
    /// snapshot.
    fn snapshot_or(&self, revision: Revision) -> Revision {
        self.attempt().snapshot.get_or_insert((revision, self.client.driver().cluster_generation())).0
    }

    /// Reads a key (including its namespace prefix) as this attempt sees it. If the attempt has
    /// written the key, returns the buffered write. Otherwise, adds the key to the read set.
    async fn read(&self, key: Bytes) -> Result<KeyState, Error> {
        if let Some(written) = self.attempt().written.get(&key) {
            return Ok(written);
        }
        let record = self.track_failure(self.record(&key)).await?;
        self.open()?.leases.extend(record.as_ref().and_then(|record| Some((key.clone(), record.lease?))));
        self.open()?.read.insert(key, record.as_ref().map_or(Revision::ZERO, |record| record.stamp.modified));
        Ok(record.map(|record| (record.value, record.lease)))
    }

    /// Reads a key's record at the snapshot. This first reads the current record, which is cheaper
    /// than a read from the history, and is usually the same record. The history is read only if
    /// the key may have changed between the snapshot and that first read.
    async fn record(&self, key: &Bytes) -> Result<Option<Record>, CallError> {
        let current_read = self.reader().record(key.clone(), Consistency::Linearizable).await?.value;
        let snapshot = self.snapshot_or(current_read.revision);
        let since =
            current_read.record.as_ref().map_or(current_read.revision, |record| record.stamp.modified);
        if (since..=current_read.revision).contains(&snapshot) {
            return Ok(current_read.record);
        }
        let found = self.reader().list(KeyRange::one(key.clone())).at(snapshot).next().await?;
        Ok(found.map(|found| found.record))
    }

    /// Reads the first `limit` records of a range at the snapshot. Also returns the revision of the
    /// snapshot.
    async fn records(
        &self,
        keys: &KeyRange,
        limit: usize,
    ) -> Result<(BTreeMap<Bytes, Record>, Revision), CallError> {
        loop {
            let (mut list, mut records) =
                (self.reader().list(keys.clone()).limit(limit as u64), BTreeMap::new());
            let known = self.attempt().snapshot;
            if let Some((snapshot, _)) = known {
                list = list.at(snapshot);
            }
            while let Some(found) = list.next().await? {
                records.insert(found.key, found.record);
                list.set_deadline(until(self.deadline.end));
            }
            // If a concurrent read has set a different snapshot in the meantime, read again at that
            // snapshot.
            let revision = list.revision().unwrap_or(Revision::ZERO);
            if self.snapshot_or(revision) == revision {
                return Ok((records, revision));
            }
        }
    }

    /// Reads the values and revisions in a range, including the writes that this attempt has
    /// buffered so far. The result may have more than `limit` entries, but only the first `limit`
    /// are valid and checked for conflicts.
    async fn read_range(
        &self,
        keys: KeyRange,
        limit: usize,
    ) -> Result<BTreeMap<Bytes, (Bytes, Revision)>, Error> {
        let (written, parts) = {
            let attempt = self.open()?;
            (attempt.written.keys_in(&keys), attempt.written.undeleted(&keys))
        };
        let Some(last_index) = limit.checked_sub(1) else { return Ok(BTreeMap::new()) };

        // Each buffered write may delete one of the stored keys, so read that many extra keys to
        // still reach `limit`.
        let wanted = limit.saturating_add(written.len());
        let mut stored = BTreeMap::new();
        let mut snapshot = Revision::ZERO;
        for part in &parts {
            if stored.len() < wanted {
                let (records, revision) =
                    self.track_failure(self.records(part, wanted - stored.len())).await?;
                stored.extend(
                    records.into_iter().map(|(key, record)| (key, (record.value, record.stamp.modified))),
                );
                snapshot = revision;
            }
        }

        // Apply the buffered writes.
        let mut merged = stored.clone();
        for (key, written) in written {
            match written {
                Some((value, _)) => merged.insert(key, (value, Revision::ZERO)),
                None => merged.remove(&key),
            };
        }

        // If the limit was reached, cut the range off after the last returned key, so that later
        // keys can't cause a conflict.
        let keys =
            before(&keys, merged.keys().nth(last_index).and_then(|last| KeyRange::one(last.clone()).end));

        // A condition on a range tests only the keys that exist at the commit. It detects a new
        // key, but not a deleted key. So each key that was read also needs its own condition.
        let mut attempt = self.open()?;
        let seen = stored.into_iter().filter(|(key, _)| keys.contains(key));
        attempt.read.extend(seen.map(|(key, (_, modified))| (key, modified)));
        let parts = parts.iter().map(|part| before(part, keys.end.clone())).filter(|part| !part.is_empty());
        let unchanged =
            |keys| Condition { keys, test: Predicate::Modified(Comparison::Less, snapshot.next()) };
        attempt.conditions.extend(parts.map(unchanged));
        Ok(merged)
    }
}
