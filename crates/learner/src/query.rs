//! Helpers that range queries and watches share, to limit the size of key ranges and to send
//! results.

use synod_protocol::message::{KeyRange, QueryReply, QueryResult, ToClient};
use synod_protocol::{ClientId, Control, Revision, StallReport};
use synod_store::Storage;

use crate::state::State;
use crate::timer::Out;

/// A range bound of up to this many bytes is never truncated, even if the key size limit is lower.
const MIN_BOUND_BYTES: u64 = 4 << 10;

/// The result for a request that this learner can't answer at the moment. The client retries after
/// the usual pause.
pub(crate) fn busy<S: Storage>(state: &State<S>) -> QueryResult {
    QueryResult::Busy { retry_ms: state.config.tuning.times.busy_retry_ms }
}

/// Tells a client that its range query `id` waits for something that is making progress. Send this
/// before a `Busy` result, so that a gateway keeps retrying the query instead of refusing it.
pub(crate) fn report_progress(client: ClientId, id: u64, effects: &mut Out) {
    effects.send_control(client, Control::Queued(vec![id]));
}

/// Sends the result of the client's range query or watch `id`.
pub(crate) fn send_result<S: Storage>(
    client: ClientId,
    id: u64,
    result: QueryResult,
    state: &State<S>,
    effects: &mut Out,
) {
    let compacted = state.machine.compacted();
    if matches!(result, QueryResult::Elsewhere { .. }) && compacted > Revision::ZERO {
        effects.send_control(client, Control::Compacted(compacted));
    }
    effects.send(client, ToClient::Seen(QueryReply { id, slot: state.machine.applied(), sight: result }));
}

/// Truncates range bounds that are longer than any key can be, so that they take bounded memory.
/// The range still contains the same keys.
pub(crate) fn truncate_bounds<S: Storage>(keys: &mut KeyRange, state: &State<S>) {
    let max_bytes = state.config.limits.key_bytes.max(MIN_BOUND_BYTES) as usize + 1;
    for bound in keys.end.iter_mut().chain([&mut keys.first]).filter(|bound| bound.len() > max_bytes) {
        *bound = bound[..max_bytes].to_vec().into();
    }
}

/// Tells a client that is fetching a backup or archiving the history why it has to wait: the
/// learner is still removing the keys of a large range delete.
pub(crate) fn report_range_delete(client: ClientId, effects: &mut Out) {
    let report = StallReport::new("range_delete", "it is still removing the keys of a large delete");
    effects.send_control(client, Control::Stall(report));
}

/// Tells a client that is fetching a backup or archiving the history why it has to wait: a backup
/// is being restored into this cluster.
pub(crate) fn report_loading(client: ClientId, effects: &mut Out) {
    let report = StallReport::new("loading", "a backup is being restored into the cluster");
    effects.send_control(client, Control::Stall(report));
}
