//! Work for which the thread that serves clients shouldn't wait: one read after the other, or
//! freeing much. These threads change no result. If one can't be started, the caller does its work.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// A read that takes longer has waited for the disk.
const FROM_MEMORY: Duration = Duration::from_micros(60);
/// Most threads that read beside the caller, and the reads that are worth one of them.
const READERS: usize = 7;
const READS_EACH: usize = 4;
/// Bytes of stack for each of them.
const STACK_BYTES: usize = 512 << 10;
/// Fewer bytes are freed in no time.
const MUCH_BYTES: u64 = 8 << 20;

/// Reads for each key. Each read that has waited for the disk brings in more threads.
pub(crate) fn read_together<T: Send + Sync>(keys: &[&[u8]], read: impl Fn(&[u8]) -> T + Sync) -> Vec<T> {
    if keys.len() <= READS_EACH {
        return keys.iter().map(|key| read(key)).collect();
    }
    let found: Vec<OnceLock<T>> = keys.iter().map(|_| OnceLock::new()).collect();
    let next = AtomicUsize::new(0);
    // Returns how many keys were left.
    let read_next = || {
        let at = next.fetch_add(1, Ordering::Relaxed);
        found.get(at)?.get_or_init(|| read(keys[at]));
        Some(keys.len() - at - 1)
    };
    thread::scope(|scope| {
        let (mut readers, mut began) = (0, Instant::now());
        while let Some(left) = read_next() {
            let wanted = if began.elapsed() > FROM_MEMORY { 2 * readers + 1 } else { 0 };
            while readers < wanted.min(READERS).min(left / READS_EACH) {
                let _tried = thread::Builder::new()
                    .stack_size(STACK_BYTES)
                    .spawn_scoped(scope, || while read_next().is_some() {});
                readers += 1;
            }
            began = Instant::now();
        }
    });
    found.into_iter().map(|one| one.into_inner().expect("each key was taken by a thread")).collect()
}

/// Drops what holds so many bytes of memory or of files.
pub(crate) fn discard(garbage: impl Send + 'static, bytes: u64) {
    if bytes >= MUCH_BYTES {
        let _tried = thread::Builder::new().spawn(move || drop(garbage));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn after_a_slow_read_others_are_under_way_at_once_and_come_back_in_order() {
        let (numbers, both): (Vec<u8>, _) = ((0..50).collect(), Barrier::new(2));
        let found = read_together(&numbers.chunks(1).collect::<Vec<_>>(), |key| {
            match key {
                [0] => thread::sleep(2 * FROM_MEMORY),
                [1 | 2] => _ = both.wait(),
                _ => {}
            }
            key[0]
        });
        assert_eq!(found, numbers);
    }
}
