//! A role that has loaded its data and is ready to run, whatever its type.
//!
//! A daemon runs it as its whole process. Another program, such as a test, runs it as a task among
//! others, without flags, signals or a log of its own.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use synod_link::host;
use synod_protocol::{Halt, Profile};
use tokio::sync::mpsc;
use tracing::Span;

use crate::failure::Failure;
use crate::transport::listener::{Endpoint, Listener};

/// Time between two checks whether a role's threads have left its directory.
const CLOSE_POLL: Duration = Duration::from_millis(5);

/// An event loop, until it has stopped. It returns its port if its storage is to be opened again.
pub(crate) type Running = Pin<Box<dyn Future<Output = Result<Option<Listener>, Halt>> + Send>>;
/// Asks an event loop to stop, for a reason.
pub(crate) type Stop = Arc<dyn Fn(&'static str) + Send + Sync>;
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
            result = &mut running => return result.map(drop),
            () = stop => ask_to_stop("asked to stop"),
        }
        running.await.map(drop)
    }

    /// Lets another service follow at the same port, if this one's storage asks to be opened again.
    /// To peers this looks like a restart, while the process and its other roles go on.
    ///
    /// As soon as `is_closed`, `prepare` does the slow work on another thread. Then `open` runs on
    /// the role's own thread, because the allocator keeps the first service's memory for that one.
    #[must_use]
    pub fn reopened_by(
        self,
        is_closed: impl Fn() -> bool + Send + 'static,
        prepare: impl FnOnce() -> Result<(), Failure> + Send + 'static,
        open: impl FnOnce() -> Result<Service, Failure> + Send + 'static,
    ) -> Service {
        let Service { endpoint, start: start_first, stored } = self;
        let reopen = async move {
            while !is_closed() {
                host::sleep(CLOSE_POLL).await;
            }
            // It may hold the lock that `prepare` takes.
            drop(is_closed);

            let span = Span::current();
            host::spawn_blocking(move || span.in_scope(prepare)).await.map_err(Failure::fatal)??;
            open()
        };

        let start: Start = Box::new(move |listener| {
            let (first, stop_first) = start_first(listener);
            let (stop_next, stops) = mpsc::unbounded_channel();
            let stop: Stop = Arc::new(move |why| {
                stop_first(why);
                // The role may have ended.
                let _ = stop_next.send(why);
            });
            let running: Running = Box::pin(run_in_turn(first, reopen, stops));
            (running, stop)
        });
        Service { endpoint, start, stored }
    }
}

/// Runs `first`, and then the reopened service if `first` asks for it.
async fn run_in_turn(
    first: Running,
    reopen: impl Future<Output = Result<Service, Failure>> + Send + 'static,
    stops: mpsc::UnboundedReceiver<&'static str>,
) -> Result<Option<Listener>, Halt> {
    let Some(listener) = first.await? else { return Ok(None) };

    // Behind a pointer, its large frame costs the first service's polls nothing.
    let second: Running = Box::pin(run_reopened(listener, reopen, stops));
    second.await
}

async fn run_reopened(
    listener: Listener,
    reopen: impl Future<Output = Result<Service, Failure>>,
    mut stops: mpsc::UnboundedReceiver<&'static str>,
) -> Result<Option<Listener>, Halt> {
    // A stop doesn't wait for the preparation, which may be interrupted anywhere (I16).
    let next = tokio::select! {
        biased;
        Some(_) = stops.recv() => return Ok(None),
        opened = reopen => opened?,
    };

    let (mut running, ask_to_stop) = (next.start)(listener);
    tokio::select! {
        biased;
        result = &mut running => return result,
        Some(why) = stops.recv() => ask_to_stop(why),
    }
    running.await
}
