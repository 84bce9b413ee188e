//! A socket on which the gateway listens: at a TCP address, on every interface, or at a file.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use synod_link::Listener;
use tokio::net::{TcpSocket, UnixListener};

use crate::settings::socket_path;

/// Connections that the kernel queues until they are accepted.
const BACKLOG: u32 = 1_024;

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Port {
    /// With the address that the gateway announces.
    Tcp(Listener, SocketAddr),
    /// With its file, which is removed when this is dropped.
    Unix(UnixListener, PathBuf),
}

/// An accepted connection, which belongs to no runtime yet.
#[derive(Debug)]
pub(crate) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
}

impl Port {
    /// Listens at an address in one of the forms of [`ListenConfig`](crate::ListenConfig).
    pub(crate) async fn bind(address: &str) -> io::Result<Port> {
        if let Some(path) = socket_path(address) {
            // A killed process leaves its socket behind. No other file is ever removed.
            if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
                && UnixStream::connect(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
            {
                std::fs::remove_file(path)?;
            }
            return Ok(Port::Unix(UnixListener::bind(path)?, path.into()));
        }
        let Some(port) = address.strip_prefix(':').and_then(|port| port.parse().ok()) else {
            let listener = Listener::bind(address).await?;
            let bound = listener.address();
            return Ok(Port::Tcp(listener, bound));
        };
        let listener = match bind_dual_stack(port) {
            Ok(listener) => listener,
            Err(error) if error.kind() == ErrorKind::AddrInUse => return Err(error),
            Err(_no_ipv6) => Listener::bind(&format!("0.0.0.0:{port}")).await?,
        };
        let bound = (Ipv4Addr::UNSPECIFIED, listener.address().port()).into();
        Ok(Port::Tcp(listener, bound))
    }

    /// The address, if this is a TCP port.
    pub(crate) fn bound(&self) -> Option<SocketAddr> {
        match self {
            Port::Tcp(_, bound) => Some(*bound),
            Port::Unix(..) => None,
        }
    }

    /// The next connection. Cancel-safe.
    pub(crate) async fn accept(&mut self) -> io::Result<Socket> {
        match self {
            Port::Tcp(listener, _) => listener.accept().await?.0.into_std().map(Socket::Tcp),
            Port::Unix(listener, _) => listener.accept().await?.0.into_std().map(Socket::Unix),
        }
    }
}

/// One socket for IPv4 and IPv6, whatever the system's default is.
fn bind_dual_stack(port: u16) -> io::Result<Listener> {
    let socket = TcpSocket::new_v6()?;
    rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv6Addr::UNSPECIFIED, port).into())?;
    Listener::from_listener(socket.listen(BACKLOG)?)
}

impl Drop for Port {
    fn drop(&mut self) {
        if let Port::Unix(_, path) = self {
            // If the file stays, the next start removes it.
            let _removed = std::fs::remove_file(path);
        }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Socket::Tcp(stream) => stream.as_raw_fd(),
            Socket::Unix(stream) => stream.as_raw_fd(),
        }
    }
}
