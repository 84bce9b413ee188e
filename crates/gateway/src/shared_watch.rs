//! Watches of the same keys share one watch at the learner.
//!
//! A watch is a series of long polls, each from the cursor of the last reply. Watches that wait at
//! the same cursor join one poll, as with Go's `singleflight`. Its reply gives them all the same
//! next cursor, so they stay together. A watch whose client reads slowly misses the next poll, and
//! makes its own until it has caught up. So no watch waits for another, nothing is queued for a
//! slow one, and each gets every change once and in order (D17, D18).
//!
//! Only the watches of one client of the cluster share polls, since those have the same rights.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use bytes::Bytes;
use synod_client::{CallError, Client, Failure, KeyRange, Revision, WatchEvent};
use synod_link::host;
use synod_protocol::message::WatchCursor;
use synod_protocol::selection::OldValues;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

use crate::util::lock;

/// The changes of one reply.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) events: Vec<WatchEvent>,
    /// What the first watcher has encoded for all.
    pub(crate) encoded: OnceLock<Option<Bytes>>,
}

pub(crate) type Events = Arc<Changes>;

fn shared(events: Vec<WatchEvent>) -> Events {
    Arc::new(Changes { events, ..Changes::default() })
}

/// Where a watch continues.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    keys: KeyRange,
    old_values: OldValues,
    /// Identifies the cluster whose revisions `cursor` counts.
    cluster_generation: u64,
    cursor: WatchCursor,
}

/// The polls in flight of one client of the cluster.
#[derive(Debug, Default)]
pub(crate) struct PollRegistry(Mutex<BTreeMap<Position, Weak<Poll>>>);

/// A poll in flight. It is cancelled when the last watch leaves it.
#[derive(Debug)]
struct Poll {
    /// Its result, once there are changes or an error.
    outcome: watch::Receiver<Option<Outcome>>,
    /// Until then, the cursor up to which the learner has confirmed that nothing has changed.
    progress: watch::Receiver<WatchCursor>,
    /// Makes the poll ask the learner for its progress.
    progress_request: Arc<Notify>,
    task: AbortHandle,
}

type Outcome = Result<(Events, WatchCursor), CallError>;

impl Drop for Poll {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Removes a poll from the registry when its task ends, however that happens.
struct Registration {
    registry: Arc<PollRegistry>,
    position: Position,
    poll: Weak<Poll>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut polls = lock(&self.registry.0);
        // An aborted task ends a little later, when a new poll may have taken its place.
        if polls.get(&self.position).is_some_and(|poll| poll.ptr_eq(&self.poll)) {
            polls.remove(&self.position);
        }
    }
}

impl PollRegistry {
    /// Joins the poll from this position, or starts it.
    fn join(self: &Arc<Self>, client: &Client, position: &Position) -> Result<Arc<Poll>, CallError> {
        if let Some(poll) = lock(&self.0).get(position).and_then(Weak::upgrade) {
            return Ok(poll);
        }

        let mut changes = position.watch(client)?;
        let poll = Arc::new_cyclic(|poll| {
            let registration =
                Registration { registry: Arc::clone(self), position: position.clone(), poll: poll.clone() };
            let (finish, outcome) = watch::channel(None);
            let (report, progress) = watch::channel(position.cursor);
            let progress_request = Arc::new(Notify::new());
            let requested = Arc::clone(&progress_request);
            let task = host::spawn(async move {
                let outcome = await_changes(&mut changes, &requested, report).await;
                drop(registration);
                finish.send_replace(Some(outcome));
            });
            Poll { outcome, progress, progress_request, task: task.abort_handle() }
        });

        lock(&self.0).insert(position.clone(), Arc::downgrade(&poll));
        Ok(poll)
    }
}

/// Polls until there are changes, and reports progress on request meanwhile.
async fn await_changes(
    changes: &mut synod_client::Watch,
    progress_request: &Notify,
    progress: watch::Sender<WatchCursor>,
) -> Outcome {
    loop {
        let events = tokio::select! {
            biased;
            () = progress_request.notified() => changes.next_batch(true).await?,
            events = changes.next_batch(false) => events?,
        };
        let cursor = changes.cursor().unwrap_or_default();
        if !events.is_empty() {
            return Ok((shared(events), cursor));
        }
        progress.send_replace(cursor);
    }
}

impl Position {
    /// A watch at the learner that continues here.
    fn watch(&self, client: &Client) -> Result<synod_client::Watch, CallError> {
        let mut watch = client.watch(self.keys.clone()).resume(self.cursor);
        if self.old_values == OldValues::Omitted {
            watch = watch.without_old_values();
        }
        if client.cluster_generation() == self.cluster_generation {
            Ok(watch)
        } else {
            Err(Failure::OTHER_HISTORY.into())
        }
    }
}

/// Like [`synod_client::Watch`], but it shares its polls.
pub(crate) struct SharedWatch {
    client: Client,
    registry: Arc<PollRegistry>,
    /// All changes up to here have been returned.
    position: Position,
    poll: Option<Arc<Poll>>,
}

impl SharedWatch {
    /// Watches the changes after a revision.
    pub(crate) fn new(
        client: Client,
        registry: Arc<PollRegistry>,
        keys: KeyRange,
        old_values: OldValues,
        after: Revision,
    ) -> Self {
        let cursor = WatchCursor { revision: after, more: 0 };
        let position = Position { keys, old_values, cluster_generation: client.cluster_generation(), cursor };
        SharedWatch { client, registry, position, poll: None }
    }

    /// The revision up to which all changes have been returned.
    pub(crate) fn revision(&self) -> Revision {
        self.position.cursor.revision
    }

    /// Whether it has joined a poll whose result it hasn't taken.
    pub(crate) fn is_polling(&self) -> bool {
        self.poll.is_some()
    }

    /// Goes back, to return the changes after this revision again.
    pub(crate) fn rewind(&mut self, after: Revision) {
        (self.position.cursor, self.poll) = (WatchCursor { revision: after, more: 0 }, None);
    }

    /// Waits for changes. This is cancel-safe.
    pub(crate) async fn next_batch(&mut self) -> Result<Events, CallError> {
        let poll = match &self.poll {
            Some(poll) => poll,
            None => self.poll.insert(self.registry.join(&self.client, &self.position)?),
        };
        let mut outcome = poll.outcome.clone();
        let outcome = outcome.wait_for(Option::is_some).await.ok().and_then(|outcome| outcome.clone());
        self.poll = None;
        let (events, cursor) = outcome.unwrap_or(Err(Failure::Closed.into()))?;
        self.position.cursor = cursor;
        Ok(events)
    }

    /// Returns soon, possibly without changes. [`SharedWatch::revision`] then shows the progress.
    pub(crate) async fn next_batch_or_progress(&mut self) -> Result<Events, CallError> {
        let Some(poll) = &self.poll else {
            // A new watch joins no older poll: the learner must say if its start is compacted.
            let mut changes = self.position.watch(&self.client)?;
            let events = changes.next_batch(true).await?;
            self.position.cursor = changes.cursor().unwrap_or_default();
            return Ok(shared(events));
        };

        let mut progress = poll.progress.clone();
        if *progress.borrow_and_update() <= self.position.cursor {
            poll.progress_request.notify_one();
            if progress.changed().await.is_err() {
                // The poll has ended.
                return self.next_batch().await;
            }
        }
        self.position.cursor = self.position.cursor.max(*progress.borrow());
        Ok(Events::default())
    }
}
