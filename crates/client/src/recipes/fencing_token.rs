//! Fencing tokens, which are numbered as etcd's clients number theirs.

use std::fmt;

use serde::{Deserialize, Serialize};
use synod_protocol::Revision;

/// The number of a lock's holder or an election's leader. It is higher than that of every earlier
/// holder, even if that was an etcd client.
///
/// An etcd client's token is the creation revision of its key. The etcd API reports every revision
/// as one higher than this library does, so a token is not a [`Revision`]:
///
/// ```compile_fail
/// # use synod_client::txn::{Comparison, Predicate};
/// # fn example(lock: synod_client::Lock) -> Predicate<synod_client::Bytes> {
/// Predicate::Created(Comparison::Equal, lock.token())
/// # }
/// ```
///
/// ```
/// # use synod_client::txn::{Comparison, Predicate};
/// # fn example(lock: synod_client::Lock) -> Predicate<synod_client::Bytes> {
/// Predicate::Created(Comparison::Equal, lock.token().created())
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FencingToken(pub u64);

impl FencingToken {
    pub(super) fn of_key(created: Revision) -> FencingToken {
        FencingToken(created.next().0)
    }

    /// The creation revision of the holder's key.
    pub fn created(self) -> Revision {
        Revision(self.0.saturating_sub(1))
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
