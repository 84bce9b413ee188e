//! The lock under which the tree changes. A merge lends it to batches, so that no checkpoint waits
//! for a whole merge. Only one of the two runs at a time, so each knows what a failure has left.
//!
//! The longer the backlog, the more a merge writes before it lets the next batch pass, as with the
//! gear scheduler of bLSM (Sears and Ramakrishnan, 2012). So writers slow down evenly.

use std::io;
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};

#[derive(Default)]
pub(super) struct WriteLock {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    holder: Holder,
    /// What the waiting batch leaves to the merge before it passes, in bytes.
    waiting: Option<u64>,
    /// The bytes that were merged since the last batch.
    merged_bytes: u64,
    /// Whether a change has failed so that nothing may follow it (S3).
    has_failed: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Holder {
    #[default]
    Nobody,
    /// Work that nothing may pass.
    Exclusive,
    Merge,
    /// A merge has paused for the waiting batch.
    Offered,
    /// That batch is being written.
    Lent,
}

/// Gives the lock back to its last holder.
pub(super) struct Guard<'a>(&'a WriteLock, Holder);

impl WriteLock {
    /// Ignores poison: a panic can't leave the state half changed.
    fn state_once(&self, is_ready: impl Fn(&mut State) -> bool) -> MutexGuard<'_, State> {
        let WriteLock { state, changed } = self;
        let state = state.lock().unwrap_or_else(PoisonError::into_inner);
        changed.wait_while(state, |state| !is_ready(state)).unwrap_or_else(PoisonError::into_inner)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state_once(|_| true)
    }

    fn give_to(&self, holder: Holder) {
        self.state().holder = holder;
        self.changed.notify_all();
    }

    pub(super) fn exclusive(&self) -> Guard<'_> {
        self.state_once(|state| state.holder == Holder::Nobody).holder = Holder::Exclusive;
        Guard(self, Holder::Nobody)
    }

    /// Waits until no merge runs, or until merges have written `merge_bytes` since the last batch.
    pub(super) fn for_batch(&self, merge_bytes: u64) -> Guard<'_> {
        let mut state = self.state_once(|state| {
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

    /// Fails once a change has failed for good.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.state().has_failed { Err(io::Error::other("an earlier write has failed")) } else { Ok(()) }
    }

    /// A merge is about to write a record. It first pauses for a batch that is due, and returns
    /// whether one has passed.
    pub(super) fn on_merged(&self, bytes: u64) -> io::Result<bool> {
        let mut state = self.state();
        state.merged_bytes += bytes;
        if state.holder != Holder::Merge || state.waiting.is_none_or(|due| state.merged_bytes < due) {
            return Ok(false);
        }
        drop(state);
        self.give_to(Holder::Offered);
        drop(self.state_once(|state| state.holder == Holder::Merge));
        self.check().map(|()| true)
    }
}

impl Guard<'_> {
    /// Lets batches pass the holder's further merges. Their results must go below level 0, where
    /// they would count as newer than those batches.
    pub(super) fn let_batches_pass(&self) {
        self.0.give_to(Holder::Merge);
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        self.0.give_to(self.1);
    }
}
