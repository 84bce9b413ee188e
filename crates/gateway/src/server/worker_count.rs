//! Decides how many worker threads a gateway starts.
//!
//! Each worker has its own connections, sessions, batches and shared watches, and keeps some freed
//! memory in the allocator. More workers therefore make smaller batches and more work for the
//! learner's one thread. So their number follows the cores only up to a cap, and only as far as the
//! limits on memory and open files allow.

use std::num::NonZeroUsize;
use std::{env, thread};

use synod_console::GATEWAY_THREADS_VARIABLE;
use synod_console::file_limit;
use synod_link::host;
use tracing::warn;

/// The number of workers on a virtual host, which is a simulated machine in tests. These workers
/// are tasks, not threads.
const VIRTUAL_WORKERS: usize = 2;
/// The default is at most this number. Eight workers can keep a learner busy even with TLS.
const MAX_DEFAULT_WORKERS: u64 = 8;
/// The limits on memory and open files don't reduce the default below this number.
const MIN_LIMITED_WORKERS: u64 = 2;
/// The part of the memory limit, and the number of allowed connections, that justify one worker.
const MEMORY_BYTES_PER_WORKER: u64 = 128 << 20;
const CONNECTIONS_PER_WORKER: u64 = 128;
/// A larger number in the environment is taken for a mistake.
const MAX_WORKERS: usize = 256;

/// The number of workers for this process, whose memory limit is `memory_bytes`.
pub(super) fn choose(memory_bytes: u64) -> usize {
    if host::is_virtual() {
        return VIRTUAL_WORKERS;
    }

    let given = env::var_os(GATEWAY_THREADS_VARIABLE).filter(|value| !value.is_empty());
    if let Some(given) = given {
        if let Some(workers) = given.to_str().and_then(parse) {
            return workers;
        }
        warn!(
            variable = GATEWAY_THREADS_VARIABLE,
            min = 1,
            max = MAX_WORKERS,
            "ignored an environment variable whose value isn't a whole number in the allowed range"
        );
    }

    // This count respects both the CPU affinity and a cgroup's CPU quota.
    let cores = thread::available_parallelism().map_or(1, NonZeroUsize::get);
    by_default(cores, memory_bytes, file_limit::connection_limit())
}

fn parse(text: &str) -> Option<usize> {
    text.trim().parse().ok().filter(|workers| (1..=MAX_WORKERS).contains(workers))
}

fn by_default(cores: usize, memory_bytes: u64, max_connections: u64) -> usize {
    let affordable = (memory_bytes / MEMORY_BYTES_PER_WORKER).min(max_connections / CONNECTIONS_PER_WORKER);
    cores.min(affordable.clamp(MIN_LIMITED_WORKERS, MAX_DEFAULT_WORKERS) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_workers_follow_the_cores_only_up_to_the_cap_and_the_limits() {
        let unlimited = [1, 2, 6, 8, 192].map(|cores| by_default(cores, u64::MAX, u64::MAX));
        assert_eq!(unlimited, [1, 2, 6, 8, 8]);

        assert_eq!([64, 512, 1_024].map(|mib| by_default(96, mib << 20, u64::MAX)), [2, 4, 8]);
        assert_eq!([48, 768, 3_072].map(|connections| by_default(96, u64::MAX, connections)), [2, 6, 8]);
    }

    #[test]
    fn a_given_number_of_workers_may_exceed_the_cap_but_not_be_zero() {
        assert_eq!(["1", " 32 ", "256"].map(parse), [Some(1), Some(32), Some(256)]);
        assert_eq!(["0", "257", "-1", "all"].map(parse), [None; 4]);
    }
}
