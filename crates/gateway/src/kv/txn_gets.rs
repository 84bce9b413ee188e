//! Serves a transaction that only gets a few values, without a slot in the log.
//!
//! The gets leave in one message, so a learner nearly always answers them from one state. Each
//! reply names its revision: if all agree, they are one snapshot, and as fresh as any of them
//! (S10). A get brings its whole value, so this way is taken only if the response has them all.

use futures::future::try_join_all;
use prost::Message;

use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::response_op::Response;
use crate::api::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::context::CallContext;
use crate::error::EtcdError;
use crate::kv::range_options::is_filtered;
use crate::limits::response_budget::Share;

/// Maximum number of gets. Their values can be charged only once they have arrived.
const MAX_GETS: usize = 16;

/// The operation's request, if it asks for the value of one key.
fn as_get(operation: &RequestOp) -> Option<&RangeRequest> {
    let Some(Request::RequestRange(get)) = &operation.request else { return None };
    (get.range_end.is_empty() && !get.keys_only && !get.count_only && !is_filtered(get)).then_some(get)
}

/// The gets of a transaction that has a few, and nothing else.
pub(crate) fn only_gets(TxnRequest { compare, success, failure }: &TxnRequest) -> Option<Vec<&RangeRequest>> {
    if !compare.is_empty() || !failure.is_empty() || !(1..=MAX_GETS).contains(&success.len()) {
        return None;
    }
    success.iter().map(as_get).collect()
}

impl CallContext {
    /// The response to such a transaction. `None` if it must run as any other: its replies differ
    /// in their revisions, or don't fit the quota, or one is a refusal.
    pub(crate) async fn txn_by_gets(
        &self,
        gets: Vec<&RangeRequest>,
        share: &mut Share,
    ) -> Result<Option<TxnResponse>, EtcdError> {
        let serializable = gets.iter().all(|get| get.serializable);
        let read = |get: RangeRequest| async move {
            let mut share = Share::new(&self.limiter);
            let range = self.range(RangeRequest { serializable, ..get }, &mut share).await?;
            let mut reservation = self.limiter.empty_reservation();
            // The response is a second copy.
            let fits = reservation.grow_for_response(2 * range.encoded_len());
            if fits { Ok((range, (reservation, share))) } else { Err(EtcdError::Busy) }
        };

        let replies = match try_join_all(gets.into_iter().cloned().map(read)).await {
            Ok(replies) => replies,
            Err(error) if error.is_outage() => return Err(error),
            Err(_) => return Ok(None),
        };

        let header = replies[0].0.header;
        if replies.iter().any(|(range, _)| range.header != header) {
            return Ok(None);
        }

        // A nested header has only the revision.
        let nested = header.map(|it| ResponseHeader { revision: it.revision, ..ResponseHeader::default() });
        let responses = replies.into_iter().map(|(range, _)| ResponseOp {
            response: Some(Response::ResponseRange(RangeResponse { header: nested, ..range })),
        });
        let response = TxnResponse { header, succeeded: true, responses: responses.collect() };
        Ok(share.add_result(response.encoded_len()).ok().map(|()| response))
    }
}
