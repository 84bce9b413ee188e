//! The client library as an entry point.

use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt, StreamExt, TryFutureExt};
use synod_client::txn::{Action, Comparison, Predicate, StepResult, Txn};
use synod_client::{
    CallError, Client, Consistency, Failure, KeyMetadata, KeyRange, KeyValue, Refusal, Revision, WatchEvent,
};

use super::calls::{Answer, Call, Change, Entry, Span, Unanswered};
use super::{End, EntryPoint, Heard, Hold, Line, text, until};

impl EntryPoint for Client {
    fn name(&self) -> &'static str {
        "library"
    }

    fn call<'a>(&'a self, call: &'a Call) -> LocalBoxFuture<'a, Result<Answer, Unanswered>> {
        Box::pin(answer(self, call.clone()).map_err(move |error| match error {
            CallError::Unknown => Unanswered::Unknown,
            CallError::Failed(Failure::Refused(Refusal::Denied)) => Unanswered::Denied,
            CallError::Failed(Failure::NoQuorum { .. } | Failure::Busy) => Unanswered::Failed,
            CallError::Failed(other) => panic!("{call:?}: {other}"),
        }))
    }

    fn watch(&self, keys: Span, after: u64) -> LocalBoxStream<'_, Heard> {
        let watch = self.watch(range(keys)).after(Revision(after));
        let parts = stream::unfold((watch, false), async |(mut watch, at_once)| {
            let changes = watch.next_batch(at_once).await.ok()?.into_iter().map(change).map(Heard::Change);
            let upto = Heard::Upto(watch.cursor().unwrap().revision.0);
            Some((stream::iter(changes.chain([upto])), (watch, !at_once)))
        });
        parts.flatten().boxed_local()
    }

    fn hold<'a>(&'a self, line: Line, name: &'a str, ttl_s: u64) -> LocalBoxFuture<'a, Option<Hold>> {
        let ttl = Duration::from_secs(ttl_s);
        Box::pin(async move {
            if line == Line::Lock {
                let lock = self.lock(name, ttl).await.ok()?;
                let token = lock.token().0;
                let end = |end| match end {
                    End::GiveUp => lock.unlock().map(drop).boxed_local(),
                    End::HearOfLoss => async move { lock.lost().await }.boxed_local(),
                };
                return Some(Hold { token, end: Box::new(end) });
            }
            let leadership = self.elect(name, "me", ttl).await.ok()?;
            let token = leadership.token().0;
            let end = |end| match end {
                End::GiveUp => leadership.resign().map(drop).boxed_local(),
                End::HearOfLoss => async move { leadership.lost().await }.boxed_local(),
            };
            Some(Hold { token, end: Box::new(end) })
        })
    }
}

async fn answer(client: &Client, call: Call) -> Result<Answer, CallError> {
    let mut answer = Answer::default();
    match call {
        Call::Put(key, value) => answer.changed = Some(client.put(key, value).await?.value.0),
        Call::Delete(key) => answer.changed = client.delete(key).await?.value.map(|revision| revision.0),
        Call::Txn { key, below, value, clear, read } => {
            let txn =
                Txn::new().when(KeyRange::one(key.clone()), Predicate::Version(Comparison::Less, below));
            let txn = txn.then(Action::Delete(range(clear))).then(Action::put(key, value));
            let read = Action::Read(range(read));
            let done = client.txn(txn.then(read.clone()).otherwise(read)).await?.value;
            assert_eq!(done.held, done.revision.is_some());
            answer.changed = done.revision.map(|revision| revision.0);
            if let Some(mut seen) = done.seen {
                let Some(StepResult::Read(found)) = seen.steps.pop() else { panic!("it has read nothing") };
                (answer.as_of, answer.found) =
                    (Some(seen.revision.0), Some(found.into_iter().map(entry).collect()));
            }
        }
        Call::Get(key) => {
            let known = client.record(key.clone(), Consistency::Linearizable).await?.value;
            let found = known.record.map(|record| entry(KeyValue { key: key.into(), record }));
            (answer.as_of, answer.found) = (Some(known.revision.0), Some(Vec::from_iter(found)));
        }
        Call::List { keys, limit, reverse, at } => {
            let list = at.into_iter().fold(client.list(range(keys)), |list, at| list.at(Revision(at)));
            let mut list =
                limit.filter(|_| !reverse).into_iter().fold(list, |list, max| list.limit(max as u64));
            let found = answer.found.insert(Vec::new());
            while let Some(next) = list.next().await? {
                found.push(entry(next));
            }
            if reverse {
                found.reverse();
                found.truncate(limit.unwrap_or(usize::MAX));
            }
            answer.as_of = list.revision().filter(|_| at.is_none()).map(|revision| revision.0);
        }
        Call::Count(keys) => answer.count = Some(client.list(range(keys)).count().await?),
    }
    Ok(answer)
}

/// The fencing tokens of a wait queue's tickets, in order.
pub(super) async fn tickets(client: &Client, name: &str) -> Vec<u64> {
    let list =
        Call::List { keys: format!("{name}/")..format!("{name}0"), limit: None, reverse: false, at: None };
    let found = until("a line", async || client.call(&list).await.ok()?.found).await;
    let mut tokens = Vec::from_iter(found.iter().map(|ticket| ticket.created + 1));
    tokens.sort_unstable();
    tokens
}

fn range(keys: Span) -> KeyRange {
    KeyRange::range(keys.start, keys.end)
}

fn entry(KeyValue { key, record }: KeyValue) -> Entry {
    let KeyMetadata { created: Revision(created), modified: Revision(modified), version } = record.stamp;
    Entry { key: text(&key), value: text(&record.value), created, modified, version }
}

pub(super) fn change(event: WatchEvent) -> Change {
    let [before, after] = [event.before, event.after].map(|record| Some(text(&record?.value)));
    Change { revision: event.revision.0, key: text(&event.key), before, after }
}
