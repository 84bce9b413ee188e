//! Makes a connection stop reading until its task has really yielded (rule I14: memory stays within
//! its limits).
//!
//! The [`AuthorityFilter`](super::authority::AuthorityFilter) returns `Pending` after some frames,
//! so that the request handlers can run. But h2 then hands out a request that it has read already,
//! and reads again when it is asked for the next one. A burst of requests would thus be in memory
//! before any handler could count them, or refuse them.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, ReadBuf};

/// One connection's turn to read. It ends when a read returns `Pending`, and the next one begins
/// when the connection's task is polled again.
#[derive(Default)]
pub(super) struct ReadTurn {
    is_over: AtomicBool,
}

impl ReadTurn {
    /// Wraps the connection's reader, which then works only inside [`ReadTurn::run`].
    pub(super) fn reader<R>(&self, inner: R) -> TurnReader<'_, R> {
        TurnReader { turn: self, inner }
    }

    /// Runs the future that serves the connection.
    pub(super) async fn run<F: Future>(&self, mut serve: Pin<&mut F>) -> F::Output {
        poll_fn(|context| {
            self.is_over.store(false, Relaxed);
            serve.as_mut().poll(context)
        })
        .await
    }
}

pub(super) struct TurnReader<'a, R> {
    turn: &'a ReadTurn,
    inner: R,
}

impl<R: AsyncRead + Unpin> AsyncRead for TurnReader<'_, R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        // The read that has ended the turn has also arranged for the task to be woken.
        if self.turn.is_over.load(Relaxed) {
            return Poll::Pending;
        }

        let read = pin!(&mut self.inner).poll_read(context, buffer);
        self.turn.is_over.store(read.is_pending(), Relaxed);
        read
    }
}

#[tokio::test]
async fn i14_a_read_that_had_to_wait_is_not_repeated_before_the_task_has_yielded() {
    use futures::poll;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let (socket, mut client) = tokio::io::duplex(10);
    let turn = ReadTurn::default();
    let mut reader = turn.reader(socket);
    let serve = pin!(async {
        assert!(poll!(pin!(reader.read_u8())).is_pending());
        client.write_u8(7).await.unwrap();
        assert!(poll!(pin!(reader.read_u8())).is_pending(), "I14: it reads on");
        reader.read_u8().await.unwrap()
    });
    assert_eq!(turn.run(serve).await, 7);
}
