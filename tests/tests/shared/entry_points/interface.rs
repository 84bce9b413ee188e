//! What every entry point offers, and how tests wait for it.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::stream::LocalBoxStream;
use synod_tests::DEADLINE;

use super::calls::{Answer, Call, Change, Span, Unanswered};

/// Time before something that has failed is tried again.
pub(super) const AGAIN: Duration = Duration::from_millis(50);

/// A client interface. Dropping a future or a stream cancels the call, as a user would.
pub(super) trait EntryPoint {
    fn name(&self) -> &'static str;

    fn call<'a>(&'a self, call: &'a Call) -> LocalBoxFuture<'a, Result<Answer, Unanswered>>;

    /// What happens after a revision. The stream ends if the watch breaks.
    fn watch(&self, keys: Span, after: u64) -> LocalBoxStream<'_, Heard>;

    /// Waits to be the first in a wait queue, with a lease that is renewed. `None` if that fails.
    fn hold<'a>(&'a self, line: Line, name: &'a str, ttl_s: u64) -> LocalBoxFuture<'a, Option<Hold>>;
}

#[derive(Debug, PartialEq)]
pub(super) enum Heard {
    Change(Change),
    /// All changes up to this revision are delivered.
    Upto(u64),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Line {
    Lock,
    Election,
}

pub(super) const LINES: [Line; 2] = [Line::Lock, Line::Election];

/// A held lock or leadership: the first ticket of a wait queue.
pub(super) struct Hold {
    /// The fencing token, exactly as the entry point reports it.
    pub(super) token: u64,
    pub(super) end: Box<dyn FnOnce(End) -> LocalBoxFuture<'static, ()>>,
}

pub(super) enum End {
    /// If this fails, the ticket goes with its lease.
    GiveUp,
    /// Wait until the entry point says that the ticket is lost.
    HearOfLoss,
}

pub(super) async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap_or_else(|_| panic!("waited {DEADLINE:?} for {what}"))
}

/// Asks until there is an answer.
pub(super) async fn until<T>(what: &str, mut ask: impl AsyncFnMut() -> Option<T>) -> T {
    in_time(what, async {
        loop {
            match ask().await {
                Some(answer) => return answer,
                None => tokio::time::sleep(AGAIN).await,
            }
        }
    })
    .await
}

/// How many times longer than usual the tests of `faults` and `leaks` run.
pub(super) fn times() -> usize {
    // The second variable is the released name.
    std::env::var("SYNOD_ENTRY_POINTS_TIMES")
        .or_else(|_| std::env::var("SYNOD_DOORS_TIMES"))
        .map_or(1, |times| times.parse().unwrap())
}

pub(super) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}
