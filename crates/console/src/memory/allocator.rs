//! Tunes glibc's allocator for a process with little memory or address space.
//!
//! By default, each thread's arena retains up to 64 MiB of freed buffers, which doubles the memory
//! that a small server needs under large writes. Each arena also reserves 64 MiB of address space.
//! Without unsafe code, the settings of mallopt(3) can only be passed as environment variables at
//! startup, so the program re-executes itself with those variables.

use std::env;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{Resource, getrlimit};

/// If the memory limit is at most this size, the allocator is told to return large buffers to the
/// kernel promptly when they are freed. With so little memory, that is worth the extra page faults.
const SMALL_BYTES: u64 = 1 << 30;
/// The number of arenas is limited to `RLIMIT_AS` divided by this size, rounded up.
const ADDRESS_BYTES_PER_ARENA: u64 = 1 << 30;
/// An environment variable that is set for the re-executed program, so that it doesn't re-execute
/// itself endlessly. Checking for the allocator's variables wouldn't be enough, because the dynamic
/// loader removes them from a privileged program's environment.
const MARK: &str = "_SYNOD_ALLOCATOR_FITTED";

/// The allocator's environment variables for the given limits on memory and address space.
fn settings(limit_bytes: u64, address_bytes: Option<u64>) -> Vec<(&'static str, u64)> {
    let mut settings = Vec::new();
    if limit_bytes <= SMALL_BYTES {
        settings.push(("MALLOC_MMAP_THRESHOLD_", 384 << 10));
        settings.push(("MALLOC_TRIM_THRESHOLD_", 2 << 20));
    }
    if let Some(bytes) = address_bytes {
        settings.push(("MALLOC_ARENA_MAX", bytes.div_ceil(ADDRESS_BYTES_PER_ARENA)));
    }
    settings
}

/// Re-executes this program with the allocator settings that its limits call for. Settings that the
/// user has made are kept. Returns without doing anything if no setting needs to be added.
pub(super) fn restart_with_settings(limit_bytes: u64) {
    let mut settings = settings(limit_bytes, getrlimit(Resource::As).current);
    settings.retain(|(name, _)| env::var_os(name).is_none());
    if settings.is_empty() || env::var_os(MARK).is_some() {
        return;
    }

    // Execute the same path with which the program was started. That path may be a link, and
    // executing its target would change the process's name.
    let program = Path::new(".").join(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_default();

    // If `argv[0]` has a different file name than that path, the program runs under a loader or an
    // emulator. Don't re-execute it in that case.
    if !program.is_file() || program.file_name() != Path::new(&name).file_name() {
        return;
    }

    let variables = settings.into_iter().map(|(name, value)| (name, value.to_string()));
    // If `exec` fails, the program continues with the allocator's defaults.
    let _ = Command::new(program).arg0(name).args(arguments).envs(variables).env(MARK, "1").exec();
}

#[test]
fn only_a_small_memory_or_address_space_changes_the_allocator() {
    assert_eq!(settings(SMALL_BYTES + 1, None), []);
    assert_eq!(settings(300 << 20, None)[0].0, "MALLOC_MMAP_THRESHOLD_");
    assert_eq!(settings(4 << 30, Some(4 << 30)), [("MALLOC_ARENA_MAX", 4)]);
}
