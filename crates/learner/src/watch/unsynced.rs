//! Serves *unsynced* watches. As in etcd, these are the watches whose position (their cursor) is
//! behind the learner's revision, so that the history must be scanned for their keys.
//!
//! Many of them arrive at once after a pause, or when clients switch to another learner. If each
//! watch scanned the history by itself, the watches would fall behind faster than they are
//! answered. So watches that arrive together share one scan, starting with the oldest cursor. The
//! scan reads the history in *segments*. Each segment is read once and sorted by key, so that every
//! watch finds its changes quickly.
//!
//! Only the most recent history is read in this way. A watch that is further behind uses the
//! history's index instead, which finds the changes of some keys without reading those of other
//! keys.

use std::ops::ControlFlow;

use synod_protocol::Revision;
use synod_protocol::command::Record;
use synod_protocol::message::{KeyRange, QueryResult, WatchCursor, WatchEvent, WatchRequest};
use synod_protocol::metamorphic::Cap;
use synod_protocol::selection::OldValues;
use synod_store::history::{History, HistoryReadError};
use synod_store::{Change, RecordRef, Storage};

use super::event_batch::EventBatch;
use crate::history::{cursor_after, max_scan_bytes, unchanged_until};
use crate::state::State;

/// Unsynced watches share a scan only if there are at least this many. For fewer watches, separate
/// scans are faster.
pub(super) const MIN_BATCHED_WATCHES: Cap<usize> = Cap::size(16, 1..=2);

/// Whether the watched keys may have changed after the cursor. This never reads the disk, because
/// it is asked of every watch, before any can be postponed.
pub(super) fn needs_scan<S: Storage>(
    WatchRequest { keys, after, .. }: &WatchRequest,
    state: &State<S>,
) -> bool {
    let record = || keys.single().filter(|_| !S::IS_SLOW).and_then(|key| state.machine.get(key));
    after.revision < state.machine.revision()
        && record().is_none_or(|record| record.stamp.modified > after.revision)
}

/// Scans the history for changes of `keys` after a cursor. Returns the reply, or `None` if the keys
/// haven't changed up to the learner's current revision.
pub(super) fn scan<S: Storage>(
    keys: &KeyRange,
    after: WatchCursor,
    old_values: OldValues,
    shared: Option<&mut SharedScan>,
    history: &History,
    state: &State<S>,
) -> Result<Option<QueryResult>, HistoryReadError> {
    if after.revision < history.watchable_after() {
        return Err(HistoryReadError::Forgotten);
    }

    let (mut batch, scanned) =
        match shared.and_then(|shared| shared.segment_after(after.revision, history, state)) {
            Some(segment) => {
                let mut batch = EventBatch::new(after, old_values, state);
                segment.offer(keys, &mut batch);
                (batch, segment.upto)
            }
            None => {
                let unchanged = unchanged_until(history, keys, after.revision, state);
                if unchanged == state.machine.revision() {
                    return Ok(None);
                }
                let (from, mut batch) =
                    (after.max(cursor_after(unchanged)), EventBatch::resuming(after, old_values, state));
                let wants_old_values = old_values == OldValues::Included;
                let scanned = history.index().changes_of(
                    keys,
                    from,
                    wants_old_values,
                    max_scan_bytes(state),
                    &mut |_, change| {
                        batch.push(change, &mut None);
                        if batch.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                    },
                )?;
                if scanned == after.revision && batch.is_empty() {
                    // One scan may read only `max_scan_bytes`, and this scan has spent them all on
                    // building missing parts of the history's index. The client must ask again.
                    return Ok(Some(QueryResult::RETRY_AT_ONCE));
                }
                (batch, scanned)
            }
        };

    batch.hide_compacted(history);
    let is_synced = batch.is_empty() && scanned == state.machine.revision();
    Ok((!is_synced).then(|| batch.into_result(scanned)))
}

/// A scan of the history that several watches share. It caches the segment that it read last.
#[derive(Debug, Default)]
pub(super) struct SharedScan(Option<Segment>);

impl SharedScan {
    /// The segment that has the next changes after the revision `after`. That revision must not
    /// decrease from one call to the next. Returns `None` if the revision isn't recent enough for a
    /// shared scan, or if the changes can't be read at the moment.
    fn segment_after<S: Storage>(
        &mut self,
        after: Revision,
        history: &History,
        state: &State<S>,
    ) -> Option<&Segment> {
        if !history.index().is_recent(after) {
            return None;
        }
        self.0.take_if(|last| last.after < after && last.upto <= after);
        let segment = self.0.get_or_insert_with(|| Segment::read(history, after, max_scan_bytes(state)));
        (after < segment.upto).then_some(segment)
    }
}

/// All changes after the revision `after`, up to and including the revision `upto`.
#[derive(Debug)]
struct Segment {
    after: Revision,
    upto: Revision,
    events: Vec<WatchEvent>,
    /// Indexes into `events`, in the order of their keys.
    by_key: Vec<usize>,
}

impl Segment {
    fn read(history: &History, after: Revision, max_bytes: u64) -> Segment {
        let (mut events, mut bytes, mut upto) = (Vec::new(), 0, after);
        if !history.has_pending_deletes(&KeyRange::all(), after) {
            let scanned = history.changes(after, max_bytes, &mut |_, change| {
                // A single revision may have any number of changes, so stop in the middle of one if
                // the segment gets too large. The events of that revision are dropped below.
                if bytes > 2 * max_bytes {
                    return ControlFlow::Break(());
                }
                bytes += change.bytes();
                events.push(change.to_event());
                ControlFlow::Continue(())
            });
            upto = scanned.unwrap_or(after);
        }

        events.retain(|event| event.revision <= upto);
        let mut by_key: Vec<usize> = (0..events.len()).collect();
        by_key.sort_unstable_by_key(|index| &events[*index].key);
        Segment { after, upto, events, by_key }
    }

    /// Passes this segment's changes of `keys` to `batch`, in revision order.
    fn offer(&self, keys: &KeyRange, batch: &mut EventBatch) {
        fn borrowed(record: &Record) -> RecordRef<'_> {
            RecordRef { stamp: record.stamp, value: &record.value }
        }

        let first = self.by_key.partition_point(|index| self.events[*index].key < keys.first);
        let matching =
            self.by_key[first..].iter().take_while(|index| keys.contains(&self.events[**index].key));
        let mut matching: Vec<usize> = matching.copied().collect();
        matching.sort_unstable();

        for event in matching.into_iter().map(|index| &self.events[index]) {
            let records = [event.before.as_ref(), event.after.as_ref()];
            let [before, after] = records.map(|record| record.map(borrowed));
            let leases = records.map(|record| record?.lease);
            let change = Change { revision: event.revision, key: &event.key, before, after, leases };
            batch.push(change, &mut Some(event.clone()));
        }
    }
}
