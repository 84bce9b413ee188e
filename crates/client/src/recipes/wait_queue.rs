//! The wait queue that implements locks and elections for this library, the `synod` command and the
//! gateway. It follows the `concurrency` package of etcd's client and writes the same keys, so
//! Synod and etcd clients can share a queue.
//!
//! A *ticket* is the key `NAME/LEASE`, attached to that lease. Tickets are ordered by their
//! creation revisions, and the oldest ticket holds the lock. A waiter watches its own ticket and
//! the preceding ticket, so a release wakes only one waiter.
//!
//! In this module, a *request* is one attempt to acquire the lock. All requests with the same lease
//! share one ticket, even in different processes. One request creates the ticket, and the others
//! *adopt* it. A request that gives up must not remove a ticket with which another request has
//! acquired the lock. Two rules ensure this:
//!
//! 1. Only the request that created a ticket removes it, and only if the key is still unmodified.
//! 2. A request that adopted a ticket *rewrites* it (puts the key again) before it reports the lock
//!    as acquired. The rewrite modifies the key, so the creator can't remove it any more.
//!
//! The adopting request rewrites the ticket as late as possible. Until then, the creator can still
//! remove the ticket, so the ticket doesn't stay in the queue if both requests give up.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use synod_protocol::command::{Operation, Record, Refusal};
use synod_protocol::message::{Consistency, KeyRange, KeyValue};
use synod_protocol::txn::{Action, Comparison, Predicate, Txn};
use synod_protocol::{LeaseId, Revision};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::FencingToken;
use crate::background::LossPolicy;
use crate::client::Client;
use crate::driver::DEFAULT_DEADLINE;
use crate::lease::Lease;
use crate::list::List;
use crate::outcome::{CallError, Failure};
use crate::recipe_error::RecipeError;
use crate::watch::Watch;

/// The deadline of a write whose outcome must become known, however long an outage lasts.
const UNTIL_ANSWERED: Duration = Duration::from_secs(365 * 86_400);
/// The range of lease IDs that look generated, rather than chosen by a user: they are positive as
/// an `i64`, and have 15 or 16 hexadecimal digits.
const GENERATED_IDS: Range<u64> = 1 << 56..1 << 63;

/// The queue of clients that hold or wait for one named lock or election. [`Client::wait_queue`]
/// returns it.
#[derive(Clone, Debug)]
pub struct WaitQueue {
    client: Client,
    /// The client that removes the tickets of abandoned requests, if that isn't `client`.
    cleaner: Option<Client>,
    /// The prefix of the keys of all tickets: `NAME/`.
    prefix: Bytes,
}

/// A place in a wait queue. A ticket is a key that is attached to a lease, so it never outlives
/// that lease.
#[derive(Clone, Debug)]
pub struct Ticket {
    queue: WaitQueue,
    lease: LeaseId,
    /// Whether another request created the key, and can still remove it.
    is_adopted: Arc<AtomicBool>,
    /// The value of `Client::cluster_generation` when the ticket was obtained. That value changes
    /// if a different cluster replaces the client's cluster, and the ticket is then invalid.
    cluster_generation: u64,
    /// The ticket's key.
    pub key: Bytes,
    /// The creation revision of the key, which is the ticket's rank in the queue. For fencing, use
    /// [`Ticket::token`].
    pub made: Revision,
}

/// Where a ticket stands in its queue.
struct Position {
    /// The ticket directly before it, or `None` if it is the first.
    predecessor: Option<KeyValue>,
    /// The revision at which the queue was read.
    revision: Revision,
}

/// A held lock or leadership: the first ticket of a queue, with a dedicated lease. Dropping the
/// holder revokes the lease.
#[derive(Debug)]
pub(super) struct Holder {
    ticket: Ticket,
    lease: Lease,
    /// The task that marks the lease as lost when the ticket's key is deleted.
    _watcher: JoinSet<()>,
}

