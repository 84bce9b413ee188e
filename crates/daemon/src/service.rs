//! A role that has loaded its data and is ready to run, whatever its type.
//!
//! A daemon runs it as its whole process. Another program, such as a test, runs it as a task among
//! others, without flags, signals or a log of its own.

use std::pin::Pin;

use synod_protocol::{Halt, Profile};

use crate::failure::Failure;
use crate::transport::listener::{Endpoint, Listener};

/// An event loop, until it has stopped.
pub(crate) type Running = Pin<Box<dyn Future<Output = Result<(), Halt>> + Send>>;
/// Asks an event loop to stop, for a reason.
pub(crate) type Stop = std::sync::Arc<dyn Fn(&'static str) + Send + Sync>;
/// Makes the event loop, inside its runtime.
pub(crate) type Start = Box<dyn FnOnce(Listener) -> (Running, Stop) + Send>;

/// A role with its storage. [`Setup::service`](crate::Setup::service) makes one.
pub struct Service {
    pub(crate) endpoint: Endpoint,
    pub(crate) start: Start,
    /// The cluster to which its data belongs.
    pub(crate) stored: Option<Profile>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}

impl Service {
    /// Listens, and runs the role until it fails. Once `stop` completes, it shuts down cleanly.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<(), Failure> {
        let listener = self.endpoint.bind().await?;
        Ok(self.serve_on(listener, stop).await?)
    }

    /// Like [`Service::serve`], at a port that is open.
    pub(crate) async fn serve_on(
        self,
        listener: Listener,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Halt> {
        let (mut running, ask_to_stop) = (self.start)(listener);
        tokio::select! {
            biased;
            result = &mut running => return result,
            () = stop => ask_to_stop("asked to stop"),
        }
        running.await
    }
}
