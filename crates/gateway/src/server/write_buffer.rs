//! Buffers a connection's responses, and writes all that are ready with one system call. Without
//! this buffer, the h2 crate would make a system call for each response of more than 256 bytes.

use std::cell::Cell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use synod_protocol::metamorphic::Cap;
use tokio::io::{AsyncWrite, AsyncWriteExt};

/// Maximum bytes of responses in one write.
const WRITE_BATCH_BYTES: Cap<usize> = Cap::size(128 << 10, 100..=2_000);
/// The largest buffer that a connection keeps between responses. No memory limit counts it, and
/// there may be thousands of idle connections.
const IDLE_BUFFER_BYTES: usize = 4 << 10;

thread_local! {
    /// A large buffer that no connection is using. A busy connection would otherwise allocate its
    /// buffer again for each burst of responses, and copy it several times as it grows.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The buffer to which the HTTP server writes instead of the socket. It only works inside
/// [`write_batched`], which sends the bytes and wakes the task when the buffer has space again.
#[derive(Clone, Default)]
pub(super) struct WriteBuffer(Arc<Mutex<Batch>>);

#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// The number of `bytes` that have been written to the socket.
    written: usize,
}

/// Tracks whether any connection of a worker has bytes that haven't reached its client. A worker
/// that is shutting down waits for them.
#[derive(Clone, Default)]
pub(super) struct Unsent(Arc<()>);

impl Unsent {
    /// Marks a connection as having unsent bytes, until the returned value is dropped.
    pub(super) fn mark(&self) -> Weak<()> {
        Arc::downgrade(&self.0)
    }

    pub(super) fn is_marked(&self) -> bool {
        Arc::weak_count(&self.0) > 0
    }
}

/// Runs `serve` with a new buffer. Whenever `serve` yields, sends the buffered bytes to `socket`.
/// The last bytes are sent even if `serve` fails, because they may explain the error to the client.
pub(super) async fn write_batched<F: Future>(
    mut socket: impl AsyncWrite + Unpin,
    unsent: &Unsent,
    serve: impl FnOnce(WriteBuffer) -> F,
) -> io::Result<F::Output> {
    let buffer = WriteBuffer::default();
    let mut served = pin!(serve(buffer.clone()));
    let mut mark = None;
    let output = poll_fn(|context| {
        let output = served.as_mut().poll(context);
        // A full socket wakes this task when it can take more bytes.
        let is_full = buffer.poll_send(&mut socket, context)?.is_pending();
        mark = is_full.then(|| unsent.mark());
        output.map(io::Result::Ok)
    });
    let output = output.await?;

    poll_fn(|context| buffer.poll_send(&mut socket, context)).await?;
    drop(mark);
    socket.shutdown().await?;
    Ok(output)
}

impl WriteBuffer {
    fn poll_send(
        &self,
        socket: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let Batch { bytes, written } = &mut *self.0.lock();
        while *written < bytes.len() {
            match ready!(Pin::new(&mut *socket).poll_write(context, &bytes[*written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => *written += taken,
            }
        }

        if bytes.len() >= WRITE_BATCH_BYTES.get() {
            // The buffer was full, so the HTTP server may be waiting for space. Wake its task,
            // which runs again after the other connections have had their turn.
            context.waker().wake_by_ref();
        } else if bytes.capacity() > IDLE_BUFFER_BYTES {
            SPARE_BUFFER.set(std::mem::take(bytes));
        }
        bytes.clear();
        *written = 0;
        Pin::new(socket).poll_flush(context)
    }
}

/// Moves `bytes` into the thread's spare buffer, which has room for a whole batch.
fn move_to_spare_buffer(bytes: &mut Vec<u8>) {
    let mut large = SPARE_BUFFER.take();
    large.clear();
    large.reserve_exact(WRITE_BATCH_BYTES.get());
    large.extend_from_slice(bytes);
    *bytes = large;
}

impl AsyncWrite for WriteBuffer {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = &mut self.0.lock().bytes;
        let before = bytes.len();
        if before >= WRITE_BATCH_BYTES.get() {
            return Poll::Pending;
        }

        let wanted_bytes = before + slices.iter().map(|slice| slice.len()).sum::<usize>();
        if wanted_bytes > IDLE_BUFFER_BYTES && bytes.capacity() < WRITE_BATCH_BYTES.get() {
            move_to_spare_buffer(bytes);
        }

        for slice in slices {
            bytes.extend_from_slice(&slice[..slice.len().min(WRITE_BATCH_BYTES.get() - bytes.len())]);
        }
        Poll::Ready(Ok(bytes.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

#[tokio::test]
async fn i14_an_idle_connection_keeps_no_large_buffer() {
    let serve = |mut buffer: WriteBuffer| async move {
        buffer.write_all(&vec![0; 500_000]).await.unwrap();
        buffer
    };
    let buffer = write_batched(tokio::io::sink(), &Unsent::default(), serve).await.unwrap();
    assert!(buffer.0.lock().bytes.capacity() <= IDLE_BUFFER_BYTES);
}

#[test]
fn the_spare_buffer_carries_nothing_from_one_connection_to_the_next() {
    SPARE_BUFFER.set(b"of another client".to_vec());
    let mut bytes = b"own".to_vec();
    move_to_spare_buffer(&mut bytes);
    assert_eq!(bytes, b"own", "a client gets another client's bytes");
}

#[tokio::test]
async fn all_bytes_pass_a_narrow_socket_before_it_is_closed() {
    let sent = Vec::from_iter((0..500_000_u32).map(|at| (at % 251) as u8));
    let (socket, mut client) = tokio::io::duplex(7_000);
    let copy = sent.clone();
    tokio::spawn(async move {
        let serve = |mut buffer: WriteBuffer| async move { buffer.write_all(&copy).await };
        write_batched(socket, &Unsent::default(), serve).await
    });
    let mut received = Vec::new();
    tokio::io::copy(&mut client, &mut received).await.unwrap();
    assert!(received == sent);
}
