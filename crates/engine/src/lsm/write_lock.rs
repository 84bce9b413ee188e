//! The lock that serializes changes to the LSM tree. There are two main kinds of changes: a *batch*
//! writes a checkpoint, and a *merge* compacts tables.
//!
//! A long merge can pause and lend the lock to a waiting batch, so that a checkpoint doesn't wait
//! for the whole merge. The batch is then said to *pass* the merge. The two never run at the same
//! time, so that after a failure it is clear which unfinished files belong to which.
//!
//! The longer the backlog of merges, the more a merge writes before it lets the next batch pass.
//! This slows writers down gradually, as in the gear scheduler of bLSM (Sears and Ramakrishnan,
//! 2012).

use std::io;

use parking_lot::{Condvar, Mutex, MutexGuard};

#[derive(Default)]
pub(super) struct WriteLock {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    holder: Holder,
    /// Set while a batch is waiting. The merge must let it pass once `merged_bytes` reaches this
    /// value.
    waiting: Option<u64>,
    /// The bytes that were merged since the last batch.
    merged_bytes: u64,
    /// Whether a change has failed fatally. No further change is allowed then, because a failed
    /// sync must never be retried (rule S3 of the specification).
    has_failed: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Holder {
    #[default]
    Nobody,
    /// The lock is held by work that can't be interrupted.
    Exclusive,
    /// The lock is held by a merge that batches may pass.
    Merge,
    /// A merge has paused for the waiting batch.
    Offered,
    /// The batch is being written, and the merge is still paused.
    Lent,
}

/// Releases the lock when dropped, by giving it back to the previous holder (the second field).
pub(super) struct Guard<'a>(&'a WriteLock, Holder);

impl WriteLock {
    /// Waits until `is_ready` holds, and returns the locked state.
    fn wait_until(&self, is_ready: impl Fn(&mut State) -> bool) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.changed.wait_while(&mut state, |state| !is_ready(state));
        state
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.wait_until(|_| true)
    }

    fn give_to(&self, holder: Holder) {
        self.state().holder = holder;
        self.changed.notify_all();
    }

    pub(super) fn exclusive(&self) -> Guard<'_> {
        self.wait_until(|state| state.holder == Holder::Nobody).holder = Holder::Exclusive;
        Guard(self, Holder::Nobody)
    }

    /// Acquires the lock for a batch. Waits until the lock is free, or until a merge that can be
    /// interrupted has written `merge_bytes` since the last batch.
    pub(super) fn for_batch(&self, merge_bytes: u64) -> Guard<'_> {
        let mut state = self.wait_until(|state| {
            state.waiting = Some(merge_bytes);
            matches!(state.holder, Holder::Nobody | Holder::Offered)
        });

        state.waiting = None;
        state.merged_bytes = 0;
        if state.holder == Holder::Offered {
            state.holder = Holder::Lent;
            return Guard(self, Holder::Merge);
        }
        state.holder = Holder::Exclusive;
        Guard(self, Holder::Nobody)
    }

    #[cfg(test)]
    pub(super) fn is_lent(&self) -> bool {
        self.state().holder == Holder::Lent
    }

    pub(super) fn set_failed(&self) {
        self.state().has_failed = true;
    }

    /// Returns an error if an earlier change has failed fatally.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.state().has_failed { Err(io::Error::other("an earlier write failed")) } else { Ok(()) }
    }

    /// Called before a merge writes a record of `bytes`. If a batch is waiting and its turn has
    /// come, pauses until that batch is written. Returns whether a batch has passed.
    pub(super) fn on_merged(&self, bytes: u64) -> io::Result<bool> {
        let mut state = self.state();
        state.merged_bytes += bytes;
        if state.holder != Holder::Merge || state.waiting.is_none_or(|due| state.merged_bytes < due) {
            return Ok(false);
        }

        drop(state);
        self.give_to(Holder::Offered);
        drop(self.wait_until(|state| state.holder == Holder::Merge));
        self.check().map(|()| true)
    }
}

impl Guard<'_> {
    /// Allows batches to pass the holder's merge from here on. That merge must write its output
    /// below level 0. In level 0, the output would count as newer than the batches that passed, and
    /// its old values would hide their writes.
    pub(super) fn let_batches_pass(&self) {
        self.0.give_to(Holder::Merge);
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.give_to(self.1);
    }
}
