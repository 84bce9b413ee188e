//! The limit of open files (`RLIMIT_NOFILE`), and the share of it that inbound connections may use.
//!
//! The kernel gives each new file the lowest free descriptor. A server refuses inbound connections
//! that get one of the highest descriptors. Those stay free for its own files and outbound
//! connections, and no counter is needed.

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

/// The number of open files from which inbound connections are refused.
pub fn connection_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    limit - (limit / 4).min(2_048)
}

/// Whether a connection that was just accepted may stay.
pub fn admits(connection: &impl AsRawFd) -> bool {
    u64::from(connection.as_raw_fd().unsigned_abs()) < connection_limit()
}

/// Like [`admits`], at a server's port for its roles. It gets half of the reserve too, so that the
/// gateway's clients can't keep members out.
#[doc(hidden)]
pub fn admits_beside_gateway(connection: &impl AsRawFd) -> bool {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    u64::from(connection.as_raw_fd().unsigned_abs()) < connection_limit().midpoint(limit)
}
