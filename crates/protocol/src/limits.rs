//! The limits of commands. They are a part of a cluster's identity (S12).

use serde::{Deserialize, Serialize};

use crate::wire;

/// Limits that decide whether a command is refused. Fixed at formation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Most bytes of a key.
    pub key_bytes: u64,
    /// Most bytes of a value.
    pub value_bytes: u64,
    /// Most unanswered calls of one session.
    pub session_window: u64,
    /// Most open sessions.
    pub sessions: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Limits { key_bytes: 4 << 10, value_bytes: 1 << 20, session_window: 8_192, sessions: 100_000 }
    }
}

impl Limits {
    /// A hash of them.
    pub fn digest(&self) -> u64 {
        wire::hash_of(self) as u64
    }
}
