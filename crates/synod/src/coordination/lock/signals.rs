//! Signal handling of `synod lock`.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use procfs_core::FromRead;
use procfs_core::process::Stat;
use rustix::process::Signal;
use signal_hook::flag::register_conditional_default;
use synod_console::Shutdown;
use tokio::signal::unix::{self, SignalKind};

/// While this is true, the signals have their default actions. A prompt continues after a lock, and
/// tokio never unregisters a signal handler.
static IS_OVER: OnceLock<Arc<AtomicBool>> = OnceLock::new();

pub(super) enum SignalAction {
    /// Ctrl-C or SIGTERM: the command may take its time.
    Stop,
    /// A closed terminal, or `Ctrl-\`.
    End(Signal),
    /// Ctrl-Z.
    Suspend,
}

pub(super) struct Signals {
    stop: Shutdown,
    others: Vec<(Signal, unix::Signal)>,
}

impl Signals {
    pub(super) fn listen() -> io::Result<Signals> {
        let is_first = IS_OVER.get().is_none();
        let is_over = IS_OVER.get_or_init(Arc::default);
        is_over.store(false, Ordering::SeqCst);
        let mut others = Vec::new();
        for signal in [Signal::HUP, Signal::QUIT, Signal::TSTP].into_iter().filter(|one| !is_ignored(*one)) {
            others.push((signal, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
            if is_first {
                register_conditional_default(signal.as_raw(), Arc::clone(is_over))?;
            }
        }
        Ok(Signals { stop: Shutdown::listen()?, others })
    }

    pub(super) async fn next(&mut self) -> SignalAction {
        let other = std::future::poll_fn(|context| {
            let mut all = self.others.iter_mut();
            let came =
                all.find_map(|(signal, stream)| stream.poll_recv(context).is_ready().then_some(*signal));
            came.map_or(Poll::Pending, Poll::Ready)
        });
        match self.stop.run_until_requested(other).await {
            None => SignalAction::Stop,
            Some(Signal::TSTP) => SignalAction::Suspend,
            Some(signal) => SignalAction::End(signal),
        }
    }
}

impl Drop for Signals {
    fn drop(&mut self) {
        IS_OVER.get_or_init(Arc::default).store(true, Ordering::SeqCst);
    }
}

/// Stops this process, and returns when it may go on.
pub(super) fn suspend() {
    signal_hook::low_level::raise(Signal::STOP.as_raw()).expect("a process may signal itself");
}

/// Whether the caller wants this signal ignored, as `nohup` does.
fn is_ignored(signal: Signal) -> bool {
    Stat::from_file("/proc/self/stat").is_ok_and(|stat| stat.sigignore & (1 << (signal.as_raw() - 1)) != 0)
}
