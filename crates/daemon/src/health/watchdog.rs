//! The threads that measure a daemon from outside its event loop.
//!
//! The watchdog thread sends the loop a tick every second, and more often while something looks
//! slow. The delay until the loop handles a tick shows whether the process gets enough CPU. If the
//! loop is blocked, the watchdog thread logs a warning.
//!
//! A second thread *probes* a learner's disk: it times a test sync every second. The learner's own
//! syncs are too rare to reveal a slow disk.

use std::fs::File;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use synod_link::host;
use synod_protocol::NodeId;
use tokio::time::Instant;
use tracing::{Span, warn};

/// The mean time between two ticks while something looks slow.
const TICK: Duration = Duration::from_millis(250);
/// The mean time between two ticks while nothing looks slow.
const CALM_TICK: Duration = Duration::from_secs(1);
/// The watchdog waits for the loop to handle a tick with a timeout of `TICK`. After this many
/// timeouts in a row, the loop counts as blocked. Measuring the elapsed time instead would cause a
/// false warning after the whole process was suspended.
const BLOCKED_TICKS: u32 = 8;
/// The time between two probes of the disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A tick for the event loop. Dropping it signals to the watchdog that the loop is running.
pub(crate) struct Tick {
    /// When the loop would have handled the tick without any delay.
    pub(crate) due: Instant,
    /// How late the watchdog thread itself woke up. A slow disk can't cause this delay.
    pub(crate) overslept: Duration,
    handled: Sender<()>,
}

impl Tick {
    /// Requests the next tick after the shorter interval.
    pub(crate) fn repeat_soon(self) {
        // The watchdog may have ended.
        let _ = self.handled.send(());
    }
}

#[derive(Debug, Default)]
enum Probe {
    #[default]
    Idle,
    Began(Instant),
    Took(Duration),
}

/// A handle on the watchdog threads, which exit soon after the handle is dropped.
#[derive(Debug, Default)]
pub(crate) struct Watchdog(Arc<Mutex<Probe>>);

impl Watchdog {
    /// Starts the threads for `node`. `lock` is the path of the lock file in its data directory,
    /// and `send` delivers a tick to the event loop.
    pub(crate) fn start(
        node: NodeId,
        lock: Option<PathBuf>,
        send: impl Fn(Tick) + Send + 'static,
    ) -> Watchdog {
        let watchdog = Watchdog::default();
        let alive = Arc::downgrade(&watchdog.0);
        let span = Span::current();

        if host::is_virtual() {
            // A virtual-time test has no delays to measure. Send ticks anyway, because the loop
            // does its periodic work at each tick.
            host::spawn(async move {
                while alive.strong_count() > 0 {
                    tokio::time::sleep(CALM_TICK).await;
                    send(Tick { due: Instant::now(), overslept: Duration::ZERO, handled: mpsc::channel().0 });
                }
            });
            return watchdog;
        }

        let tick = move || span.in_scope(|| send_ticks(node, &alive, send));
        // Ignore a failure to start a thread, because the role can run without it.
        let _ = thread::Builder::new().name("watchdog".into()).spawn(tick);

        if let (NodeId::Learner(_), Some(lock)) = (node, lock) {
            let state = Arc::downgrade(&watchdog.0);
            let _ = thread::Builder::new().name("disk-probe".into()).spawn(move || probe(&lock, &state));
        }
        watchdog
    }

    /// Takes the duration of the latest completed disk probe. If a probe is hanging, returns its
    /// duration so far.
    pub(crate) fn take_probe(&self) -> Option<Duration> {
        let mut probe = self.0.lock();
        match *probe {
            Probe::Idle => None,
            Probe::Began(at) => Some(at.elapsed()).filter(|waited| *waited > PROBE_INTERVAL),
            Probe::Took(took) => {
                *probe = Probe::Idle;
                Some(took)
            }
        }
    }
}

fn send_ticks(node: NodeId, alive: &Weak<Mutex<Probe>>, send: impl Fn(Tick)) {
    let mut was_blocked = false;
    let mut interval = CALM_TICK;
    while alive.strong_count() > 0 {
        // Randomize the pause. Under a CPU quota, a fixed pause could always end in the unthrottled
        // part of the quota's period, and the watchdog would never notice the throttling.
        let pause = interval.mul_f64(0.5 + host::random::<f64>());
        let due = Instant::now() + pause;
        let (handled, outcome) = mpsc::channel();
        thread::sleep(pause);
        send(Tick { due, overslept: due.elapsed(), handled });

        let mut ticks = 0;
        while alive.strong_count() > 0 {
            let outcome = outcome.recv_timeout(TICK);
            if outcome != Err(RecvTimeoutError::Timeout) {
                // The loop has handled the tick. A message means that it called
                // `Tick::repeat_soon`. A disconnected channel means that it just dropped the tick.
                interval = if outcome.is_ok() { TICK } else { CALM_TICK };
                break;
            }

            ticks += 1;
            if ticks == BLOCKED_TICKS && !was_blocked {
                let cause = match node {
                    NodeId::Proposer(_) | NodeId::Client(_) => "the process is slow",
                    NodeId::Acceptor(_) => "the disk is slow or hanging",
                    NodeId::Learner(_) => "the disk is hanging, or the process is slow",
                };
                warn!(
                    blocked_for = ?(TICK * ticks), likely_cause = cause,
                    "the event loop is blocked, so no messages are being handled"
                );
            }
        }
        was_blocked = ticks >= BLOCKED_TICKS;
    }
}

/// Periodically syncs the lock file, and times the sync. This writes nothing, but waits for the
/// device like any sync.
///
/// The lock file is used because no data depends on it. The kernel may report a write error to only
/// one sync, so syncing a data file here could hide the error from the role. The role must see it,
/// because a failed sync of its data must end the process (rule S3 of the specification).
fn probe(lock: &std::path::Path, state: &Weak<Mutex<Probe>>) {
    let Ok(file) = File::open(lock) else { return };
    let set = |probe| state.upgrade().map(|it| *it.lock() = probe);

    loop {
        thread::sleep(PROBE_INTERVAL);
        let began = Instant::now();
        if set(Probe::Began(began)).is_none() {
            return;
        }

        // Only the duration matters.
        let _ = file.sync_data();
        set(Probe::Took(began.elapsed()));
    }
}
