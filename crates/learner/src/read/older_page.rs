//! Builds one page of a range query at an older revision. It starts from the current keys, and uses
//! the history to undo the changes since that revision.
//!
//! Old values may be on disk. The page is first laid out with placeholders, so that only the values
//! that end up in the page have to be read.

use std::collections::BTreeMap;

use bytes::Bytes;
use synod_protocol::Revision;
use synod_protocol::message::{QueryKind, RangePage, RangeQuery};
use synod_protocol::metamorphic::Cap;
use synod_store::Storage;
use synod_store::history::{ChangedKeys, History, HistoryReadError, OldRecord, UndoRequest, ValueLocation};

use super::page::{Keys, OldRecords, build_page};
use crate::history::unchanged_until;
use crate::state::State;

/// One request may read this many times `chunk_bytes` from the history and its index.
const UNDO_CHUNKS: Cap<u64> = Cap::size(4, 2..=8);

/// Every page may cover at least this many changed keys.
const MIN_CHANGED_KEYS: usize = 32;

/// A page of a range at an older revision.
pub(super) struct OlderPage {
    pub(super) page: RangePage,
    /// How many of the keys that the page covers were changed after that revision.
    pub(super) changed_keys: u16,
}

/// The first page of a range at an older revision. Returns `None` if this request has used up its
/// budget on building or searching the history's index. The client must then repeat the request.
///
/// The history is searched for changes after the revision `after`, which begins as `revision`. This
/// function advances it past revisions without such changes, so that a repeated request continues.
///
/// `previous_changed_keys` comes from the list's previous page, if there is one.
pub(super) fn read_older_page<S: Storage>(
    query: &RangeQuery,
    revision: Revision,
    after: &mut Revision,
    previous_changed_keys: Option<u16>,
    history: &History,
    state: &State<S>,
) -> Result<Option<OlderPage>, HistoryReadError> {
    // The changed keys are looked up before the end of the page is known, and the next page looks
    // up the surplus again. So take at most twice as many as the previous page has used. The cost
    // of a whole list is then proportional to its changed keys, however many pages it has.
    let max_keys = previous_changed_keys.map_or(usize::MAX, |keys| 2 * usize::from(keys) + MIN_CHANGED_KEYS);
    let chunk_bytes = state.config.tuning.chunk_bytes;
    let mut request = UndoRequest {
        keys: &query.keys,
        revision: unchanged_until(history, &query.keys, *after, state),
        want: query.want,
        limit: query.limit,
        max_keys,
        max_bytes: UNDO_CHUNKS.get() * chunk_bytes,
    };
    let changed = history.index().undo_resumable(&mut request);
    *after = request.revision;
    let Some(ChangedKeys { records, next }) = changed? else { return Ok(None) };

    let mut covered = query.clone();
    covered.keys.end = next.clone().or(covered.keys.end);
    let old_records = with_placeholders(&records, query);
    let mut page = build_page(&covered, revision, Keys::Current(&state.machine), old_records, chunk_bytes);
    if query.want == QueryKind::Records {
        replace_placeholders(&mut page, &records, history)?;
    }

    let used = records.keys().take_while(|key| page.next.as_ref().is_none_or(|next| *key < next)).count();
    let changed_keys = u16::try_from(used).unwrap_or(u16::MAX);
    Ok(Some(OlderPage { page: RangePage { next: page.next.or(next), ..page }, changed_keys }))
}

/// Converts the old records for `build_page`. Each value that is on disk is replaced by zeros of
/// the same length. That gives the same page, because its end depends only on the lengths of the
/// values.
fn with_placeholders(records: &BTreeMap<Bytes, Option<OldRecord>>, query: &RangeQuery) -> OldRecords {
    let needs_lengths = query.want == QueryKind::Records || query.wants_sizes();
    let mut zeros = Bytes::new();
    let mut fill = |OldRecord { mut record, location }: OldRecord| {
        if needs_lengths && let Some(ValueLocation { bytes, .. }) = location {
            if zeros.len() < bytes {
                zeros = vec![0; bytes.next_power_of_two()].into();
            }
            record.value = zeros.slice(..bytes);
        }
        record
    };
    records.iter().map(|(key, old)| (key.clone(), old.clone().map(&mut fill))).collect()
}

fn replace_placeholders(
    page: &mut RangePage,
    records: &BTreeMap<Bytes, Option<OldRecord>>,
    history: &History,
) -> Result<(), HistoryReadError> {
    let mut missing: Vec<(ValueLocation, &mut Bytes)> = page
        .found
        .iter_mut()
        .filter_map(|found| Some((records.get(&found.key)?.as_ref()?.location?, &mut found.record.value)))
        .collect();
    missing.sort_unstable_by_key(|(location, _)| *location);

    let mut values = history.index().values();
    for (location, value) in missing {
        *value = Bytes::copy_from_slice(&values.read(location)?);
    }
    Ok(())
}
