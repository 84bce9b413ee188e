//! The sockets of the in-memory network, which connects simulated hosts in tests: listening,
//! connecting, and the read and write halves of a connection.

use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustix::io::Errno;
use tokio::io::{AsyncBufRead, AsyncRead, ReadBuf};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::sleep;

use super::{Network, Pipe, State, TICK, WINDOW_BYTES};

/// The time between two attempts to connect across a partition.
const CONNECT_RETRY: Duration = Duration::from_millis(250);
/// The first ephemeral port.
const FIRST_PICKED_PORT: u16 = 32_768;

/// A listening socket. Dropping it closes the port.
#[derive(Debug)]
pub(crate) struct MemoryListener {
    network: Network,
    address: SocketAddr,
    connections: UnboundedReceiver<MemorySocket>,
}

/// One end of a connection in memory.
#[derive(Debug)]
pub struct MemorySocket {
    pub(crate) peer: SocketAddr,
    pub(crate) read: ReadHalf,
    pub(crate) write: WriteHalf,
}

#[derive(Debug)]
pub(crate) struct ReadHalf {
    network: Network,
    pipe: u64,
    /// Bytes that were taken from the pipe, and not consumed.
    buffer: BytesMut,
}

/// The write half of a connection. Dropping it ends the stream.
#[derive(Debug)]
pub(crate) struct WriteHalf {
    network: Network,
    pipe: u64,
    pub(crate) address: SocketAddr,
}

impl State {
    fn pick_port(&mut self) -> u16 {
        self.last_port = self.last_port.wrapping_add(1).max(FIRST_PICKED_PORT);
        self.last_port
    }

    fn pipe(&mut self, id: u64) -> &mut Pipe {
        self.pipes.get_mut(&id).expect("a pipe lives as long as one of its halves")
    }

    fn forget_if_unused(&mut self, id: u64) {
        let pipe = self.pipe(id);
        if !pipe.has_reader && !pipe.has_writer {
            self.pipes.remove(&id);
        }
    }
}

