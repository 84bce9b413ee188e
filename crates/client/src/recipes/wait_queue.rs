//! The wait queue behind the locks and elections of library, command and gateway. It follows the
//! `concurrency` package of etcd's client, and writes the same keys, so both may share one queue.
//!
//! A ticket is the key `NAME/LEASE`, attached to that lease. Tickets are ordered by their creation
//! revisions, and the oldest holds the lock. A waiter watches its own ticket and the one before
//! it, so a release wakes one waiter.
//!
//! All calls with one lease share one ticket, also in different processes. Two rules keep a call
//! that gives up from removing a ticket on which another call has reported the lock:
//!
//! 1. Only the call that created a ticket removes it, and only if nobody has rewritten it since.
//! 2. A call that adopted a ticket rewrites it before it reports the lock.
//!
//! The adopter rewrites as late as it can. Until then the creator's removal still works, so no
//! ticket is left behind when both give up.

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
/// The lease IDs that count as generated: positive as an `i64`, with 15 or 16 hexadecimal digits.
const GENERATED_IDS: Range<u64> = 1 << 56..1 << 63;

/// The wait queue of one name, on which locks and elections are built. [`Client::wait_queue`]
/// returns it.
#[derive(Clone, Debug)]
pub struct WaitQueue {
    client: Client,
    /// The client that removes the tickets of calls that gave up, if that isn't `client`.
    cleaner: Option<Client>,
    /// The prefix of the keys of all tickets: `NAME/`.
    prefix: Bytes,
}

/// A ticket in a wait queue. It exists for at most as long as its lease.
#[derive(Clone, Debug)]
pub struct Ticket {
    queue: WaitQueue,
    lease: LeaseId,
    /// Whether another call created the key, and can still remove it.
    is_adopted: Arc<AtomicBool>,
    /// The client's cluster when the ticket was made. No other cluster owes it a place (S13).
    cluster_generation: u64,
    /// The ticket's key.
    pub key: Bytes,
    /// The creation revision of the key, which serves as a fencing token: it is higher than that of
    /// every ticket that was the first before.
    pub made: Revision,
}

/// The first ticket of a queue, with a lease of its own that is revoked when this is dropped.
#[derive(Debug)]
pub(super) struct Holder {
    ticket: Ticket,
    lease: Lease,
    /// The task that marks the lease as lost when the ticket's key is deleted.
    _watcher: JoinSet<()>,
}

/// Removes a ticket when it is dropped, unless the call that created it has reported the lock.
struct RemovalGuard {
    cleaner: Client,
    operation: Option<Operation<Bytes>>,
    reported: oneshot::Receiver<()>,
}

impl Drop for RemovalGuard {
    fn drop(&mut self) {
        // From here on the call can't report the lock.
        self.reported.close();
        if let Some(operation) = self.operation.take().filter(|_| self.reported.try_recv().is_err()) {
            self.cleaner.clean_up(operation);
        }
    }
}

impl Client {
    /// Returns the wait queue of this name. Most programs want [`Client::lock`] or
    /// [`Client::elect`]. The queue is for programs that manage their own leases.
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

    /// Whether a key is a ticket of this queue, rather than data or a ticket of a longer name.
    pub fn is_ticket(&self, key: &[u8], record: &Record) -> bool {
        key.strip_prefix(&self.prefix[..]).is_some_and(|suffix| is_ticket(suffix, record))
    }

    /// Reads a list of this queue's keys. Returns the tickets in queue order, and the list's
    /// revision.
    async fn tickets(&self, mut list: List) -> Result<(Vec<KeyValue>, Revision), CallError> {
        let mut tickets = Vec::new();
        while let Some(found) = list.next().await? {
            if self.is_ticket(&found.key, &found.record) {
                tickets.push(found);
            }
        }
        tickets.sort_by_key(|found| found.record.stamp.created);
        Ok((tickets, list.revision().unwrap_or(Revision::ZERO)))
    }

