//! Serves clients' requests for parts of the history. An archiver fetches whole pages of changes,
//! in order to copy them to an archive. It can also ask the learner to retain changes for it.
//! `synod log` fetches the versions of one key.

use std::ops::ControlFlow;

use synod_protocol::message::{HistoryReply, HistoryRequest, KeyRange, ToClient};
use synod_protocol::{ClientId, Revision};
use synod_store::Storage;
use synod_store::history::{History, HistoryReadError, PageHeader};

use super::LocalHistory;
use super::scan::{cursor_after, hide_compacted, max_scan_bytes, unchanged_until};
use crate::admission::{Admission, Rejection, Request};
use crate::query::{report_loading, report_range_delete};
use crate::state::State;
use crate::timer::Out;

pub(crate) fn on_history_fetch<S: Storage>(
    from: ClientId,
    request: HistoryRequest,
    LocalHistory { history, page_cursors, .. }: &mut LocalHistory,
    admission: &mut Admission,
    state: &State<S>,
    effects: &mut Out,
) {
    // `NEXT_PAGE` asks for the page after the last one that was sent, so that a client can pipeline
    // its requests. If the previous request wasn't answered with a page, there is no such position,
    // and the reply is `Later`.
    let request = match page_cursors.remove(&from) {
        Some(cursor) if request == HistoryRequest::NEXT_PAGE => HistoryRequest::Page { from: cursor },
        Some(_) | None => request,
    };

    let refusal = match admission.admit(from, Request::HistoryFetch(&request), state) {
        Ok(()) => None,
        Err(Rejection::Denied(refusal)) => Some(refusal),
        Err(Rejection::Loading) => {
            report_loading(from, effects);
            return effects.send(from, ToClient::Recalled(HistoryReply::Later));
        }
        Err(Rejection::SuspectedDivergence | Rejection::Throttled { .. }) => {
            return effects.send(from, ToClient::Recalled(HistoryReply::Later));
        }
    };

    // A denied fetch is charged like one that is served.
    admission.reserve_reply_memory(from, state.config.tuning.chunk_bytes);

    let work_before = history.work_bytes();
    let is_page = matches!(request, HistoryRequest::Page { .. });
    let reply = match refusal {
        Some(refusal) => HistoryReply::Refused(refusal),
        None => serve(request, history, state).unwrap_or_else(|error| match error {
            HistoryReadError::Forgotten => HistoryReply::Forgotten,
            HistoryReadError::Failed => HistoryReply::Later,
        }),
    };
    admission.charge_work(from, history.work_bytes() - work_before);

    if let HistoryReply::Page(bytes) = &reply {
        page_cursors.extend(PageHeader::read(bytes).map(|header| (from, header.to.spot)));
    } else if is_page && reply == HistoryReply::Later && !state.machine.storage().is_collected() {
        report_range_delete(from, effects);
    }
    effects.send(from, ToClient::Recalled(reply));
}

fn serve<S: Storage>(
    request: HistoryRequest,
    history: &History,
    state: &State<S>,
) -> Result<HistoryReply, HistoryReadError> {
    match request {
        HistoryRequest::Page { from } if from > history.end_position().spot => Ok(HistoryReply::Later),
        HistoryRequest::Page { from } => {
            Ok(HistoryReply::Page(history.archive_page(from, state.config.tuning.chunk_bytes)?.to_bytes()))
        }
        HistoryRequest::Hold { archive, slot } => {
            history.retain_for_archive(archive, slot);
            Ok(HistoryReply::Held)
        }
        HistoryRequest::Key { after, .. } if after >= history.end_position().revision => {
            Ok(HistoryReply::Later)
        }
        HistoryRequest::Key { key, after } => {
            key_versions(&KeyRange::one(key), after.max(history.watchable_after()), history, state)
        }
    }
}

/// Returns a key's changes after the revision `after`, each with the time of its slot. The reply
/// has at most about `chunk_bytes`.
fn key_versions<S: Storage>(
    key: &KeyRange,
    after: Revision,
    history: &History,
    state: &State<S>,
) -> Result<HistoryReply, HistoryReadError> {
    let (mut events, mut bytes, max_bytes) = (Vec::new(), 0, state.config.tuning.chunk_bytes);
    let from = cursor_after(unchanged_until(history, key, after, state));
    let upto =
        history.index().changes_of(key, from, true, max_scan_bytes(state), &mut |time_us, change| {
            bytes += change.bytes();
            if bytes > max_bytes && !events.is_empty() {
                return ControlFlow::Break(());
            }
            events.push((time_us, change.to_event()));
            ControlFlow::Continue(())
        })?;
    events.iter_mut().for_each(|(_, event)| hide_compacted(event, history));
    Ok(HistoryReply::Key { after, upto, events })
}
