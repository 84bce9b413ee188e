//! Transactions as closures, by optimistic concurrency control (Kung and Robinson, 1981), as in
//! FoundationDB's bindings and etcd's STM.
//!
//! An attempt reads one snapshot and buffers its writes. Its commit is one [`Txn`] whose conditions
//! hold only if every read would give the same result again. So a transaction that writes is
//! serialized at its commit, and one that only reads at its snapshot. The closure runs again only
//! after an attempt that has had no effect for certain.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use synod_protocol::command::Record;
use synod_protocol::message::{Consistency, KeyRange};
use synod_protocol::txn::{Action, Comparison, Condition, Predicate, Step, Txn};
use synod_protocol::{LeaseId, Revision};
use tokio::time::Instant;

use crate::client::Client;
use crate::clock::{Deadline, conflict_pause, sleep_until, timeout_at, until};
use crate::codec::{Codec, Encode};
use crate::error::Error;
use crate::namespace::{Entry, Namespace};
use crate::outcome::{CallError, Failure};
use crate::recipes::Ticket;

/// One attempt of [`Client::transact`], through which its closure reads and writes.
///
/// All reads show one revision, with the attempt's own writes on top. Writes are buffered until the
/// closure returns. Each call names a [`Namespace`] for its prefix and its codec, so one
/// transaction can span several. All reads are cancel-safe, and may run concurrently.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    deadline: Deadline,
    attempt: Arc<Mutex<Attempt>>,
}

#[derive(Debug, Default)]
struct Attempt {
    /// The revision of the snapshot, which the first read sets, and the generation of its cluster.
    snapshot: Option<(Revision, u64)>,
    /// The keys that were read, with the revision that set each; 0 for an absent one.
    read: BTreeMap<Bytes, Revision>,
    /// The conditions on ranges and on locks.
    conditions: Vec<Condition<Bytes>>,
    /// The new value and lease of each written key, or `None` if it is deleted.
    written: BTreeMap<Bytes, Option<(Bytes, Option<LeaseId>)>>,
    /// The first read that has failed. Such an attempt never commits, whatever its closure returns.
    failure: Option<CallError>,
}

impl Attempt {
    fn into_txn(self) -> Txn {
        let unchanged = |(key, modified)| Condition {
            keys: KeyRange::one(key),
            test: Predicate::Modified(Comparison::Equal, modified),
        };
        let write = |(key, written)| match written {
            Some((value, lease)) => Step::Do(Action::Put { key, value, lease }),
            None => Step::Do(Action::Delete(KeyRange::one(key))),
        };
        Txn {
            when: self.read.into_iter().map(unchanged).chain(self.conditions).collect(),
            then: self.written.into_iter().map(write).collect(),
            otherwise: Vec::new(),
        }
    }
}

impl Client {
    /// Runs a closure as one strictly serializable transaction, and returns what the closure does.
    ///
    /// If a key or a range that the closure has read changes before the commit, the closure runs
    /// again. So it should have no effects outside its [`Transaction`]. If it returns an error,
    /// such as [`Error::abort`], nothing is written.
    ///
    /// **The writes take effect at most once.** The commit is retried through failures until it is
    /// answered. If the deadline comes first or the session expires, the closure isn't run again,
    /// and the error [is unknown](Error::is_unknown). The same holds if this future is dropped.
    /// Every other error means that nothing was written.
    ///
    /// The deadline covers all attempts, but doesn't interrupt the closure's own code. No commit
    /// begins in its last fifth, or its last second if that is shorter: the call fails with
    /// [`Error::TimedOut`] instead.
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
    /// Write the closure as `async |tx| { .. }` without `move`, and return its results. To change a
    /// captured variable, write `|tx| { runs += 1; async move { .. } }`.
    // With the bound `AsyncFnMut`, the compiler couldn't prove that this future is `Send`.
    pub async fn transact<T, F>(&self, mut closure: impl FnMut(Transaction) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (deadline, queues) =
            (Deadline::after(self.driver().deadline()), self.background().retry_queues());
        let (mut conflicts, mut queue_head) = (0, None);
        while deadline.allows_commit() {
            let (started_at, shared) = (Instant::now(), Arc::<Mutex<Attempt>>::default());
            let output =
                closure(Transaction { client: self.clone(), deadline, attempt: Arc::clone(&shared) }).await;
            let mut attempt = std::mem::take(&mut *lock(&shared));
            let generation = self.driver().cluster_generation();
            if attempt.snapshot.is_some_and(|(_, then)| then != generation) {
                attempt.failure.get_or_insert(Failure::OTHER_HISTORY.into());
            }
            let mut contended = None;
            match attempt.failure.take() {
                Some(error) if error.needs_new_snapshot() => {}
                Some(error) => return Err(error.into()),
                None if output.is_err() || attempt.written.is_empty() => return output,
                None if !deadline.allows_commit() => break,
                None => {
                    let mut updated = attempt.written.keys().filter(|key| attempt.read.contains_key(*key));
                    contended = updated.next().filter(|_| queue_head.is_none()).cloned();
                    // A first attempt doesn't overtake the transactions that have lost before.
                    if !contended.as_ref().is_some_and(|key| queues.is_in_use(key))
                        && self.with_deadline(until(deadline.end)).txn(attempt.into_txn()).await?.value.held
                    {
                        return output;
                    }
                }
            }
            conflicts += 1;
            if let Some(key) = contended {
                let turn = queues.turn(key, self.background().runtime());
                queue_head = timeout_at(deadline.last_commit, turn).await;
            } else {
                let pause = conflict_pause(started_at.elapsed(), conflicts);
                sleep_until(deadline.last_commit.min(Instant::now() + pause)).await;
            }
        }
        Err(Error::TimedOut { conflicts })
    }
}

