//! The history of one round, for the linearizability check: each call with its invocation, its
//! response and their order.
//!
//! Each round has its own keys, so each key has few calls, which can be checked together. The keys
//! outlive their round. At the end of the next round they are read for the last time and deleted,
//! so that a write that gets lost between two rounds is noticed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use synod_checker::{Call, History, Reply};
use synod_client::{At, CallError, Client};

/// Number of keys in a round.
pub(super) const KEYS: u64 = 1_000;

/// A client's request for one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Puts a value of this many bytes, which is derived from a unique label.
    Put { label: u64, bytes: usize },
    /// Deletes the key.
    Delete,
    /// Reads the key linearizably.
    Get,
    /// Reads the key from one learner, which may lag.
    GetStale,
}

/// The calls of one round.
#[derive(Debug)]
pub(super) struct RoundHistory {
    pub(super) round: u64,
    /// A logical clock that all rounds share: the number of invocations and responses so far.
    clock: Arc<AtomicU64>,
    history: Mutex<History>,
}

impl RoundHistory {
    pub(super) fn new(round: u64, clock: Arc<AtomicU64>) -> RoundHistory {
        RoundHistory { round, clock, history: Mutex::new(History::new()) }
    }

    /// An empty history for the next round.
    pub(super) fn next(&self) -> RoundHistory {
        RoundHistory::new(self.round + 1, Arc::clone(&self.clock))
    }

    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// All calls of the round.
    pub(super) fn into_history(self) -> History {
        self.history.into_inner()
    }

    /// Makes a call, and records its invocation and response. If the future is dropped, the call's
    /// outcome stays unknown.
    pub(super) async fn call(
        &self,
        caller: u64,
        client: &Client,
        key: u64,
        request: Request,
    ) -> Result<(), CallError> {
        let name = format!("{}/{key}", self.round);
        let (call, called_at) = match request {
            Request::Put { label, bytes } => (Call::Put(label_of(&value(label, bytes))), self.now()),
            Request::Delete => (Call::Delete, self.now()),
            Request::Get => (Call::Get, self.now()),
            // A stale read may return any earlier state, so it is recorded as invoked before all
            // other calls.
            Request::GetStale => (Call::Get, 0),
        };
        let id = self.history().call(caller, name.clone(), call, called_at);
        let found = |At { value, slot }: At<Option<Bytes>>| At {
            value: Reply::Found(value.as_ref().map(label_of)),
            slot,
        };
        let outcome = match request {
            Request::Put { label, bytes } => client
                .put(name, value(label, bytes))
                .await
                .map(|At { slot, .. }| At { value: Reply::Put, slot }),
            Request::Delete => client
                .delete(name)
                .await
                .map(|At { value, slot }| At { value: Reply::Deleted { existed: value.is_some() }, slot }),
            Request::Get => client.get(name).await.map(found),
            Request::GetStale => client.get_stale(name).await.map(found),
        };
        let (now, mut history) = (self.now(), self.history());
        match outcome {
            Ok(At { value, slot }) => {
                history.ok(id, value, Some(slot.0), now);
                Ok(())
            }
            Err(error) => {
                match error {
                    CallError::Failed(_) => history.failed(id, now),
                    CallError::Unknown => history.unknown(id, now),
                }
                Err(error)
            }
        }
    }
}

/// A value of at least this many bytes: label and length, repeated.
fn value(label: u64, bytes: usize) -> Bytes {
    let once = format!("{label} {bytes} ");
    once.repeat(bytes.div_ceil(once.len()).max(1)).into()
}

/// What the history records for a value. To save memory, that is only the label if the value is
/// intact.
fn label_of(found: &Bytes) -> Bytes {
    let mut words = std::str::from_utf8(found).unwrap_or_default().split(' ');
    let (label, bytes) = (words.next().map(str::parse), words.next().map(str::parse));
    match (label, bytes) {
        (Some(Ok(label)), Some(Ok(bytes))) if bytes <= found.len() && value(label, bytes) == *found => {
            label.to_string().into()
        }
        _ => found.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_intact_value_is_recorded_by_its_label_and_a_corrupt_one_in_full() {
        for bytes in [16, 64, 5_000] {
            let intact = value(7, bytes);
            assert!(intact.len() >= bytes);
            assert_eq!(label_of(&intact), "7");
            let mut damaged = intact.to_vec();
            damaged[intact.len() / 2] ^= 1;
            assert_eq!(label_of(&damaged.clone().into()), damaged);
            assert_eq!(label_of(&intact.slice(1..)), intact.slice(1..));
        }
        assert_eq!(label_of(&Bytes::new()), "");
    }
}
