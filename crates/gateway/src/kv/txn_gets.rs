//! Serves a transaction that only reads single keys by gets, without a slot in the log.
//!
//! The gets leave in one message, so a learner nearly always answers them from one state. Each
//! reply names its revision: if all agree, they are one snapshot, and as fresh as any of them
//! (S10). The keys of both branches are read, which checks the rights to all of them (A7).

use futures::future::try_join_all;
use synod_client::{CallError, Consistency, Failure, KeyValue, ReadResult};

use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::response_op::Response;
use crate::api::etcdserverpb::{
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::context::CallContext;
use crate::convert::{etcd_revision, key_value};
use crate::error::EtcdError;
use crate::kv::compare::condition;
use crate::kv::range_options::build_range_response;

/// The operation's request, if it reads one key as it is.
fn as_get(operation: &RequestOp) -> Option<&RangeRequest> {
    match &operation.request {
        Some(Request::RequestRange(range)) if range.range_end.is_empty() && range.revision <= 0 => {
            Some(range)
        }
        _ => None,
    }
}

/// Whether a transaction has gets and nothing else, and compares only single keys.
pub(crate) fn has_only_gets(TxnRequest { compare, success, failure }: &TxnRequest) -> bool {
    success.len() + failure.len() > 0
        && success.iter().chain(failure).all(|operation| as_get(operation).is_some())
        && compare.iter().all(|compare| compare.range_end.is_empty())
}

/// The request of a transaction that only reads one key at an older revision, as etcd's STM does.
pub(crate) fn sole_old_get(TxnRequest { compare, success, failure }: &TxnRequest) -> Option<&RangeRequest> {
    let [RequestOp { request: Some(Request::RequestRange(get)) }] = &success[..] else { return None };
    (compare.is_empty() && failure.is_empty() && get.range_end.is_empty() && get.revision > 0).then_some(get)
}

/// A range as a part of a transaction's response, whose header has only the revision.
fn nested(range: RangeResponse, revision: i64) -> ResponseOp {
    let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
    ResponseOp { response: Some(Response::ResponseRange(RangeResponse { header, ..range })) }
}

impl CallContext {
    pub(crate) async fn txn_by_old_get(&self, get: &RangeRequest) -> Result<TxnResponse, EtcdError> {
        let range = self.range(get.clone()).await?;
        let header = range.header;
        Ok(TxnResponse {
            header,
            succeeded: true,
            responses: vec![nested(range, header.unwrap_or_default().revision)],
        })
    }

    /// The response to a transaction with only gets. `None` if it must run as any other: its
    /// replies differ in their revisions, or lag, or don't fit the quota, or one is a refusal.
    pub(crate) async fn txn_by_gets(&self, request: &TxnRequest) -> Result<Option<TxnResponse>, EtcdError> {
        let gets = Vec::from_iter(request.success.iter().chain(&request.failure).filter_map(as_get));
        let is_serializable = gets.iter().all(|get| get.serializable);
        let consistency = if is_serializable { Consistency::Stale } else { Consistency::Linearizable };
        let mark = self.membership.poller().high_water().get();
        let mut keys = Vec::from_iter(request.compare.iter().map(|compare| compare.key.clone()));
        keys.extend(gets.iter().map(|get| get.key.clone()));
        let read = |key| async move {
            let found = self.client.record(key, consistency).await.map_err(Some)?.value;
            let bytes = found.record.as_ref().map_or(0, |record| record.value.len());
            let mut reservation = self.limiter.empty_reservation();
            // The response is a second copy.
            if reservation.grow_for_response(2 * bytes) { Ok((found, reservation)) } else { Err(None) }
        };
        let (found, _reservations): (Vec<ReadResult>, Vec<_>) =
            match try_join_all(keys.into_iter().map(read)).await {
                Ok(replies) => replies.into_iter().unzip(),
                Err(None | Some(CallError::Failed(Failure::Refused(_)))) => {
                    return Ok(None);
                }
                Err(Some(error)) => return Err(error.into()),
            };
        let revision = found[0].revision;
        if found.iter().any(|other| other.revision != revision) || revision < mark {
            return Ok(None);
        }
        let succeeded = request.compare.iter().zip(&found).all(|(compare, ReadResult { record, .. })| {
            let current = record.as_ref().map(|record| (record.stamp, &record.value[..]));
            condition(compare).test.holds(current, || record.as_ref()?.lease)
        });
        let response = |(get, found): (&RangeRequest, ReadResult)| {
            let kv = found.record.map(|record| key_value(KeyValue { key: get.key.clone(), record }));
            nested(build_range_response(get, kv.into_iter().collect()), etcd_revision(revision))
        };
        let branch = if succeeded { 0..request.success.len() } else { request.success.len()..gets.len() };
        let results = gets.into_iter().zip(found.into_iter().skip(request.compare.len()));
        let responses = results.take(branch.end).skip(branch.start).map(response).collect();
        Ok(Some(TxnResponse { header: self.header(revision), succeeded, responses }))
    }
}
