//! The responses of one watch stream that wait for the client to read.
//!
//! The queue is bounded in bytes (I14). So the small responses of hundreds of watchers leave in one
//! write, and a client that doesn't read costs one large response at most.

use std::sync::Arc;

use futures::{Stream, StreamExt, TryStreamExt, stream};
use prost::Message;
use synod_protocol::metamorphic::Cap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tonic::Status;

use crate::api::etcdserverpb::WatchResponse;
use crate::error::EtcdError;

/// The capacity of a queue. A larger response is queued alone.
const QUEUE_BYTES: Cap<usize> = Cap::size(256 << 10, 1..=2_000);
/// Memory that a response takes beside its encoded fields.
const RESPONSE_OVERHEAD_BYTES: usize = 512;

/// The fragments of one response, which must not be interleaved with others, or the stream's error.
type Fragments = Result<Vec<WatchResponse>, EtcdError>;

/// The watch or its stream has ended.
pub(super) struct Closed;

#[derive(Clone)]
pub(super) struct ResponseSender {
    queue: mpsc::UnboundedSender<(Fragments, OwnedSemaphorePermit)>,
    /// One permit for each free byte.
    free_bytes: Arc<Semaphore>,
}

/// Creates a queue, and the stream of its responses.
pub(super) fn response_queue() -> (ResponseSender, impl Stream<Item = Result<WatchResponse, Status>>) {
    let (queue, mut queued) = mpsc::unbounded_channel::<(Fragments, _)>();
    let responses = stream::poll_fn(move |context| queued.poll_recv(context))
        .map(|(fragments, _freed)| fragments)
        .map_ok(|fragments| stream::iter(fragments).map(Ok::<_, Status>));
    (
        ResponseSender { queue, free_bytes: Arc::new(Semaphore::new(QUEUE_BYTES.get())) },
        responses.try_flatten(),
    )
}

impl ResponseSender {
    /// Waits until the response fits, and queues it. A dropped stream frees all its bytes.
    pub(super) async fn send(&self, fragments: Fragments) -> Result<(), Closed> {
        let encoded_bytes: usize = fragments.iter().flatten().map(Message::encoded_len).sum();
        let bytes = QUEUE_BYTES.get().min(RESPONSE_OVERHEAD_BYTES + encoded_bytes) as u32;
        let permit = Arc::clone(&self.free_bytes).acquire_many_owned(bytes).await.map_err(|_| Closed)?;
        self.queue.send((fragments, permit)).map_err(|_| Closed)
    }

    /// Waits until the stream is dropped.
    pub(super) async fn closed(&self) {
        self.queue.closed().await;
    }
}
