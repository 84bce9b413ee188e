//! A connected socket: either a real TCP socket or, in tests, the in-memory socket of a virtual
//! (simulated) host.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::task::{Context, Poll};
use std::time::Duration;

use rustix::net::{RecvFlags, Shutdown, recv, shutdown, sockopt};
use tokio::io::{AsyncBufReadExt, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedWriteHalf;

use crate::dns;
use crate::host::{self, Host};
use crate::memory::{self, DEAD_HOST_TIMEOUT, MemorySocket};
use crate::pipe::{self, Pipe};

/// TCP keepalive: the idle time before the kernel's first probe, and the interval between probes.
const TCP_KEEPALIVE: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(1));

/// A connection before its handshake.
#[derive(Debug)]
pub enum Socket {
    /// A real TCP socket.
    Tcp(TcpStream),
    /// The in-memory socket of a virtual host.
    Memory(MemorySocket),
}

/// An inbound connection that belongs to no runtime, so that any thread can take it.
#[derive(Debug)]
pub enum Detached {
    /// A real TCP socket.
    Tcp(std::net::TcpStream),
    /// The in-memory socket of a virtual host.
    Memory(MemorySocket),
    /// A connection from this same process.
    Pipe(Pipe),
}

impl Socket {
    /// Wraps a non-blocking Unix socket as if it were a TCP socket. The result may only be read,
    /// written and shut down, because those calls are the same for every stream socket.
    pub(crate) fn from_unix(stream: UnixStream) -> io::Result<Socket> {
        TcpStream::from_std(OwnedFd::from(stream).into()).map(Socket::Tcp)
    }

    /// Deregisters the socket from its runtime, so that another thread can take it over.
    pub fn detach(self) -> io::Result<Detached> {
        match self {
            Socket::Tcp(stream) => stream.into_std().map(Detached::Tcp),
            Socket::Memory(socket) => Ok(Detached::Memory(socket)),
        }
    }

    /// Peeks at up to `max` of the first bytes, without consuming them. Waits until more than
    /// `known` bytes have arrived or the stream has ended.
    pub(crate) async fn peek_more(&mut self, known: usize, max: usize) -> io::Result<Vec<u8>> {
        let stream = match self {
            Socket::Tcp(stream) => &*stream,
            Socket::Memory(socket) => {
                let first = |bytes: &[u8]| bytes[..bytes.len().min(max)].to_vec();
                return poll_fn(|context| socket.read.poll_more(context, known).map_ok(first)).await;
            }
        };

        loop {
            let has_ended = stream.ready(Interest::READABLE).await?.is_read_closed();
            // If nothing new has arrived, return `WouldBlock`. That clears tokio's readiness flag,
            // so the next iteration waits for new bytes instead of spinning.
            let peeked = stream.try_io(Interest::READABLE, || {
                let mut bytes = vec![0; max];
                let (count, _) = recv(stream, &mut bytes[..], RecvFlags::PEEK)?;
                bytes.truncate(count);
                if count > known || has_ended { Ok(bytes) } else { Err(ErrorKind::WouldBlock.into()) }
            });
            if !peeked.as_ref().is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                return peeked;
            }
        }
    }

    /// Connects to `host:port`.
    pub async fn connect(address: &str) -> io::Result<Socket> {
        if !host::is_virtual() {
            return dns::connect(address).await.map(Socket::Tcp);
        }
        let host = Host::current();
        let to = virtual_address(address)?;
        MemorySocket::connect(host.network(), host.address(), to).await.map(Socket::Memory)
    }

    /// The address of the other end.
    pub fn peer_address(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::Tcp(stream) => stream.peer_addr(),
            Socket::Memory(socket) => Ok(socket.peer),
        }
    }

    /// The address of this end.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        match self {
            Socket::Tcp(stream) => stream.local_addr(),
            Socket::Memory(socket) => Ok(socket.write.address),
        }
    }

    /// Whether the first bytes that arrive begin with `prefix`. The bytes aren't consumed.
    pub(crate) async fn starts_with(&mut self, prefix: &[u8; 4]) -> io::Result<bool> {
        match self {
            Socket::Tcp(stream) => {
                let mut first = [0; 4];
                Ok(stream.peek(&mut first).await? == first.len() && first == *prefix)
            }
            Socket::Memory(socket) => Ok(socket.read.fill_buf().await?.starts_with(prefix)),
        }
    }

    /// Turns Nagle's algorithm off, and TCP keepalive on.
    pub(crate) fn tune(&self) -> io::Result<()> {
        let Socket::Tcp(stream) = self else { return Ok(()) };
        stream.set_nodelay(true)?;
        sockopt::set_socket_keepalive(stream, true)?;
        sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE.0)?;
        sockopt::set_tcp_keepintvl(stream, TCP_KEEPALIVE.1)?;
        sockopt::set_tcp_keepcnt(stream, (DEAD_HOST_TIMEOUT.as_secs() - TCP_KEEPALIVE.0.as_secs()) as u32)?;
        Ok(())
    }

    /// Sets `TCP_USER_TIMEOUT`, which detects a dead host while sent bytes are unacknowledged. TCP
    /// keepalive can't do that, because it only probes idle connections.
    ///
    /// The timeout also closes the connection of a live peer that stops reading. So don't set it
    /// for a gateway's clients, which may pause a download.
    pub(crate) fn set_send_timeout(&self) -> io::Result<()> {
        #[cfg(target_os = "linux")]
        if let Socket::Tcp(stream) = self {
            sockopt::set_tcp_user_timeout(stream, DEAD_HOST_TIMEOUT.as_millis() as u32)?;
        }
        Ok(())
    }
}

