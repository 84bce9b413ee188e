//! Code that the slow request log and the audit log share: their `tracing` targets, and the
//! formatting of writes and keys.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::command::Operation;
use crate::keys::KeyRange;
use crate::printable::is_unprintable;
use crate::txn::{Action, FlatTxn};

/// The `tracing` target of the audit log.
pub const AUDIT_TARGET: &str = "audit";
/// The `tracing` target of the audit log's *client lines*, which give the address that a write came
/// from. Only the process that served the client knows it, so these lines differ between processes.
pub const AUDIT_CLIENT_TARGET: &str = "audit_client";
/// The `tracing` target of the slow request log.
pub const SLOW_TARGET: &str = "slow_request";

/// Keys and names are truncated to this many bytes in the logs.
const MAX_BYTES: usize = 256;

/// A client reports a write to its learner if the write takes at least this long. The learner can't
/// time the whole write itself, because writes go directly to the leader.
pub const REPORTED_AFTER: Duration = Duration::from_millis(100);

/// A slow write that a client of Synod's own protocol reports for the slow request log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SlowWrite {
    /// The kind of operation.
    pub kind: WriteKind,
    /// The write's key, or the keys of a transaction's first put, delete or read. They aren't
    /// escaped yet.
    pub keys: Option<KeyRange>,
    /// How long the client waited for the write.
    pub duration_ms: u64,
}

/// The operation of a [`SlowWrite`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants are named after the operations")]
pub enum WriteKind {
    Put,
    Delete,
    Txn,
    Grant,
    Renew,
    Revoke,
    Compact,
    Admin,
}

impl WriteKind {
    /// The operation's name in the log.
    pub fn name(self) -> &'static str {
        match self {
            WriteKind::Put => "put",
            WriteKind::Delete => "delete",
            WriteKind::Txn => "txn",
            WriteKind::Grant => "lease_grant",
            WriteKind::Renew => "lease_renew",
            WriteKind::Revoke => "lease_revoke",
            WriteKind::Compact => "compact",
            WriteKind::Admin => "admin",
        }
    }
}

impl SlowWrite {
    /// Describes a write, and leaves its duration at 0. Returns `None` for an operation that only
    /// maintains a session.
    pub fn of(operation: Operation<&[u8]>) -> Option<SlowWrite> {
        let (kind, keys) = match operation {
            Operation::KeepAlive | Operation::Close => return None,
            Operation::Put { key, .. } => (WriteKind::Put, Some(KeyRange::one(shortened(key)))),
            Operation::Delete { key } => (WriteKind::Delete, Some(KeyRange::one(shortened(key)))),
            Operation::Txn { body } => (WriteKind::Txn, first_keys(body)),
            Operation::Grant { .. } => (WriteKind::Grant, None),
            Operation::Renew { .. } => (WriteKind::Renew, None),
            Operation::Revoke { .. } => (WriteKind::Revoke, None),
            Operation::Compact { .. } => (WriteKind::Compact, None),
            _ => (WriteKind::Admin, None),
        };
        Some(SlowWrite { kind, keys, duration_ms: 0 })
    }
}

/// The keys of a transaction's first put, delete or read.
fn first_keys(body: &[u8]) -> Option<KeyRange> {
    let txn: FlatTxn<&[u8]> = codec::decode_borrowed(body)?;
    txn.steps.iter().find_map(|step| match step {
        Action::Put { key, .. } => Some(KeyRange::one(shortened(key))),
        Action::Delete(keys) | Action::Read(keys) => Some(match keys.single() {
            Some(key) => KeyRange::one(shortened(key)),
            None => KeyRange { first: shortened(keys.first), end: keys.end.map(shortened) },
        }),
        Action::Txn => None,
    })
}

/// Truncates a key. It keeps one byte more than the log shows, so that [`loggable`] still marks the
/// key as truncated.
fn shortened(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(MAX_BYTES + 1)])
}

/// A key or a range, escaped and truncated for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedKeys {
    /// The only key, or the start of the range.
    pub key: String,
    /// The end of the range. It is `None` for a single key, and empty for an unbounded range.
    pub range_end: Option<String>,
}

impl LoggedKeys {
    /// A single key.
    pub fn one(key: &[u8]) -> LoggedKeys {
        LoggedKeys { key: loggable(key), range_end: None }
    }

    /// A range, which may consist of a single key.
    pub fn range(keys: KeyRange<&[u8]>) -> LoggedKeys {
        let range_end = keys.single().is_none().then(|| loggable(keys.end.unwrap_or_default()));
        LoggedKeys { key: loggable(keys.first), range_end }
    }
}

/// Formats a key or name for the log. Backslashes and unprintable bytes are written as `\xNN`,
/// which is the syntax that the `synod` command accepts. Truncated text ends with `\...`, which
/// can't occur in complete text.
pub fn loggable(bytes: &[u8]) -> String {
    let escape = |byte: &u8| format!("\\x{byte:02x}");
    let kept = &bytes[..bytes.len().min(MAX_BYTES)];

    let mut text = String::with_capacity(kept.len());
    for chunk in kept.utf8_chunks() {
        for character in chunk.valid().chars() {
            if character == '\\' || is_unprintable(character) {
                text.extend(character.encode_utf8(&mut [0; 4]).as_bytes().iter().map(escape));
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().iter().map(escape));
    }

    if kept.len() < bytes.len() {
        text.push_str("\\...");
    }
    text
}
