//! A `watch` channel that wakes its receivers in the order in which they began to wait.
//!
//! tokio's `watch` channel wakes its receivers in random order. That would break the simulation
//! tests, in which the same seed must produce the same run. So application tasks that wait for a
//! cache or a lease use this channel instead.

use std::sync::Arc;

use tokio::sync::{Notify, watch};

/// Like tokio's `watch::Sender`.
#[derive(Debug)]
pub(crate) struct Sender<T> {
    /// This field is dropped before `waiters`, so that the woken receivers find the channel closed.
    value: watch::Sender<T>,
    waiters: WakesOnDrop,
}

#[derive(Debug, Default)]
struct WakesOnDrop(Arc<Notify>);

impl Drop for WakesOnDrop {
    fn drop(&mut self) {
        self.0.notify_waiters();
    }
}

impl<T> Sender<T> {
    pub(crate) fn new(value: T) -> Sender<T> {
        Sender { value: watch::Sender::new(value), waiters: WakesOnDrop::default() }
    }

    pub(crate) fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), waiters: Arc::clone(&self.waiters.0) }
    }

    pub(crate) fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    pub(crate) fn send_modify(&self, modify: impl FnOnce(&mut T)) {
        self.value.send_modify(modify);
        self.waiters.0.notify_waiters();
    }

    /// Replaces the value, and returns the previous value.
    pub(crate) fn send_replace(&self, mut value: T) -> T {
        self.send_modify(|old| std::mem::swap(old, &mut value));
        value
    }

    /// Waits until all receivers are dropped.
    pub(crate) async fn closed(&self) {
        self.value.closed().await;
    }
}

/// Like tokio's `watch::Receiver`.
#[derive(Debug)]
pub(crate) struct Receiver<T> {
    value: watch::Receiver<T>,
    waiters: Arc<Notify>,
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Receiver<T> {
        Receiver { value: self.value.clone(), waiters: Arc::clone(&self.waiters) }
    }
}

impl<T> Receiver<T> {
    pub(crate) fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    /// Waits for a value that meets the condition. Fails if the sender is dropped before there is
    /// such a value. This is cancel-safe.
    pub(crate) async fn wait_for(
        &self,
        mut condition: impl FnMut(&T) -> bool,
    ) -> Result<watch::Ref<'_, T>, watch::error::RecvError> {
        // Yield occasionally, so that a caller's loop lets other tasks run even if this method
        // never has to wait.
        tokio::task::coop::consume_budget().await;
        loop {
            // Create the future before checking the value. It receives every `notify_waiters` from
            // then on, so no change is missed.
            let changed = self.waiters.notified();
            let is_open = self.value.has_changed();
            {
                let value = self.borrow();
                if condition(&value) {
                    return Ok(value);
                }
            }
            is_open?;
            changed.await;
        }
    }
}