/// Returns `address` and the socket addresses that it resolves to. The list is empty if the name
/// doesn't resolve.
pub async fn sockets_of(address: String) -> (String, Vec<SocketAddr>) {
    let sockets =
        if host::is_virtual() { virtual_sockets(&address) } else { dns::resolve(&address).await.ok() };
    (address, sockets.unwrap_or_default())
}

fn virtual_sockets(address: &str) -> Option<Vec<SocketAddr>> {
    dns::resolve_literal(address).or_else(|| {
        let (name, port) = address.rsplit_once(':')?;
        Some(vec![SocketAddr::new(host::resolve_virtual(name)?, port.parse().ok()?)])
    })
}

pub(crate) fn virtual_address(address: &str) -> io::Result<SocketAddr> {
    let found = virtual_sockets(address).and_then(|addresses| addresses.first().copied());
    found.ok_or_else(|| io::Error::new(ErrorKind::NotFound, "no virtual host has this name"))
}

/// The write half of a socket.
#[derive(Debug)]
pub(crate) enum WriteHalf {
    Tcp(OwnedWriteHalf),
    Memory(memory::WriteHalf),
    Pipe(pipe::WriteHalf),
}

impl WriteHalf {
    pub(crate) fn local_address(&self) -> io::Result<SocketAddr> {
        match self {
            WriteHalf::Tcp(half) => half.local_addr(),
            WriteHalf::Memory(half) => Ok(half.address),
            WriteHalf::Pipe(_) => Err(ErrorKind::AddrNotAvailable.into()),
        }
    }

    #[inline]
    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        match self {
            WriteHalf::Tcp(half) => half.try_write_vectored(slices),
            WriteHalf::Memory(half) => half.try_write(slices),
            WriteHalf::Pipe(half) => half.try_write(slices),
        }
    }

    pub(crate) fn poll_writable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            WriteHalf::Tcp(half) => half.as_ref().poll_write_ready(context),
            WriteHalf::Memory(half) => half.poll_writable(context).map(Ok),
            WriteHalf::Pipe(_) => unreachable!("only an outbox writes to a pipe, and it awaits `writable`"),
        }
    }

    /// Waits until a write wouldn't block. Unlike with [`WriteHalf::poll_writable`], several tasks
    /// may wait at once.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        match self {
            WriteHalf::Tcp(half) => half.writable().await,
            WriteHalf::Memory(_) => poll_fn(|context| self.poll_writable(context)).await,
            WriteHalf::Pipe(half) => half.writable().await,
        }
    }

    pub(crate) fn shut_down(&self, how: Shutdown) -> io::Result<()> {
        match self {
            WriteHalf::Tcp(half) => shutdown(half.as_ref(), how)?,
            WriteHalf::Memory(half) if how == Shutdown::Write => half.shut_down(),
            WriteHalf::Memory(half) => half.reset(),
            WriteHalf::Pipe(half) => half.shut_down(),
        }
        Ok(())
    }
}
