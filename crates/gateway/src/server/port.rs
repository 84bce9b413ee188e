//! The gateway's listening sockets. A port listens on one TCP address, on all interfaces, or on a
//! Unix socket.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use synod_console::file_limit;
use synod_link::bind_tcp;
use synod_link::{Listener, MemorySocket};
use tokio::net::UnixListener;

use crate::server::rules::ListenConfig;
use crate::syntax::socket_path;

/// A listening socket.
#[derive(Debug)]
pub(crate) enum Port {
    /// A TCP listener, and the address that the gateway announces for it.
    Tcp(Listener, SocketAddr),
    /// A Unix socket, and its file. The file is removed when the port is dropped.
    Unix(UnixListener, PathBuf),
}

/// An accepted connection. It isn't registered with a Tokio runtime, so any worker can take it.
#[derive(Debug)]
pub(crate) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    Memory(MemorySocket),
}

impl Port {
    /// Listens at the address in `plan`. [`ListenConfig`] describes the forms
    /// of an address.
    pub(crate) async fn bind(plan: &ListenConfig) -> io::Result<Port> {
        let address = &plan.address;
        if let Some(path) = socket_path(address) {
            // A killed process leaves its socket file behind. Remove the file only if it is a
            // socket on which no process listens.
            if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket())
                && UnixStream::connect(path).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
            {
                std::fs::remove_file(path)?;
            }

            let port = Port::Unix(UnixListener::bind(path)?, path.into());
            if let Some(mode) = plan.rules.socket_mode {
                std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
            }
            return Ok(port);
        }

        let listener = bind_tcp(address).await?;
        let mut bound = listener.address();
        if address.starts_with(':') && !address.starts_with("::") {
            bound.set_ip(Ipv4Addr::UNSPECIFIED.into());
        }
        Ok(Port::Tcp(listener, bound))
    }

    /// The address, if this is a TCP port.
    pub(crate) fn bound(&self) -> Option<SocketAddr> {
        match self {
            Port::Tcp(_, bound) => Some(*bound),
            Port::Unix(..) => None,
        }
    }

    /// Accepts the next connection. This method is cancel-safe.
    pub(crate) async fn accept(&mut self) -> io::Result<Socket> {
        match self {
            Port::Tcp(listener, _) => match listener.accept_socket().await?.0 {
                synod_link::Socket::Tcp(stream) => stream.into_std().map(Socket::Tcp),
                synod_link::Socket::Memory(socket) => Ok(Socket::Memory(socket)),
            },
            Port::Unix(listener, _) => listener.accept().await?.0.into_std().map(Socket::Unix),
        }
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        if let Port::Unix(_, path) = self {
            // If this fails, the next start removes the file.
            let _removed = std::fs::remove_file(path);
        }
    }
}

impl Socket {
    /// Whether the process has enough file descriptors left if it keeps this connection.
    pub(crate) fn is_admitted(&self) -> bool {
        match self {
            Socket::Tcp(stream) => file_limit::admits(stream),
            Socket::Unix(stream) => file_limit::admits(stream),
            Socket::Memory(_) => true,
        }
    }
}
