//! Chooses the point in time that a snapshot shows. This module reads the cluster's leases, users
//! and other state at one slot, and starts a list of the keys at the same slot.

use std::time::Duration;

use synod_admin::snapshot::{StateAtSlot, StateFetch, StateFetchError};
use synod_client::{CallError, Consistency, Failure, KeyValue, List};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::context::CallContext;
use crate::error::EtcdError;
use crate::list_keeper::ListKeeper;

/// How long to keep retrying while the learner is busy, for example with sending other snapshots or
/// with a large delete. Synod's own backup command waits equally long.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The cluster's state at one slot.
pub(super) struct Moment {
    pub(super) state: StateAtSlot,
    /// The first key, which was read to start the list. `list` yields the other keys.
    pub(super) first: Option<KeyValue>,
    pub(super) list: List,
    pub(super) keeper: ListKeeper,
}

impl Moment {
    /// Reads the state at the current slot. If that fails, retries at a later slot. The requesting
    /// user must have root's permissions.
    pub(super) async fn read(ctx: &CallContext, consistency: Consistency) -> Result<Moment, EtcdError> {
        let began = Instant::now();
        loop {
            match Box::pin(Moment::read_once(ctx, consistency)).await {
                Ok(moment) => return Ok(moment),
                // Give up, because the Synod client has already retried this request. But don't
                // give up on a compaction error: the next attempt reads at a later slot, and can
                // succeed.
                Err(StateFetchError::Call(error))
                    if !matches!(error, CallError::Failed(Failure::Compacted { .. })) =>
                {
                    return Err(error.into());
                }
                Err(StateFetchError::Unreadable(why)) => {
                    let text = format!(
                        "this member can't save a snapshot: {why}, and no other learner can provide one. \
                         Run `synod status` for the next step"
                    );
                    return Err(EtcdError::Other(Status::data_loss(text)));
                }
                Err(error) if began.elapsed() >= TIMEOUT => {
                    let text = format!(
                        "this member can't save a snapshot: {error}. Try again, or use another member"
                    );
                    return Err(EtcdError::Other(Status::unavailable(text)));
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn read_once(ctx: &CallContext, consistency: Consistency) -> Result<Moment, StateFetchError> {
        // The size of the state isn't known yet, so its memory can't be reserved. Instead, each
        // tenant may run only a few such reads at once (rule I14: memory stays within its limits).
        let _job = ctx.limiter.begin_job().await;
        let (fetch, list) = StateFetch::begin(&ctx.client, consistency).await?;

        let mut list = list.sharing_frames();
        let first = list.next().await?;
        let keeper = ListKeeper::new(ctx.membership.cluster(), &list);

        Ok(Moment { state: fetch.finish().await?, first, list, keeper })
    }
}
