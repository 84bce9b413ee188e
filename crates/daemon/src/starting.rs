//! The port of a process that still loads its data, which may take minutes.
//!
//! Meanwhile a second thread drives the runtime. Probes are answered, other callers wait, and the
//! service manager hears that the start goes on. The run loop then takes the runtime over as it is.

use std::io;
use std::sync::Arc;
use std::thread::{Builder, JoinHandle};
use std::time::Duration;

use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::listener::Listener;
use crate::setup::Setup;

/// Time between two words to the service manager.
const PAUSE: Duration = Duration::from_millis(500);

/// The thread that drives the runtime. It ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Starting {
    loaded: oneshot::Sender<()>,
    thread: JoinHandle<(Runtime, Option<Listener>)>,
}

impl Starting {
    pub(crate) fn begin(setup: &Setup) -> io::Result<Starting> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let ((loaded, mut is_loaded), span) = (oneshot::channel(), tracing::Span::current());
        let setup = Setup { starting: Arc::default(), ..setup.clone() };
        let wait = async move {
            // A failure is told later: what is wrong with the data says more.
            let mut listener = setup.bind().await.ok();
            while timeout(PAUSE, &mut is_loaded).await.is_err() {
                synod_console::still_starting();
                if listener.is_none() {
                    listener = setup.bind().await.ok();
                }
            }
            listener
        };
        let thread = Builder::new().name("starting".into()).spawn(move || {
            let listener = span.in_scope(|| runtime.block_on(wait));
            (runtime, listener)
        })?;
        Ok(Starting { loaded, thread })
    }

    /// The runtime, and the listener if the port could be opened.
    pub(crate) fn end(self) -> (Runtime, Option<Listener>) {
        drop(self.loaded);
        self.thread.join().expect("a panic ends the process")
    }
}
