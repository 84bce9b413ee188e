//! The limits of commands. They are a part of a cluster's identity (S12).
//!
//! So they never change. A raised limit of values is replicated state of its own. Only learners
//! know it: frames, journals and queues always have room for [`MAX_VALUE_BYTES`].

use serde::{Deserialize, Serialize};

use crate::codec;

/// The highest limit of a value, at formation or later.
pub const MAX_VALUE_BYTES: u64 = (codec::CAP_CLIENT / 2) as u64;

/// Limits that determine whether a command is refused. Fixed at formation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Maximum bytes of a key.
    pub key_bytes: u64,
    /// Maximum bytes of a value, until an operator raises that.
    pub value_bytes: u64,
    /// Maximum unanswered calls of one session.
    pub session_window: u64,
    /// Maximum open sessions.
    pub sessions: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { key_bytes: 4 << 10, value_bytes: 1 << 20, session_window: 8_192, sessions: 100_000 }
    }
}

impl Limits {
    /// The hash of the limits, which processes compare in their handshake.
    pub fn digest(&self) -> u64 {
        codec::hash_of(self) as u64
    }

    /// These limits, with values of at least this size. The result identifies no cluster.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn raised_to(self, value_bytes: u64) -> Limits {
        Limits { value_bytes: self.value_bytes.max(value_bytes), ..self }
    }
}
