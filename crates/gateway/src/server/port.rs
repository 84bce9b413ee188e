//! A socket on which the gateway listens: at a TCP address, on every interface, or at a file.

use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use synod_console::file_limit;
use synod_link::{Listener, MemorySocket};
use synod_member::port::bind_tcp;
use tokio::net::UnixListener;

use crate::server::rules::PortPlan;
use crate::settings::socket_path;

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
    Memory(MemorySocket),
}

impl Port {
    /// Listens at an address in one of the forms of [`ListenConfig`](crate::ListenConfig).
    pub(crate) async fn bind(plan: &PortPlan) -> io::Result<Port> {
        let address = &plan.config.address;
        if let Some(path) = socket_path(address) {
            // A killed process leaves its socket behind. No other file is ever removed.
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

    /// The next connection. Cancel-safe.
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
            // If the file stays, the next start removes it.
            let _removed = std::fs::remove_file(path);
        }
    }
}

impl Socket {
    /// Whether enough file descriptors are left beside it.
    pub(crate) fn is_admitted(&self) -> bool {
        match self {
            Socket::Tcp(stream) => file_limit::admits(stream),
            Socket::Unix(stream) => file_limit::admits(stream),
            Socket::Memory(_) => true,
        }
    }
}
