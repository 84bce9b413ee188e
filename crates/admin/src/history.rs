//! Reads the MVCC history of a key from the learners, for `synod log`, and looks up the time of a
//! slot. Each learner keeps its own history, so one learner may have changes that another has
//! discarded.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::message::{
    HistoryReply, HistoryRequest, Message, QueryResult, RangeQuery, ToClient, ToLearner, WatchEvent,
};
use synod_protocol::{Cluster, Control, LearnerId, Revision, Slot};

use crate::chunk_fetcher::{ChunkFetcher, ChunkRequest, Pipeline};
use crate::membership;
use crate::rpc::{self, Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;

/// Timeout for one reply, and for retrying while learners are busy.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before a retry when a learner is busy, for instance because of fair scheduling.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for looking up the time of a slot. That time is only displayed, so the lookup may fail.
const SLOT_TIME_TIMEOUT: Duration = Duration::from_secs(1);

/// No learner provided the requested history.
#[derive(Debug, thiserror::Error)]
#[error("cannot read the history from any learner ({0})")]
pub struct HistoryUnavailable(String);

/// Each learner's reply to a request that no learner could serve.
pub type Replies = BTreeMap<LearnerId, Result<HistoryReply, RpcError>>;

impl HistoryUnavailable {
    /// Describes each learner's reply. `obstacle` may return a more precise reason why a learner
    /// can't serve the request.
    pub fn new<'a>(replies: &Replies, obstacle: impl Fn(LearnerId) -> Option<&'a str>) -> Self {
        let each = replies.iter().map(|(learner, reply)| match (reply, obstacle(*learner)) {
            (Ok(HistoryReply::Forgotten), _) => format!("{learner} has discarded it"),
            (Ok(HistoryReply::Refused(refusal)), _) => format!("{learner}: {refusal}"),
            (_, Some(obstacle)) => format!("{learner}: {obstacle}"),
            (Ok(_), None) => format!("{learner} can't provide the history at the moment"),
            (Err(error @ (RpcError::Silent(_) | RpcError::Closed)), None) => {
                format!("{learner}: {error} (its release may not support this request)")
            }
            (Err(error), None) => format!("{learner}: {error}"),
        });
        HistoryUnavailable(each.collect::<Vec<_>>().join("; "))
    }
}

/// A request to a learner: either to send the history of a key, or to retain the history that an
/// archive still needs.
pub struct HistoryFetch(pub HistoryRequest);

impl ChunkRequest for HistoryFetch {
    type Chunk = HistoryReply;

    async fn send(&mut self, learner: &mut Pipeline) -> Result<HistoryReply, RpcError> {
        let learner = learner.connection();
        if matches!(self.0, HistoryRequest::Key { .. }) && !catch_up(learner).await? {
            return Ok(HistoryReply::Later);
        }
        let message = Message::Learner(ToLearner::Recall(self.0.clone()));
        let reply = learner.call(&message, |reply| match reply {
            ToClient::Recalled(page_reply) => Some(page_reply),
            other => rpc::ignore_unrelated(&other),
        });
        reply.await
    }
}

/// Returns the time of `slot` by the leader's clock, in microseconds since 1970, or `None` if no
/// learner knows that time. Learners know it only for recent slots, so use this for the slot of a
/// read or backup that has just finished.
pub async fn slot_time(file: &Cluster, slot: Slot) -> Option<u64> {
    match ask_slot_time(&ScopedCluster::of(file), slot).await {
        Some(time_us) => Some(time_us),
        None => ask_slot_time(&ScopedCluster::of(&membership::current_cluster(file).await), slot).await,
    }
}

async fn ask_slot_time(cluster: &ScopedCluster, slot: Slot) -> Option<u64> {
    let mut replies = FuturesUnordered::new();
    for &learner in cluster.learners.keys().chain(cluster.observers.keys()) {
        replies.push(async move {
            let connection = cluster.connect(learner.into(), SLOT_TIME_TIMEOUT).await;
            let mut connection = connection.ok()?;
            let extract = |reply| if let Control::SlotTime(time_us) = reply { Some(time_us) } else { None };
            connection.control(&Control::AskSlotTime(slot), extract).await.ok()?
        });
    }
    while let Some(reply) = replies.next().await {
        if reply.is_some() {
            return reply;
        }
    }
    None
}

/// Makes a linearizable read, which waits until the learner has caught up. A lagging learner might
/// not have applied a compaction yet, and would return changes that were compacted. Returns false
/// if the learner is busy.
async fn catch_up(learner: &mut Connection) -> Result<bool, RpcError> {
    let query = ToLearner::Look(RangeQuery::read_barrier(0));
    let extract = |reply| match reply {
        ToClient::Seen(reply) => Some(matches!(reply.sight, QueryResult::Part(_))),
        other => rpc::ignore_unrelated(&other),
    };
    learner.call(&Message::Learner(query), extract).await
}

/// Calls `on_event` for each change of a key up to revision `newest`, oldest first. `on_event` also
/// gets the time of the change, in microseconds since 1970. Returns the revision up to which
/// changes may be missing because learners have discarded them, or 0 if none are missing.
pub async fn key_history(
    cluster: &Cluster,
    key: &Bytes,
    newest: Revision,
    mut on_event: impl FnMut(u64, WatchEvent),
) -> Result<Revision, HistoryUnavailable> {
    let cluster = &ScopedCluster::of(&membership::current_cluster(cluster).await);
    let mut learners = ChunkFetcher::new(cluster.learners.keys().copied().collect(), None, RPC_TIMEOUT);
    let (mut compacted, mut reached) = (Revision::ZERO, Revision::ZERO);
    let parts = |reply: &HistoryReply| {
        let HistoryReply::Key { after, upto, events } = reply else { return None };
        Some((*after, *upto, events.clone()))
    };

    let mut waited = Duration::ZERO;
    while reached < newest {
        let contiguous = |reply: &HistoryReply| parts(reply).filter(|(after, ..)| *after == reached);
        let mut request = HistoryFetch(HistoryRequest::Key { key: key.clone(), after: reached });
        let reply = learners.fetch_from_any(cluster, &mut request, contiguous).await;

        let is_deferred =
            |replies: &Replies| replies.values().any(|it| matches!(it, Ok(HistoryReply::Later)));
        if reply.as_ref().is_err_and(is_deferred) && waited < RPC_TIMEOUT {
            waited += BUSY_RETRY_INTERVAL;
            tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
            continue;
        }
        waited = Duration::ZERO;

        // If no learner has the changes right after `reached`, use the history that reaches back
        // furthest.
        let (after, upto, events) = reply.or_else(|replies| {
            let longest = replies.values().flatten().filter_map(parts).min_by_key(|(after, ..)| *after);
            longest.ok_or_else(|| HistoryUnavailable::new(&replies, |_| None))
        })?;
        if after > reached {
            compacted = after;
        }
        events.into_iter().for_each(|(time_us, event)| on_event(time_us, event));
        reached = upto;
    }
    Ok(compacted)
}
