//! Turns a type with an `async fn next` into a [`Stream`](futures::Stream).
//!
//! Lists, watches and observers don't implement the trait themselves: where `StreamExt` is in
//! scope, its `count` would shadow that of a list.

use futures::stream::{self, BoxStream, StreamExt};

use crate::outcome::CallError;

/// The items that `next` takes from `source`. The stream ends after the last one, or after an error
/// of which `goes_on` says no. It keeps the call in flight, so its `next` is cancel-safe.
pub(crate) fn until_error<S, T, F>(
    source: S,
    goes_on: fn(&CallError) -> bool,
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
            let source = item.as_ref().err().is_none_or(goes_on).then_some(source);
            Some((item.transpose()?, source))
        }
    };
    stream::unfold(Some(source), step).fuse().boxed()
}
