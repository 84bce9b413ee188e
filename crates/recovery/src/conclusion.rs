//! What a recovery concludes about its result, and hands on to a later one.
//!
//! Texts are only shown: decisions rest on the other fields. These types are saved, so a change
//! needs a new format in `report_file`.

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

/// Whole lines of the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Passage {
    pub(crate) kind: Kind,
    pub(crate) text: String,
}

/// Whether a later recovery repeats a passage.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    /// It always does.
    Finding,
    /// It does unless it gives up a later cluster.
    NothingMissing,
    /// It doesn't: this is advice, or a list that may be long.
    Detail,
}

impl Conclusion {
    pub(crate) fn add(&mut self, kind: Kind, text: String) {
        if !text.is_empty() {
            self.passages.push(Passage { kind, text });
        }
    }
}
