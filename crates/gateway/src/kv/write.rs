//! Serves the Put, DeleteRange and Compact RPCs. A put without a lease or options goes directly to
//! the cluster. Other puts and all deletes run as transactions.

use synod_client::{CallError, Consistency, Failure, KeyRange, Revision};
use synod_protocol::command::Operation;

use crate::api::etcdserverpb::request_op::Request;
use crate::api::etcdserverpb::response_op::Response;
use crate::api::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::context::CallContext;
use crate::convert::{parse_lease_id, parse_revision};
use crate::error::EtcdError;
use crate::limits::response_budget::Share;

impl CallContext {
    pub(crate) async fn put(&self, request: PutRequest, share: &mut Share) -> Result<PutResponse, EtcdError> {
        let is_plain = !(request.prev_kv || request.ignore_value || request.ignore_lease);
        if is_plain && request.lease == 0 && !request.key.is_empty() {
            let _permits = self.admit_write(request.value.len()).await?;
            let put = || self.client.put(request.key.clone(), request.value.clone());
            let revision = self.under_current_quota(put).await?.value;
            return Ok(PutResponse { header: self.header(revision), prev_kv: None });
        }

        let lease_id = parse_lease_id(request.lease);
        let result = Box::pin(self.single_op_txn(Request::RequestPut(request), share)).await;
        // If both the key and the lease are missing, etcd reports the lease for a single put, but
        // the key for a put in a transaction. This put has run as a transaction, so check the lease
        // now.
        if let (Err(EtcdError::KeyNotFound), Some(id)) = (&result, lease_id) {
            self.client.granted(id).await?.ok_or_else(EtcdError::no_lease)?;
        }

        match result? {
            (header, Response::ResponsePut(put)) => Ok(PutResponse { header, ..put }),
            _ => Err(EtcdError::internal("wrong response type for a put")),
        }
    }

    pub(crate) async fn delete_range(
        &self,
        request: DeleteRangeRequest,
        share: &mut Share,
    ) -> Result<DeleteRangeResponse, EtcdError> {
        match self.single_op_txn(Request::RequestDeleteRange(request), share).await? {
            (header, Response::ResponseDeleteRange(deleted)) => Ok(DeleteRangeResponse { header, ..deleted }),
            _ => Err(EtcdError::internal("wrong response type for a delete")),
        }
    }

    /// Runs one operation as a transaction.
    async fn single_op_txn(
        &self,
        request: Request,
        share: &mut Share,
    ) -> Result<(Option<ResponseHeader>, Response), EtcdError> {
        let success = vec![RequestOp { request: Some(request) }];
        let TxnResponse { header, responses, .. } =
            self.txn(TxnRequest { success, ..TxnRequest::default() }, share).await?;
        let response = responses.into_iter().next().and_then(|op| op.response);
        Ok((header, response.ok_or_else(|| EtcdError::internal("an operation has no response"))?))
    }

    /// Compacts the MVCC history before a revision. Unlike etcd, Synod doesn't depend on this RPC,
    /// because each learner discards old history by itself, by default after ten minutes or more.
    pub(crate) async fn compact(&self, request: CompactionRequest) -> Result<CompactionResponse, EtcdError> {
        self.check_root().await?;
        if request.revision < 0 {
            return Err(EtcdError::Compacted);
        }

        let revision = parse_revision(request.revision).unwrap_or_default();
        // Compacting an already compacted revision must fail. The learner normally reports that
        // case in a *receipt*, an extra message that precedes the write's reply. But there may be
        // no receipt, for example from a learner of release 0.1.1. So before compacting, try to
        // read at `revision - 1`. If that read fails as compacted, `revision` was compacted
        // already.
        let before = Revision(revision.0.saturating_sub(1));
        let read = self.admin_client.list(KeyRange::none()).at(before).with(Consistency::Stale).next().await;
        let (outcome, receipt) = self.write_with_receipt(Operation::Compact { revision }).await?;
        if receipt.is_none() && matches!(read, Err(CallError::Failed(Failure::Compacted { .. }))) {
            return Err(EtcdError::Compacted);
        }

        Ok(CompactionResponse { header: self.header_of_write(outcome, receipt).await? })
    }
}
