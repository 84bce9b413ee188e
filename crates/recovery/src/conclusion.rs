//! The conclusion of a recovery: how much of its result is certain, and the report's lines about
//! that result. It is saved with the result, so that a later recovery can repeat it.
//!
//! The texts are only displayed, and all decisions use the other fields. These types are
//! serialized, so changing them requires a new format number in `report_file`.

use serde::{Deserialize, Serialize};
use synod_protocol::Slot;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Conclusion {
    /// The last slot that is known to be certain.
    pub(crate) certain: Slot,
    pub(crate) passages: Vec<Passage>,
    /// The report's last line.
    pub(crate) result: String,
}

/// One or more complete lines of the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Passage {
    pub(crate) kind: Kind,
    pub(crate) text: String,
}

/// Determines whether a later recovery repeats a passage in its own report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    /// Always repeated.
    Finding,
    /// The statement that no write is missing. It is repeated unless the later recovery discards
    /// the writes of a newer cluster.
    NothingMissing,
    /// Never repeated. This is advice, or a list that may be long.
    Detail,
}

impl Conclusion {
    pub(crate) fn add(&mut self, kind: Kind, text: String) {
        if !text.is_empty() {
            self.passages.push(Passage { kind, text });
        }
    }
}
