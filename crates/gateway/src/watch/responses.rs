//! Converts a watch's events into `WatchResponse` messages, and splits them at the same points as
//! etcd does. Unlike etcd, it also splits a huge response if the client hasn't asked for fragments.
//!
//! Clients resume a watch after the revision in the last header. So a header names no revision
//! whose events are still to come (D18). Only the fragments that a client has asked for share one
//! header, because that client reassembles them.

use bytes::Bytes;
use prost::Message;
use prost::encoding::message::encoded_len;
use synod_client::{KeyValue as StoredKeyValue, WatchEvent};
use synod_protocol::metamorphic::Cap;

use crate::api::etcdserverpb::event::EventType;
use crate::api::etcdserverpb::watch_create_request::FilterType;
use crate::api::etcdserverpb::{self as api, KeyValue, ResponseHeader, WatchCreateRequest, WatchResponse};
use crate::convert::{etcd_revision, key_value};
use crate::grpc::WithTail;
use crate::metrics::activity::SENT_EVENTS;
use crate::shared_watch::Changes;

/// The maximum number of revisions in one response. etcd has the same limit for watchers that are
/// catching up.
const MAX_REVISIONS: usize = 1_000;
/// The size limit of a response if the client has set `fragment` in its watch request. It equals
/// etcd's request size limit plus etcd's allowance for gRPC overhead.
const FRAGMENT_BYTES: Cap<usize> = Cap::size(2 << 20, 1..=200);
/// The size limit of a response for all other clients. By default, gRPC clients accept 4 MiB.
pub(super) const RESPONSE_BYTES: Cap<usize> = Cap::size(4 << 20, 1..=400);
/// If a batch of events needs at most this much memory, it is encoded once for all watchers that
/// receive it. Such a batch is small enough for one response.
const MAX_SHARED_BYTES: usize = 32 << 10;
/// The protobuf field number of `WatchResponse::events`.
const EVENTS_FIELD: u32 = 11;

/// Builds the responses for `events`, which must be in revision order. `empty` is a response
/// without events, from which the header and the watch ID are copied. Returns no responses if the
/// request's filters drop all events.
pub(super) fn cut_responses(
    events: Vec<WatchEvent>,
    request: &WatchCreateRequest,
    empty: &WatchResponse,
) -> Vec<WatchResponse> {
    let mut responses = Vec::with_capacity(1);
    let mut wanted = Vec::with_capacity(events.len().min(MAX_REVISIONS));
    let (mut revisions, mut last) = (0, None);
    for event in events {
        revisions += usize::from(last.replace(event.revision) != Some(event.revision));
        if revisions > MAX_REVISIONS {
            let empty = before(etcd_revision(event.revision), empty);
            push_fragments(std::mem::take(&mut wanted), request.fragment, &empty, &mut responses);
            revisions = 1;
        }
        if is_wanted(&event, request) {
            wanted.push(etcd_event(event, request.prev_kv));
        }
    }

    push_fragments(wanted, request.fragment, empty, &mut responses);
    responses
}

/// Returns `empty` with the header for a response after which events of `revision` are still
/// unsent.
fn before(revision: i64, empty: &WatchResponse) -> WatchResponse {
    let header = empty.header.map(|header| ResponseHeader { revision: revision - 1, ..header });
    WatchResponse { header, ..empty.clone() }
}

/// Returns `empty` as a fragment, which ends before all events of `revision` are sent.
fn fragment_of(revision: i64, wants_fragments: bool, empty: &WatchResponse) -> WatchResponse {
    let head = if wants_fragments { empty.clone() } else { before(revision, empty) };
    WatchResponse { fragment: true, ..head }
}

/// Whether the request's filters let the event pass.
fn is_wanted(event: &WatchEvent, request: &WatchCreateRequest) -> bool {
    let filter = if event.after.is_some() { FilterType::Noput } else { FilterType::Nodelete };
    !request.filters.contains(&filter.into())
}