/// A guard that removes a ticket when it is dropped. The ticket is kept if the request that created
/// it has reported on the `reported` channel that it acquired the lock.
struct RemovalGuard {
    cleaner: Client,
    operation: Option<Operation<Bytes>>,
    reported: oneshot::Receiver<()>,
}

impl Drop for RemovalGuard {
    fn drop(&mut self) {
        // Close the channel first, so that the request can't report the lock as acquired after the
        // check below.
        self.reported.close();
        if let Some(operation) = self.operation.take().filter(|_| self.reported.try_recv().is_err()) {
            self.cleaner.clean_up(operation);
        }
    }
}

impl Client {
    /// Returns the wait queue with this name, for programs that manage their own leases. Most
    /// programs should use [`Client::lock`] or [`Client::elect`] instead.
    ///
    /// ```no_run
    /// # async fn example(client: synod_client::Client) -> Result<(), synod_client::RecipeError> {
    /// let lease = client.lease(std::time::Duration::from_secs(10)).await?;
    /// let (ticket, _revision) = client.wait_queue("reports").acquire(lease.id(), None).await?;
    /// println!("alone, for as long as {:?} is there", ticket.key);
    /// # Ok(())
    /// # }
    /// ```
    pub fn wait_queue(&self, name: impl AsRef<[u8]>) -> WaitQueue {
        WaitQueue { client: self.clone(), cleaner: None, prefix: [name.as_ref(), b"/"].concat().into() }
    }
}

impl WaitQueue {
    fn keys(&self) -> KeyRange {
        KeyRange::prefix(self.prefix.clone())
    }

    /// The key of this lease's ticket, whether that ticket exists or not.
    pub fn key(&self, lease: LeaseId) -> Bytes {
        [&self.prefix[..], lease.to_string().as_bytes()].concat().into()
    }

    /// Whether a key is a ticket of this queue. Other keys can have the prefix `NAME/` too: an
    /// application's own keys, and the tickets of another queue with a name such as `NAME/eu`.
    pub fn is_ticket(&self, key: &[u8], record: &Record) -> bool {
        key.strip_prefix(&self.prefix[..]).is_some_and(|suffix| is_ticket(suffix, record))
    }