    /// Returns the first ticket in the queue, if there is one, and the revision at which it was
    /// read. This is cancel-safe.
    pub async fn leader(&self) -> Result<(Option<KeyValue>, Revision), CallError> {
        let (tickets, revision) = self.tickets(self.client.list(self.keys())).await?;
        Ok((tickets.into_iter().next(), revision))
    }

    /// Watches the keys of this queue after a revision.
    pub(super) fn watch_after(&self, revision: Revision) -> Watch {
        self.client.watch(self.keys()).without_old_values().after(revision)
    }

    /// Takes a ticket with a new lease, and waits until it is the first.
    pub(super) async fn hold(self, value: Bytes, ttl: Duration) -> Result<Holder, RecipeError> {
        let first = |ticket: Ticket| async move { ticket.first().await.map(|()| ticket) };
        let (ticket, lease) = self.enter_with_new_lease(value, ttl, first).await?;
        Ok(Holder::new(ticket, lease))
    }

    /// Takes a ticket with a new lease, and keeps it only if it is the first at once.
    pub(super) async fn try_hold(self, ttl: Duration) -> Result<Option<Holder>, RecipeError> {
        // This read saves the writes. But it would overtake the release of a lock that this client
        // has just dropped, whereas the writes follow that release.
        if !self.client.background().has_cleanups() && self.leader().await?.0.is_some() {
            return Ok(None);
        }
        let first = |ticket: Ticket| async move { Ok(ticket.is_first().await?.then_some(ticket)) };
        match self.enter_with_new_lease(Bytes::new(), ttl, first).await? {
            (Some(ticket), lease) => Ok(Some(Holder::new(ticket, lease))),
            (None, lease) => {
                // After an error the lease is revoked in the background.
                let _revoked = lease.revoke().await;
                Ok(None)
            }
        }
    }

    /// Takes a ticket with a new lease, and passes it to `then`, unless the lease is lost first.
    async fn enter_with_new_lease<T, F: Future<Output = Result<T, RecipeError>>>(
        &self,
        value: Bytes,
        ttl: Duration,
        then: impl FnOnce(Ticket) -> F,
    ) -> Result<(T, Lease), RecipeError> {
        let lease = self.certain(self.client.renewed_lease(ttl, LossPolicy::GiveUp).await).await?;
        let output = tokio::select! {
            biased;
            () = lease.lost() => Err(RecipeError::Lost),
            output = async { then(self.certain(self.enter(lease.id(), value).await).await?).await } => output,
        };
        Ok((output.map_err(|error| self.closed_or(error))?, lease))
    }

    /// An unknown write with a new lease holds nothing: it is revoked, or has no keys and expires.
    async fn certain<T>(&self, written: Result<T, CallError>) -> Result<T, CallError> {
        match written {
            Err(CallError::Unknown) => Err(self.client.driver().diagnose().await),
            certain => certain,
        }
    }

    /// Replaces the error if the client is closing. Closing removes the client's tickets, which its
    /// waiters must not report as a loss.
    fn closed_or(&self, error: RecipeError) -> RecipeError {
        if self.client.background().is_closing() { RecipeError::Call(Failure::Closed.into()) } else { error }
    }

    /// Joins the end of the queue, unless this lease has a ticket in it. The ticket stays until its
    /// key is deleted or the lease ends, also if this future is dropped.
    ///
    /// If the ticket's key exists and isn't attached to the lease, it is somebody's data. It is
    /// left alone, and the call is refused with [`Refusal::LeaseExists`].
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

    /// Joins the queue as [`WaitQueue::enter`] does, and waits to be the first. Returns the ticket
    /// and a revision at which it was the first. Without a `value`, an existing ticket keeps its
    /// value.
    ///
    /// If the call fails, its future is dropped or the client is closed, a ticket that this call
    /// created is removed in the background, through outages too. A ticket on which any call has
    /// reported the lock stays. So does one whose write has an unknown outcome, as when the session
    /// expires meanwhile: it can't be distinguished from a ticket that another call created.
    pub async fn acquire(
        &self,
        lease: LeaseId,
        value: Option<Bytes>,
    ) -> Result<(Ticket, Revision), RecipeError> {
        let Ok(acquired) = self.acquire_checked(lease, value, no_check).await?;
        Ok(acquired)
    }

