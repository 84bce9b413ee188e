//! A pool of threads that keeps many point reads in flight, which a network disk needs to reach its
//! throughput.
//!
//! The caller reads too, and returns only when all reads of its batch have ended. So the pool
//! affects no result, and uses no table between two batches. *Readers*, the pool's threads, join in
//! only while reads wait for the disk. They start on demand, and exit after a long idle time. If a
//! thread can't be started, the caller does its work.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// A read that takes longer is *slow*: it has waited for the disk.
const CACHE_HIT_TIME: Duration = Duration::from_micros(60);
/// The weight of one read in the moving average of slow reads.
const READ_WEIGHT: f32 = 1.0 / 32.0;
/// The store is *cold* if at least this share of the recent reads was slow. It exceeds
/// `READ_WEIGHT`, because a single read may be slow just because its thread was preempted.
const COLD_SHARE: f32 = 0.05;
/// Each slow read of the caller multiplies the number of reads in flight by this factor.
const GROWTH: usize = 4;
/// A reader exits after this long without work.
const IDLE_TIME: Duration = Duration::from_secs(10);
/// The stack size of a reader, in bytes.
const STACK_BYTES: usize = 256 << 10;

/// A function that performs reads of the current batch until none is left.
type Work = Arc<dyn Fn() + Send + Sync>;

#[derive(Default)]
pub(super) struct ReaderPool {
    shared: Arc<Shared>,
    /// The exponential moving average of the share of slow reads, from 0 to 1.
    slow_share: Cell<f32>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    /// Wakes readers when there is work, or when the pool is dropped.
    has_work: Condvar,
    /// Wakes the caller when the last busy reader has finished.
    is_done: Condvar,
}

#[derive(Default)]
struct State {
    /// One entry for each reader that the current batch still wants.
    offers: Vec<Work>,
    /// The number of readers, and how many of them have taken an offer and are working on it.
    readers: usize,
    busy: usize,
    is_closed: bool,
}

/// The reads of one call of [`ReaderPool::read_all`].
struct Batch<T, F> {
    read: F,
    /// The number of the first read that no thread has taken.
    next: AtomicUsize,
    /// Each read's result, and whether the read was slow.
    results: Vec<OnceLock<(T, bool)>>,
}

impl<T, F: Fn(usize) -> T> Batch<T, F> {
    /// Performs the next read, and returns whether it was slow. Returns `None` if none is left.
    fn read_next(&self) -> Option<bool> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (_, is_slow) = self.results.get(number)?.get_or_init(|| timed(|| (self.read)(number)));
        Some(*is_slow)
    }

    fn left(&self) -> usize {
        self.results.len().saturating_sub(self.next.load(Ordering::Relaxed))
    }
}

/// Returns the result of `read`, and whether it was slow.
fn timed<T>(read: impl FnOnce() -> T) -> (T, bool) {
    let began = Instant::now();
    let result = read();
    (result, began.elapsed() > CACHE_HIT_TIME)
}

impl ReaderPool {
    /// Whether recent reads have often waited for the disk.
    pub(super) fn is_cold(&self) -> bool {
        self.slow_share.get() >= COLD_SHARE
    }

    /// Performs a single read on this thread, and counts it for [`ReaderPool::is_cold`].
    pub(super) fn read_one<T>(&self, read: impl FnOnce() -> T) -> T {
        self.count(timed(read))
    }

    fn count<T>(&self, (result, is_slow): (T, bool)) -> T {
        let share = self.slow_share.get();
        self.slow_share.set(share + (f32::from(u8::from(is_slow)) - share) * READ_WEIGHT);
        result
    }

