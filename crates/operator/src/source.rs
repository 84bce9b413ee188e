//! The source of a backup or an archive: finds the cluster's current learners, and fetches from the
//! best one.
//!
//! The cluster file may be out of date, and learners may be down, lag or join. So the members are
//! discovered, and each learner is asked for its status: at the start, and again whenever no
//! learner has satisfied a request. The nearest learner that has caught up is tried first.

use std::collections::BTreeMap;
use std::time::Duration;

use synod_protocol::message::{LearnerStatus, Status};
use synod_protocol::{Cluster, ClusterId, LearnerId, Slot};
use tokio::time::Instant;

use crate::chunk_fetcher::{ChunkFetcher, ChunkRequest, Rejected};
use crate::membership;
use crate::poller::StatusPoller;
use crate::rpc::STATUS_TIMEOUT;

/// Timeout for connecting, and then for the next bytes of a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of member discovery.
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The learners from which a transfer fetches.
#[derive(Debug)]
pub(crate) struct Source {
    file: Cluster,
    /// The cluster with the members that were discovered last, and its id.
    cluster: Cluster,
    found_id: Option<ClusterId>,
    has_observers: bool,
    /// Each learner's status, if it has answered.
    statuses: BTreeMap<LearnerId, Option<LearnerStatus>>,
    /// A learner that is tried after the others.
    avoided: Option<LearnerId>,
    /// Whether the learners must be located before the next request.
    is_outdated: bool,
    fetcher: ChunkFetcher,
}

impl Source {
    /// The learners of the cluster that `file` describes. With an id, only those of that cluster.
    pub(crate) fn new(file: &Cluster, cluster_id: Option<ClusterId>) -> Source {
        Source {
            file: file.clone(),
            cluster: file.clone(),
            found_id: None,
            has_observers: false,
            statuses: BTreeMap::new(),
            avoided: None,
            is_outdated: true,
            fetcher: ChunkFetcher::new(Vec::new(), cluster_id, CHUNK_TIMEOUT),
        }
    }

    /// Uses the file's observers too.
    pub(crate) fn with_observers(self) -> Source {
        Source { has_observers: true, ..self }
    }

    /// Discovers the members, and ranks the learners for a transfer that needs `min_slot`.
    /// Cancel-safe.
    pub(crate) async fn locate(&mut self, min_slot: Slot) {
        let mut found = membership::discover(&self.cluster, DISCOVERY_TIMEOUT).await;
        if found.is_err() && self.cluster != self.file {
            found = membership::discover(&self.file, DISCOVERY_TIMEOUT).await;
        }
        if let Ok(membership) = found {
            (self.cluster, self.found_id) = (membership.cluster, Some(membership.id));
        }
        let observers = self.cluster.observers.keys().filter(|_| self.has_observers);
        let learners: Vec<LearnerId> = self.cluster.learners.keys().chain(observers).copied().collect();
        let poller = StatusPoller::new(&self.cluster, learners, STATUS_TIMEOUT);
        let replies = poller
            .once(|mut connection| async move { Ok((connection.status().await?, Instant::now())) })
            .await;
        let mut ranked = Vec::new();
        self.statuses.clear();
        for (learner, reply) in replies {
            let (status, answered_at) = match reply {
                Ok((Status::Learner(status), at)) => (Some(status), Some(at)),
                Ok((Status::Acceptor(_) | Status::Proposer(_), _)) | Err(_) => (None, None),
            };
            let is_ready = status.as_ref().is_some_and(|it| !it.in_doubt && it.applied >= min_slot);
            ranked.push(((status.is_none(), !is_ready, self.avoided == Some(learner), answered_at), learner));
            self.statuses.insert(learner, status);
        }
        ranked.sort_unstable();
        self.fetcher.set_learners(ranked.into_iter().map(|(_, learner)| learner).collect());
        self.is_outdated = false;
    }

    /// Asks one learner after the other, until `accept` returns a result. Cancel-safe.
    pub(crate) async fn fetch<R: ChunkRequest, T>(
        &mut self,
        request: &mut R,
        min_slot: Slot,
        accept: impl Fn(&R::Chunk) -> Option<T>,
    ) -> Result<T, Rejected<R>> {
        if self.is_outdated {
            self.locate(min_slot).await;
        }
        let fetched = self.fetcher.fetch_from_any(&self.cluster, request, accept).await;
        self.is_outdated = fetched.is_err();
        fetched
    }

    /// Sends a request to each learner that was located. Returns whether all have replied.
    pub(crate) async fn broadcast<R: ChunkRequest>(&mut self, request: &mut R) -> bool {
        let replies = self.fetcher.fetch_from_any(&self.cluster, request, |_| None::<()>).await;
        replies.err().is_some_and(|replies| replies.values().all(Result::is_ok))
    }

    /// Receives the chunks that are on their way. Cancel-safe.
    pub(crate) async fn read_ahead(&mut self) {
        self.fetcher.read_ahead().await;
    }

    /// The learner that has sent the last chunk.
    pub(crate) fn learner(&self) -> LearnerId {
        self.fetcher.learner()
    }

    /// Prefers the other learners from now on.
    pub(crate) fn avoid(&mut self, learner: LearnerId) {
        (self.avoided, self.is_outdated) = (Some(learner), true);
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// The id of the cluster that was discovered last.
    pub(crate) fn found_id(&self) -> Option<ClusterId> {
        self.found_id
    }

    /// The last slot that any learner has applied whose state isn't in doubt.
    pub(crate) fn newest_slot(&self) -> Option<Slot> {
        self.statuses.values().flatten().filter(|status| !status.in_doubt).map(|status| status.applied).max()
    }

    /// The learners that gave no status, or whose state is in doubt.
    pub(crate) fn unusable(&self) -> impl Iterator<Item = LearnerId> {
        self.statuses.iter().filter(|(_, it)| it.as_ref().is_none_or(|it| it.in_doubt)).map(|(id, _)| *id)
    }

    /// A number that changes while any learner below `min_slot` is catching up.
    pub(crate) fn catch_up_mark(&self, min_slot: Slot) -> u64 {
        let lagging = self.statuses.values().flatten().filter(|status| status.applied < min_slot);
        lagging.map(|it| it.applied.0 + it.transfer.as_ref().map_or(0, |transfer| transfer.bytes)).sum()
    }

    /// Whether `learner` has said that it will serve the last request later.
    pub(crate) fn has_deferred(&self, learner: LearnerId) -> bool {
        self.fetcher.notice(learner).is_some()
    }

    /// Why `learner` can't serve requests, as far as its status or its notice shows.
    pub(crate) fn obstacle(&self, learner: LearnerId) -> Option<&str> {
        self.fetcher.notice(learner).or(match self.statuses.get(&learner) {
            Some(Some(status)) if status.in_doubt => Some("its state is in doubt"),
            Some(Some(status)) if status.transfer.is_some() => Some("it is fetching a peer's snapshot"),
            Some(_) | None => None,
        })
    }
}
