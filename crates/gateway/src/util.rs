//! Small helpers that several subsystems share.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Locks a mutex, ignoring poison.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Seconds since 1970.
pub(crate) fn unix_seconds() -> u64 {
    synod_link::host::unix_time().as_secs()
}

/// Runs hyper's tasks on the host of their connection.
#[derive(Clone, Copy)]
pub(crate) struct HostExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for HostExecutor {
    #[inline]
    fn execute(&self, future: F) {
        synod_link::host::spawn(future);
    }
}
