//! Double buffering for snapshot downloads. A task fetches the next page of a list while the
//! previous page is being processed, so that the learner and the gateway don't wait for each other.
//! The task is never more than one page ahead (rule I14: memory stays bounded).

use std::pin::pin;

use futures::{Stream, StreamExt};
use synod_link::host;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::error::EtcdError;

/// The pages of a stream, fetched by a background task. Dropping this value stops the task.
pub(super) struct ReadAhead<T> {
    /// The task sends `None` at the end of the stream. A closed channel therefore means that the
    /// task has died, and can't be mistaken for the end.
    pages: mpsc::Receiver<Option<T>>,
    task: JoinHandle<()>,
}

impl<T: Send + 'static> ReadAhead<T> {
    pub(super) fn new(source: impl Stream<Item = T> + Send + 'static) -> ReadAhead<T> {
        let (sender, pages) = mpsc::channel(1);
        let task = host::spawn(async move {
            let mut source = pin!(source.fuse());
            while let Ok(space) = sender.reserve().await {
                space.send(source.next().await);
            }
        });
        ReadAhead { pages, task }
    }

    /// Returns the next page, or `None` after the last page. The background task runs on the same
    /// thread, so it requests the following page only once the calling task yields.
    pub(super) async fn next(&mut self) -> Result<Option<T>, EtcdError> {
        self.pages.recv().await.ok_or_else(|| EtcdError::internal("the task that reads the keys has ended"))
    }
}

impl<T> Drop for ReadAhead<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;
    use std::time::Duration;

    use futures::stream;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn exactly_one_page_is_read_ahead_until_the_reader_leaves() {
        let fetched = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&fetched);
        let source = stream::iter(0..3).chain(stream::pending());
        let mut pages = ReadAhead::new(source.map(move |_| counter.fetch_add(1, Relaxed)));

        for page in 0..3 {
            sleep(Duration::from_secs(1)).await;
            assert_eq!(fetched.load(Relaxed), page + 1, "I14: it isn't one page ahead");
            assert_eq!(pages.next().await.unwrap(), Some(page));
        }

        sleep(Duration::from_secs(1)).await;
        drop(pages);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(Arc::strong_count(&fetched), 1, "the list outlives its reader");
    }

    #[tokio::test]
    async fn a_task_that_has_died_is_not_the_end_of_its_list() {
        assert_eq!(ReadAhead::new(stream::empty::<u8>()).next().await.unwrap(), None);

        let mut pages = ReadAhead::new(stream::pending::<u8>());
        pages.task.abort();
        assert!(pages.next().await.is_err());
    }
}
