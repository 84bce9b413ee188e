//! Serves etcd's Lock service, using the wait queue of Synod's client library. Each waiting client
//! has a key in that queue, called its *ticket*, and the first ticket holds the lock.

use std::time::Duration;

use bytes::Bytes;
use synod_client::{CallError, Failure, LeaseId, RecipeError, Refusal, Revision, Ticket};
use tonic::Status;

use crate::api::etcdserverpb::DeleteRangeRequest;
use crate::api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::authentication::identity::Login;
use crate::context::CallContext;
use crate::convert::{parse_lease_id, require_key};
use crate::error::EtcdError;
use crate::limits::response_budget::Share;

/// The TTL of the lease that is granted for a request without a lease.
const DEFAULT_LEASE_TTL: Duration = Duration::from_secs(60);

impl CallContext {
    pub(crate) async fn lock(
        &self,
        request: LockRequest,
        login: Option<Login>,
    ) -> Result<LockResponse, EtcdError> {
        let (ticket, _, revision) = self.acquire(&request.name, request.lease, None, login).await?;
        Ok(LockResponse { header: self.header(revision), key: ticket.key })
    }

    pub(crate) async fn unlock(&self, request: UnlockRequest) -> Result<UnlockResponse, EtcdError> {
        require_key(&request.key)?;
        let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
        Ok(UnlockResponse { header: self.delete_range(delete, &mut Share::new(&self.limiter)).await?.header })
    }

    /// Adds a ticket with the lease `id` to the queue `name`, and waits until that ticket is first.
    ///
    /// If the request is cancelled during the wait, the new ticket is removed. Once this function
    /// has succeeded, the ticket stays. So the handler must respond without awaiting anything else.
    /// Otherwise a cancellation could leave a lock that no client knows it holds.
    pub(crate) async fn acquire(
        &self,
        name: &Bytes,
        id: i64,
        value: Option<Bytes>,
        login: Option<Login>,
    ) -> Result<(Ticket, LeaseId, Revision), EtcdError> {
        let id = match parse_lease_id(id) {
            Some(id) => id,
            None => Box::pin(self.client.grant(DEFAULT_LEASE_TTL)).await?,
        };

        // If the client's token becomes invalid during the wait, the client can't remove its ticket
        // any more. So abandoned tickets are removed with the gateway's own permissions.
        let queue = self.client.wait_queue(name).cleaned_up_by(&self.admin_client);
        let login = &login;
        let confirm = move || {
            let login = login.clone().map(Box::new);
            async move {
                match login {
                    Some(mut login) => login.confirm().await,
                    None => Ok(()),
                }
            }
        };

        let acquire = || async {
            match queue.acquire_checked(id, value.clone(), confirm).await {
                Err(RecipeError::Call(error)) => Err(error),
                other => Ok(other),
            }
        };
        match self.under_current_quota(acquire).await.unwrap_or_else(|error| Err(RecipeError::Call(error))) {
            Ok(confirmed) => confirmed.map(|(ticket, revision)| (ticket, id, revision)),
            Err(RecipeError::Call(CallError::Failed(Failure::Refused(Refusal::LeaseExists)))) => {
                Err(EtcdError::Other(Status::failed_precondition(format!(
                    "the key {} exists and isn't attached to this lease: use another lease or name, or delete the key",
                    queue.key(id).escape_ascii()
                ))))
            }
            Err(error) => Err(error.into()),
        }
    }
}
