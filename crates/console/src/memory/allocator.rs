//! Tunes glibc's allocator for a process with many cores, or with little memory or address space.
//!
//! By default, each thread's arena retains up to 64 MiB of freed buffers, which doubles the memory
//! that a small server needs under large writes. Each arena also reserves 64 MiB of address space.
//! glibc allows eight arenas for each of the host's cores, regardless of a cgroup's limits. With
//! that many, even the threads that run only briefly leave freed memory in arenas of their own.
//!
//! Without unsafe code, the settings of mallopt(3) can only be passed as environment variables at
//! startup, so the program re-executes itself with those variables.

use std::ffi::OsStr;
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::{env, fs, thread};

use rustix::process::{Resource, getrlimit};

/// If the memory limit is at most this size, the allocator is told to return large buffers to the
/// kernel promptly when they are freed. With so little memory, that is worth the extra page faults.
const SMALL_BYTES: u64 = 1 << 30;
/// glibc's default limit is this many arenas for each core.
const DEFAULT_ARENAS_PER_CORE: u64 = 8;
/// The number of arenas is limited to the memory limit divided by this size.
const MEMORY_BYTES_PER_ARENA: u64 = 128 << 20;
/// With fewer arenas than the minimum, the busy threads of a server would wait for each other. The
/// maximum is glibc's default on two cores.
const MIN_ARENAS: u64 = 8;
const MAX_ARENAS: u64 = 16;
/// The number of arenas is also limited to `RLIMIT_AS` divided by this size, rounded up.
const ADDRESS_BYTES_PER_ARENA: u64 = 1 << 30;
/// An environment variable that is set for the re-executed program, so that it doesn't re-execute
/// itself endlessly. Checking for the allocator's variables wouldn't be enough, because the dynamic
/// loader removes them from a privileged program's environment.
const MARK: &str = "_SYNOD_ALLOCATOR_FITTED";

/// The allocator's environment variables for the given limits on memory and address space, on a
/// host with `cores`.
fn settings(limit_bytes: u64, address_bytes: Option<u64>, cores: u64) -> Vec<(&'static str, u64)> {
    let mut settings = Vec::new();
    if limit_bytes <= SMALL_BYTES {
        settings.push(("MALLOC_MMAP_THRESHOLD_", 384 << 10));
        settings.push(("MALLOC_TRIM_THRESHOLD_", 2 << 20));
    }

    let for_memory = (limit_bytes / MEMORY_BYTES_PER_ARENA).clamp(MIN_ARENAS, MAX_ARENAS);
    let arenas =
        address_bytes.map_or(for_memory, |bytes| bytes.div_ceil(ADDRESS_BYTES_PER_ARENA).min(for_memory));
    if arenas < cores * DEFAULT_ARENAS_PER_CORE || address_bytes.is_some() {
        settings.push(("MALLOC_ARENA_MAX", arenas));
    }
    settings
}

/// The number of cores by which glibc may size its arenas. Depending on its version, it counts the
/// cores that the process may run on, or all that are online. It ignores a cgroup's CPU quota.
fn host_cores() -> u64 {
    let usable = thread::available_parallelism().map_or(1, NonZeroUsize::get) as u64;
    let online = fs::read_to_string("/sys/devices/system/cpu/online").ok();
    // If the count is unknown, assume a large host.
    online.and_then(|list| count_cores(&list)).unwrap_or(MAX_ARENAS).max(usable)
}

/// Counts the cores in a list such as `0-3,8`.
fn count_cores(list: &str) -> Option<u64> {
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some(last.parse::<u64>().ok()?.checked_sub(first.parse().ok()?)? + 1)
    };
    list.trim().split(',').map(count).sum()
}

/// Whether `tunables`, the value of `GLIBC_TUNABLES`, has the same setting as the variable `name`.
fn is_tuned(name: &str, tunables: &str) -> bool {
    let key = name.trim_start_matches("MALLOC_").trim_end_matches('_').to_ascii_lowercase();
    tunables.contains(&format!("glibc.malloc.{key}="))
}

/// Re-executes this program with the allocator settings that its limits call for. Settings that the
/// user has made are kept. Returns without doing anything if no setting needs to be added.
pub(super) fn restart_with_settings(limit_bytes: u64) {
    // `RLIMIT_DATA` keeps counting the freed memory of each arena, so a small one needs all
    // threads to share one arena, as a small address space does.
    let data_bytes = getrlimit(Resource::Data).current.filter(|bytes| *bytes <= SMALL_BYTES);
    let mut settings = settings(limit_bytes, data_bytes.or(getrlimit(Resource::As).current), host_cores());
    let tunables = env::var("GLIBC_TUNABLES").unwrap_or_default();
    settings.retain(|(name, _)| env::var_os(name).is_none() && !is_tuned(name, &tunables));
    if settings.is_empty() || env::var_os(MARK).is_some() {
        return;
    }

    // Execute the same path with which the program was started. That path may be a link, and
    // executing its target would change the process's name.
    let program = Path::new(".").join(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_default();

    // If `argv[0]` has a different file name than that path, the program runs under a loader or an
    // emulator. Executing the path might not start the program in the same way, so give up.
    if !program.is_file() || program.file_name() != Path::new(&name).file_name() {
        return;
    }

    let variables = settings.into_iter().map(|(name, value)| (name, value.to_string()));
    // If `exec` fails, the program continues with the allocator's defaults.
    let _ = Command::new(program).arg0(name).args(arguments).envs(variables).env(MARK, "1").exec();
}

#[test]
fn on_two_cores_only_a_small_memory_or_address_space_changes_the_allocator() {
    assert_eq!(settings(2 << 30, None, 2), []);
    assert_eq!(settings(300 << 20, None, 2)[0].0, "MALLOC_MMAP_THRESHOLD_");
    assert_eq!(settings(4 << 30, Some(4 << 30), 2), [("MALLOC_ARENA_MAX", 4)]);
}

#[test]
fn the_arenas_follow_the_limits_and_not_the_cores() {
    assert_eq!(settings(u64::MAX, None, 192), [("MALLOC_ARENA_MAX", 16)]);
    assert_eq!(settings(u64::MAX, Some(100 << 30), 192), [("MALLOC_ARENA_MAX", 16)]);
    assert_eq!(settings(SMALL_BYTES + 1, None, 192), [("MALLOC_ARENA_MAX", 8)]);
    assert_eq!(["0\n", "0-95\n", "0-3,8,10-11", ""].map(count_cores), [Some(1), Some(96), Some(7), None]);
}

#[test]
fn a_tunable_of_the_user_overrides_only_its_own_variable() {
    let tunables = "glibc.malloc.hugetlb=1:glibc.malloc.arena_max=64";
    assert!(is_tuned("MALLOC_ARENA_MAX", tunables));
    assert!(!is_tuned("MALLOC_TRIM_THRESHOLD_", tunables));
    assert!(is_tuned("MALLOC_TRIM_THRESHOLD_", "glibc.malloc.trim_threshold=1"));
}