    /// Calls `read` for each number below `count`, and returns the results in order. `max_readers`
    /// limits the threads that help. It is called only if reads are slow.
    pub(super) fn read_all<T: Send + Sync + 'static>(
        &self,
        count: usize,
        max_readers: impl Fn() -> usize,
        read: impl Fn(usize) -> T + Send + Sync + 'static,
    ) -> Vec<T> {
        let results = (0..count).map(|_| OnceLock::new()).collect();
        let batch = Arc::new(Batch { read, next: AtomicUsize::new(0), results });

        // A cold store begins with one thread for each read that is expected to be slow, so that
        // its first read doesn't wait alone.
        let expected =
            if self.is_cold() { (count as f32 * self.slow_share.get()).ceil() as usize } else { 0 };
        let mut wanted = expected.saturating_sub(1);
        let mut offered = 0;
        let mut limit = None;
        loop {
            if wanted > offered {
                // This thread takes the next read itself.
                let useful = offered + batch.left().saturating_sub(1);
                wanted = wanted.min(useful).min(*limit.get_or_insert_with(&max_readers));
                let shared = Arc::clone(&batch);
                self.offer(Arc::new(move || while shared.read_next().is_some() {}), wanted - offered);
                offered = wanted;
            }

            let Some(is_slow) = batch.read_next() else { break };
            if is_slow {
                wanted = (offered + 1) * GROWTH - 1;
            }
        }

        if offered > 0 {
            self.wait_for_readers();
        }
        let batch = Arc::into_inner(batch).expect("each reader drops its work before it reports");
        let results = batch.results.into_iter().map(|it| it.into_inner().expect("a reader has panicked"));
        results.map(|result| self.count(result)).collect()
    }

    /// Offers `work` to `count` more readers, and starts those that are missing.
    fn offer(&self, work: Work, count: usize) {
        let mut state = self.shared.state.lock();
        state.offers.extend(std::iter::repeat_n(work, count));
        let missing = (state.offers.len() + state.busy).saturating_sub(state.readers);
        state.readers += missing;
        drop(state);

        (missing..count).for_each(|_| _ = self.shared.has_work.notify_one());
        for _ in 0..missing {
            let name = format!("{} reads", thread::current().name().unwrap_or("store"));
            let shared = Arc::clone(&self.shared);
            if thread::Builder::new()
                .name(name)
                .stack_size(STACK_BYTES)
                .spawn(move || shared.serve())
                .is_err()
            {
                self.shared.state.lock().readers -= 1;
            }
        }
    }

    /// Withdraws the offers that no reader has taken, and waits for the busy readers.
    fn wait_for_readers(&self) {
        let mut state = self.shared.state.lock();
        state.offers.clear();
        self.shared.is_done.wait_while(&mut state, |state| state.busy > 0);
    }
}

impl Drop for ReaderPool {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.shared.has_work.notify_all();
    }
}

impl Shared {
    /// The main loop of a reader.
    fn serve(&self) {
        while let Some(work) = self.take_offer() {
            let _busy = Busy(self);
            work();
            drop(work);
        }
    }

    /// Waits for work. Returns `None` if the reader should exit.
    fn take_offer(&self) -> Option<Work> {
        let is_idle = |state: &mut State| state.offers.is_empty() && !state.is_closed;
        let mut state = self.state.lock();
        self.has_work.wait_while_for(&mut state, is_idle, IDLE_TIME);

        let work = state.offers.pop();
        if work.is_some() {
            state.busy += 1;
        } else {
            state.readers -= 1;
        }
        work
    }
}

/// Reports the end of a reader's work when it is dropped, so that a panic can't block the caller.
struct Busy<'a>(&'a Shared);

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.busy -= 1;
        if state.busy == 0 {
            self.0.is_done.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Barrier;
    use std::thread::ThreadId;

    use super::*;

    fn cold_pool() -> ReaderPool {
        let pool = ReaderPool::default();
        while pool.slow_share.get() < 0.99 {
            pool.read_one(|| thread::sleep(2 * CACHE_HIT_TIME));
        }
        pool
    }

    /// Runs three rounds of reads, each of which ends only when `width` reads are in flight.
    fn threads_of_batch(pool: &ReaderPool, width: usize) -> HashSet<ThreadId> {
        let all = Barrier::new(width);
        let read = move |_| {
            all.wait();
            thread::sleep(2 * CACHE_HIT_TIME);
            thread::current().id()
        };
        HashSet::from_iter(pool.read_all(3 * width, || width - 1, read))
    }

    #[test]
    fn after_a_slow_read_others_are_under_way_at_once_and_come_back_in_order() {
        let both = Barrier::new(2);
        let read = move |number| {
            match number {
                0 => thread::sleep(2 * CACHE_HIT_TIME),
                1 | 2 => _ = both.wait(),
                _ => {}
            }
            number
        };
        assert_eq!(ReaderPool::default().read_all(50, || 7, read), Vec::from_iter(0..50));
    }

    #[test]
    fn a_cold_store_uses_all_allowed_readers_from_the_first_read_and_keeps_them() {
        let pool = cold_pool();
        let first = threads_of_batch(&pool, 32);
        assert_eq!(first.len(), 32);
        assert_eq!(threads_of_batch(&pool, 32), first);
        assert_eq!(threads_of_batch(&pool, 4).len(), 4);
    }

    #[test]
    fn one_slow_read_does_not_make_a_store_cold_and_cached_reads_make_it_warm_again() {
        let pool = ReaderPool::default();
        pool.count(((), true));
        assert!(!pool.is_cold());

        let pool = cold_pool();
        assert!(pool.is_cold());
        (0..100).for_each(|_| pool.count(((), false)));
        assert!(!pool.is_cold());
    }
}
