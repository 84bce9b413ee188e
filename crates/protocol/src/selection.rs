//! Predicate pushdown: hints with which a client tells a learner which records of a range it will
//! use, so that the learner can omit the others.
//!
//! A [`Selection`] is only a hint. Releases up to 0.1.4 ignore it and send every record, so the
//! client always applies its own filters, order and limit too. No replicated state depends on a
//! selection, so learners that ignore it don't diverge.

use std::cmp::Ordering;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec;
use crate::ids::Revision;
use crate::keys::{KeyMetadata, KeyRange, KeyValue};
use crate::txn::StepResult;

/// The key prefix that marks a transaction's read step as an encoded selection. See
/// `Selection::to_step`.
const STEP_PREFIX: &[u8] = b"\xffselect";

/// Whether watch events include the previous values of their keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum OldValues {
    /// Previous records are complete.
    #[default]
    Included,
    /// Previous records have their metadata and lease, but an empty value.
    Omitted,
}

/// The parts of each record that the client needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Detail {
    /// Only the key.
    Key,
    /// Everything except the value.
    Metadata,
    /// The whole record.
    Value,
}

/// The field by which records are ranked. Ties are broken by ascending key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum SortField {
    /// The key.
    Key,
    /// The version.
    Version,
    /// The revision that created the key.
    Created,
    /// The revision that last modified the key.
    Modified,
    /// The value.
    Value,
}

/// Selects the records whose revisions are within the bounds, sorts them, and keeps the first
/// `limit` of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Selection {
    /// The inclusive bounds on the revision that created a key.
    pub created: [Revision; 2],
    /// The inclusive bounds on the revision that last modified a key.
    pub modified: [Revision; 2],
    /// The field by which the records are sorted.
    pub sort_field: SortField,
    /// Whether the highest values of that field come first.
    pub is_descending: bool,
    /// The maximum number of records.
    pub limit: u64,
    /// The parts of these records that are needed.
    pub detail: Detail,
}

impl Selection {
    /// Selects every record in full.
    pub const ALL: Selection = Selection {
        created: [Revision::ZERO, Revision(u64::MAX)],
        modified: [Revision::ZERO, Revision(u64::MAX)],
        sort_field: SortField::Key,
        is_descending: false,
        limit: u64::MAX,
        detail: Detail::Value,
    };

    /// Whether a record's revisions are within the bounds.
    pub fn matches(&self, metadata: KeyMetadata) -> bool {
        let is_within = |revision, [min, max]: [Revision; 2]| (min..=max).contains(&revision);
        is_within(metadata.created, self.created) && is_within(metadata.modified, self.modified)
    }

    /// Whether the sort order is ascending by key, so that a scan finds the selected records first.
    pub fn is_key_order(&self) -> bool {
        self.sort_field == SortField::Key && !self.is_descending
    }

    /// Removes the records that aren't selected. The others stay in key order.
    pub fn retain(&self, found: &mut Vec<KeyValue>) {
        found.retain(|it| self.matches(it.record.stamp));

        let limit = usize::try_from(self.limit).unwrap_or(usize::MAX);
        if found.len() > limit {
            found.select_nth_unstable_by(limit, |one, other| self.compare(one, other));
            found.truncate(limit);
            found.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        }
    }

    fn compare(&self, one: &KeyValue, other: &KeyValue) -> Ordering {
        let ascending = match self.sort_field {
            SortField::Key => one.key.cmp(&other.key),
            SortField::Version => one.record.stamp.version.cmp(&other.record.stamp.version),
            SortField::Created => one.record.stamp.created.cmp(&other.record.stamp.created),
            SortField::Modified => one.record.stamp.modified.cmp(&other.record.stamp.modified),
            SortField::Value => one.record.value.cmp(&other.record.value),
        };
        let ordering = if self.is_descending { ascending.reverse() } else { ascending };
        ordering.then_with(|| one.key.cmp(&other.key))
    }

    /// Encodes this selection for a transaction. The client adds an extra read step with the
    /// returned range, directly after the read step to which the selection applies.
    ///
    /// Older learners wouldn't understand a new kind of step. So the selection is stored in the
    /// start key of an empty range, which needs no permission. An older learner simply finds no
    /// keys in that range. A newer learner answers with [`Selection::step_result`].
    pub fn to_step(&self) -> KeyRange {
        KeyRange::range([STEP_PREFIX, &codec::encode_opaque(self)].concat(), Bytes::new())
    }

    /// The selection that a read step carries, if any.
    pub fn from_step(keys: KeyRange<&[u8]>) -> Option<Selection> {
        if !keys.end?.is_empty() {
            return None;
        }
        let decoded = codec::decode_prefix(keys.first.strip_prefix(STEP_PREFIX)?);
        decoded.ok().map(|(selection, _)| selection)
    }

    /// The result of the extra step that carries a selection. `count` is the number of keys in the
    /// preceding step's range, including the omitted keys. It is encoded as `Deleted`, which an
    /// ordinary read step never returns, so the client can tell that the learner has understood the
    /// selection.
    pub fn step_result(count: u64) -> StepResult {
        StepResult::Deleted(count)
    }

    /// The count in a [`Selection::step_result`]. `None` if the learner has ignored the selection.
    pub fn count_in(result: &StepResult) -> Option<u64> {
        if let StepResult::Deleted(count) = result { Some(*count) } else { None }
    }
}
