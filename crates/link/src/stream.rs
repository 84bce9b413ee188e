//! The two halves of a socket, with or without TLS.
//!
//! rustls is used directly on the socket, without an async adapter: an outbox writes without
//! waiting, which tokio's streams can't.

use std::io::{self, BufRead, ErrorKind, IoSlice, Write};
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use parking_lot::Mutex;
use rustix::net::Shutdown;
use rustls::Connection;
use rustls::pki_types::CertificateDer;
use synod_protocol::Cluster;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, BufReader, Join, ReadBuf,
};
use tokio::net::tcp::OwnedReadHalf;

use crate::pipe::{self, Pipe};
use crate::socket::{Socket, WriteHalf};
use crate::tls::{ClientIdentity, Credentials, HTTP, to_io_error};
use crate::{host, memory};

/// Encrypted bytes that are read at once: at first, and at most.
const MIN_READ_AHEAD_BYTES: usize = 4 << 10;
const MAX_READ_AHEAD_BYTES: usize = 64 << 10;

/// The TLS session, which both halves share.
type Tls = Arc<Mutex<Connection>>;

/// The read half of any connection.
#[derive(Debug)]
pub struct Reader(ReadHalf);

#[derive(Debug)]
enum ReadHalf {
    Plain(OwnedReadHalf),
    Encrypted(ReadAhead, Tls),
    Memory(memory::ReadHalf, Option<Tls>),
    Pipe(pipe::ReadHalf),
}

/// A buffer that doubles whenever a read fills it, so that a quiet connection takes little memory.
#[derive(Debug)]
struct ReadAhead {
    /// Its own buffer has what the handshake has left. Later reads are long enough to bypass it.
    socket: BufReader<OwnedReadHalf>,
    bytes: Vec<u8>,
    /// How many of the bytes the TLS session has taken.
    taken: usize,
}

