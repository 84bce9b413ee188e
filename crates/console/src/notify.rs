//! Sends startup notifications to systemd or another service manager. As in sd_notify(3), each
//! notification is a datagram to `NOTIFY_SOCKET`.
//!
//! The `sd-notify` crate isn't used because it treats every address as a path, and so can't reach
//! an abstract socket.

use std::ffi::OsStr;
use std::io;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// Notifies the service manager that this program is ready.
pub fn ready() {
    notify("READY=1\n");
}

/// Asks the service manager to wait another minute for [`ready`].
pub fn still_starting() {
    notify("EXTEND_TIMEOUT_USEC=60000000\n");
}

fn notify(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    // Errors are ignored because the program can still serve. If the service manager never gets the
    // notification, it reports the timeout itself.
    let _ignored =
        address(&socket).and_then(|to| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &to));
}

/// Parses `NOTIFY_SOCKET`, which is either a path, or `@` followed by a name in Linux's abstract
/// namespace.
fn address(socket: &OsStr) -> io::Result<SocketAddr> {
    #[cfg(target_os = "linux")]
    if let Some(name) = socket.as_encoded_bytes().strip_prefix(b"@") {
        use std::os::linux::net::SocketAddrExt;
        return SocketAddr::from_abstract_name(name);
    }
    SocketAddr::from_pathname(socket)
}
