//! The threads that measure a daemon from outside its event loop.
//!
//! One sends the loop a tick every second, and more often while something looks slow. How late it
//! is handled shows whether the process gets enough CPU. If it isn't handled at all, the loop can't
//! log, so this thread does. The other thread probes a learner's disk, which the role syncs too
//! seldom to judge.

use std::fs::File;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use synod_link::host;
use synod_protocol::NodeId;
use tokio::time::Instant;
use tracing::{Span, warn};

/// The mean time between two ticks while something looks slow, and while nothing does.
const TICK: Duration = Duration::from_millis(250);
const CALM_TICK: Duration = Duration::from_secs(1);
/// After this many ticks' time without a step, the loop counts as blocked. Counting them, and not
/// the time, tells a blocked loop from a process that was stopped as a whole.
const BLOCKED_TICKS: u32 = 8;
/// The time between two probes of the disk.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A tick for the event loop. Dropping it tells the watchdog that the loop runs.
pub(crate) struct Tick {
    /// When the loop would have handled it without any delay.
    pub(crate) due: Instant,
    /// How late the watchdog itself has woken up. No disk explains that.
    pub(crate) overslept: Duration,
    handled: Sender<()>,
}

impl Tick {
    /// Asks for the next tick to come soon.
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

/// The threads, which end soon after this is dropped.
#[derive(Debug, Default)]
pub(crate) struct Watchdog(Arc<Mutex<Probe>>);

impl Watchdog {
    /// Starts the threads of `node`, whose data directory has the file `lock`. Without them, the
    /// process only lacks some diagnostics.
    pub(crate) fn start(
        node: NodeId,
        lock: Option<PathBuf>,
        send: impl Fn(Tick) + Send + 'static,
    ) -> Watchdog {
        let watchdog = Watchdog::default();
        let alive = Arc::downgrade(&watchdog.0);
        let span = Span::current();

        if host::is_virtual() {
            // Nothing is slow there, but the loop has work to do at each tick.
            host::spawn(async move {
                while alive.strong_count() > 0 {
                    tokio::time::sleep(CALM_TICK).await;
                    send(Tick { due: Instant::now(), overslept: Duration::ZERO, handled: mpsc::channel().0 });
                }
            });
            return watchdog;
        }

        let tick = move || span.in_scope(|| send_ticks(node, &alive, send));
        // A thread that can't start costs only diagnostics.
        let _ = thread::Builder::new().name("watchdog".into()).spawn(tick);

        if let (NodeId::Learner(_), Some(lock)) = (node, lock) {
            let state = Arc::downgrade(&watchdog.0);
            let _ = thread::Builder::new().name("disk-probe".into()).spawn(move || probe(&lock, &state));
        }
        watchdog
    }

    /// How long the latest probe took, once; or how long one has been hanging.
    pub(crate) fn take_probe(&self) -> Option<Duration> {
        let mut probe = self.0.lock().unwrap_or_else(PoisonError::into_inner);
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
        // A fixed pause could keep step with a CPU quota, and never be late.
        let pause = interval.mul_f64(0.5 + host::random::<f64>());
        let due = Instant::now() + pause;
        let (handled, outcome) = mpsc::channel();
        thread::sleep(pause);
        send(Tick { due, overslept: due.elapsed(), handled });

        let mut ticks = 0;
        while alive.strong_count() > 0 {
            let outcome = outcome.recv_timeout(TICK);
            if outcome != Err(RecvTimeoutError::Timeout) {
                // `Tick::repeat_soon` sends, and a tick that is only dropped disconnects.
                interval = if outcome.is_ok() { TICK } else { CALM_TICK };
                break;
            }

            ticks += 1;
            if ticks == BLOCKED_TICKS && !was_blocked {
                let cause = match node {
                    NodeId::Proposer(_) | NodeId::Client(_) => "its process is slow",
                    NodeId::Acceptor(_) => "its disk is slow, or hangs",
                    NodeId::Learner(_) => "its disk hangs, or its process is slow",
                };
                warn!("has answered nobody for {:?}: {cause}", TICK * ticks);
            }
        }
        was_blocked = ticks >= BLOCKED_TICKS;
    }
}

/// Syncs the lock file again and again. That writes nothing, but waits for the device like any
/// sync. No data depends on that file, so an error there hides none from the role (S3).
fn probe(lock: &std::path::Path, state: &Weak<Mutex<Probe>>) {
    let Ok(file) = File::open(lock) else { return };
    let set = |probe| state.upgrade().map(|it| *it.lock().unwrap_or_else(PoisonError::into_inner) = probe);

    loop {
        thread::sleep(PROBE_INTERVAL);
        let began = Instant::now();
        if set(Probe::Began(began)).is_none() {
            return;
        }

        // Only the duration counts.
        let _ = file.sync_data();
        set(Probe::Took(began.elapsed()));
    }
}