impl MemoryListener {
    /// Listens at `address` on behalf of `host`. Any host may bind any address that is free.
    pub(crate) fn bind(
        network: &Network,
        host: IpAddr,
        mut address: SocketAddr,
    ) -> io::Result<MemoryListener> {
        let mut state = network.state();
        if address.ip().is_unspecified() {
            address.set_ip(host);
        }
        if address.port() == 0 {
            address.set_port(state.pick_port());
        }
        if state.listeners.contains_key(&address) {
            return Err(Errno::ADDRINUSE.into());
        }

        let (queue, connections) = unbounded_channel();
        state.listeners.insert(address, (host, queue));
        Ok(MemoryListener { network: network.clone(), address, connections })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The next connection. Cancel-safe.
    pub(crate) async fn accept(&mut self) -> MemorySocket {
        self.connections.recv().await.expect("the network holds the sender")
    }
}

impl Drop for MemoryListener {
    fn drop(&mut self) {
        let _queue = self.network.state().listeners.remove(&self.address);
    }
}

impl MemorySocket {
    /// Connects from `host` to the address `to`. Connecting takes a round trip, and waits while
    /// either direction is partitioned.
    pub(crate) async fn connect(network: &Network, host: IpAddr, to: SocketAddr) -> io::Result<MemorySocket> {
        let routes = || {
            let state = network.state();
            let other = state.listeners.get(&to).map_or(to.ip(), |(other, _)| *other);
            [(host, other), (other, host)].map(|hosts| state.conditions(hosts))
        };
        loop {
            sleep(routes().iter().map(|route| TICK + route.delay).sum()).await;
            if !routes().iter().any(|route| route.is_cut) {
                break;
            }
            sleep(CONNECT_RETRY).await;
        }

        let mut state = network.state();
        let (other, queue) = state.listeners.get(&to).cloned().ok_or(Errno::CONNREFUSED)?;
        let from = SocketAddr::new(host, state.pick_port());
        state.connections += 1;
        let outbound = 2 * state.connections;
        state.pipes.insert(outbound, Pipe::new((host, other)));
        state.pipes.insert(outbound ^ 1, Pipe::new((other, host)));
        drop(state);

        // The lock is released before the sockets are created. Dropping a socket takes the same
        // lock, and would otherwise deadlock.
        let end = |pipe, address, peer| MemorySocket {
            peer,
            read: ReadHalf { network: network.clone(), pipe: pipe ^ 1, buffer: BytesMut::new() },
            write: WriteHalf { network: network.clone(), pipe, address },
        };
        let own = end(outbound, from, to);
        queue.send(end(outbound ^ 1, to, from)).map_err(|_| Errno::CONNREFUSED)?;
        Ok(own)
    }
}

impl ReadHalf {
    /// Returns the unconsumed bytes, once there are more than `known` of them or the stream has
    /// ended.
    pub(crate) fn poll_more(&mut self, context: &mut Context<'_>, known: usize) -> Poll<io::Result<&[u8]>> {
        let ReadHalf { network, pipe, buffer } = self;
        if buffer.len() <= known {
            let mut state = network.state();
            let pipe = state.pipe(*pipe);
            if pipe.arrived.is_empty() && !pipe.has_ended {
                pipe.reader = Some(context.waker().clone());
                return pipe.error.map_or(Poll::Pending, |error| Poll::Ready(Err(error.into())));
            }

            pipe.unread_bytes -= pipe.arrived.len();
            buffer.unsplit(std::mem::take(&mut pipe.arrived));
            pipe.writers.drain(..).for_each(Waker::wake);
        }
        Poll::Ready(Ok(buffer))
    }
}

impl AsyncBufRead for ReadHalf {
    fn poll_fill_buf(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<&[u8]>> {
        self.get_mut().poll_more(context, 0)
    }

    fn consume(self: Pin<&mut Self>, bytes: usize) {
        self.get_mut().buffer.advance(bytes);
    }
}

impl AsyncRead for ReadHalf {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes = ready!(self.as_mut().poll_fill_buf(context))?;
        let taken = bytes.len().min(into.remaining());
        into.put_slice(&bytes[..taken]);
        self.consume(taken);
        Poll::Ready(Ok(()))
    }
}

impl Drop for ReadHalf {
    fn drop(&mut self) {
        let mut state = self.network.state();
        let pipe = state.pipe(self.pipe);
        pipe.has_reader = false;
        if !pipe.arrived.is_empty() {
            pipe.fail(Errno::CONNRESET);
        }
        state.forget_if_unused(self.pipe);
    }
}

impl WriteHalf {
    /// Writes as many bytes as the window has space for.
    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut state = self.network.state();
        let pipe = state.pipe(self.pipe);
        if let Some(error) = pipe.error.or(pipe.is_shut_down.then_some(Errno::PIPE)) {
            return Err(error.into());
        }
        let before = pipe.unread_bytes;
        if before == WINDOW_BYTES {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        for slice in slices {
            let taken = slice.len().min(WINDOW_BYTES - pipe.unread_bytes);
            pipe.unsent.extend_from_slice(&slice[..taken]);
            pipe.unread_bytes += taken;
        }

        let hosts = pipe.hosts;
        let written = pipe.unread_bytes - before;
        if written > 0 {
            state.activate(hosts).senders.insert(self.pipe);
        }
        Ok(written)
    }

    /// Ready when a write wouldn't block.
    pub(crate) fn poll_writable(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.network.state();
        let pipe = state.pipe(self.pipe);
        if pipe.error.is_some() || pipe.unread_bytes < WINDOW_BYTES {
            return Poll::Ready(());
        }

        if !pipe.writers.iter().any(|known| known.will_wake(context.waker())) {
            pipe.writers.push(context.waker().clone());
        }
        Poll::Pending
    }

    /// Ends the stream after the bytes that were written.
    pub(crate) fn shut_down(&self) {
        let mut state = self.network.state();
        let pipe = state.pipe(self.pipe);
        if !std::mem::replace(&mut pipe.is_shut_down, true) {
            let hosts = pipe.hosts;
            state.activate(hosts).senders.insert(self.pipe);
        }
    }

    /// Breaks both directions of the connection.
    pub(crate) fn reset(&self) {
        let mut state = self.network.state();
        for id in [self.pipe, self.pipe ^ 1] {
            state.pipes.get_mut(&id).into_iter().for_each(|pipe| pipe.fail(Errno::CONNRESET));
        }
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        self.shut_down();
        let mut state = self.network.state();
        state.pipe(self.pipe).has_writer = false;
        state.forget_if_unused(self.pipe);
    }
}
