//! Names the tests that hang. The harness does so once, and a long log buries that line.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::{Mutex, Once};
use std::thread;
use std::time::{Duration, Instant};

/// A test is named after this time, and again and again.
const OVERDUE: Duration = Duration::from_secs(300);

/// When each running test was first seen, by the name of its thread.
static RUNNING: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

struct Registration(String);

impl Drop for Registration {
    fn drop(&mut self) {
        RUNNING.lock().unwrap().remove(&self.0);
    }
}

/// Watches the test of this thread until the thread ends.
pub(crate) fn watch_this_test() {
    thread_local!(static OWN: Option<Registration> = thread::current().name().map(|name| {
        RUNNING.lock().unwrap().insert(name.into(), Instant::now());
        Registration(name.into())
    }));
    OWN.with(|_| ());
    static WATCHER: Once = Once::new();
    WATCHER.call_once(|| drop(thread::spawn(report)));
}

fn report() {
    loop {
        thread::sleep(OVERDUE / 5);
        for (name, since) in RUNNING.lock().unwrap().iter().filter(|(_, since)| since.elapsed() > OVERDUE) {
            // `eprintln!` would be captured.
            let _gone = writeln!(std::io::stderr(), "{name} still runs after {:.0?}", since.elapsed());
        }
    }
}