impl<C: Codec> Namespace<C> {
    /// Sets a key to `new` if its value equals `expected`, atomically. `None` stands for an absent
    /// key, so this can create and delete too. Returns whether the values were equal.
    ///
    /// It compares decoded values, and fails and is cancelled as [`Client::transact`] is.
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
            let current = tx.read(key.clone()).await?;
            let decode = |value: Option<Bytes>| value.map(|value| self.decode(key, value)).transpose();
            let is_equal = current == *expected || decode(current)? == decode(expected.clone())?;
            if is_equal {
                tx.attempt().written.insert(key.clone(), new.clone().map(|value| (value, None)));
            }
            Ok(is_equal)
        };
        self.client().transact(swap).await
    }
}

fn lock(attempt: &Mutex<Attempt>) -> MutexGuard<'_, Attempt> {
    attempt.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Transaction {
    /// Reads a key. The transaction conflicts with any change of it, also if it is absent.
    pub async fn get<C: Codec>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<C::Value>, Error> {
        let key = namespace.key(key);
        self.read(key.clone()).await?.map(|value| namespace.decode(&key, value)).transpose()
    }

    /// Reads all keys of a namespace, in order. The transaction conflicts with any change of them,
    /// and with any new key. An entry that the transaction has written has the revision 0.
    ///
    /// Each key becomes a condition of the commit. With the default limit on a transaction's size,
    /// that allows about 10,000 short keys. A transaction that writes nothing has no such limit.
    pub async fn list<C: Codec>(&self, namespace: &Namespace<C>) -> Result<Vec<Entry<C::Value>>, Error> {
        self.read_range(namespace, usize::MAX).await
    }

    /// Reads the first key of a namespace. The transaction conflicts with a change of that key, and
    /// with a new key before it, but not with later keys.
    pub async fn first<C: Codec>(&self, namespace: &Namespace<C>) -> Result<Option<Entry<C::Value>>, Error> {
        Ok(self.read_range(namespace, 1).await?.pop())
    }

    /// Sets a key at the commit. This fails only if the value can't be encoded.
    pub fn put<C: Encode<V>, V>(
        &self,
        namespace: &Namespace<C>,
        key: impl AsRef<[u8]>,
        value: V,
    ) -> Result<(), Error> {
        let (key, value) = namespace.encode(key, value)?;
        self.attempt().written.insert(key, Some((value, None)));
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
        self.attempt().written.insert(key, Some((value, Some(lease))));
        Ok(())
    }

    /// Deletes a key at the commit.
    pub fn delete<C: Codec>(&self, namespace: &Namespace<C>, key: impl AsRef<[u8]>) {
        self.attempt().written.insert(namespace.key(key), None);
    }

    /// Lets the transaction commit only while the cluster counts this [`Lock`](crate::Lock) or
    /// [`Leadership`](crate::Leadership) as held. Fails with [`Error::Fenced`] if it is lost.
    pub async fn fence(&self, holder: &impl AsRef<Ticket>) -> Result<(), Error> {
        let Ticket { key, made, .. } = holder.as_ref();
        let record = self.record(key).await.inspect_err(|error| self.fail(error))?;
        let test = Predicate::Created(Comparison::Equal, *made);
        self.attempt().conditions.push(Condition { keys: KeyRange::one(key.clone()), test });
        if record.is_some_and(|record| record.stamp.created == *made) { Ok(()) } else { Err(Error::Fenced) }
    }

    fn attempt(&self) -> MutexGuard<'_, Attempt> {
        lock(&self.attempt)
    }

    fn fail(&self, error: &CallError) {
        self.attempt().failure.get_or_insert_with(|| error.clone());
    }

    /// The client with the time that remains.
    fn reader(&self) -> Client {
        self.client.with_deadline(until(self.deadline.end))
    }

    /// The revision of the snapshot. The first read that is answered sets it to its own.
    fn snapshot_or(&self, revision: Revision) -> Revision {
        self.attempt().snapshot.get_or_insert((revision, self.client.driver().cluster_generation())).0
    }

    /// The value of a whole key, as this attempt sees it.
    async fn read(&self, key: Bytes) -> Result<Option<Bytes>, CallError> {
        if let Some(written) = self.attempt().written.get(&key) {
            return Ok(written.clone().map(|(value, _)| value));
        }
        let record = self.record(&key).await.inspect_err(|error| self.fail(error))?;
        self.attempt()
            .read
            .insert(key, record.as_ref().map_or(Revision::ZERO, |record| record.stamp.modified));
        Ok(record.map(|record| record.value))
    }

    /// A key's record in the snapshot. The present record mostly is that one, and is cheaper to
    /// read than the history.
    async fn record(&self, key: &Bytes) -> Result<Option<Record>, CallError> {
        let present = self.reader().record(key.clone(), Consistency::Linearizable).await?.value;
        let snapshot = self.snapshot_or(present.revision);
        let since = present.record.as_ref().map_or(present.revision, |record| record.stamp.modified);
        if (since..=present.revision).contains(&snapshot) {
            return Ok(present.record);
        }
        let found = self.reader().list(KeyRange::one(key.clone())).at(snapshot).next().await?;
        Ok(found.map(|found| found.record))
    }

    /// The first keys of a range in the snapshot, and the revision of the snapshot.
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
            // A concurrent read may have set the snapshot meanwhile.
            let revision = list.revision().unwrap_or(Revision::ZERO);
            if self.snapshot_or(revision) == revision {
                return Ok((records, revision));
            }
        }
    }

    /// The first `limit` entries of a namespace, as this attempt sees them when the call begins.
    async fn read_range<C: Codec>(
        &self,
        namespace: &Namespace<C>,
        limit: usize,
    ) -> Result<Vec<Entry<C::Value>>, Error> {
        let mut keys = namespace.keys();
        let written: Vec<_> = {
            let attempt = self.attempt();
            let own = attempt.written.range(keys.first.clone()..).take_while(|(key, _)| keys.contains(key));
            own.map(|(key, written)| (key.clone(), written.clone())).collect()
        };
        // Each own write may hide one stored key.
        let stored = self.records(&keys, limit.saturating_add(written.len())).await;
        let (stored, snapshot) = stored.inspect_err(|error| self.fail(error))?;
        let mut merged: BTreeMap<Bytes, (Bytes, Revision)> = stored
            .iter()
            .map(|(key, record)| (key.clone(), (record.value.clone(), record.stamp.modified)))
            .collect();
        for (key, written) in written {
            match written {
                Some((value, _)) => merged.insert(key, (value, Revision::ZERO)),
                None => merged.remove(&key),
            };
        }
        if let Some(last) = merged.keys().nth(limit - 1) {
            keys.end = KeyRange::one(last.clone()).end;
        }
        // The condition on the range detects new keys. Only those on single keys detect deletions.
        let mut attempt = self.attempt();
        let seen = stored.into_iter().filter(|(key, _)| keys.contains(key));
        attempt.read.extend(seen.map(|(key, record)| (key, record.stamp.modified)));
        attempt
            .conditions
            .push(Condition { keys, test: Predicate::Modified(Comparison::Less, snapshot.next()) });
        drop(attempt);
        merged
            .into_iter()
            .take(limit)
            .map(|(key, (value, revision))| namespace.entry(&key, value, revision))
            .collect()
    }
}
