//! History fetch: reads MVCC history from learners. Each learner keeps its own history, so another
//! may have what one lacks.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use synod_protocol::message::{
    HistoryReply, HistoryRequest, Message, QueryResult, RangeQuery, ToClient, ToLearner, WatchEvent,
};
use synod_protocol::{Cluster, ClusterId, LearnerId, Revision};

use crate::chunk_fetcher::{ChunkFetcher, ChunkRequest};
use crate::membership;
use crate::rpc::{self, Connection, RpcError};

/// Timeout for one reply, and for retrying while learners are busy.
const RPC_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause before a retry when a learner is busy, for instance because of fair scheduling.
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// No learner provided the requested history. This holds each learner's reply.
#[derive(Debug, thiserror::Error)]
#[error("no learner provides its history ({}); learners of an earlier release don't support this request", describe_replies(.0))]
pub struct HistoryUnavailable(pub(crate) BTreeMap<LearnerId, Result<HistoryReply, RpcError>>);

fn describe_replies(replies: &BTreeMap<LearnerId, Result<HistoryReply, RpcError>>) -> String {
    let each = replies.iter().map(|(learner, reply)| match reply {
        Ok(HistoryReply::Forgotten) => format!("{learner} has discarded it"),
        Ok(HistoryReply::Refused(refusal)) => format!("{learner}: {refusal}"),
        Ok(HistoryReply::Page(_) | HistoryReply::Held | HistoryReply::Key { .. } | HistoryReply::Later) => {
            format!("{learner} can't provide it at the moment")
        }
        Err(error) => format!("{learner}: {error}"),
    });
    each.collect::<Vec<_>>().join("; ")
}

/// Fetches history from whichever learner has it.
#[derive(Debug)]
pub(crate) struct HistoryClient {
    /// If set, learners of any other cluster are skipped.
    cluster_id: Option<ClusterId>,
    fetcher: ChunkFetcher,
}

impl HistoryClient {
    pub(crate) fn new(cluster_id: Option<ClusterId>) -> HistoryClient {
        HistoryClient { cluster_id, fetcher: ChunkFetcher::new(Vec::new(), 0, RPC_TIMEOUT) }
    }

    /// Tries the learners of `cluster` in turn, until `accept` returns a result. Cancel-safe.
    pub(crate) async fn fetch<T>(
        &mut self,
        cluster: &Cluster,
        request: HistoryRequest,
        accept: impl Fn(&HistoryReply) -> Option<T>,
    ) -> Result<T, HistoryUnavailable> {
        self.fetcher.set_learners(cluster.learners.keys().copied().collect());
        let message = Message::Learner(ToLearner::Recall(request));
        let mut request = HistoryFetch { cluster_id: self.cluster_id, message };
        self.fetcher.fetch_from_any(cluster, &mut request, accept).await.map_err(|rejected| {
            let as_reply = |error| match error {
                FetchError::Rpc(error) => Err(error),
                FetchError::NotReady => Ok(HistoryReply::Later),
            };
            HistoryUnavailable(
                rejected.into_iter().map(|(id, reply)| (id, reply.or_else(as_reply))).collect(),
            )
        })
    }
}

struct HistoryFetch {
    cluster_id: Option<ClusterId>,
    message: Message,
}

#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error(transparent)]
    Rpc(#[from] RpcError),
    #[error("the learner is busy, or doesn't belong to this cluster")]
    NotReady,
}

impl ChunkRequest for HistoryFetch {
    type Chunk = HistoryReply;
    type Error = FetchError;

    async fn send(&mut self, learner: &mut Connection) -> Result<HistoryReply, FetchError> {
        if self.cluster_id.is_some() && learner.cluster() != self.cluster_id {
            return Err(FetchError::NotReady);
        }
        let is_key_request =
            matches!(self.message, Message::Learner(ToLearner::Recall(HistoryRequest::Key { .. })));
        if is_key_request && !catch_up(learner).await? {
            return Err(FetchError::NotReady);
        }
        let reply = learner.call(&self.message, |reply| match reply {
            ToClient::Recalled(page_reply) => Some(page_reply),
            other => rpc::ignore_unrelated(&other),
        });
        Ok(reply.await?)
    }
}

/// Makes a linearizable read, so that a lagging learner shows nothing that was compacted. Returns
/// false if the learner is busy.
async fn catch_up(learner: &mut Connection) -> Result<bool, RpcError> {
    let query = ToLearner::Look(RangeQuery::read_barrier(0));
    let extract = |reply| match reply {
        ToClient::Seen(reply) => Some(matches!(reply.sight, QueryResult::Part(_))),
        other => rpc::ignore_unrelated(&other),
    };
    learner.call(&Message::Learner(query), extract).await
}

/// Calls `on_event` for each change of a key up to revision `newest`, oldest first, with the time
/// of its slot in microseconds. Returns the revision after which the history is complete.
pub async fn key_history(
    cluster: &Cluster,
    key: &Bytes,
    newest: Revision,
    mut on_event: impl FnMut(u64, WatchEvent),
) -> Result<Revision, HistoryUnavailable> {
    let (cluster, mut learners) = (membership::current_cluster(cluster).await, HistoryClient::new(None));
    let (mut compacted, mut reached) = (Revision::ZERO, Revision::ZERO);
    let parts = |reply: &HistoryReply| {
        let HistoryReply::Key { after, upto, events } = reply else { return None };
        Some((*after, *upto, events.clone()))
    };
    let mut waited = Duration::ZERO;
    while reached < newest {
        let contiguous = |reply: &HistoryReply| parts(reply).filter(|(after, ..)| *after == reached);
        let reply = learners
            .fetch(&cluster, HistoryRequest::Key { key: key.clone(), after: reached }, contiguous)
            .await;
        let is_deferred = |unavailable: &HistoryUnavailable| {
            unavailable.0.values().any(|it| matches!(it, Ok(HistoryReply::Later)))
        };
        if reply.as_ref().is_err_and(is_deferred) && waited < RPC_TIMEOUT {
            waited += BUSY_RETRY_INTERVAL;
            tokio::time::sleep(BUSY_RETRY_INTERVAL).await;
            continue;
        }
        waited = Duration::ZERO;
        let (after, upto, events) = reply.or_else(|unavailable| {
            let longest = unavailable.0.values().flatten().filter_map(parts).min_by_key(|(after, ..)| *after);
            longest.ok_or(unavailable)
        })?;
        if after > reached {
            compacted = after;
        }
        events.into_iter().for_each(|(time_us, event)| on_event(time_us, event));
        reached = upto;
    }
    Ok(compacted)
}
