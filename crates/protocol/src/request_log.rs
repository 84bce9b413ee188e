//! What the slow request log and the audit log share: their targets, and how they show keys.

use crate::keys::KeyRange;
use crate::printable::is_unprintable;

/// The `tracing` target of the audit log.
pub const AUDIT_TARGET: &str = "audit";
/// The `tracing` target of the slow request log.
pub const SLOW_TARGET: &str = "slow_request";

/// Keys and names are shortened to this length.
const MAX_BYTES: usize = 256;

/// A key or a range, escaped and shortened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedKeys {
    /// The only key, or the start of the range.
    pub key: String,
    /// Absent for a single key, and empty for a range without an end.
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

/// A key or name with `\xNN` for backslashes and unprintable bytes, as the `synod` command accepts
/// it. If it is shortened, it ends with `\...`, which no complete text does.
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
