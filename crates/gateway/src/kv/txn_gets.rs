//! A fast path for a transaction that consists only of a few gets. It needs no slot in the log.
//!
//! The gets are sent in one message, so a learner nearly always answers them from the same state.
//! Each reply includes its revision. If all revisions are equal, the replies show one consistent
//! state, as a transaction must. That state is as fresh as each single get (rule S10: a read sees
//! every write that was acknowledged before it began).
//!
//! A get always fetches the whole value, so this path is used only if the response needs all the
//! values.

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

/// The maximum number of gets. Their values are counted against the memory limits only after they
/// have arrived, so many concurrent gets could overshoot those limits.
const MAX_GETS: usize = 16;

/// Returns the operation's request, if the operation reads the value of a single key.
fn as_get(operation: &RequestOp) -> Option<&RangeRequest> {
    let Some(Request::RequestRange(get)) = &operation.request else { return None };
    (get.range_end.is_empty() && !get.keys_only && !get.count_only && !is_filtered(get)).then_some(get)
}

/// Returns the transaction's gets, if it has at most `MAX_GETS` gets and no conditions or other
/// operations.
pub(crate) fn only_gets(TxnRequest { compare, success, failure }: &TxnRequest) -> Option<Vec<&RangeRequest>> {
    if !compare.is_empty() || !failure.is_empty() || !(1..=MAX_GETS).contains(&success.len()) {
        return None;
    }
    success.iter().map(as_get).collect()
}

impl CallContext {
    /// Serves a transaction that consists of `gets`. Returns `None` if the transaction must run in
    /// the usual way, for one of these reasons:
    ///
    /// - The replies have different revisions.
    /// - The replies exceed the memory limits.
    /// - A get has failed with an error other than an outage.
    pub(crate) async fn txn_by_gets(
        &self,
        gets: Vec<&RangeRequest>,
        share: &mut Share,
    ) -> Result<Option<TxnResponse>, EtcdError> {
        let serializable = gets.iter().all(|get| get.serializable);
        let read = |get: RangeRequest| async move {
            let mut share = Share::new(&self.limiter);
            let range = self.range(RangeRequest { serializable, ..get }, &mut share).await?;
            Ok::<_, EtcdError>((range, share.into_reservation()))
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

        // The responses of the individual operations have headers that contain only the revision.
        let nested = header.map(|it| ResponseHeader { revision: it.revision, ..ResponseHeader::default() });
        let responses = replies.into_iter().map(|(range, _)| ResponseOp {
            response: Some(Response::ResponseRange(RangeResponse { header: nested, ..range })),
        });
        let response = TxnResponse { header, succeeded: true, responses: responses.collect() };
        Ok(share.add_result(response.encoded_len()).ok().map(|()| response))
    }
}