/// The encoded events of one fragment must be smaller than this.
fn max_event_bytes(wants_fragments: bool, empty: &WatchResponse) -> usize {
    let max_bytes = if wants_fragments { FRAGMENT_BYTES.get() } else { RESPONSE_BYTES.get() };
    max_bytes.saturating_sub(WatchResponse { fragment: true, ..empty.clone() }.encoded_len())
}

/// Splits one revision into fragments while its events arrive, at the same points as
/// [`cut_responses`] would.
pub(super) struct Fragmenter {
    empty: WatchResponse,
    max_bytes: usize,
    /// The encoded events of the fragment that is being filled.
    tail: Vec<u8>,
}

impl Fragmenter {
    pub(super) fn new(request: &WatchCreateRequest, empty: WatchResponse) -> Fragmenter {
        Fragmenter { max_bytes: max_event_bytes(request.fragment, &empty), empty, tail: Vec::new() }
    }

    /// Adds an event. If that begins a new fragment, returns the previous fragment.
    pub(super) fn push(
        &mut self,
        event: WatchEvent,
        request: &WatchCreateRequest,
    ) -> Option<WithTail<WatchResponse>> {
        if !is_wanted(&event, request) {
            return None;
        }

        let event = etcd_event(event, request.prev_kv);
        let is_full = self.tail.len() + encoded_len(EVENTS_FIELD, &event) >= self.max_bytes;
        let full = if is_full {
            self.take(fragment_of(revision_of(&event), request.fragment, &self.empty))
        } else {
            None
        };
        prost::encoding::message::encode(EVENTS_FIELD, &event, &mut self.tail);
        SENT_EVENTS.add(1);
        full
    }

    /// Returns the last fragment, or `None` if the filters have dropped all events.
    pub(super) fn finish(mut self) -> Option<WithTail<WatchResponse>> {
        self.take(self.empty.clone())
    }

    fn take(&mut self, head: WatchResponse) -> Option<WithTail<WatchResponse>> {
        let tail = Bytes::from(std::mem::take(&mut self.tail));
        (!tail.is_empty()).then_some(WithTail { head, tail })
    }
}

/// Returns the memory size of these events.
pub(super) fn memory_bytes(events: &[WatchEvent]) -> usize {
    let values =
        |event: &WatchEvent| event.before.iter().chain(&event.after).map(|it| it.value.len()).sum::<usize>();
    events.iter().map(|event| size_of::<WatchEvent>() + event.key.len() + values(event)).sum()
}

/// Returns the encoded `events` field of a response that contains all these changes, or `None` if
/// they exceed `MAX_SHARED_BYTES`. The first call caches the result for the other watchers.
pub(super) fn encoded_events(Changes { events, encoded }: &Changes, with_previous: bool) -> Option<Bytes> {
    let encode = || {
        let events = events.iter().map(|event| etcd_event(event.clone(), with_previous)).collect();
        WatchResponse { events, ..WatchResponse::default() }.encode_to_vec().into()
    };
    encoded.get_or_init(|| (memory_bytes(events) <= MAX_SHARED_BYTES).then(encode)).clone()
}

/// Appends one response to `responses`, split if it is too large.
///
/// A client that hasn't asked for fragments (`wants_fragments` is false) may take each fragment for
/// a whole response. Go's client reassembles them anyway, but keeps the header of the first. Both
/// get whole responses that end between two revisions, unless one revision alone is too large.
fn push_fragments(
    events: Vec<api::Event>,
    wants_fragments: bool,
    empty: &WatchResponse,
    responses: &mut Vec<WatchResponse>,
) {
    let max_bytes = max_event_bytes(wants_fragments, empty);
    let size = |event: &api::Event| encoded_len(EVENTS_FIELD, event);

    let mut current = Vec::with_capacity(events.len().min(MAX_REVISIONS));
    let mut bytes = 0;
    for event in events {
        while !current.is_empty() && bytes + size(&event) >= max_bytes {
            let revision = revision_of(&event);
            let earlier = current.partition_point(|other| revision_of(other) < revision);
            let (head, same_revision) = if earlier > 0 && !wants_fragments {
                (before(revision, empty), current.split_off(earlier))
            } else {
                (fragment_of(revision, wants_fragments, empty), Vec::new())
            };
            responses.push(WatchResponse { events: std::mem::replace(&mut current, same_revision), ..head });
            bytes = current.iter().map(size).sum();
        }
        bytes += size(&event);
        current.push(event);
    }

    if !current.is_empty() {
        responses.push(WatchResponse { events: current, ..empty.clone() });
    }
}

