//! The results of calls. A call succeeds, fails for certain, or ends with an unknown outcome.
//!
//! "Failed for certain" relies on connections that deliver a message at most once, as TCP does: a
//! refused proposal has no effect only if no second copy of it is on its way.

use std::fmt;

use synod_protocol::command::{Outcome, Record, Refusal};
use synod_protocol::message::{LeaseInfo, RangePage, WatchCursor, WatchEvent};
use synod_protocol::rights::Rights;
use synod_protocol::txn::StepResult;
use synod_protocol::{Revision, Slot};

/// The result of a call, with the slot of the log to which it belongs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct At<T> {
    /// The result itself.
    pub value: T,
    /// The slot at which a write took effect, or the applied slot at which a read was answered.
    pub slot: Slot,
}

/// Why a call has had no effect, and never will.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// No node took the call before its deadline. See also [`Failure::OUT_OF_TIME`].
    #[error("{}", untaken_message(.trouble.as_deref()))]
    NoQuorum {
        /// The fault that the client has seen, if any, with its connection errors and advice.
        trouble: Option<String>,
    },
    /// The cluster file is another cluster's, or this client has no certificate that works.
    #[error(
        "the request had no effect, because this client's configuration doesn't match the running \
         cluster: {why}"
    )]
    Mismatch {
        /// The reason that a learner gave.
        why: String,
    },
    /// The cluster was overloaded, or its disks were full, until the deadline. Or this client
    /// applies backpressure, because too many of its calls are waiting already. Or other
    /// clients kept changing a counter.
    #[error(
        "the request had no effect: the cluster is overloaded or out of disk space, this client has too \
         many pending requests, or too many clients are updating one counter\n\
         hint: retry later with fewer concurrent requests; if that fails too, run `synod status`"
    )]
    Busy,
    /// The cluster is at its limit of sessions, or this user is at its quota.
    #[error(
        "the request had no effect: the cluster or this user has reached the limit of client sessions \
         (`sessions` under [limits])\n\
         hint: close other clients, or wait until their sessions expire"
    )]
    TooManySessions,
    /// The state machine refused the call.
    #[error("the request was refused and had no effect: {0}")]
    Refused(#[from] Refusal),
    /// The requested revision is older than the history of every learner.
    #[error("{}", compacted_message(*.oldest))]
    Compacted {
        /// The oldest revision that can be read. It is 0 in [`Failure::OTHER_HISTORY`].
        oldest: Revision,
    },
    /// The requested revision is in the future.
    #[error("the requested revision is newer than the cluster's current revision")]
    Future,
    /// The client was closed.
    #[error("the request had no effect, because this client is closed")]
    Closed,
}

fn compacted_message(oldest: Revision) -> String {
    if oldest == Revision::ZERO {
        return "the revision belongs to another history: the cluster was restored or re-created since then\n\
             hint: list the keys again, and watch from the revision of that list".into();
    }
    format!(
        "that revision is too old: the history was compacted, and the oldest available revision is {oldest}"
    )
}

impl Failure {
    /// The failure of a watch whose revisions are those of another cluster, because the cluster was
    /// restored or formed anew.
    pub const OTHER_HISTORY: Failure = Failure::Compacted { oldest: Revision::ZERO };

    /// The failure of a call whose deadline came before the client had seen any fault of the
    /// cluster. It takes the client about 300 ms to count a member's silence as a fault.
    pub const OUT_OF_TIME: Failure = Failure::NoQuorum { trouble: None };
}

fn untaken_message(trouble: Option<&str>) -> String {
    match trouble {
        Some(trouble) => format!("the request timed out and had no effect: {trouble}"),
        None => "the request timed out and had no effect; the client detected no cluster failure before the \
             deadline\n\
             hint: try again with a longer deadline, and check that this program isn't blocked or paused"
            .into(),
    }
}

