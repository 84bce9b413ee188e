//! The conclusion of a disaster recovery: the final part of its report, which says what was
//! recovered and what may be lost.
//!
//! `synod admin recover --save` saves the conclusion beside the recovered backup. A later recovery
//! that starts from this backup repeats the conclusion in its own report.
//!
//! This release only displays the strings in these types. Releases up to 0.1.3 parse them in a
//! saved report (see `report_file`). The types are serialized, so changing them requires a new
//! format number in `report_file`.

use serde::{Deserialize, Serialize};
use synod_protocol::Slot;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Conclusion {
    /// The result is known to match the old cluster up to this slot.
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
    /// The statement that no write is missing. It is repeated, with one exception: the later
    /// recovery has found a newer cluster, and the operator has chosen to discard that cluster's
    /// writes.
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
