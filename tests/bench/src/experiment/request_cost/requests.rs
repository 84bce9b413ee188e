//! Helpers that build and send the etcd API requests of the request-cost experiment.

use anyhow::Result;
use bytes::Bytes;
use prost::Message;
use synod_client::KeyRange;
pub(super) use synod_gateway::api::etcdserverpb::request_op::Request as Op;
use synod_gateway::api::etcdserverpb::{
    AuthRoleAddRequest, AuthRoleAddResponse, AuthUserAddRequest, AuthUserAddResponse, CompactionRequest,
    CompactionResponse, DefragmentRequest, DefragmentResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse, WatchCreateRequest,
};
use synod_gateway::api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use synod_import::etcd_client::EtcdClient;

/// A unary gRPC request, which has one response.
pub(super) trait Request: Message + Sized + 'static {
    type Response: Message + Default + 'static;
    const PATH: &'static str;

    async fn send(self, client: &EtcdClient) -> Result<Self::Response> {
        client.unary(Self::PATH, self).await
    }
}

macro_rules! requests {
    ($($request:ty => $response:ty, $path:literal;)*) => {$(
        impl Request for $request {
            type Response = $response;
            const PATH: &'static str = $path;
        }
    )*};
}

requests! {
    RangeRequest => RangeResponse, "/etcdserverpb.KV/Range";
    PutRequest => PutResponse, "/etcdserverpb.KV/Put";
    DeleteRangeRequest => DeleteRangeResponse, "/etcdserverpb.KV/DeleteRange";
    TxnRequest => TxnResponse, "/etcdserverpb.KV/Txn";
    CompactionRequest => CompactionResponse, "/etcdserverpb.KV/Compact";
    DefragmentRequest => DefragmentResponse, "/etcdserverpb.Maintenance/Defragment";
    LeaseGrantRequest => LeaseGrantResponse, "/etcdserverpb.Lease/LeaseGrant";
    LeaseRevokeRequest => LeaseRevokeResponse, "/etcdserverpb.Lease/LeaseRevoke";
    LeaseTimeToLiveRequest => LeaseTimeToLiveResponse, "/etcdserverpb.Lease/LeaseTimeToLive";
    AuthUserAddRequest => AuthUserAddResponse, "/etcdserverpb.Auth/UserAdd";
    AuthRoleAddRequest => AuthRoleAddResponse, "/etcdserverpb.Auth/RoleAdd";
    LockRequest => LockResponse, "/v3lockpb.Lock/Lock";
    UnlockRequest => UnlockResponse, "/v3lockpb.Lock/Unlock";
}

pub(super) fn key(prefix: &str, number: usize) -> Bytes {
    format!("{prefix}{number:08}").into()
}

/// A put with a random value, which can't be compressed.
pub(super) fn put(key: impl Into<Bytes>, value_bytes: usize) -> PutRequest {
    let mut value = vec![0; value_bytes];
    rand::fill(&mut value[..]);
    PutRequest { key: key.into(), value: value.into(), ..PutRequest::default() }
}

pub(super) fn get(key: impl Into<Bytes>) -> RangeRequest {
    RangeRequest { key: key.into(), ..RangeRequest::default() }
}

pub(super) fn list(prefix: impl Into<Bytes>) -> RangeRequest {
    let KeyRange { first, end } = KeyRange::prefix(prefix);
    RangeRequest { range_end: end.unwrap_or_default(), ..get(first) }
}

/// Reads the first key with this prefix.
pub(super) fn first(prefix: &'static str) -> RangeRequest {
    RangeRequest { limit: 1, ..list(prefix) }
}

pub(super) fn count(prefix: &'static str) -> RangeRequest {
    RangeRequest { count_only: true, ..list(prefix) }
}

/// Deletes the range that the request `keys` would read.
pub(super) fn delete(keys: RangeRequest) -> DeleteRangeRequest {
    DeleteRangeRequest { key: keys.key, range_end: keys.range_end, prev_kv: false }
}

/// Watches the range that the request `keys` would read.
pub(super) fn watch(keys: RangeRequest) -> WatchCreateRequest {
    WatchCreateRequest { key: keys.key, range_end: keys.range_end, ..WatchCreateRequest::default() }
}

pub(super) fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    TxnRequest { success, ..TxnRequest::default() }
}

/// Grants a lease that outlasts any measurement.
pub(super) fn grant(id: i64) -> LeaseGrantRequest {
    LeaseGrantRequest { id, ttl: 600 }
}
