//! Turns a type with an `async fn next` into a [`Stream`](futures::Stream).
//!
//! Lists, watches and election observers use this instead of implementing `Stream` themselves. If
//! they implemented it, `StreamExt::count` would shadow `List::count` wherever `StreamExt` is in
//! scope.

use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt};
use tokio::time::Instant;

use crate::clock::sleep_until;
use crate::outcome::CallError;

/// How long a stream pauses before it yields an error that was caused by a restore in progress.
const LOADING_PAUSE: Duration = Duration::from_millis(500);

/// Returns a stream of the items that `next` reads from `source`. The stream ends after the last
/// item, or after an error for which `should_continue` returns false.
///
/// `StreamExt::next` on the result is cancel-safe, because the request in flight is stored in the
/// stream.
pub(crate) fn until_error<S, T, F>(
    source: S,
    should_continue: fn(&CallError) -> bool,
    next: impl Fn(S) -> F + Send + 'static,
) -> BoxStream<'static, Result<T, CallError>>
where
    S: Send + 'static,
    T: Send + 'static,
    F: Future<Output = (Result<Option<T>, CallError>, S)> + Send + 'static,
{
    let step = move |source: Option<S>| {
        let call = source.map(&next);
        async move {
            let (item, source) = call?.await;
            // During a restore, requests fail immediately instead of at their deadline, so pause to
            // avoid a busy loop.
            if item.as_ref().is_err_and(|error| error.is_loading() && should_continue(error)) {
                sleep_until(Instant::now() + LOADING_PAUSE).await;
            }
            let source = item.as_ref().err().is_none_or(should_continue).then_some(source);
            Some((item.transpose()?, source))
        }
    };
    stream::unfold(Some(source), step).fuse().boxed()
}
