//! Opens the listening TCP sockets for peers and for clients.

use std::io::{self, ErrorKind};
use std::net::Ipv6Addr;

use rustix::io::Errno;
use tokio::net::TcpSocket;

use crate::host;
use crate::listener::Listener;

/// The maximum number of connections that the kernel queues until they are accepted.
const BACKLOG: u32 = 1_024;

/// Listens at `address`. The form `HOST:PORT` selects one host address, and `:PORT` selects all
/// interfaces. On a kernel without IPv6, `[::]:PORT` selects all IPv4 interfaces, as in Go.
pub async fn bind_tcp(address: &str) -> io::Result<Listener> {
    let Some(port) = address.strip_prefix(':').and_then(|port| port.parse().ok()) else {
        return match (Listener::bind(address).await, address.strip_prefix("[::]:")) {
            (Err(error), Some(port)) if Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
                Listener::bind(&format!("0.0.0.0:{port}")).await
            }
            (bound, _) => bound,
        };
    };

    let dual_stack =
        if host::is_virtual() { Err(ErrorKind::Unsupported.into()) } else { bind_dual_stack(port) };
    match dual_stack {
        Err(no_ipv6) if no_ipv6.kind() != ErrorKind::AddrInUse => {
            Listener::bind(&format!("0.0.0.0:{port}")).await
        }
        bound => bound,
    }
}

/// Listens on one socket for both IPv4 and IPv6, regardless of the system's default for
/// `IPV6_V6ONLY`.
fn bind_dual_stack(port: u16) -> io::Result<Listener> {
    let socket = TcpSocket::new_v6()?;
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    Listener::from_listener(socket.listen(BACKLOG)?)
}