    /// Does what [`WaitQueue::acquire`] does, and calls `check` when the ticket is the first,
    /// before the lock is taken. If the check fails, the call gives up and returns that error as
    /// the inner result. The check may be called more than once.
    pub async fn acquire_checked<E, F: Future<Output = Result<(), E>>>(
        &self,
        lease: LeaseId,
        value: Option<Bytes>,
        check: impl Fn() -> F,
    ) -> Result<Result<(Ticket, Revision), E>, RecipeError> {
        let acquired = async {
            loop {
                if let Some(ticket) = self.adopt(lease).await? {
                    match ticket.wait(value.as_ref(), &check).await {
                        // The creator may have given up, which doesn't end this call.
                        Err(RecipeError::Lost) if self.client.granted(lease).await?.is_some() => continue,
                        first => return Ok(first?.map(|revision| (ticket, revision))),
                    }
                }
                let (report, reported) = oneshot::channel();
                let created = self.create_guarded(reported, lease, value.clone().unwrap_or_default());
                if let Some(ticket) = created.await? {
                    let checked = ticket.wait(None, &check).await?;
                    if checked.is_ok() {
                        report.send(()).map_err(|()| RecipeError::Lost)?;
                    }
                    return Ok(checked.map(|revision| (ticket, revision)));
                }
            }
        };
        acquired.await.map_err(|error| self.closed_or(error))
    }

    /// Returns the same queue, but `cleaner` removes the tickets that [`WaitQueue::acquire`] gives
    /// up, and its [`Client::close`] waits for that. This is for a client that may lose its
    /// permissions while it waits.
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

    /// Like [`WaitQueue::create`], but removes the ticket again if `reported` closes without a
    /// message. A task sees the write through, because only its reply shows whether this call
    /// created the ticket.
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
            let created = create(&client, key.clone(), lease, value).await;
            if let Ok(Some(made)) = created {
                let untouched =
                    Txn::new().when(KeyRange::one(key.clone()), Predicate::Modified(Comparison::Equal, made));
                let body = untouched.then(Action::Delete(KeyRange::one(key))).encode();
                removal.operation = Some(Operation::Txn { body });
            }
            let _call_dropped = reply.send(created);
            tokio::select! {
                biased;
                reported = &mut removal.reported => drop(removal.operation.take_if(|_| reported.is_ok())),
                _ = closing.wait_for(|is_closing| *is_closing) => {}
            }
            drop((removal, closing));
        });
        // The runtime that polls this future may have no timers.
        let deadline = self.client.driver().deadline();
        let replied = async move { tokio::time::timeout(deadline, replied).await.ok()?.ok() };
        let replied = self.client.background().runtime().spawn(replied).await;
        let made = replied.ok().flatten().unwrap_or(Err(CallError::Unknown))?;
        Ok(made.map(|made| self.new_ticket(lease, made, false)))
    }

    /// Returns the ticket that the lease has already, if any.
    async fn adopt(&self, lease: LeaseId) -> Result<Option<Ticket>, CallError> {
        match self.client.record(self.key(lease), Consistency::Linearizable).await?.value.record {
            Some(record) if record.lease != Some(lease) => Err(Failure::from(Refusal::LeaseExists).into()),
            record => Ok(record.map(|record| self.new_ticket(lease, record.stamp.created, true))),
        }
    }

    /// Waits for the first change after a revision that deletes a key or detaches it from its
    /// lease.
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

/// Puts a key if it is absent. Returns the revision of the put if it was.
async fn create(
    client: &Client,
    key: Bytes,
    lease: LeaseId,
    value: Bytes,
) -> Result<Option<Revision>, CallError> {
    let absent = Txn::new().when(KeyRange::one(key.clone()), Predicate::ABSENT);
    Ok(client.txn(absent.then(Action::Put { key, value, lease: Some(lease) })).await?.value.revision)
}

