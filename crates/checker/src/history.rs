//! A history: the invocations and responses of all calls of a run, with their times.

use std::fmt;

use bytes::Bytes;

/// The operation that a client invoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Call {
    /// Sets the key to a value.
    Put(Bytes),
    /// Removes the key.
    Delete,
    /// Reads the key.
    Get,
}

/// The response to a successful call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The response to a put.
    Put,
    /// The response to a delete.
    Deleted {
        /// Whether the key existed.
        existed: bool,
    },
    /// The response to a get: the value, if the key existed.
    Found(Option<Bytes>),
}

/// How a call ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The call took effect.
    Ok {
        /// The reply.
        reply: Reply,
        /// For a write, its slot. For a get, the slot that the learner had applied when it replied:
        /// the get saw every write up to that slot.
        slot: Option<u64>,
    },
    /// The call had no effect, and never will.
    Failed,
    /// The call may have taken effect, or may do so later, or never.
    Unknown,
}

/// One call, from its invocation to its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that made the call. A client may have several calls in flight.
    pub client: u64,
    /// The key.
    pub key: Bytes,
    /// The operation that was invoked.
    pub call: Call,
    /// The time of the invocation.
    pub called_at: u64,
    /// The time at which the client got the response or gave up, or `None` while it waits.
    pub returned_at: Option<u64>,
    /// How the call ended. It is unknown until then.
    pub outcome: Outcome,
}

/// The id of a call in its history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CallId(usize);

/// The calls of a run. A call without an end counts as unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    operations: Vec<Operation>,
}

impl History {
    /// Creates an empty history.
    pub fn new() -> History {
        History::default()
    }

    /// Records the invocation of a call.
    pub fn call(&mut self, client: u64, key: impl Into<Bytes>, call: Call, at: u64) -> CallId {
        let key = key.into();
        let (returned_at, outcome) = (None, Outcome::Unknown);
        self.operations.push(Operation { client, key, call, called_at: at, returned_at, outcome });
        CallId(self.operations.len() - 1)
    }

    /// Records that a call succeeded. `slot` is as in [`Outcome::Ok`].
    ///
    /// # Panics
    /// As [`History::failed`]; also if the reply is for another kind of call.
    pub fn ok(&mut self, id: CallId, reply: Reply, slot: Option<u64>, at: u64) {
        let is_matching = match (&self.operations[id.0].call, &reply) {
            (Call::Put(_), Reply::Put) | (Call::Delete, Reply::Deleted { .. }) => true,
            (Call::Get, Reply::Found(_)) => true,
            (Call::Put(_) | Call::Delete | Call::Get, _) => false,
        };
        assert!(is_matching, "{reply:?} is not a valid reply to {:?}", self.operations[id.0]);
        self.end(id, Outcome::Ok { reply, slot }, at);
    }

    /// Records that a call definitely failed.
    ///
    /// # Panics
    /// If the call has ended before, or ends before it began.
    pub fn failed(&mut self, id: CallId, at: u64) {
        self.end(id, Outcome::Failed, at);
    }

    /// Records that the client gave up. The call may have taken effect, or may do so later, or
    /// never.
    ///
    /// # Panics
    /// As [`History::failed`].
    pub fn unknown(&mut self, id: CallId, at: u64) {
        self.end(id, Outcome::Unknown, at);
    }

    fn end(&mut self, id: CallId, outcome: Outcome, at: u64) {
        let operation = &mut self.operations[id.0];
        assert!(operation.returned_at.is_none(), "the call has already ended: {operation:?}");
        assert!(operation.called_at <= at, "the call ends at {at}, before it began: {operation:?}");
        operation.returned_at = Some(at);
        operation.outcome = outcome;
    }

    /// Every call, in the order in which they were added.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }
}

impl Operation {
    /// Whether the call succeeded.
    pub fn is_ok(&self) -> bool {
        matches!(self.outcome, Outcome::Ok { .. })
    }

    /// The slot that the call's reply carries.
    pub fn slot(&self) -> Option<u64> {
        match self.outcome {
            Outcome::Ok { slot, .. } => slot,
            Outcome::Failed | Outcome::Unknown => None,
        }
    }

    /// The interval in which the call was in flight, as text.
    pub(crate) fn interval(&self) -> String {
        match self.returned_at {
            Some(returned_at) => format!("[{}..{returned_at}]", self.called_at),
            None => format!("[{}..]", self.called_at),
        }
    }

    /// The invocation as text: `put "X" by c3 [120..180]`.
    pub(crate) fn describe_call(&self) -> String {
        let call = match &self.call {
            Call::Put(value) => format!("put {value:?}"),
            Call::Delete => "delete".to_string(),
            Call::Get => "get".to_string(),
        };
        format!("{call} by c{} {}", self.client, self.interval())
    }

    /// The outcome as text: `found "X"`.
    pub(crate) fn describe_outcome(&self) -> String {
        match &self.outcome {
            Outcome::Ok { reply: Reply::Put, .. } => "ok".to_string(),
            Outcome::Ok { reply: Reply::Deleted { existed: true }, .. } => "found it there".to_string(),
            Outcome::Ok { reply: Reply::Deleted { existed: false }, .. } => "found nothing there".to_string(),
            Outcome::Ok { reply: Reply::Found(Some(value)), .. } => format!("found {value:?}"),
            Outcome::Ok { reply: Reply::Found(None), .. } => "found nothing".to_string(),
            Outcome::Failed => "definitely failed".to_string(),
            Outcome::Unknown => "outcome unknown".to_string(),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.describe_call(), self.describe_outcome())?;
        match self.slot() {
            Some(slot) => write!(f, " (slot {slot})"),
            None => Ok(()),
        }
    }
}