fn revision_of(event: &api::Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Converts an event into etcd's message.
fn etcd_event(event: WatchEvent, with_previous: bool) -> api::Event {
    let WatchEvent { revision, key, before, after } = event;
    let record = |record| key_value(StoredKeyValue { key: key.clone(), record });
    let prev_kv = before.filter(|_| with_previous).map(record);
    match after {
        Some(after) => api::Event { r#type: EventType::Put.into(), kv: Some(record(after)), prev_kv },
        None => {
            let kv =
                KeyValue { key: key.clone(), mod_revision: etcd_revision(revision), ..KeyValue::default() };
            api::Event { r#type: EventType::Delete.into(), kv: Some(kv), prev_kv }
        }
    }
}

#[cfg(test)]
mod tests {
    use synod_client::Revision;

    use super::*;

    const LAST: u64 = 9_000;

    fn delete(revision: u64, key_bytes: usize) -> WatchEvent {
        WatchEvent { revision: Revision(revision), key: vec![0; key_bytes].into(), before: None, after: None }
    }

    fn empty(revision: u64) -> WatchResponse {
        let header = ResponseHeader { revision: etcd_revision(Revision(revision)), ..Default::default() };
        WatchResponse { header: Some(header), ..Default::default() }
    }

    /// Whether the response is a fragment, and its header's revision in Synod's numbering.
    fn head(response: &WatchResponse) -> (bool, u64) {
        (response.fragment, response.header.unwrap().revision.unsigned_abs() - 1)
    }

    /// The number of events and the head of each response to deletes at these revisions.
    fn cut(
        revisions: impl IntoIterator<Item = u64>,
        key_bytes: usize,
        fragment: bool,
    ) -> Vec<(usize, (bool, u64))> {
        let events = revisions.into_iter().map(|revision| delete(revision, key_bytes)).collect();
        let request = WatchCreateRequest { fragment, ..WatchCreateRequest::default() };
        let responses = cut_responses(events, &request, &empty(LAST));
        responses.iter().map(|response| (response.events.len(), head(response))).collect()
    }

    #[test]
    fn d18_only_oversized_revisions_are_split_unless_the_client_asks_for_fragments() {
        let revisions = [1, 2, 2, 3, 3, 4, 4, 5, 6, 6, 6, 6, 7];
        assert_eq!(
            cut(revisions, 1_200_000, false),
            [(3, (false, 2)), (2, (false, 3)), (3, (false, 5)), (3, (true, 5)), (2, (false, LAST))]
        );
        let fragment = (3, (true, LAST));
        assert_eq!(
            cut(revisions, 600_000, true),
            [fragment, fragment, fragment, fragment, (1, (false, LAST))]
        );
    }

    #[test]
    fn d18_a_response_has_at_most_a_thousand_revisions_and_its_header_names_no_later_one() {
        for fragment in [false, true] {
            assert_eq!(
                cut((2..4_004).map(|event| event / 2), 1, fragment),
                [(2_000, (false, 1_000)), (2_000, (false, 2_000)), (2, (false, LAST))]
            );
        }
    }

    #[test]
    fn d18_only_the_last_part_of_a_streamed_revision_names_it_unless_the_client_asks_for_fragments() {
        for (fragment, named) in [(false, 6), (true, 7)] {
            let request = WatchCreateRequest { fragment, ..WatchCreateRequest::default() };
            let mut fragmenter = Fragmenter::new(&request, empty(7));
            assert!(fragmenter.push(delete(7, 3 << 20), &request).is_none());
            assert_eq!(head(&fragmenter.push(delete(7, 3 << 20), &request).unwrap().head), (true, named));
            assert_eq!(head(&fragmenter.finish().unwrap().head), (false, 7));
        }
    }
}
