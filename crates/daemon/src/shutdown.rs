//! What ends a healthy daemon: SIGTERM, SIGINT, or the end of the lifeline. SIGHUP doesn't end it:
//! people send that after moving a log file, and here there is no log file to open again.

use tokio::signal::unix::{SignalKind, signal};
use tracing::info;

use crate::failure::Failure;
use crate::service::Stop;

/// Calls `stop` at a signal, and with `lifeline` also at the end of standard input. Call it inside
/// the runtime.
pub(crate) fn watch(lifeline: bool, stop: &Stop) -> Result<(), Failure> {
    let cannot = |error| Failure::fatal(format!("cannot install signal handlers: {error}"));
    for (kind, name) in [(SignalKind::terminate(), "SIGTERM"), (SignalKind::interrupt(), "SIGINT")] {
        let mut signals = signal(kind).map_err(cannot)?;
        let stop = Stop::clone(stop);
        tokio::spawn(async move {
            signals.recv().await;
            stop(name);
        });
    }
    let mut hangups = signal(SignalKind::hangup()).map_err(cannot)?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            info!("ignoring SIGHUP: logs go to standard error, so there is no log file to reopen");
        }
    });
    if lifeline {
        let stop = Stop::clone(stop);
        synod_console::on_end_of_input(move || stop("standard input was closed (--lifeline)"));
    }
    Ok(())
}
