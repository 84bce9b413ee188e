//! `Service`: a role that has loaded its data and is ready to run. The role's type is erased.
//!
//! A daemon runs one service as its whole process. Another program, such as a test, can run a
//! service as one task among others, without its own flags, signal handling or log.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use synod_link::host;
use synod_protocol::{Halt, Profile};
use tokio::sync::mpsc;
use tracing::Span;

use crate::failure::Failure;
use crate::transport::listener::{Endpoint, Listener};

/// The interval between checks whether a role's threads have released its directory.
const CLOSE_POLL: Duration = Duration::from_millis(5);

/// A running event loop. The future returns `None` after a shutdown. It returns the listener if the
/// role's storage must be reopened, so that the next loop can keep the port.
pub(crate) type Running = Pin<Box<dyn Future<Output = Result<Option<Listener>, Halt>> + Send>>;
/// Asks an event loop to stop. The argument is the reason for the log.
pub(crate) type Stop = Arc<dyn Fn(&'static str) + Send + Sync>;
/// Creates the event loop. It must be called inside the loop's runtime.
pub(crate) type Start = Box<dyn FnOnce(Listener) -> (Running, Stop) + Send>;

/// A role with its storage, created by [`Setup::service`](crate::Setup::service).
pub struct Service {
    pub(crate) endpoint: Endpoint,
    pub(crate) start: Start,
    /// The cluster to which the role's data belongs.
    pub(crate) stored: Option<Profile>,
}

impl std::fmt::Debug for Service {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}

impl Service {
    /// Opens the port, and runs the role until it fails. When `stop` completes, the role shuts down
    /// cleanly.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<(), Failure> {
        let listener = self.endpoint.bind().await?;
        Ok(self.serve_on(listener, stop).await?)
    }

    /// Like [`Service::serve`], on a port that is already open.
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

    /// Lets the role restart within its process when its storage asks to be reopened, as a
    /// learner's storage does to switch engines. A second service then takes over the port. To
    /// peers this looks like a restart, but the process and its other roles keep running.
    ///
    /// The restart has three steps:
    ///
    /// 1. Wait until `is_closed` reports that the first service has released its files.
    /// 2. Run `prepare`, which does the slow work, on another thread.
    /// 3. Run `open`, which creates the second service, on the role's own thread. Only on that
    ///    thread does the allocator reuse the memory that the first service freed.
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
            // Drop the closure first, because it may hold the lock that `prepare` needs.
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

/// Runs `first`. If it ends in order to reopen its storage, runs the service that `reopen` creates.
async fn run_in_turn(
    first: Running,
    reopen: impl Future<Output = Result<Service, Failure>> + Send + 'static,
    stops: mpsc::UnboundedReceiver<&'static str>,
) -> Result<Option<Listener>, Halt> {
    let Some(listener) = first.await? else { return Ok(None) };

    // Boxing keeps this large future from slowing down the polls of the first service.
    let second: Running = Box::pin(run_reopened(listener, reopen, stops));
    second.await
}

async fn run_reopened(
    listener: Listener,
    reopen: impl Future<Output = Result<Service, Failure>>,
    mut stops: mpsc::UnboundedReceiver<&'static str>,
) -> Result<Option<Listener>, Halt> {
    // A shutdown doesn't wait for `reopen`, whose work can safely be interrupted and repeated
    // (invariant I16 of the specification).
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