/// Whether a key with this suffix after `NAME/` is a ticket.
fn is_ticket(suffix: &[u8], record: &Record) -> bool {
    let Ok(suffix) = str::from_utf8(suffix) else { return false };
    // Go prints a lease ID with its sign.
    let signed = || i64::from_str_radix(suffix, 16).map(i64::cast_unsigned);
    let Ok(named_lease) = u64::from_str_radix(suffix, 16).or_else(|_| signed()) else { return false };
    // A leader's key gets another lease from etcd's `ResumeElection` with a new session, and none
    // from a Proclaim without a lease at a gateway of release 0.1.0. Its owner still leads.
    record.lease.is_some_and(|LeaseId(lease)| lease.get() == named_lease)
        || (record.stamp.version > 1
            && GENERATED_IDS.contains(&named_lease)
            && suffix == format!("{named_lease:x}"))
}

impl Holder {
    fn new(ticket: Ticket, lease: Lease) -> Holder {
        // The watcher belongs to the client, so it doesn't inherit the deadline of the user's
        // handle.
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

    /// Waits until the lock is lost, or may be.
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
    /// Waits without a deadline until this ticket is the first in the queue. Fails with
    /// [`RecipeError::Lost`] if the ticket is removed before that. This is cancel-safe.
    pub async fn first(&self) -> Result<(), RecipeError> {
        self.wait(None, &no_check).await.map(drop)
    }

    /// Whether this ticket is the first in the queue at this moment. This is cancel-safe.
    pub async fn is_first(&self) -> Result<bool, CallError> {
        loop {
            let (tickets, revision) = self.list_queue().await?;
            if self.position(&tickets) != Some(0) {
                return Ok(false);
            }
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

    /// Waits until this ticket is [gone](Ticket::gone), or could go unnoticed because the client
    /// was closed or may no longer read its key. This is cancel-safe.
    pub async fn lost(&self) {
        // While certificates are refused the lease isn't renewed either, so its end is noticed.
        while let Err(CallError::Failed(Failure::Mismatch { .. })) = self.gone().await {
            self.queue.client.background().pause_before_retry().await;
        }
    }

    /// Whether a record of the key is still this ticket, and not a later one or a copy.
    fn matches(&self, record: &Record) -> bool {
        record.stamp.created == self.made
            && record.lease == Some(self.lease)
            && self.cluster_generation == self.queue.client.cluster_generation()
    }

    fn position(&self, tickets: &[KeyValue]) -> Option<usize> {
        tickets.iter().position(|found| found.key == self.key && self.matches(&found.record))
    }

    async fn list_queue(&self) -> Result<(Vec<KeyValue>, Revision), CallError> {
        self.queue.tickets(self.queue.client.list(self.queue.keys()).keys_only()).await
    }

    /// Returns a revision at which this ticket is the first, or the error of `check`, which is
    /// called then. If the check passes, an adopted ticket gets `value`.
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
                    self.claim(value, revision).await.map_err(RecipeError::Call)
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

    /// Returns the revision if this ticket is the first. Otherwise waits until this ticket or its
    /// predecessor is gone, and returns nothing.
    async fn wait_once(&self) -> Result<Option<Revision>, RecipeError> {
        let (tickets, revision) = self.list_queue().await?;
        let position = self.position(&tickets).ok_or(RecipeError::Lost)?;
        let Some(predecessor) = tickets.into_iter().take(position).next_back() else {
            return Ok(Some(revision));
        };
        tokio::select! {
            biased;
            detached = self.queue.wait_detached(&predecessor.key, predecessor.record.lease, revision) => detached?,
            detached = self.queue.wait_detached(&self.key, Some(self.lease), revision) => detached?,
        }
        Ok(None)
    }

    /// Rewrites an adopted ticket that was the first at `revision`, so that its creator can't
    /// remove it. Returns nothing if the key has changed meanwhile.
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
