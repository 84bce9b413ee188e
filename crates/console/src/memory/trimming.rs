//! Returns freed memory to the kernel when the process approaches its limit (invariant I14).
//!
//! glibc keeps small freed blocks in the arena of the thread that allocated them. They stay
//! resident, and other threads can't reuse them. A client that reconnects to another thread would
//! therefore double the memory of its watches, and an idle process would still look full.
//!
//! malloc_trim(3) releases the free pages of all arenas. It locks each arena meanwhile, so it runs
//! only when memory is scarce, and for a bounded share of the time.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{MemoryGauge, Usage};

/// Measurements are frequent enough for a process that grows by this many bytes per millisecond.
const GROWTH_BYTES_PER_MS: u64 = 1 << 20;
const MIN_INTERVAL: Duration = Duration::from_millis(20);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// While the process grows or waits for memory, the pause after a trim is this many times as long
/// as the trim took.
const GROWING_PAUSE_FACTOR: u32 = 5;
/// The same factor for a process that doesn't grow. It may still have freed memory meanwhile.
const STEADY_PAUSE_FACTOR: u32 = 200;
/// Limits the pause after a trim that was slow only because the machine was busy.
const MAX_PAUSE: Duration = Duration::from_secs(10);

/// Whether something has waited for a trim since the latest one began. Like the allocator, this
/// belongs to the whole process.
static IS_AWAITED: AtomicBool = AtomicBool::new(false);

/// The outcome of the latest trim.
struct Trim {
    ended_at: Instant,
    duration: Duration,
    /// The memory that was still in use afterwards.
    used_bytes: u64,
    /// Whether memory was scarce, or much was released. The process may have been in the middle of
    /// freeing more, so another trim follows, even if memory is no longer scarce.
    needs_repeat: bool,
}

/// The memory that the process can still take before trimming begins, at three quarters of the
/// limit. The gateway's first refusals come later, at four fifths.
fn headroom_bytes(usage: Usage) -> u64 {
    (usage.limit_bytes / 4 * 3).saturating_sub(usage.used_bytes)
}

fn is_scarce(usage: Usage) -> bool {
    headroom_bytes(usage) == 0
}

pub(super) fn hasten() {
    IS_AWAITED.store(true, Relaxed);
}

fn is_due(usage: Usage, latest: Option<&Trim>, is_awaited: bool) -> bool {
    let has_paused = |trim: &Trim| {
        let has_grown = usage.used_bytes.saturating_sub(trim.used_bytes) >= usage.limit_bytes / 32;
        let factor = if has_grown || is_awaited { GROWING_PAUSE_FACTOR } else { STEADY_PAUSE_FACTOR };
        trim.ended_at.elapsed() >= (trim.duration * factor).min(MAX_PAUSE)
    };
    (is_scarce(usage) || latest.is_some_and(|trim| trim.needs_repeat)) && latest.is_none_or(has_paused)
}

/// Measures the process, and trims its allocator whenever that is due. Never returns.
pub(super) async fn run(mut gauge: MemoryGauge) {
    let mut latest = None;
    let mut refreshed_at = Instant::now();
    loop {
        // A container can be resized while it runs.
        if refreshed_at.elapsed() >= MAX_INTERVAL {
            refreshed_at = Instant::now();
            gauge.refresh();
        }

        let usage = gauge.usage();
        if is_due(usage, latest.as_ref(), IS_AWAITED.load(Relaxed)) {
            IS_AWAITED.store(false, Relaxed);
            let began_at = Instant::now();
            // This fails only while the runtime shuts down.
            let _ = tokio::task::spawn_blocking(trim).await;
            let used_bytes = gauge.usage().used_bytes;
            let needs_repeat =
                is_scarce(usage) || usage.used_bytes.saturating_sub(used_bytes) >= usage.limit_bytes / 128;
            latest = Some(Trim {
                ended_at: Instant::now(),
                duration: began_at.elapsed(),
                used_bytes,
                needs_repeat,
            });
        }

        let interval = Duration::from_millis(headroom_bytes(usage) / GROWTH_BYTES_PER_MS);
        sleep(interval.clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
    }
}

#[expect(unsafe_code, reason = "no maintained crate wraps this function, and no setting replaces it")]
fn trim() {
    // SAFETY: The function takes no pointer, is thread-safe, and touches only free memory.
    unsafe { libc::malloc_trim(0) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_nearly_full_process_is_trimmed_and_more_often_while_it_grows() {
        let usage = |used_bytes| Usage { limit_bytes: 1_000, used_bytes };
        assert!(!is_due(usage(740), None, true) && is_due(usage(760), None, false));
        assert!(!is_due(Usage { limit_bytes: u64::MAX, used_bytes: 1 << 40 }, None, false));

        let trim = Trim {
            ended_at: Instant::now(),
            duration: Duration::from_millis(10),
            used_bytes: 800,
            needs_repeat: false,
        };
        let due = || [700, 810, 850].map(|used_bytes| is_due(usage(used_bytes), Some(&trim), false));
        assert_eq!(due(), [false, false, false]);
        sleep(Duration::from_millis(100)).await;
        assert_eq!(due(), [false, false, true]);
        assert!(is_due(usage(810), Some(&trim), true), "a waiting watch doesn't hasten the trim");
        sleep(Duration::from_secs(2)).await;
        assert_eq!(due(), [false, true, true]);
        assert!(is_due(usage(700), Some(&Trim { needs_repeat: true, ..trim }), false));

        let slow = Trim { ended_at: Instant::now(), duration: Duration::from_secs(60), ..trim };
        sleep(MAX_PAUSE).await;
        assert!(is_due(usage(800), Some(&slow), false));
    }

    #[tokio::test(start_paused = true)]
    async fn i14_freed_memory_is_returned_although_it_lies_between_live_blocks() {
        let gauge = MemoryGauge::new(Some(128 << 20));
        let mut blocks = Vec::from_iter((0..40_000).map(|_| vec![1_u8; 4_000]));
        let _live = Vec::from_iter(blocks.iter_mut().rev().step_by(100).map(std::mem::take));
        drop(std::hint::black_box(blocks));
        let before_bytes = gauge.usage().used_bytes;

        // The paused clock doesn't advance while the trim runs.
        let _ = tokio::time::timeout(MAX_INTERVAL, gauge.clone().release_freed_memory()).await;
        let after_bytes = gauge.usage().used_bytes;
        assert!(after_bytes < before_bytes / 2, "I14: from {before_bytes} to {after_bytes} bytes");
    }
}
