//! Lets watches of the same keys share one watch at the learner.
//!
//! A watch is a series of long polls. Each reply contains a *cursor*, the position in the history
//! from which the next poll continues. Watches that wait at the same cursor join the same poll, as
//! with Go's `singleflight`. The reply gives all of them the same next cursor, so they stay
//! together.
//!
//! A watch whose client reads slowly misses the next poll, and polls on its own until it has caught
//! up. No watch waits for another, and nothing is queued for a slow watch. Each watch still
//! receives every change once and in order (rules D17 and D18).
//!
//! Watches share polls only if they use the same Synod client, because they then have the same
//! permissions.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use synod_client::{CallError, Client, Failure, KeyRange, Revision, WatchEvent};
use synod_link::host;
use synod_protocol::message::WatchCursor;
use synod_protocol::selection::OldValues;
use tokio::sync::{Notify, watch};
use tokio::task::AbortHandle;

/// The changes of one reply.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) events: Vec<WatchEvent>,
    /// A cache of the events in etcd's encoding, which the first watch fills for all the others. It
    /// holds `None` if the events are too large to be shared in this way.
    pub(crate) encoded: OnceLock<Option<Bytes>>,
}

pub(crate) type Events = Arc<Changes>;

fn shared(events: Vec<WatchEvent>) -> Events {
    Arc::new(Changes { events, ..Changes::default() })
}

/// The position from which a watch continues. Watches with equal positions can share a poll.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    keys: KeyRange,
    old_values: OldValues,
    /// Changes when the cluster is replaced, for example by a restore. `cursor` is valid only in
    /// this generation.
    cluster_generation: u64,
    cursor: WatchCursor,
}

/// The polls that one Synod client has in flight.
#[derive(Debug, Default)]
pub(crate) struct PollRegistry(Mutex<BTreeMap<Position, Weak<Poll>>>);

/// A poll in flight. It is cancelled when the last watch leaves it.
#[derive(Debug)]
struct Poll {
    /// The keys of the poll's position.
    keys: KeyRange,
    state: watch::Receiver<PollState>,
    /// Makes the poll request a progress report from the learner.
    progress_request: Arc<Notify>,
    task: AbortHandle,
}

#[derive(Debug)]
struct PollState {
    /// The poll's result, once there are changes or an error.
    outcome: Option<Outcome>,
    /// The learner has confirmed that nothing has changed up to this cursor. It is updated only
    /// while there is no `outcome`.
    progress: WatchCursor,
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
        let mut polls = self.registry.0.lock();
        // An aborted task ends with a delay. Meanwhile, a new poll may have been registered for the
        // same position, and that poll must not be removed.
        if polls.get(&self.position).is_some_and(|poll| poll.ptr_eq(&self.poll)) {
            polls.remove(&self.position);
        }
    }
}

impl PollRegistry {
    /// Whether a poll for these keys is in flight, at any position.
    pub(crate) fn has_poll(&self, keys: &KeyRange, old_values: OldValues) -> bool {
        let cursor = WatchCursor::default();
        let first = Position { keys: keys.clone(), old_values, cluster_generation: 0, cursor };
        let polls = self.0.lock();
        polls.range(first..).next().is_some_and(|(it, _)| it.keys == *keys && it.old_values == old_values)
    }

    /// Joins the poll that starts at `position`, or starts such a poll if there is none.
    fn join(self: &Arc<Self>, client: &Client, position: &Position) -> Result<Arc<Poll>, CallError> {
        if let Some(poll) = self.0.lock().get(position).and_then(Weak::upgrade) {
            return Ok(poll);
        }

        let mut changes = position.watch(client)?;
        let poll = Arc::new_cyclic(|poll| {
            let registration =
                Registration { registry: Arc::clone(self), position: position.clone(), poll: poll.clone() };
            let (report, state) = watch::channel(PollState { outcome: None, progress: position.cursor });
            let progress_request = Arc::new(Notify::new());
            let requested = Arc::clone(&progress_request);
            // Boxed, because tasks are aligned to cache lines, and glibc can't reuse a freed
            // aligned block for the next poll's task. Each event leaves a hole of the task's size.
            let task = host::spawn(Box::pin(async move {
                let outcome = await_changes(&mut changes, &requested, &report).await;
                drop(registration);
                report.send_modify(|state| state.outcome = Some(outcome));
            }));
            Poll { keys: position.keys.clone(), state, progress_request, task: task.abort_handle() }
        });

        self.0.lock().insert(position.clone(), Arc::downgrade(&poll));
        Ok(poll)
    }
}

