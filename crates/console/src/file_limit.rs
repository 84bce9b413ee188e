//! The limit on open files (`RLIMIT_NOFILE`), and the share of that limit that inbound connections
//! may use.
//!
//! The kernel gives each new file the lowest free descriptor, so the descriptor's number shows how
//! many files are open, and no counter is needed. A server refuses an inbound connection that gets
//! one of the highest descriptors. This reserves those descriptors for the server's own files and
//! outbound connections. For example, with a limit of 1,024, descriptors from 768 up are reserved.

use std::os::fd::AsRawFd;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The error message for a connection that is refused because of the limit.
pub const TOO_MANY: &str =
    "too many connections for the limit of open files: raise it (ulimit -Hn, LimitNOFILE)";

/// Raises the soft limit, which is usually only 1,024, to the hard limit. A failure is ignored.
pub fn raise_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let _unchanged = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum });
}

/// The lowest reserved descriptor. Inbound connections are refused once this many files are open.
pub fn connection_limit() -> u64 {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    limit - (limit / 4).min(2_048)
}

/// Whether a newly accepted connection may be kept, because its descriptor is not reserved.
pub fn admits(connection: &impl AsRawFd) -> bool {
    u64::from(connection.as_raw_fd().unsigned_abs()) < connection_limit()
}

/// Like [`admits`], but with a higher limit: the connection may also use the lower half of the
/// reserved descriptors.
///
/// A `synod-server` uses this for the port to which other members connect. They can then still
/// connect when the clients of the server's gateway have taken all unreserved descriptors.
pub fn admits_beside_gateway(connection: &impl AsRawFd) -> bool {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    u64::from(connection.as_raw_fd().unsigned_abs()) < connection_limit().midpoint(limit)
}
