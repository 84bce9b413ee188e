//! Runs a test once for each seed, on a new thread with a paused clock, and keeps its log.
//!
//! `SYNOD_VIRTUAL_SEED` is the first seed, and `SYNOD_VIRTUAL_SEEDS` says how many follow from it.
//! Without them, the seeds begin at 1, so that a test's result depends only on the code.
//! `SYNOD_VIRTUAL_TIMES` multiplies each test's usual number of seeds.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use synod_link::host::{self, Host};
use synod_protocol::metamorphic::{SmallCaps, SmallCapsGuard};

const FIRST: &str = "SYNOD_VIRTUAL_SEED";
const COUNT: &str = "SYNOD_VIRTUAL_SEEDS";
/// The virtual time after which a test counts as hanging.
const MAX_TIME: Duration = Duration::from_secs(1_800);

struct Line {
    host: IpAddr,
    at: Duration,
    text: String,
}

thread_local! {
    static SEED: Cell<u64> = const { Cell::new(0) };
    static LOG: RefCell<Vec<Line>> = const { RefCell::new(Vec::new()) };
}

/// The seed of this run.
pub(crate) fn seed() -> u64 {
    SEED.get()
}

/// All hosts draw their metamorphic constants small.
pub(crate) fn small_caps() -> SmallCapsGuard {
    SmallCaps { seed: seed(), with_rules: false }.in_thread()
}

/// The directory of this run. It is removed if the run passes.
pub(crate) fn folder() -> PathBuf {
    let name = thread::current().name().unwrap().rsplit(':').next().unwrap().replace(' ', "-");
    Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()))
}

/// All that a host has logged.
pub(crate) fn log_of(host: IpAddr) -> String {
    LOG.with_borrow(|log| log.iter().filter(|line| line.host == host).map(|line| &*line.text).collect())
}

/// Runs a test whose steps are fixed. By default it gets one seed.
pub(crate) fn for_seeds(test: impl AsyncFn() + Sync) {
    for_several_seeds(1, test);
}

/// Runs a test with `usual` seeds, unless the environment asks for others.
pub(crate) fn for_several_seeds(usual: u64, test: impl AsyncFn() + Sync) {
    run_seeds(usual, &|| Box::pin(test()));
}

/// Makes a test's future. It hides the type, or threads, runtime and logger would be compiled anew
/// for each test.
type Test<'a, T> = dyn Fn() -> LocalBoxFuture<'a, T> + Sync + 'a;

fn run_seeds(usual: u64, test: &Test<'_, ()>) {
    let read = |name| std::env::var(name).ok().map(|number| number.parse::<u64>().expect(name));
    let usual = usual * read("SYNOD_VIRTUAL_TIMES").unwrap_or(1);
    let count = read(COUNT).unwrap_or(if read(FIRST).is_some() { 1 } else { usual });
    assert!(count > 0, "{COUNT}=0 would test nothing");
    let (first, taken, name) = (read(FIRST).unwrap_or(1), AtomicU64::new(0), test_name());
    let failed = std::sync::Mutex::new(BTreeMap::new());
    let work = || {
        while let number = taken.fetch_add(1, Relaxed)
            && number < count
        {
            let seed = first.wrapping_add(number);
            if let Err(why) = try_seed(&name, seed, test) {
                failed.lock().unwrap().insert(seed, why);
            }
        }
    };
    // With few seeds, other tests have the other cores. An optimized run spends most of its real
    // time waiting for the syncs of its data directories, so several share a core.
    let workers = if count > 10 { 3 * thread::available_parallelism().unwrap().get() } else { 1 };
    thread::scope(|scope| (0..workers).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().unwrap();
    if let Some((seed, why)) = failed.first_key_value() {
        panic!("of {count} seeds, {:?} fail; with {FIRST}={seed}:\n{why}", failed.keys());
    }
}

pub(crate) fn test_name() -> String {
    thread::current().name().unwrap_or("test").into()
}

/// One run. An error is the text of its panic.
pub(crate) fn try_seed<T: Send>(name: &str, seed: u64, test: &Test<'_, T>) -> Result<T, String> {
    static LOGGER: Once = Once::new();
    LOGGER.call_once(|| {
        tracing_subscriber::fmt().with_ansi(false).without_time().with_writer(|| Logger).init()
    });
    let run = || {
        SEED.set(seed);
        let _kept_if_it_fails = Evidence;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            host::virtualize(seed);
            let output = tokio::time::timeout(MAX_TIME, test()).await.expect("the test hangs");
            assert!(!Host::current().has_panicked(), "a task of a client has panicked");
            output
        })
    };
    let thread = thread::Builder::new().name(format!("{name} seed {seed}")).stack_size(16 << 20);
    thread::scope(|scope| thread.spawn_scoped(scope, run).unwrap().join()).map_err(|panic| {
        let text = panic.downcast_ref::<&str>().map(|text| text.to_string());
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    })
}

struct Logger;

impl Write for Logger {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        if host::is_virtual() {
            let (host, at) = (Host::current().address(), host::unix_time());
            LOG.with_borrow_mut(|log| {
                log.push(Line { host, at, text: String::from_utf8_lossy(text).into() })
            });
        }
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes the log of a run that fails, or removes the directory of one that passes.
struct Evidence;

impl Drop for Evidence {
    fn drop(&mut self) {
        if !thread::panicking() {
            let _may_be_absent = std::fs::remove_dir_all(folder());
            return;
        }
        let line =
            |Line { host, at, text }: Line| format!("{:8.3} {host:<11}{text}", at.as_secs_f64() % 3_600.0);
        let log: String = LOG.take().into_iter().map(line).collect();
        let _best_effort = std::fs::create_dir_all(folder()).and(std::fs::write(folder().join("log"), log));
        eprintln!("log and data: {}", folder().display());
    }
}
