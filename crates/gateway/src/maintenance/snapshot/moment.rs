//! The moment that a snapshot shows: the state at one slot, and the list of that slot's keys.

use std::time::Duration;

use synod_client::{CallError, Consistency, Failure, KeyValue, List};
use synod_operator::backup::{StateAtSlot, StateFetch, StateFetchError};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::context::CallContext;
use crate::error::EtcdError;
use crate::list_keeper::ListKeeper;

/// As long as a backup waits for a learner that is busy with others, or with a large delete.
const TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Moment {
    pub(super) state: StateAtSlot,
    /// The first key, and the list of the others.
    pub(super) first: Option<KeyValue>,
    pub(super) list: List,
    pub(super) keeper: ListKeeper,
}

impl Moment {
    /// The caller must have root's rights. If a moment can't be read, a later one is tried.
    pub(super) async fn read(ctx: &CallContext, consistency: Consistency) -> Result<Moment, EtcdError> {
        let began = Instant::now();
        loop {
            match Box::pin(Moment::read_once(ctx, consistency)).await {
                Ok(moment) => return Ok(moment),
                // The client has retried already. Only a compaction calls for a later moment.
                Err(StateFetchError::Call(error))
                    if !matches!(error, CallError::Failed(Failure::Compacted { .. })) =>
                {
                    return Err(error.into());
                }
                Err(StateFetchError::Unreadable(why)) => {
                    let text = format!(
                        "this member can't save a snapshot: {why}, and no other learner can stand in; `synod status` says what to do"
                    );
                    return Err(EtcdError::Other(Status::data_loss(text)));
                }
                Err(error) if began.elapsed() >= TIMEOUT => {
                    let text =
                        format!("this member can't save a snapshot ({error}); try again, or ask another one");
                    return Err(EtcdError::Other(Status::unavailable(text)));
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    async fn read_once(ctx: &CallContext, consistency: Consistency) -> Result<Moment, StateFetchError> {
        // The size of the state isn't known yet, so a caller reads only a few at once (I14).
        let _job = ctx.limiter.begin_job().await;
        let (fetch, list) = StateFetch::begin(&ctx.client, consistency).await?;

        let mut list = list.sharing_frames();
        let first = list.next().await?;
        let keeper = ListKeeper::new(ctx.membership.cluster(), &list);

        Ok(Moment { state: fetch.finish().await?, first, list, keeper })
    }
}
