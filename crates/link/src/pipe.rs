//! A connection within this process that takes no file descriptor, and no buffer while it is idle.
//!
//! Each direction is a bounded channel of chunks, so a reader that is behind blocks its writer, as
//! with a socket (I14). tokio's `duplex` can't write without waiting, and never shrinks.

use std::io::{self, ErrorKind, IoSlice};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::ReadBuf;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, channel};

/// The most bytes that one write takes.
const CHUNK_BYTES: usize = 16 << 10;
/// The most chunks that are written and not read.
const WINDOW_CHUNKS: usize = 16;
/// The buffer that the reader of a pipe and its outbox each keep between messages.
pub(crate) const IDLE_BUFFER_BYTES: usize = 1 << 10;

/// One end of a connection.
#[derive(Debug)]
pub struct Pipe {
    pub(crate) read: ReadHalf,
    pub(crate) write: WriteHalf,
}

#[derive(Debug)]
pub(crate) struct ReadHalf {
    chunks: Receiver<Bytes>,
    /// What is left of the latest chunk.
    unread: Bytes,
}

/// It has no sender once it is shut down. Dropping it ends the stream too.
#[derive(Debug)]
pub(crate) struct WriteHalf(Mutex<Option<Sender<Bytes>>>);

impl Pipe {
    pub(crate) fn pair() -> (Pipe, Pipe) {
        let end = |sender, chunks| Pipe {
            read: ReadHalf { chunks, unread: Bytes::new() },
            write: WriteHalf(Mutex::new(Some(sender))),
        };
        let (to_first, at_first) = channel(WINDOW_CHUNKS);
        let (to_second, at_second) = channel(WINDOW_CHUNKS);
        (end(to_second, at_first), end(to_first, at_second))
    }
}

impl ReadHalf {
    /// Reads nothing only at the end of the stream.
    pub(crate) fn poll_read(&mut self, context: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<()> {
        while self.unread.is_empty() {
            let Some(chunk) = ready!(self.chunks.poll_recv(context)) else { break };
            self.unread = chunk;
        }
        into.put_slice(&self.unread.split_to(self.unread.len().min(into.remaining())));
        Poll::Ready(())
    }
}

impl WriteHalf {
    fn sender(&self) -> MutexGuard<'_, Option<Sender<Bytes>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let sender = self.sender();
        let permit = match sender.as_ref().map(Sender::try_reserve) {
            Some(Ok(permit)) => permit,
            Some(Err(TrySendError::Full(()))) => return Err(ErrorKind::WouldBlock.into()),
            Some(Err(TrySendError::Closed(()))) | None => return Err(ErrorKind::BrokenPipe.into()),
        };

        let length = CHUNK_BYTES.min(slices.iter().map(|slice| slice.len()).sum());
        let mut chunk = Vec::with_capacity(length);
        for slice in slices {
            chunk.extend_from_slice(&slice[..slice.len().min(length - chunk.len())]);
        }
        permit.send(chunk.into());
        Ok(length)
    }

    pub(crate) async fn writable(&self) -> io::Result<()> {
        let sender = self.sender().clone().ok_or(ErrorKind::BrokenPipe)?;
        sender.reserve().await.map(drop).map_err(|_| ErrorKind::BrokenPipe.into())
    }

    pub(crate) fn shut_down(&self) {
        *self.sender() = None;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    async fn read(pipe: &mut Pipe) -> Vec<u8> {
        let mut bytes = [0; 5_000];
        let mut into = ReadBuf::new(&mut bytes);
        std::future::poll_fn(|context| pipe.read.poll_read(context, &mut into)).await;
        into.filled().to_vec()
    }

    #[tokio::test]
    async fn i14_a_full_pipe_blocks_its_writer_and_delivers_all_before_its_end() {
        let (one, mut other) = Pipe::pair();
        let bytes = Vec::from_iter((0..1_000_000_u32).map(|at| (at % 251) as u8));
        let write = |from: usize| {
            one.write.try_write(&[&bytes[from..from + 9], &bytes[from + 9..]].map(IoSlice::new))
        };
        let sent = (0..WINDOW_CHUNKS).fold(0, |sent, _| sent + write(sent).unwrap());
        assert_eq!(write(sent).unwrap_err().kind(), ErrorKind::WouldBlock);
        assert!(one.write.writable().now_or_never().is_none());

        let mut received = read(&mut other).await;
        one.write.writable().await.unwrap();
        one.write.shut_down();
        while let more @ [_, ..] = &read(&mut other).await[..] {
            received.extend(more);
        }
        assert!(received == bytes[..sent]);

        drop(one);
        assert_eq!(other.write.try_write(&[IoSlice::new(b"x")]).unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}
