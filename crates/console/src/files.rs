//! The limit of open files, and how much of it callers may use up.
//!
//! The system gives each new file the lowest free number. A server refuses connections with one of
//! the highest numbers. So these stay free for its own files and calls, and nothing is counted.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Why a connection was refused.
pub const TOO_MANY: &str =
    "too many connections for the limit of open files: raise it (ulimit -Hn, LimitNOFILE)";

/// Raises the limit as far as this process may. The usual one is only 1,024.
pub fn raise_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _unchanged = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// Callers are refused once so many files are open.
pub fn for_callers() -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    limit - (limit / 4).min(2_048)
}

/// Whether a connection that was just accepted may stay.
pub fn admits(connection: &impl AsRawFd) -> bool {
    u64::from(connection.as_raw_fd().unsigned_abs()) < for_callers()
}