/// Where a TLS session gets its records from.
trait Records {
    /// Passes some bytes to the session, or the end of the stream.
    fn poll_feed(&mut self, tls: &mut Connection, context: &mut Context<'_>) -> Poll<io::Result<()>>;
}

impl<R: AsyncBufRead + Unpin> Records for R {
    fn poll_feed(&mut self, tls: &mut Connection, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let taken = tls.read_tls(&mut ready!(Pin::new(&mut *self).poll_fill_buf(context))?)?;
        Pin::new(self).consume(taken);
        Poll::Ready(Ok(()))
    }
}

impl Records for ReadAhead {
    fn poll_feed(&mut self, tls: &mut Connection, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.taken == self.bytes.len() {
            self.bytes.clear();
            if self.taken == self.bytes.capacity() {
                self.bytes.reserve_exact((2 * self.taken).clamp(MIN_READ_AHEAD_BYTES, MAX_READ_AHEAD_BYTES));
            }
            self.taken = 0;
            ready!(pin!(self.socket.read_buf(&mut self.bytes)).poll(context))?;
        }
        self.taken += tls.read_tls(&mut &self.bytes[self.taken..])?;
        Poll::Ready(Ok(()))
    }
}

/// A connection that carries another protocol, such as HTTP.
pub type ByteStream = Join<Reader, Outgoing>;

/// The write half of a connection.
#[derive(Debug)]
pub struct Outgoing {
    half: Arc<WriteHalf>,
    tls: Option<Tls>,
}

/// Splits a socket whose bytes aren't encrypted.
pub(crate) fn plain(socket: Socket) -> (Reader, Outgoing) {
    let (read, half) = match socket {
        Socket::Tcp(stream) => {
            let (read, write) = stream.into_split();
            (ReadHalf::Plain(read), WriteHalf::Tcp(write))
        }
        Socket::Memory(socket) => (ReadHalf::Memory(socket.read, None), WriteHalf::Memory(socket.write)),
    };
    (Reader(read), Outgoing { half: half.into(), tls: None })
}

pub(crate) fn piped(Pipe { read, write }: Pipe) -> (Reader, Outgoing) {
    (Reader(ReadHalf::Pipe(read)), Outgoing { half: WriteHalf::Pipe(write).into(), tls: None })
}

/// Runs the TLS handshake, and splits the socket.
pub(crate) async fn encrypted(
    socket: Socket,
    tls: (Connection, Credentials),
) -> io::Result<(Reader, Outgoing)> {
    match socket {
        Socket::Tcp(stream) => {
            let (read, write) = stream.into_split();
            let mut read = BufReader::with_capacity(MIN_READ_AHEAD_BYTES, read);
            let (tls, outgoing) = shake_hands(&mut read, WriteHalf::Tcp(write), tls).await?;
            let read = ReadAhead { socket: read, bytes: Vec::new(), taken: 0 };
            Ok((Reader(ReadHalf::Encrypted(read, tls)), outgoing))
        }
        Socket::Memory(mut socket) => {
            let (tls, outgoing) = shake_hands(&mut socket.read, WriteHalf::Memory(socket.write), tls).await?;
            Ok((Reader(ReadHalf::Memory(socket.read, Some(tls))), outgoing))
        }
    }
}

/// The TLS handshake. The cryptography runs on another thread, since unauthenticated peers can
/// cause it.
async fn shake_hands(
    mut read: &mut (dyn AsyncBufRead + Send + Unpin),
    half: WriteHalf,
    (mut tls, credentials): (Connection, Credentials),
) -> io::Result<(Tls, Outgoing)> {
    while tls.is_handshaking() || tls.wants_write() {
        if tls.wants_write() {
            match tls.write_tls(&mut NonBlocking(&half)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => half.writable().await?,
                written => drop(written?),
            }
            continue;
        }
        let mut bytes = AsyncBufReadExt::fill_buf(&mut read).await?;
        if bytes.is_empty() {
            let why = "the other side closed the connection during the TLS handshake";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, why));
        }
        let taken = tls.read_tls(&mut bytes)?;
        Pin::new(&mut *read).consume(taken);
        let work = move || (tls.process_new_packets().map(drop), tls);
        let (processed, after) = host::spawn_blocking(work).await.map_err(io::Error::other)?;
        tls = after;
        if let Err(error) = processed {
            // Send the alert, in case the peer still listens.
            let _best_effort = tls.write_tls(&mut NonBlocking(&half));
            return Err(to_io_error(&error));
        }
    }
    let half = Arc::new(half);
    credentials.watch(&half, tls.peer_certificates().unwrap_or_default())?;
    let tls = Arc::new(Mutex::new(tls));
    Ok((Arc::clone(&tls), Outgoing { half, tls: Some(tls) }))
}

impl Reader {
    fn tls(&self) -> Option<&Tls> {
        match &self.0 {
            ReadHalf::Plain(_) | ReadHalf::Pipe(_) => None,
            ReadHalf::Encrypted(_, tls) => Some(tls),
            ReadHalf::Memory(_, tls) => tls.as_ref(),
        }
    }

    pub(crate) fn is_pipe(&self) -> bool {
        matches!(self.0, ReadHalf::Pipe(_))
    }

    /// Appends bytes to `buffer`, and returns their number. That is 0 at the end of the stream.
    #[inline]
    pub(crate) fn poll_append(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        let ReadHalf::Pipe(pipe) = &mut self.0 else {
            buffer.reserve(1);
            return pin!(self.read_buf(buffer)).poll(context);
        };

        if buffer.is_empty() {
            // An empty buffer would still keep the allocation of the last frames.
            *buffer = BytesMut::new();
        }
        let bytes = ready!(pipe.poll_take(context, usize::MAX));
        let length = bytes.len();
        // This copies only if the buffer has the beginning of a frame.
        buffer.unsplit(bytes);
        Poll::Ready(Ok(length))
    }

    /// Whether it is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.tls().is_some()
    }

    /// The way in which the client of a gateway has got in.
    pub fn client_identity(&self, cluster: &Cluster) -> ClientIdentity {
        let Some(tls) = self.tls() else { return ClientIdentity::NoCertificate };
        ClientIdentity::of(tls.lock().peer_certificates().unwrap_or_default(), cluster)
    }

    /// Whether the peer has chosen HTTP by ALPN.
    pub(crate) fn is_http(&self) -> bool {
        self.tls().is_some_and(|tls| tls.lock().alpn_protocol() == Some(HTTP))
    }

    /// The certificate of the other side.
    pub(crate) fn certificate(&self) -> Option<CertificateDer<'static>> {
        self.tls()?.lock().peer_certificates().and_then(|chain| chain.first()).cloned()
    }
}