/// Why a call didn't succeed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The call has had no effect, and never will.
    #[error(transparent)]
    Failed(#[from] Failure),
    /// The write may have taken effect, or may still do so, at most once. After
    /// [`Client::settle`](crate::Client::settle), a read shows which. Reads never end as unknown.
    #[error(
        "the write timed out, and its outcome is unknown: it may have taken effect, or may still take \
         effect later\n\
         hint: call `Client::settle` and then read the key to find out, or retry the write with a \
         condition"
    )]
    Unknown,
}

/// Shows the message too, since `unwrap` and a `main` that returns the error print this form.
impl fmt::Debug for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CallError::Failed(Failure::NoQuorum { trouble: Some(_) }) => {
                write!(f, "Failed(NoQuorum {{ .. }}): {self}")
            }
            CallError::Failed(failure) => write!(f, "Failed({failure:?}): {self}"),
            CallError::Unknown => write!(f, "Unknown: {self}"),
        }
    }
}

impl CallError {
    /// Whether the call has had no effect, and may succeed if it is made again later. That is
    /// false for [`CallError::Unknown`], since a second write might take effect beside the first.
    pub fn is_retryable(&self) -> bool {
        self.is_loading()
            || matches!(
                self,
                CallError::Failed(Failure::NoQuorum { .. } | Failure::Busy | Failure::TooManySessions)
            )
    }

    /// Whether the call was refused at once, because a backup is being restored.
    pub(crate) fn is_loading(&self) -> bool {
        matches!(self, CallError::Failed(Failure::Refused(Refusal::Restoring)))
    }

    /// Whether the write may have taken effect, or may still do so. See
    /// [`Client::settle`](crate::Client::settle).
    pub fn is_unknown(&self) -> bool {
        matches!(self, CallError::Unknown)
    }

    /// Whether the history that a read or a watch needs is gone, so that it must start over.
    pub(crate) fn needs_new_snapshot(&self) -> bool {
        matches!(self, CallError::Failed(Failure::Compacted { .. } | Failure::Future))
    }

    /// Whether an idempotent task may succeed if it starts over.
    pub(crate) fn is_transient(&self) -> bool {
        self.is_loading()
            || !matches!(
                self,
                CallError::Failed(Failure::Closed | Failure::Mismatch { .. } | Failure::Refused(_))
            )
    }
}

/// The response to a successful call, as a [`Session`](crate::session::Session) returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Response {
    /// The outcome of a write that isn't a transaction.
    Outcome(Outcome),
    /// The result of a read of one key.
    Known(ReadResult),
    /// The result of a transaction.
    Committed(Committed),
    /// One page of a range query.
    Part(RangePage),
    /// The events of a watch, and the cursor at which it resumes.
    Changes(Vec<WatchEvent>, WatchCursor),
    /// One page of a query for leases.
    Leases(Vec<LeaseInfo>),
    /// The users and roles that the client may see.
    Rights(Box<Rights>),
}

/// The state of one key at a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadResult {
    /// The key's value and metadata, or `None` if it didn't exist.
    pub record: Option<Record>,
    /// The revision at which the key was read.
    pub revision: Revision,
}

/// The result of a transaction that has committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// Whether it succeeded, in etcd's sense: all its conditions were true, so its first list of
    /// steps ran.
    pub held: bool,
    /// The revision of its changes, if it made any.
    pub revision: Option<Revision>,
    /// The results of its steps.
    ///
    /// They are `None` if the learner that was attached when the transaction was applied is gone,
    /// since other learners have results only for large deletes. They are also `None` if it read
    /// more than the 8 MiB of a reply, or if the deadline came while its deleted keys were being
    /// counted.
    pub seen: Option<Results>,
}

/// The results of a transaction's steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Results {
    /// The revision that the results reflect. It is the transaction's own, if that changed
    /// anything.
    pub revision: Revision,
    /// The result of each step that ran.
    pub steps: Vec<StepResult>,
}

/// The result of a call, as a [`Session`](crate::session::Session) returns it.
pub type CallResult = Result<At<Response>, CallError>;
