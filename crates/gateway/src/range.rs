//! Reads of one key or of many.

use bytes::Bytes;
use synod_client::{Found, Known};
use synod_protocol::message::Consistency;
use tonic::Code;

use crate::Gateway;
use crate::api::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::api::etcdserverpb::{KeyValue, RangeRequest, RangeResponse};
use crate::convert::{key_value, named};
use crate::failed::Failed;
use crate::sorted::Order;

/// Bytes of keys and values in an answer that is gathered in memory, at most.
const MOST_BYTES: usize = 512 << 20;

impl Gateway {
    pub(crate) async fn range(&self, request: RangeRequest) -> Result<RangeResponse, Failed> {
        check(&request)?;
        if request.range_end.is_empty() && named(request.revision).is_none() {
            let key = request.key.clone();
            let Known { record, revision } =
                self.client.record(key.clone(), consistency(&request)).await?.value;
            let found = record.map(|record| Found { key, record });
            let mut answer = shape(&request, found.into_iter().map(key_value).collect());
            answer.header = self.header(revision);
            return Ok(answer);
        }
        Box::pin(self.list(&request)).await
    }

    /// Gathers a whole answer in memory, as a transaction needs it.
    async fn list(&self, request: &RangeRequest) -> Result<RangeResponse, Failed> {
        let (mut pieces, mut kvs, mut bytes) = (self.pieces(request.clone()).await?, Vec::new(), 0);
        loop {
            let piece = pieces.next().await?;
            bytes += piece.kvs.iter().map(|kv| kv.key.len() + kv.value.len()).sum::<usize>();
            kvs.extend(piece.kvs);
            if piece.header.is_some() {
                return Ok(RangeResponse { kvs, ..piece });
            }
            if bytes > MOST_BYTES {
                let text = "the answer is too large: ask for the keys outside a transaction, or for a part with limit";
                return Err(Failed::new(Code::ResourceExhausted, text));
            }
        }
    }
}

pub(crate) fn consistency(request: &RangeRequest) -> Consistency {
    if request.serializable { Consistency::Stale } else { Consistency::Linearizable }
}

/// Most keys in the answer.
pub(crate) fn most(request: &RangeRequest) -> usize {
    usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}

/// Whether keys are wanted in their own order.
pub(crate) fn is_in_order(request: &RangeRequest) -> bool {
    request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend
}

/// Whether only keys of some revisions are wanted.
pub(crate) fn is_filtered(request: &RangeRequest) -> bool {
    let RangeRequest { min_mod_revision, max_mod_revision, .. } = *request;
    let RangeRequest { min_create_revision, max_create_revision, .. } = *request;
    [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] != [0; 4]
}

pub(crate) fn is_wanted(request: &RangeRequest, kv: &KeyValue) -> bool {
    let within = |revision, least, most| (least == 0 || revision >= least) && (most == 0 || revision <= most);
    within(kv.mod_revision, request.min_mod_revision, request.max_mod_revision)
        && within(kv.create_revision, request.min_create_revision, request.max_create_revision)
}

pub(crate) fn number(count: u64) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Whether the limit holds before keys are sorted by something else: that is so if no order and no
/// revisions are asked for.
pub(crate) fn is_cut_first(request: &RangeRequest) -> bool {
    request.limit > 0 && request.sort_order() == SortOrder::None && !is_filtered(request)
}

pub(crate) fn check(request: &RangeRequest) -> Result<(), Failed> {
    if request.key.is_empty() {
        return Err(Failed::invalid("key is not provided"));
    }
    let is_known = SortOrder::is_valid(request.sort_order) && SortTarget::is_valid(request.sort_target);
    if is_known { Ok(()) } else { Err(Failed::invalid("invalid sort option")) }
}

/// The answer that has of these keys, which are all in the range, what is asked for.
pub(crate) fn shape(request: &RangeRequest, mut kvs: Vec<KeyValue>) -> RangeResponse {
    let count = number(kvs.len() as u64);
    if request.count_only {
        return RangeResponse { count, ..RangeResponse::default() };
    }
    if is_cut_first(request) {
        kvs.truncate(usize::try_from(request.limit).unwrap_or(usize::MAX).saturating_add(1));
    }
    kvs.retain(|kv| is_wanted(request, kv));
    if !is_in_order(request) {
        kvs.sort_by(|one, other| Order::of(request).compare(one, other));
    }
    let more = kvs.len() > most(request);
    kvs.truncate(most(request));
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    RangeResponse { header: None, kvs, more, count }
}