impl Socket {
    /// The connection as it is, for the client of another protocol.
    pub fn into_stream(self) -> io::Result<ByteStream> {
        self.tune()?;
        let (reader, outgoing) = plain(self);
        Ok(tokio::io::join(reader, outgoing))
    }
}

impl AsyncRead for Reader {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut self.get_mut().0 {
            ReadHalf::Plain(half) => Pin::new(half).poll_read(context, into),
            ReadHalf::Encrypted(read, tls) => poll_decrypt(read, tls, context, into),
            ReadHalf::Pipe(half) => {
                let bytes = ready!(half.poll_take(context, into.remaining()));
                into.put_slice(&bytes);
                Poll::Ready(Ok(()))
            }
            ReadHalf::Memory(half, None) => Pin::new(half).poll_read(context, into),
            ReadHalf::Memory(half, Some(tls)) => poll_decrypt(half, tls, context, into),
        }
    }
}

fn poll_decrypt(
    read: &mut impl Records,
    tls: &Tls,
    context: &mut Context<'_>,
    into: &mut ReadBuf<'_>,
) -> Poll<io::Result<()>> {
    let mut tls = tls.lock();
    loop {
        match tls.reader().fill_buf() {
            Ok(bytes) => {
                let taken = bytes.len().min(into.remaining());
                into.put_slice(&bytes[..taken]);
                tls.reader().consume(taken);
                return Poll::Ready(Ok(()));
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            // A missing close_notify is no error: frame lengths show whether a message is
            // complete.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Poll::Ready(Ok(())),
            Err(error) => return Poll::Ready(Err(error)),
        }
        ready!(read.poll_feed(&mut tls, context))?;
        tls.process_new_packets().map_err(|error| to_io_error(&error))?;
    }
}

impl Outgoing {
    pub(crate) fn is_pipe(&self) -> bool {
        matches!(*self.half, WriteHalf::Pipe(_))
    }

    /// The socket, without keeping it open.
    pub(crate) fn socket(&self) -> Weak<WriteHalf> {
        Arc::downgrade(&self.half)
    }

    /// The address of this end of the connection.
    ///
    /// # Errors
    /// If the system can't report it.
    pub fn local_address(&self) -> io::Result<std::net::SocketAddr> {
        self.half.local_address()
    }

    /// Accepts as many bytes as it can without waiting, at least one.
    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.half.try_write(slices) };
        let mut tls = tls.lock();
        self.send(&mut tls)?;
        let taken = tls.writer().write_vectored(slices)?;
        match self.send(&mut tls) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            Ok(()) | Err(_) => Ok(taken),
        }
    }

    /// Writes buffered TLS records to the kernel, as far as that works without waiting.
    pub(crate) fn try_flush(&self) -> io::Result<()> {
        self.tls.as_ref().map_or(Ok(()), |tls| self.send(&mut tls.lock()))
    }

    fn send(&self, tls: &mut Connection) -> io::Result<()> {
        while tls.wants_write() {
            tls.write_tls(&mut NonBlocking(&self.half))?;
        }
        Ok(())
    }

    /// Waits until the socket is writable again.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        self.half.writable().await
    }

    fn poll<T>(&self, context: &mut Context<'_>, attempt: impl Fn() -> io::Result<T>) -> Poll<io::Result<T>> {
        loop {
            match attempt() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    ready!(self.half.poll_writable(context))?;
                }
                done => return Poll::Ready(done),
            }
        }
    }
}

impl AsyncWrite for Outgoing {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(context, || self.try_write(&[IoSlice::new(bytes)]))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll(context, || self.try_write(slices))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, || self.try_flush())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(tls) = &self.tls {
            tls.lock().send_close_notify();
        }
        ready!(self.as_mut().poll_flush(context))?;
        Poll::Ready(self.half.shut_down(Shutdown::Write))
    }
}

/// The socket as a non-blocking `std::io::Write`.
struct NonBlocking<'a>(&'a WriteHalf);

impl Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
