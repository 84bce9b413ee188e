//! A range filter for one run of the history's index. It stays in memory, and lets a reader of
//! quiet keys skip the run without reading it.
//!
//! The filter remembers a few ranges in which the run has no key. It picks those between adjacent
//! keys that have the least in common, such as the last key in `/events/` and the first key in
//! `/pods/`. These are the top levels of the trie that SuRF stores (Zhang et al., 2018).

use synod_protocol::message::KeyRange;

use super::block::common_prefix;

/// The maximum number of empty ranges in a filter.
const MAX_RANGES: usize = 16;
/// The bounds of a range are shortened to about this many bytes.
const MAX_BOUND_BYTES: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct RangeFilter {
    /// Ranges without a key, in ascending order of `shared_bytes`.
    empty: Vec<EmptyRange>,
}

#[derive(Clone, Debug)]
struct EmptyRange {
    /// The length of the common prefix of the two keys around the range.
    shared_bytes: usize,
    first: Vec<u8>,
    end: Vec<u8>,
}

impl RangeFilter {
    /// Records that the run has no key between `lower` and `upper`.
    pub(super) fn on_adjacent_keys(&mut self, lower: &[u8], upper: &[u8]) {
        let shared_bytes = common_prefix(lower, upper);
        let limit = self.empty.get(MAX_RANGES - 1).map_or(MAX_BOUND_BYTES, |last| last.shared_bytes);
        if shared_bytes >= limit {
            return;
        }

        // Shortening a bound must narrow the range, never widen it.
        let after_lower = match lower.get(..MAX_BOUND_BYTES) {
            Some(prefix) => KeyRange::prefix(prefix.to_vec()).end.map(Vec::from),
            None => Some([lower, &[0]].concat()),
        };
        let Some(first) = after_lower else { return };
        let end = upper[..upper.len().min(MAX_BOUND_BYTES)].to_vec();

        self.empty.truncate(MAX_RANGES - 1);
        let place = self.empty.partition_point(|range| range.shared_bytes <= shared_bytes);
        self.empty.insert(place, EmptyRange { shared_bytes, first, end });
    }

    /// Whether the run certainly has none of these keys.
    pub(super) fn excludes(&self, keys: &KeyRange) -> bool {
        let Some(end) = &keys.end else { return false };
        self.empty.iter().any(|range| range.first[..] <= keys.first[..] && end[..] <= range.end[..])
    }
}
