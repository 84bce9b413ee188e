//! Helpers for all scans of the history: the size limit of a scan, a shortcut for scans of a single
//! key, and the replies for revisions that the history lacks. A request for such a revision is
//! refused, so that a client never silently misses changes (rule D9).

use synod_protocol::message::{KeyRange, QueryResult, WatchCursor, WatchEvent};
use synod_protocol::metamorphic::Cap;
use synod_protocol::{BackfillNote, ClientId, Control, Revision};
use synod_store::Storage;
use synod_store::history::{History, HistoryReadError};

use crate::query::busy;
use crate::state::State;
use crate::timer::Out;

/// Maximum bytes of changes that are scanned for one request. No reply is larger.
const MAX_SCAN_BYTES: Cap<u64> = Cap::size(4 << 20, 300..=3_000);
/// A scan covers up to this many times `chunk_bytes`. It must be large, because a lagging watcher
/// catches up only if each reply has more changes than writers add in the meantime.
const SCAN_CHUNKS: u64 = 4;

/// Bytes of changes that are scanned for one request. Tests make it small.
pub(crate) fn max_scan_bytes<S: Storage>(state: &State<S>) -> u64 {
    (SCAN_CHUNKS * state.config.tuning.chunk_bytes).min(MAX_SCAN_BYTES.get())
}

/// The cursor after all changes of a revision.
pub(crate) fn cursor_after(revision: Revision) -> WatchCursor {
    WatchCursor { revision, more: 0 }
}

/// Returns a revision up to which `keys` haven't changed since the revision `after`. A scan for
/// their changes can start there. For a single key, the result may be later than `after`, which
/// saves scanning the changes of other keys. For a range, it is always `after`.
pub(crate) fn unchanged_until<S: Storage>(
    history: &History,
    keys: &KeyRange,
    after: Revision,
    state: &State<S>,
) -> Revision {
    let modified = |key| state.machine.get(key).map(|record| record.stamp.modified);
    let key =
        keys.single().filter(|_| (history.oldest_readable()..state.machine.revision()).contains(&after));
    key.map_or(after, |key| history.unchanged_until(key, modified(key), after))
}

/// Removes the key's previous record from an event at or below the compacted revision. The changes
/// at that revision can still be watched, but the records that they replaced are compacted.
pub(crate) fn hide_compacted(event: &mut WatchEvent, history: &History) {
    event.before.take_if(|_| event.revision <= history.compacted());
}

/// The result for a client that needs a part of the history that couldn't be read.
pub(crate) fn read_error_result<S: Storage>(
    error: HistoryReadError,
    history: &History,
    state: &State<S>,
) -> QueryResult {
    match error {
        HistoryReadError::Forgotten => QueryResult::unavailable_before(history.oldest_readable()),
        HistoryReadError::Failed => busy(state),
    }
}

/// Replaces the result `Elsewhere` (not in this learner's history) by `Busy`, if this learner may
/// still fetch the revision `needed` from its peers in a backfill. A client retries after `Busy`,
/// but gives up after as many `Elsewhere` results as there are learners. That would be premature if
/// the revision is about to arrive here.
pub(crate) fn defer_miss<S: Storage>(
    result: QueryResult,
    needed: Revision,
    client: ClientId,
    history: &History,
    state: &State<S>,
    effects: &mut Out,
) -> QueryResult {
    let may_come = state.expects_history && needed >= history.compacted();
    if !may_come || !matches!(result, QueryResult::Elsewhere { .. }) {
        return result;
    }
    effects.send_control(client, Control::Backfill(BackfillNote::TryPeer));
    QueryResult::Busy { retry_ms: state.config.tuning.times.resend_ms }
}
