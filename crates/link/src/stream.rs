//! The two halves of a socket, with or without TLS.
//!
//! rustls is used directly on the socket, without an async adapter: an outbox writes without
//! waiting, which tokio's streams can't.

use std::io::{self, BufRead, ErrorKind, IoSlice, Write};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use rustix::net::{Shutdown, shutdown};
use rustls::Connection;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use crate::tls::{Credentials, HTTP, to_io_error};

/// Encrypted bytes that are read at once.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// The TLS session, which both halves share.
type Tls = Arc<Mutex<Connection>>;

fn lock(tls: &Tls) -> MutexGuard<'_, Connection> {
    tls.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The read half of a connection.
#[derive(Debug)]
pub enum Incoming {
    /// Plaintext.
    Plain(OwnedReadHalf),
    /// TLS.
    Encrypted(BufReader<OwnedReadHalf>, Tls),
}

/// The write half of a connection.
#[derive(Debug)]
pub struct Outgoing {
    half: Arc<OwnedWriteHalf>,
    tls: Option<Tls>,
}

/// Splits a socket whose bytes aren't encrypted.
pub(crate) fn plain(stream: TcpStream) -> (Incoming, Outgoing) {
    let (read, half) = stream.into_split();
    (Incoming::Plain(read), Outgoing { half: half.into(), tls: None })
}

/// Runs the TLS handshake, and splits the socket. The cryptography runs on another thread, since
/// unauthenticated peers can cause it.
pub(crate) async fn encrypted(
    stream: TcpStream,
    (mut tls, credentials): (Connection, Credentials),
) -> io::Result<(Incoming, Outgoing)> {
    let (read, half) = stream.into_split();
    let mut read = BufReader::with_capacity(READ_AHEAD_BYTES, read);
    while tls.is_handshaking() || tls.wants_write() {
        if tls.wants_write() {
            match tls.write_tls(&mut NonBlocking(&half)) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => half.writable().await?,
                written => drop(written?),
            }
            continue;
        }
        let mut bytes = read.fill_buf().await?;
        if bytes.is_empty() {
            let why = "the other side closed the connection during the TLS handshake";
            return Err(io::Error::new(ErrorKind::UnexpectedEof, why));
        }
        let taken = tls.read_tls(&mut bytes)?;
        read.consume(taken);
        let work = move || (tls.process_new_packets().map(drop), tls);
        let (processed, after) = tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?;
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
    Ok((Incoming::Encrypted(read, Arc::clone(&tls)), Outgoing { half, tls: Some(tls) }))
}

impl Incoming {
    /// Whether it is encrypted. Then the other side has a certificate.
    pub fn is_encrypted(&self) -> bool {
        matches!(self, Incoming::Encrypted(..))
    }

    /// Whether the peer has chosen HTTP by ALPN.
    pub(crate) fn is_http(&self) -> bool {
        matches!(self, Incoming::Encrypted(_, tls) if lock(tls).alpn_protocol() == Some(HTTP))
    }

    /// The certificate of the other side.
    pub(crate) fn certificate(&self) -> Option<CertificateDer<'static>> {
        let Incoming::Encrypted(_, tls) = self else { return None };
        lock(tls).peer_certificates().and_then(|chain| chain.first()).cloned()
    }
}

impl AsyncRead for Incoming {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (read, tls) = match self.get_mut() {
            Incoming::Plain(half) => return Pin::new(half).poll_read(context, into),
            Incoming::Encrypted(read, tls) => (read, tls),
        };
        let mut tls = lock(tls);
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
            let mut bytes = ready!(Pin::new(&mut *read).poll_fill_buf(context))?;
            let taken = tls.read_tls(&mut bytes)?;
            Pin::new(&mut *read).consume(taken);
            tls.process_new_packets().map_err(|error| to_io_error(&error))?;
        }
    }
}

impl Outgoing {
    /// The address of this end of the connection.
    ///
    /// # Errors
    /// If the system can't report it.
    pub fn local_address(&self) -> io::Result<std::net::SocketAddr> {
        self.half.local_addr()
    }

    /// Accepts as many bytes as it can without waiting, at least one.
    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.half.try_write_vectored(slices) };
        let mut tls = lock(tls);
        self.send(&mut tls)?;
        let taken = tls.writer().write_vectored(slices)?;
        match self.send(&mut tls) {
            Err(error) if error.kind() != ErrorKind::WouldBlock => Err(error),
            Ok(()) | Err(_) => Ok(taken),
        }
    }

    /// Writes buffered TLS records to the kernel, as far as that works without waiting.
    pub(crate) fn try_flush(&self) -> io::Result<()> {
        self.tls.as_ref().map_or(Ok(()), |tls| self.send(&mut lock(tls)))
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

    fn socket(&self) -> &TcpStream {
        (*self.half).as_ref()
    }

    fn poll<T>(&self, context: &mut Context<'_>, attempt: impl Fn() -> io::Result<T>) -> Poll<io::Result<T>> {
        loop {
            match attempt() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    ready!(self.socket().poll_write_ready(context))?;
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
            lock(tls).send_close_notify();
        }
        ready!(self.as_mut().poll_flush(context))?;
        Poll::Ready(Ok(shutdown(self.socket(), Shutdown::Write)?))
    }
}

/// The socket as a non-blocking `std::io::Write`.
struct NonBlocking<'a>(&'a OwnedWriteHalf);

impl Write for NonBlocking<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
