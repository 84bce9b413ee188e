//! Small helpers that several of the gateway's subsystems share.

/// The current time in seconds since the Unix epoch.
pub(crate) fn unix_seconds() -> u64 {
    synod_link::host::unix_time().as_secs()
}

/// An executor that spawns hyper's tasks through `synod_link::host`. Tests simulate many hosts in
/// one runtime, and each task must stay on the simulated host of its connection.
#[derive(Clone, Copy)]
pub struct HostExecutor;

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for HostExecutor {
    #[inline]
    fn execute(&self, future: F) {
        synod_link::host::spawn(future);
    }
}
