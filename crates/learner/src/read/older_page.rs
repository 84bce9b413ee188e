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

/// The first page of a range at an older revision. Returns `None` if this request has used up its
/// budget on building the history's index. The client must then repeat the request.
pub(super) fn read_older_page<S: Storage>(
    query: &RangeQuery,
    revision: Revision,
    history: &History,
    state: &State<S>,
) -> Result<Option<RangePage>, HistoryReadError> {
    let chunk_bytes = state.config.tuning.chunk_bytes;
    let request = UndoRequest {
        keys: &query.keys,
        revision: unchanged_until(history, &query.keys, revision, state),
        want: query.want,
        limit: query.limit,
        max_bytes: UNDO_CHUNKS.get() * chunk_bytes,
    };
    let Some(ChangedKeys { records, next }) = history.index().undo(request)? else { return Ok(None) };

    let mut covered = query.clone();
    covered.keys.end = next.clone().or(covered.keys.end);
    let old_records = with_placeholders(&records, query);
    let mut page = build_page(&covered, revision, Keys::Current(&state.machine), old_records, chunk_bytes);
    if query.want == QueryKind::Records {
        replace_placeholders(&mut page, &records, history)?;
    }
    Ok(Some(RangePage { next: page.next.or(next), ..page }))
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
