//! Etcd's lock service: a lock is the first place in a line of keys, as for our own locks.

use std::time::Duration;

use bytes::Bytes;
use synod_client::{CallError, Failure};
use synod_client::{Client, LeaseId, RecipeError, Turn};
use synod_protocol::command::Refusal;
use tonic::Status;

use crate::Gateway;
use crate::api::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::convert::lease;
use crate::failed::Failed;

/// How long a lock lives whose client has named no lease.
const UNNAMED: Duration = Duration::from_secs(60);

/// A turn that is given up unless its holder hears of it.
struct Unheard {
    client: Client,
    key: Option<Bytes>,
}

impl Drop for Unheard {
    fn drop(&mut self) {
        if let Some(key) = self.key.take() {
            let client = self.client.clone();
            tokio::spawn(async move { client.delete(key).await });
        }
    }
}

impl Gateway {
    pub(crate) async fn lock(&self, request: LockRequest) -> Result<LockResponse, Failed> {
        let turn = self.wait_for_turn(&request.name, request.lease, Bytes::new()).await?.0;
        Ok(LockResponse { header: self.header(self.now().await?), key: turn.key })
    }

    pub(crate) async fn unlock(&self, request: UnlockRequest) -> Result<UnlockResponse, Failed> {
        self.client.delete(request.key).await?;
        Ok(UnlockResponse { header: self.header(self.now().await?) })
    }

    /// Waits to be the first in a line. If the client goes away meanwhile, its place goes too.
    pub(crate) async fn wait_for_turn(
        &self,
        name: &Bytes,
        id: i64,
        value: Bytes,
    ) -> Result<(Turn, LeaseId), Failed> {
        let id = match lease(id) {
            Some(id) => id,
            None => self.client.grant(UNNAMED).await?,
        };
        let line = self.client.line(name);
        // The client may go before the cluster has said that the place is made.
        let mut unheard = Unheard { client: self.client.clone(), key: Some(line.key(id)) };
        let entered = line.enter(id, value).await;
        unheard.key.take_if(|_| matches!(entered, Err(CallError::Failed(_))));
        let turn = entered?;
        turn.first().await?;
        unheard.key = None;
        Ok((turn, id))
    }
}

impl From<RecipeError> for Failed {
    fn from(error: RecipeError) -> Failed {
        match error {
            RecipeError::Call(CallError::Failed(Failure::Refused(Refusal::NoLease))) => Failed::no_lease(),
            RecipeError::Call(error) => error.into(),
            RecipeError::Lost => Failed(Status::unknown("mutex: session is expired")),
            RecipeError::NotANumber => Failed(Status::unknown(error.to_string())),
        }
    }
}
