//! Runs a test once for each seed, on a new thread with a paused clock, and keeps its log.
//!
//! `SYNOD_VIRTUAL_SEED` is the first seed, and `SYNOD_VIRTUAL_SEEDS` says how many follow from it.
//! Without them, the seeds begin at 1, so that a test's result depends only on the code.
//! `SYNOD_VIRTUAL_TIMES` multiplies each test's usual number of seeds. If a test's
//! [parameters](crate::parameters) need more runs than it has seeds, the seeds are used again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::net::IpAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Mutex, Once};
use std::thread;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use synod_link::host::{self, Host};
use synod_protocol::metamorphic::{SmallCaps, SmallCapsGuard};

use crate::parameters::Parameters;

const FIRST: &str = "SYNOD_VIRTUAL_SEED";
const COUNT: &str = "SYNOD_VIRTUAL_SEEDS";
/// The virtual time after which a test counts as hanging.
const MAX_TIME: Duration = Duration::from_secs(1_800);
/// A test with more seeds is a search: it uses all cores, and continues after a failure.
const FEW_SEEDS: usize = 10;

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

    if let Err(report) = try_seeds(read(FIRST).unwrap_or(1), count as usize, test) {
        panic!("{report}");
    }
}

/// Covers `count` seeds and the test's parameters. An error says how to repeat the first failure.
fn try_seeds(first: u64, count: usize, test: &Test<'_, ()>) -> Result<(), String> {
    let name = test_name();
    let is_search = count > FEW_SEEDS;
    // One failure is enough to catch a planted bug.
    let stops_at_failure = !is_search || std::env::var_os("SYNOD_MUTANT").is_some();
    let runs = AtomicUsize::new(count);
    let taken = AtomicUsize::new(0);
    let failed = Mutex::new(BTreeMap::new());

    let take = || taken.fetch_update(Relaxed, Relaxed, |run| (run < runs.load(Relaxed)).then(|| run + 1));
    let work = || {
        while let Ok(run) = take() {
            let seed = first.wrapping_add((run % count) as u64);
            let (result, parameters) = try_run(&name, seed, run, test);
            runs.fetch_max(parameters.required_runs(), Relaxed);

            if let Err(why) = result {
                let variables = format!("{FIRST}={seed}{}", parameters.assignments());
                failed.lock().unwrap().insert(run, (variables, why));
                if stops_at_failure {
                    taken.store(usize::MAX, Relaxed);
                }
            }
        }
    };

    // With few seeds, other tests have the other cores. An optimized run spends most of its real
    // time waiting for the syncs of its data directories, so several share a core.
    let workers = if is_search { 3 * thread::available_parallelism().unwrap().get() } else { 1 };
    thread::scope(|scope| (0..workers).for_each(|_| drop(scope.spawn(work))));

    let mut failed = failed.into_inner().unwrap().into_values();
    let Some((variables, why)) = failed.next() else { return Ok(()) };
    let others = String::from_iter(failed.map(|(variables, _)| format!("\nit also fails with {variables}")));
    Err(format!("the test fails with {variables}\n{why}{others}"))
}

pub(crate) fn test_name() -> String {
    thread::current().name().unwrap_or("test").into()
}

/// One run, whose index decides its parameters. An error is the text of its panic.
pub(crate) fn try_run<T: Send>(
    name: &str,
    seed: u64,
    index: usize,
    test: &Test<'_, T>,
) -> (Result<T, String>, Parameters) {
    static LOGGER: Once = Once::new();
    LOGGER.call_once(|| {
        tracing_subscriber::fmt().with_ansi(false).without_time().with_writer(|| Logger).init()
    });
    let run = || {
        SEED.set(seed);
        Parameters::begin(index);
        let _kept_if_it_fails = Evidence;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
        runtime.unwrap().block_on(async {
            host::virtualize(seed);
            let output = tokio::time::timeout(MAX_TIME, test()).await.expect("the test hangs");
            assert!(!Host::current().has_panicked(), "a task of a client has panicked");
            output
        })
    };
    let run = || (catch_unwind(AssertUnwindSafe(run)), Parameters::finish());

    let thread = thread::Builder::new().name(format!("{name} seed {seed}")).stack_size(16 << 20);
    let (result, parameters) =
        thread::scope(|scope| thread.spawn_scoped(scope, run).unwrap().join().unwrap());
    let result = result.map_err(|panic| {
        let text = panic.downcast_ref::<&str>().map(|text| text.to_string());
        text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_default()
    });
    (result, parameters)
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

mod tests {
    use super::*;
    use crate::parameters::{choose, each_of};

    /// What `read` returns in each run of a test with these seeds.
    fn runs<T: Send>(first: u64, count: usize, read: fn() -> T) -> Vec<T> {
        let seen = Mutex::new(Vec::new());
        try_seeds(first, count, &|| Box::pin(async { seen.lock().unwrap().push(read()) })).unwrap();
        seen.into_inner().unwrap()
    }

    #[test]
    fn any_seed_covers_the_required_values_in_the_fewest_runs() {
        for first in [1, 2] {
            assert_eq!(runs(first, 1, seed), [first]);
            let read = || (each_of("A", &[1, 2, 3]), choose("B", &[1, 2], &[3]));
            assert_eq!(runs(first, 1, read), [(1, 1), (2, 2), (3, 3)]);
        }
    }

    #[test]
    fn a_search_reaches_every_combination_of_values() {
        let seen = runs(1, 100, || (each_of("A", &[1, 2]), choose("B", &[1, 2], &[3])));
        assert_eq!(std::collections::BTreeSet::from_iter(seen).len(), 6);
    }

    #[test]
    fn a_failure_names_its_seed_and_parameters() {
        let evidence = Mutex::new(PathBuf::new());
        let test = async || {
            *evidence.lock().unwrap() = folder();
            assert!(each_of("A", &[true, false]), "on purpose");
        };

        let report = try_seeds(7, 1, &|| Box::pin(test())).unwrap_err();
        assert_eq!(report, "the test fails with SYNOD_VIRTUAL_SEED=7 SYNOD_VIRTUAL_A=false\non purpose");
        std::fs::remove_dir_all(&*evidence.lock().unwrap()).unwrap();
    }
}