/// Polls until there are changes. Whenever `progress_request` is notified, asks the learner for an
/// immediate reply. If that reply has no changes, reports its cursor as the progress.
async fn await_changes(
    changes: &mut synod_client::Watch,
    progress_request: &Notify,
    report: &watch::Sender<PollState>,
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
        report.send_modify(|state| state.progress = cursor);
    }
}

impl Position {
    /// Creates a watch at the learner that continues from this position. Fails if the position
    /// belongs to a cluster that has since been replaced.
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
    /// All changes up to this position have been returned.
    position: Position,
    poll: Option<Arc<Poll>>,
}

impl SharedWatch {
    /// Creates a watch of the changes after the revision `after`.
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

    /// Whether this watch has joined a poll and hasn't yet consumed its result.
    pub(crate) fn is_polling(&self) -> bool {
        self.poll.is_some()
    }

    /// Leaves the poll in flight, so that its result isn't kept in memory for this watch.
    pub(crate) fn leave_poll(&mut self) {
        self.poll = None;
    }

    pub(crate) fn keys(&self) -> &KeyRange {
        &self.position.keys
    }

    /// Moves the watch back, so that it returns the changes after this revision again.
    pub(crate) fn rewind(&mut self, after: Revision) {
        (self.position.cursor, self.poll) = (WatchCursor { revision: after, more: 0 }, None);
    }

    /// Returns this watch's poll, after joining or starting one if necessary.
    fn join_poll(&mut self) -> Result<&Poll, CallError> {
        let poll = self.poll.take().map_or_else(|| self.registry.join(&self.client, &self.position), Ok)?;

        // Each join compares the keys. One copy for all watches stays in the CPU's cache.
        if self.position.keys.first.as_ptr() != poll.keys.first.as_ptr() {
            self.position.keys = poll.keys.clone();
        }
        Ok(self.poll.insert(poll))
    }

    /// Waits for changes. This is cancel-safe.
    pub(crate) async fn next_batch(&mut self) -> Result<Events, CallError> {
        let mut state = self.join_poll()?.state.clone();
        let outcome = state.wait_for(|it| it.outcome.is_some()).await.ok().and_then(|it| it.outcome.clone());
        self.poll = None;
        let (events, cursor) = outcome.unwrap_or(Err(Failure::Closed.into()))?;
        self.position.cursor = cursor;
        Ok(events)
    }

    /// Like `next_batch`, but doesn't wait for new changes, so the result may be empty.
    /// [`SharedWatch::revision`] then shows how far the watch has progressed.
    pub(crate) async fn next_batch_or_progress(&mut self) -> Result<Events, CallError> {
        let Some(poll) = &self.poll else {
            // Ask the learner directly instead of joining another watch's poll. The start revision
            // may have been compacted since that poll began, and only a new request reports that.
            let mut changes = self.position.watch(&self.client)?;
            let events = changes.next_batch(true).await?;
            self.position.cursor = changes.cursor().unwrap_or_default();
            return Ok(shared(events));
        };

        let mut state = poll.state.clone();
        if state.borrow_and_update().progress <= self.position.cursor {
            poll.progress_request.notify_one();
            if state.changed().await.is_err() || state.borrow().outcome.is_some() {
                // The poll has ended.
                return self.next_batch().await;
            }
        }
        self.position.cursor = self.position.cursor.max(state.borrow().progress);
        Ok(Events::default())
    }

    /// Like `next_batch_or_progress`, for a watch in the middle of a revision. It shares the fetch
    /// with the other watches there. A compaction since that fetch began doesn't matter, because
    /// the watch has passed its start.
    pub(crate) async fn continue_revision(&mut self) -> Result<Events, CallError> {
        self.join_poll()?;
        let changes = self.next_batch_or_progress().await;
        self.leave_poll();
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn i14_only_a_watch_of_the_same_keys_and_values_can_share_a_poll() {
        let registry = PollRegistry::default();
        let cursor = WatchCursor { revision: Revision(7), more: 1 };
        let (keys, old_values) = (KeyRange::one("b"), OldValues::Omitted);
        let position = Position { keys: keys.clone(), old_values, cluster_generation: 2, cursor };
        registry.0.lock().insert(position, Weak::new());

        assert!(registry.has_poll(&keys, old_values), "A8");
        assert!(!registry.has_poll(&keys, OldValues::Included), "I14");
        for other in [KeyRange::one("a"), KeyRange::prefix("b"), KeyRange::one("c")] {
            assert!(!registry.has_poll(&other, old_values), "I14: {other:?}");
        }
    }
}
