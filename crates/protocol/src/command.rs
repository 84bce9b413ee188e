//! Commands, their replies, and the batch that carries them through consensus.
//!
//! A batch is a sequence of `[length: u32, little-endian][command]`. Processes that forward a batch
//! check these lengths ([`count`]): otherwise, when batches are joined, one sender's wrong length
//! could swallow another's command. Only learners decode the commands themselves.
//!
//! Sessions deduplicate retries, which makes each call idempotent (S9; Ongaro's thesis, section
//! 6.3). A call is identified by its session and sequence number. It also carries the client's
//! low-water mark: the lowest sequence number that still waits for a reply. A call carries an
//! [`Operation`], and its reply an [`Outcome`].

mod admin;
mod batch;
mod fast_put;
pub(crate) mod first_slot;
mod header;
mod operation;
mod refusal;

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::ids::{LeaseId, Slot};
pub use crate::keys::{KeyMetadata, Record};
use crate::rights::Actor;
pub use crate::version::BatchVersion;
pub use admin::{AdminCommand, FollowStep, prolonged_at};
pub use batch::{BatchBuilder, commands, count, is_signed, join, sign_batch, split_batch};
pub use header::BatchHeader;
pub use operation::{Operation, Outcome, check_lengths, decode_lease_ids, encode_lease_ids};
pub use refusal::Refusal;

/// A session's id: the log position of the command that opened it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId {
    /// The slot of the opening command.
    pub slot: Slot,
    /// Its position in that slot's batch: from 0, or at cluster version 6 from the batch's time.
    pub position: u32,
}

impl std::fmt::Display for SessionId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "s{}.{}", self.slot, self.position)
    }
}

/// A command for the state machine, borrowed from its batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Command<'a> {
    /// Opens a session. If the nonce has opened one that is still open, the reply is that session.
    Open {
        /// 128 random bits drawn by the client.
        nonce: u128,
    },
    /// A call of a session.
    #[serde(borrow)]
    Call(Call<'a>),
    /// Ends a session if its last renewal is still `renewed`. Learners propose this for idle
    /// sessions.
    Expire {
        /// The session.
        session: SessionId,
        /// The slot of the last command of that session that the proposing learner had applied.
        renewed: Slot,
    },
    /// Lease expiry: ends a lease if its last renewal is still `renewed`. Learners propose this for
    /// leases that weren't renewed in time.
    Lapse {
        /// The lease.
        lease: LeaseId,
        /// The slot of its last renewal that the proposing learner had applied.
        renewed: Slot,
    },
    /// An `Open` or a `Call` on behalf of an actor, and limited to that actor's rights. The process
    /// that authenticated the client adds this wrapper; it is not a cryptographic signature.
    Signed {
        /// The authenticated actor.
        #[serde(borrow)]
        actor: Actor<&'a str>,
        /// The command, as [`crate::wire`] writes it.
        #[serde(serialize_with = "operation::as_bytes")]
        command: &'a [u8],
    },
}

impl<'a> Command<'a> {
    /// The inner command, and the actor if it was signed. `None` if a signed command is malformed,
    /// or is one that users may not send.
    #[inline]
    pub fn unsigned(self) -> Option<(Option<Actor<&'a str>>, Command<'a>)> {
        let Command::Signed { actor, command } = self else { return Some((None, self)) };
        match codec::decode_borrowed(command)? {
            command @ (Command::Open { .. } | Command::Call(_)) => Some((Some(actor), command)),
            Command::Expire { .. } | Command::Lapse { .. } | Command::Signed { .. } => None,
        }
    }
}

/// One call of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Call<'a> {
    /// The session.
    pub session: SessionId,
    /// The call's number in the session, from 1.
    pub sequence: u64,
    /// The client's low-water mark: the lowest sequence that still waits for a reply. Cached
    /// replies below it are dropped, and calls below it are refused.
    pub lowest: u64,
    /// What to do.
    #[serde(borrow)]
    pub operation: Operation<&'a [u8]>,
}

/// The reply to a call. It is cached for as long as the client may retry the call (S9).
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Reply {
    /// The session.
    pub session: SessionId,
    /// The call's sequence.
    pub sequence: u64,
    /// The slot at which the call took effect, or was refused.
    pub slot: Slot,
    /// The outcome.
    pub outcome: Outcome,
}

/// The reply to [`Command::Open`].
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Opened {
    /// The client's nonce.
    pub nonce: u128,
    /// The session; `None` if the limit of sessions is reached.
    pub session: Option<SessionId>,
}