    /// Returns the next ticket from `list`, which must cover this queue's keys. A list is in the
    /// order of the keys, not of the queue.
    async fn next_ticket(&self, list: &mut List) -> Result<Option<KeyValue>, CallError> {
        while let Some(found) = list.next().await? {
            if self.is_ticket(&found.key, &found.record) {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Returns the first ticket in the queue, if there is one, and the revision at which it was
    /// read. This is cancel-safe.
    pub async fn leader(&self) -> Result<(Option<KeyValue>, Revision), CallError> {
        let mut list = self.client.list(self.keys());
        let mut first: Option<KeyValue> = None;
        while let Some(found) = self.next_ticket(&mut list).await? {
            if first.as_ref().is_none_or(|first| rank(&found) < rank(first)) {
                first = Some(found);
            }
        }
        Ok((first, list.revision().unwrap_or(Revision::ZERO)))
    }

    /// Watches the keys of this queue after a revision.
    pub(super) fn watch_after(&self, revision: Revision) -> Watch {
        self.client.watch(self.keys()).without_old_values().after(revision)
    }

    /// Joins the queue with a new lease, and waits until the ticket is first.
    pub(super) async fn hold(self, value: Bytes, ttl: Duration) -> Result<Holder, RecipeError> {
        let first = |ticket: Ticket| async move { ticket.first().await.map(|()| ticket) };
        let (ticket, lease) = self.enter_with_new_lease(value, ttl, first).await?;
        Ok(Holder::new(ticket, lease))
    }

    /// If the lock is free, acquires it with a new lease. Otherwise returns `None`, and gives up
    /// any ticket that this attempt has created.
    pub(super) async fn try_hold(self, ttl: Duration) -> Result<Option<Holder>, RecipeError> {
        // Read the queue first, to avoid any writes if the lock is taken.
        //
        // Skip the read while this client is releasing any lock or lease in the background, because
        // that may be this very lock. A read could overtake the release, and report a lock as taken
        // that the application has already dropped. The writes below can't overtake it.
        if !self.client.background().has_cleanups() && self.leader().await?.0.is_some() {
            return Ok(None);
        }

        let first = |ticket: Ticket| async move { Ok(ticket.is_first().await?.then_some(ticket)) };
        match self.enter_with_new_lease(Bytes::new(), ttl, first).await? {
            (Some(ticket), lease) => Ok(Some(Holder::new(ticket, lease))),
            (None, lease) => {
                // Ignore an error, because the revocation is then retried in the background.
                let _revoked = lease.revoke().await;
                Ok(None)
            }
        }
    }

    /// Joins the queue with a new lease, and passes the ticket to `then`. Fails if the lease is
    /// lost before `then` completes.
    async fn enter_with_new_lease<T, F: Future<Output = Result<T, RecipeError>>>(
        &self,
        value: Bytes,
        ttl: Duration,
        then: impl FnOnce(Ticket) -> F,
    ) -> Result<(T, Lease), RecipeError> {
        let lease = self.resolve_unknown(self.client.renewed_lease(ttl, LossPolicy::GiveUp).await).await?;
        let output = tokio::select! {
            biased;
            () = lease.lost() => Err(RecipeError::Lost),
            output = async { then(self.resolve_unknown(self.enter(lease.id(), value).await).await?).await } => output,
        };
        Ok((output.map_err(|error| self.closed_or(error))?, lease))
    }

    /// Converts an unknown outcome into a definite failure. Use this only for the two writes of
    /// `enter_with_new_lease`, which can't leave a lock held even if they took effect:
    ///
    /// - If the grant of the lease took effect, the lease has no keys, and expires.
    /// - If the ticket was created, dropping the lease revokes it, which deletes the ticket.
    async fn resolve_unknown<T>(&self, written: Result<T, CallError>) -> Result<T, CallError> {
        match written {
            Err(CallError::Unknown) => Err(self.client.driver().diagnose().await),
            other => other,
        }
    }

    /// Replaces the error with `Closed` if the client is closing. Closing removes the client's
    /// tickets, so its waiters would otherwise report `Lost`.
    fn closed_or(&self, error: RecipeError) -> RecipeError {
        if self.client.background().is_closing() { RecipeError::Call(Failure::Closed.into()) } else { error }
    }

    /// Joins the end of the queue, or returns the ticket that this lease already has. The ticket
    /// remains until its key is deleted or the lease ends, even if this future is dropped.
    ///
    /// If the ticket's key exists but isn't attached to the lease, it is treated as application
    /// data and left unchanged. The request then fails with [`Refusal::LeaseExists`].
    pub async fn enter(&self, lease: LeaseId, value: impl Into<Bytes>) -> Result<Ticket, CallError> {
        let value = value.into();
        loop {
            if let Some(ticket) = self.create(lease, value.clone()).await? {
                return Ok(ticket);
            }
            if let Some(ticket) = self.adopt(lease).await? {
                return Ok(ticket);
            }
        }
    }

    /// Joins the queue as [`WaitQueue::enter`] does, and waits until the ticket is first, which
    /// acquires the lock. Returns the ticket and a revision at which it was first. If `value` is
    /// `None`, an existing ticket keeps its value.
    ///
    /// If this call creates a ticket but doesn't acquire the lock, the ticket is removed in the
    /// background. That happens when the call fails, its future is dropped, or the client is
    /// closed. The removal is retried through outages. The ticket remains in two cases:
    ///
    /// - Another call with the same lease has acquired the lock with this ticket.
    /// - The write that creates the ticket had an unknown outcome, for example because the session
    ///   expired. This call then can't tell whether it or another call created the ticket.
    pub async fn acquire(
        &self,
        lease: LeaseId,
        value: Option<Bytes>,
    ) -> Result<(Ticket, Revision), RecipeError> {
        let Ok(acquired) = self.acquire_checked(lease, value, no_check).await?;
        Ok(acquired)
    }

    /// Like [`WaitQueue::acquire`], but calls `check` when the ticket is first, before the lock is
    /// acquired. If the check fails, this method gives up and returns the check's error as the
    /// inner result. `check` may be called more than once.
    pub async fn acquire_checked<E, F: Future<Output = Result<(), E>>>(
        &self,
        lease: LeaseId,
        value: Option<Bytes>,
        check: impl Fn() -> F,
    ) -> Result<Result<(Ticket, Revision), E>, RecipeError> {
        // A gateway keeps this future for each of thousands of waiters, so short steps are boxed.
        let acquired = async {
            loop {
                let (report, reported) = oneshot::channel();
                let join = Box::pin(async {
                    match self.adopt(lease).await? {
                        None => self.create_guarded(reported, lease, value.clone().unwrap_or_default()).await,
                        adopted => Ok(adopted),
                    }
                });
                let Some(ticket) = join.await? else { continue };

                let is_adopted = ticket.is_adopted.load(Ordering::Relaxed);
                let checked = match ticket.wait(value.as_ref(), &check).await {
                    // The request that created the ticket may have given up and removed it. While
                    // the lease exists, join the queue again.
                    Err(RecipeError::Lost)
                        if is_adopted && Box::pin(self.client.granted(lease)).await?.is_some() =>
                    {
                        continue;
                    }
                    checked => checked?,
                };

                if checked.is_ok() && !is_adopted {
                    report.send(()).map_err(|()| RecipeError::Lost)?;
                }
                return Ok(checked.map(|revision| (ticket, revision)));
            }
        };
        acquired.await.map_err(|error| self.closed_or(error))
    }

    /// Returns the same queue, but uses the client `cleaner` to remove the tickets that
    /// [`WaitQueue::acquire`] abandons. The cleaner's [`Client::close`] waits for these removals.
    /// Use this if the waiting client may lose its permissions while it waits.
    #[must_use]
    pub fn cleaned_up_by(self, cleaner: &Client) -> WaitQueue {
        WaitQueue { cleaner: Some(cleaner.clone()), ..self }
    }

    fn new_ticket(&self, lease: LeaseId, made: Revision, is_adopted: bool) -> Ticket {
        Ticket {
            queue: self.clone(),
            lease,
            is_adopted: Arc::new(is_adopted.into()),
            cluster_generation: self.client.cluster_generation(),
            key: self.key(lease),
            made,
        }
    }

    /// Creates the lease's ticket, unless its key exists.
    async fn create(&self, lease: LeaseId, value: Bytes) -> Result<Option<Ticket>, CallError> {
        let made = create(&self.client, self.key(lease), lease, value).await?;
        Ok(made.map(|made| self.new_ticket(lease, made, false)))
    }

    /// Like [`WaitQueue::create`], but removes the ticket again unless the caller sends a message
    /// to `reported`, which means that it has acquired the lock.
    ///
    /// A separate task waits for the write's reply, even if this future is dropped. Only that reply
    /// shows whether this request created the ticket, and so must remove it.
    async fn create_guarded(
        &self,
        reported: oneshot::Receiver<()>,
        lease: LeaseId,
        value: Bytes,
    ) -> Result<Option<Ticket>, CallError> {
        let (client, key) = (self.client.with_deadline(UNTIL_ANSWERED), self.key(lease));
        let cleaner = self.cleaner.as_ref().unwrap_or(&self.client);
        let closing = cleaner.background().delay_close().ok_or(Failure::Closed)?;
        let mut removal = RemovalGuard { cleaner: cleaner.clone(), operation: None, reported };

        let (reply, replied) = oneshot::channel();
        cleaner.background().runtime().spawn(async move {
            let created = Box::pin(create(&client, key.clone(), lease, value)).await;
            if let Ok(Some(made)) = created {
                let untouched =
                    Txn::new().when(KeyRange::one(key.clone()), Predicate::Modified(Comparison::Equal, made));
                let body = untouched.then(Action::Delete(KeyRange::one(key))).encode();
                removal.operation = Some(Operation::Txn { body });
            }
            let _call_dropped = reply.send(created);

            // Keep the ticket if the lock is reported as acquired. Otherwise, dropping the guard
            // removes the ticket.
            tokio::select! {
                biased;
                reported = &mut removal.reported => drop(removal.operation.take_if(|_| reported.is_ok())),
                _ = closing.wait_for(|is_closing| *is_closing) => {}
            }
            drop((removal, closing));
        });

        // Run the timeout in the client's runtime, because the runtime that polls this future may
        // have no timers.
        let deadline = self.client.driver().deadline();
        let replied = async move { tokio::time::timeout(deadline, replied).await.ok()?.ok() };
        let replied = self.client.background().runtime().spawn(replied).await;
        let made = replied.ok().flatten().unwrap_or(Err(CallError::Unknown))?;
        Ok(made.map(|made| self.new_ticket(lease, made, false)))
    }

    /// Returns the lease's existing ticket, if any. Fails if the key exists but isn't attached to
    /// the lease.
    async fn adopt(&self, lease: LeaseId) -> Result<Option<Ticket>, CallError> {
        match self.client.record(self.key(lease), Consistency::Linearizable).await?.value.record {
            Some(record) if record.lease != Some(lease) => Err(Failure::from(Refusal::LeaseExists).into()),
            record => Ok(record.map(|record| self.new_ticket(lease, record.stamp.created, true))),
        }
    }

    /// Waits until the key is deleted or detached from `lease`, at a revision later than `after`.
    async fn wait_detached(
        &self,
        key: &Bytes,
        lease: Option<LeaseId>,
        after: Revision,
    ) -> Result<(), CallError> {
        let mut watch = self.client.watch(KeyRange::one(key.clone())).without_old_values().after(after);
        while watch.next().await?.after.is_some_and(|record| record.lease == lease) {}
        Ok(())
    }
}

fn no_check() -> Ready<Result<(), Infallible>> {
    ready(Ok(()))
}

/// Creates a key if it doesn't exist. Returns the revision of the put, or `None` if the key already
/// existed.
async fn create(
    client: &Client,
    key: Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<Option<Revision>, CallError> {
    let absent = Txn::new().when(KeyRange::one(key.clone()), Predicate::ABSENT);
    Ok(client.txn(absent.then(Action::Put { key, value, lease: Some(lease) })).await?.value.revision)
}

/// The order of tickets in a queue. The key decides between tickets that one transaction created.
fn rank(ticket: &KeyValue) -> (Revision, &Bytes) {
    (ticket.record.stamp.created, &ticket.key)
}

/// Whether a key with this suffix after `NAME/` is a ticket.
fn is_ticket(suffix: &[u8], record: &Record) -> bool {
    let Ok(suffix) = str::from_utf8(suffix) else { return false };
    // etcd's Go client formats a lease ID as a signed number.
    let signed = || i64::from_str_radix(suffix, 16).map(i64::cast_unsigned);
    let Ok(named_lease) = u64::from_str_radix(suffix, 16).or_else(|_| signed()) else { return false };

    // A ticket is normally attached to the lease whose ID is in its name. But in two cases a
    // leader's key is rewritten without that lease, and its owner is still the leader:
    //
    // - etcd's `ResumeElection` with a new etcd session attaches the key to a different lease.
    // - At a gateway of release 0.1.0, a Proclaim request without a lease detaches the key.
    //
    // So a key also counts if it was rewritten, and its name looks like a generated lease ID.
    record.lease.is_some_and(|LeaseId(lease)| lease.get() == named_lease)
        || (record.stamp.version > 1
            && GENERATED_IDS.contains(&named_lease)
            && suffix == format!("{named_lease:x}"))
}

impl Holder {
    fn new(ticket: Ticket, lease: Lease) -> Holder {
        // The watcher is a background task, so it uses the default deadline instead of the deadline
        // that the application chose for its request.
        let client = ticket.queue.client.with_deadline(DEFAULT_DEADLINE);
        let (runtime, mut watched, mut watcher) =
            (client.background().runtime().clone(), ticket.clone(), JoinSet::new());
        watched.queue.client = client;
        let watch = async move {
            watched.lost().await;
            watched.queue.client.background().leases().give_up(watched.lease);
        };
        runtime.spawn_in(&mut watcher, watch);
        Holder { ticket, lease, _watcher: watcher }
    }

    pub(super) fn ticket(&self) -> &Ticket {
        &self.ticket
    }

    /// Waits until the lock is lost, or may have been lost.
    pub(super) async fn lost(&self) {
        self.lease.lost().await;
    }

    pub(super) fn is_lost(&self) -> bool {
        self.lease.is_lost()
    }

    /// Replaces the ticket's value. Returns false if the ticket is gone.
    pub(super) async fn rewrite(&self, value: Bytes) -> Result<bool, CallError> {
        let Ticket { queue, lease, key, made, .. } = &self.ticket;
        let rewrite = Txn::new()
            .when(KeyRange::one(key.clone()), Predicate::Created(Comparison::Equal, *made))
            .when(KeyRange::one(key.clone()), Predicate::Lease(Comparison::Equal, Some(*lease)))
            .then(Action::Put { key: key.clone(), value, lease: Some(*lease) });
        Ok(queue.client.txn(rewrite).await?.value.held)
    }

    /// Releases the lock by revoking the lease.
    pub(super) async fn release(self) -> Result<(), CallError> {
        self.lease.revoke().await
    }
}

impl Ticket {
    /// The fencing token, which is higher than that of every earlier ticket.
    pub fn token(&self) -> FencingToken {
        FencingToken::of_key(self.made)
    }

    /// Waits without a deadline until this ticket is the first in the queue. Fails with
    /// [`RecipeError::Lost`] if the ticket is removed before that. This is cancel-safe.
    pub async fn first(&self) -> Result<(), RecipeError> {
        self.wait(None, &no_check).await.map(drop)
    }

    /// Whether this ticket is the first in the queue at this moment. This is cancel-safe.
    pub async fn is_first(&self) -> Result<bool, CallError> {
        loop {
            let Some(Position { predecessor: None, revision }) = self.position().await? else {
                return Ok(false);
            };
            if self.claim(None, revision).await?.is_some() {
                return Ok(true);
            }
        }
    }

    /// Waits until the cluster reports that this ticket is gone: its key was deleted, or was
    /// detached from its lease. A partitioned client gets no such report, so wait for
    /// [`Lease::lost`] too. This is cancel-safe.
    pub async fn gone(&self) -> Result<(), CallError> {
        let gone = async || {
            let read = self.queue.client.record(self.key.clone(), Consistency::Linearizable).await?.value;
            match read.record.filter(|record| self.matches(record)) {
                Some(record) => self.queue.wait_detached(&self.key, record.lease, read.revision).await,
                None => Ok(()),
            }
        };
        loop {
            match gone().await {
                Err(error) if error.is_transient() => {
                    self.queue.client.background().pause_before_retry().await
                }
                ended => return ended,
            }
        }
    }

    /// Waits until this ticket is [gone](Ticket::gone), or until the client can't detect its
    /// removal any more, because the client was closed or has lost permission to read the key. This
    /// is cancel-safe.
    pub async fn lost(&self) {
        // `Mismatch` means that the cluster rejects the client's certificate or cluster file. Keep
        // retrying in that case. The client can't renew its lease either, so if the mismatch lasts,
        // the holder learns from the lease that the lock is lost.
        while let Err(CallError::Failed(Failure::Mismatch { .. })) = self.gone().await {
            self.queue.client.background().pause_before_retry().await;
        }
    }

    /// Whether `record` still belongs to this ticket, rather than to a later ticket with the same
    /// key, or to a copy in a different cluster.
    fn matches(&self, record: &Record) -> bool {
        record.stamp.created == self.made
            && record.lease == Some(self.lease)
            && self.is_from_current_cluster()
    }

    /// Whether the client still uses the cluster that issued this ticket.
    pub(crate) fn is_from_current_cluster(&self) -> bool {
        self.cluster_generation == self.queue.client.cluster_generation()
    }

    /// Reads the queue, and returns this ticket's position, or `None` if the ticket is gone.
    ///
    /// Only the predecessor is kept. A gateway runs this for thousands of waiters at once, so a
    /// copy of the queue for each would exhaust its memory (I14).
    async fn position(&self) -> Result<Option<Position>, CallError> {
        let mut list = self.queue.client.list(self.queue.keys()).keys_only();
        let mut is_queued = false;
        let mut predecessor: Option<KeyValue> = None;
        while let Some(found) = self.queue.next_ticket(&mut list).await? {
            let is_earlier = rank(&found) < (self.made, &self.key);
            if found.key == self.key {
                is_queued = self.matches(&found.record);
            } else if is_earlier && predecessor.as_ref().is_none_or(|other| rank(other) < rank(&found)) {
                predecessor = Some(found);
            }
        }

        let revision = list.revision().unwrap_or(Revision::ZERO);
        Ok(is_queued.then_some(Position { predecessor, revision }))
    }

    /// Waits until this ticket is first, and then calls `check`. If the check fails, returns its
    /// error. Otherwise returns a revision at which the ticket was first. In that case an adopted
    /// ticket is also rewritten, with `value` if that is given.
    async fn wait<E, F: Future<Output = Result<(), E>>>(
        &self,
        value: Option<&Bytes>,
        check: &impl Fn() -> F,
    ) -> Result<Result<Revision, E>, RecipeError> {
        loop {
            let claimed = match self.wait_once().await {
                Ok(Some(revision)) => {
                    if let Err(refused) = check().await {
                        return Ok(Err(refused));
                    }
                    Box::pin(self.claim(value, revision)).await.map_err(RecipeError::Call)
                }
                waited => waited,
            };

            match claimed {
                Ok(Some(revision)) => return Ok(Ok(revision)),
                Ok(None) => {}
                Err(RecipeError::Call(error))
                    if error.is_transient() && self.queue.client.lasting_refusal().is_none() =>
                {
                    self.queue.client.background().pause_before_retry().await
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// If this ticket is first, returns the revision at which the queue was read. Otherwise waits
    /// until this ticket or its predecessor is gone, and returns `None`.
    async fn wait_once(&self) -> Result<Option<Revision>, RecipeError> {
        let Position { predecessor, revision } = Box::pin(self.position()).await?.ok_or(RecipeError::Lost)?;
        let Some(predecessor) = predecessor else {
            return Ok(Some(revision));
        };
        tokio::select! {
            biased;
            detached = self.queue.wait_detached(&predecessor.key, predecessor.record.lease, revision) => detached?,
            detached = self.queue.wait_detached(&self.key, Some(self.lease), revision) => detached?,
        }
        Ok(None)
    }

    /// Rewrites an adopted ticket that was first at `revision`, so that its creator can't remove
    /// it. Returns the revision of the rewrite, or `None` if the key has changed in the meantime.
    /// For a ticket that isn't adopted, just returns `revision`.
    async fn claim(&self, value: Option<&Bytes>, revision: Revision) -> Result<Option<Revision>, CallError> {
        if !self.is_adopted.load(Ordering::Relaxed) {
            return Ok(Some(revision));
        }

        let (client, key) = (&self.queue.client, self.key.clone());
        let read = client.record(key.clone(), Consistency::Linearizable).await?.value;
        let Some(record) = read.record.filter(|record| self.matches(record)) else { return Ok(None) };

        let unchanged = Txn::new()
            .when(KeyRange::one(key.clone()), Predicate::Modified(Comparison::Equal, record.stamp.modified));
        let put = Action::Put { key, value: value.cloned().unwrap_or(record.value), lease: record.lease };
        let rewritten = client.txn(unchanged.then(put)).await?.value.revision;
        self.is_adopted.fetch_and(rewritten.is_none(), Ordering::Relaxed);
        Ok(rewritten)
    }
}
