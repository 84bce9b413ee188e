//! What ends a healthy daemon: SIGTERM, SIGINT, or the end of the lifeline. SIGHUP doesn't end it:
//! people send that after moving a log file, and here there is no log file to open again.

use std::io::Read;

use tokio::signal::unix::{SignalKind, signal};
use tracing::info;

use crate::connection::{Input, Inputs};
use crate::failure::Failure;

/// Turns signals into [`Input::Stop`], and with `lifeline` also the end of standard input. Call it
/// inside the runtime.
pub(crate) fn watch<M: Send + 'static>(lifeline: bool, inputs: &Inputs<M>) -> Result<(), Failure> {
    let cannot = |error| {
        Failure::fatal(format!("cannot watch for signals: {error}; nothing was started; start it again"))
    };
    for (kind, name) in [(SignalKind::terminate(), "SIGTERM"), (SignalKind::interrupt(), "SIGINT")] {
        let mut signals = signal(kind).map_err(cannot)?;
        let inputs = inputs.clone();
        tokio::spawn(async move {
            signals.recv().await;
            inputs.send(Input::Stop(name));
        });
    }
    let mut hangups = signal(SignalKind::hangup()).map_err(cannot)?;
    tokio::spawn(async move {
        while hangups.recv().await.is_some() {
            info!("ignores SIGHUP: log lines go to standard error, and there is no file to open again");
        }
    });
    if lifeline {
        let inputs = inputs.clone();
        // It gets its own thread: reading standard input can't be interrupted, and must not delay
        // the end of the process.
        std::thread::spawn(move || {
            wait_for_end(std::io::stdin().lock());
            inputs.send(Input::Stop("lifeline closed"));
        });
    }
    Ok(())
}

/// Reads to the end and ignores the bytes.
fn wait_for_end(mut input: impl Read) {
    let mut buffer = [0; 256];
    loop {
        match input.read(&mut buffer) {
            Ok(0) => return,
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            // A lifeline that can't be read counts as ended.
            Err(_) => return,
        }
    }
}
