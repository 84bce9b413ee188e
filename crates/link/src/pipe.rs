//! A connection between two tasks of the same process. It needs no file descriptor, and no buffer
//! while it is idle.
//!
//! Each direction has one bounded buffer, so a slow reader blocks its writer, as with a socket. The
//! reader takes over the whole buffer instead of copying it. The bytes don't pass through the
//! kernel, so a system call is needed only to wake the other thread.
//!
//! tokio's `duplex` isn't suitable, because it has no non-blocking write and its buffer never
//! shrinks.

use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::BytesMut;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::task::coop;

/// The most bytes that may be written but not yet read.
const WINDOW_BYTES: usize = 256 << 10;
/// The capacity that an `Outbox` may keep in its own buffer while it is idle, if it writes to a
/// pipe.
pub(crate) const IDLE_BUFFER_BYTES: usize = 1 << 10;

/// One end of a connection.
#[derive(Debug)]
pub struct Pipe {
    pub(crate) read: ReadHalf,
    pub(crate) write: WriteHalf,
}

/// The read half of a pipe. Dropping it makes the other end's writes fail.
#[derive(Debug)]
pub(crate) struct ReadHalf(Arc<Direction>);

/// The write half of a pipe. Dropping it ends the stream.
#[derive(Debug)]
pub(crate) struct WriteHalf(Arc<Direction>);

#[derive(Debug, Default)]
struct Direction {
    state: Mutex<State>,
    /// Wakes the writers that wait for space.
    space: Notify,
}

#[derive(Debug, Default)]
struct State {
    unread: BytesMut,
    /// The reader's waker, while the reader waits for bytes.
    reader: Option<Waker>,
    is_closed: bool,
}

impl Direction {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    fn close(&self) {
        let mut state = self.state();
        state.is_closed = true;
        wake_reader(state);
        self.space.notify_waiters();
    }
}

/// Releases the lock, and only then wakes the reader. The reader's thread may preempt this thread
/// at once, and would otherwise block on the lock.
fn wake_reader(mut state: MutexGuard<'_, State>) {
    let reader = state.reader.take();
    drop(state);
    reader.into_iter().for_each(Waker::wake);
}

impl Pipe {
    pub(crate) fn pair() -> (Pipe, Pipe) {
        let [there, back] = [Arc::default(), Arc::default()];
        let first = Pipe { read: ReadHalf(Arc::clone(&back)), write: WriteHalf(Arc::clone(&there)) };
        (first, Pipe { read: ReadHalf(there), write: WriteHalf(back) })
    }
}

impl ReadHalf {
    /// Takes up to `max` bytes. The result is empty only at the end of the stream.
    pub(crate) fn poll_take(&mut self, context: &mut Context<'_>, max: usize) -> Poll<BytesMut> {
        // Yield when the task's budget is used up. Otherwise a writer that never pauses would
        // starve the other tasks on the reader's thread.
        let budget = ready!(coop::poll_proceed(context));
        let mut state = self.0.state();
        if state.unread.is_empty() && !state.is_closed {
            state.reader = Some(context.waker().clone());
            return Poll::Pending;
        }
        budget.made_progress();

        let length = state.unread.len();
        let bytes = if length > max { state.unread.split_to(max) } else { std::mem::take(&mut state.unread) };
        drop(state);
        if length == WINDOW_BYTES {
            self.0.space.notify_waiters();
        }
        Poll::Ready(bytes)
    }
}

impl Drop for ReadHalf {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl WriteHalf {
    pub(crate) fn try_write(&self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let mut state = self.0.state();
        let before = state.unread.len();
        if state.is_closed {
            return Err(ErrorKind::BrokenPipe.into());
        } else if before == WINDOW_BYTES {
            return Err(ErrorKind::WouldBlock.into());
        }

        let length = (WINDOW_BYTES - before).min(slices.iter().map(|slice| slice.len()).sum());
        state.unread.reserve(length);
        for slice in slices {
            let space = WINDOW_BYTES - state.unread.len();
            state.unread.extend_from_slice(&slice[..slice.len().min(space)]);
        }
        wake_reader(state);
        Ok(length)
    }

    fn would_block(&self) -> bool {
        let state = self.0.state();
        state.unread.len() == WINDOW_BYTES && !state.is_closed
    }

    /// Waits until a write wouldn't block.
    pub(crate) async fn writable(&self) -> io::Result<()> {
        // Subscribe before the check, so that a read between the two isn't missed.
        let space = self.0.space.notified();
        if self.would_block() {
            space.await;
        }
        Ok(())
    }

    pub(crate) fn shut_down(&self) {
        self.0.close();
    }
}

impl Drop for WriteHalf {
    fn drop(&mut self) {
        self.0.close();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    async fn read(pipe: &mut Pipe) -> BytesMut {
        poll_fn(|context| pipe.read.poll_take(context, 5_000)).await
    }

    #[tokio::test]
    async fn i14_a_full_pipe_blocks_its_writer_and_delivers_all_before_its_end() {
        let (one, mut other) = Pipe::pair();
        let bytes = Vec::from_iter((0..1_000_000_u32).map(|at| (at % 251) as u8));
        let write = |from: usize| {
            one.write.try_write(&[&bytes[from..from + 9], &bytes[from + 9..]].map(IoSlice::new))
        };
        let sent = write(0).unwrap();
        assert_eq!(sent, WINDOW_BYTES);
        assert_eq!(write(sent).unwrap_err().kind(), ErrorKind::WouldBlock);
        let mut writable = Box::pin(one.write.writable());
        assert!(writable.as_mut().now_or_never().is_none());

        let mut received = read(&mut other).await;
        writable.now_or_never().unwrap().unwrap();
        one.write.shut_down();
        while let more @ [_, ..] = &read(&mut other).await[..] {
            received.extend(more);
        }
        assert!(received == bytes[..sent]);

        drop(one);
        assert_eq!(other.write.try_write(&[IoSlice::new(b"x")]).unwrap_err().kind(), ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn small_writes_gather_into_one_read() {
        let (one, mut other) = Pipe::pair();
        for _ in 0..1_000 {
            one.write.try_write(&[IoSlice::new(b"x")]).unwrap();
        }
        assert_eq!(read(&mut other).await.len(), 1_000);
    }

    #[tokio::test]
    async fn a_blocked_writer_learns_that_its_reader_is_gone() {
        let (one, other) = Pipe::pair();
        one.write.try_write(&[IoSlice::new(&vec![0; WINDOW_BYTES])]).unwrap();
        let mut writable = pin!(one.write.writable());
        assert!(writable.as_mut().now_or_never().is_none());

        drop(other);
        assert!(writable.now_or_never().is_some());
    }
}
