//! Collects a connection's responses, and writes all that are ready in one system call. On its own,
//! h2 makes one for each response of more than 256 bytes.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};

use synod_protocol::metamorphic::Cap;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::util::lock;

/// Maximum bytes of responses in one write.
const WRITE_BATCH_BYTES: Cap<usize> = Cap::size(128 << 10, 100..=2_000);

/// What the HTTP server writes to. It works only within [`write_batched`], which wakes the task.
#[derive(Clone, Default)]
pub(super) struct WriteBuffer(Arc<Mutex<Batch>>);

#[derive(Default)]
struct Batch {
    bytes: Vec<u8>,
    /// How many of them the socket has taken.
    written: usize,
}

/// Runs `serve`, and sends what it has written whenever it waits. Its last bytes are sent after an
/// error too: they may explain it.
pub(super) async fn write_batched<F: Future>(
    mut socket: impl AsyncWrite + Unpin,
    serve: impl FnOnce(WriteBuffer) -> F,
) -> io::Result<F::Output> {
    let buffer = WriteBuffer::default();
    let mut served = pin!(serve(buffer.clone()));
    let output = poll_fn(|context| {
        let output = served.as_mut().poll(context);
        // If the socket is full, it wakes this task when it has room for the rest.
        let _ = buffer.poll_send(&mut socket, context)?;
        output.map(io::Result::Ok)
    });
    let output = output.await?;

    poll_fn(|context| buffer.poll_send(&mut socket, context)).await?;
    socket.shutdown().await?;
    Ok(output)
}

impl WriteBuffer {
    fn poll_send(
        &self,
        socket: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let Batch { bytes, written } = &mut *lock(&self.0);
        while *written < bytes.len() {
            match ready!(Pin::new(&mut *socket).poll_write(context, &bytes[*written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => *written += taken,
            }
        }
        if bytes.len() >= WRITE_BATCH_BYTES.get() {
            // The server may wait for space. Other connections have their turn first.
            context.waker().wake_by_ref();
        }
        bytes.clear();
        *written = 0;
        Pin::new(socket).poll_flush(context)
    }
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
        let bytes = &mut lock(&self.0).bytes;
        let before = bytes.len();
        if before >= WRITE_BATCH_BYTES.get() {
            return Poll::Pending;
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
async fn all_bytes_pass_a_narrow_socket_before_it_is_closed() {
    let sent = Vec::from_iter((0..500_000_u32).map(|at| (at % 251) as u8));
    let (socket, mut client) = tokio::io::duplex(7_000);
    let copy = sent.clone();
    tokio::spawn(write_batched(socket, |mut buffer| async move { buffer.write_all(&copy).await }));
    let mut received = Vec::new();
    tokio::io::copy(&mut client, &mut received).await.unwrap();
    assert!(received == sent);
}
