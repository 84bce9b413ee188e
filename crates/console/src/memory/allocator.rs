//! Fits glibc's allocator to a small memory.
//!
//! By default each thread's arena keeps up to 64 MiB of freed buffers, which doubles what a small
//! server needs under large writes. Each also reserves as much address space. Without unsafe code,
//! the settings of mallopt(3) can only be given in the environment of a start.

use std::env;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use rustix::process::{Resource, getrlimit};

/// Up to this limit, memory counts for more than the page faults of large buffers.
const SMALL_BYTES: u64 = 1 << 30;
/// The address space that allows for one arena.
const ADDRESS_BYTES_PER_ARENA: u64 = 1 << 30;
/// Marks the second start. The loader removes the settings themselves from a privileged program.
const MARK: &str = "_SYNOD_ALLOCATOR_FITTED";

/// The variables that these limits call for.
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

/// Executes this program again, in the same process, if it needs settings that the user hasn't set.
pub(super) fn restart_with_settings(limit_bytes: u64) {
    let mut settings = settings(limit_bytes, getrlimit(Resource::As).current);
    settings.retain(|(name, _)| env::var_os(name).is_none());
    if settings.is_empty() || env::var_os(MARK).is_some() {
        return;
    }

    // The path as it was given keeps the process's name, which may be that of a link. If the first
    // argument differs, a loader or an emulator runs the program.
    let program = Path::new(".").join(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_default();
    if !program.is_file() || program.file_name() != Path::new(&name).file_name() {
        return;
    }

    let variables = settings.into_iter().map(|(name, value)| (name, value.to_string()));
    // After a failure the program goes on with the defaults.
    let _ = Command::new(program).arg0(name).args(arguments).envs(variables).env(MARK, "1").exec();
}

#[test]
fn only_a_small_memory_or_address_space_changes_the_allocator() {
    assert_eq!(settings(SMALL_BYTES + 1, None), []);
    assert_eq!(settings(300 << 20, None)[0].0, "MALLOC_MMAP_THRESHOLD_");
    assert_eq!(settings(4 << 30, Some(4 << 30)), [("MALLOC_ARENA_MAX", 4)]);
}
