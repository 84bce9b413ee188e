//! Chooses the learner that a backup, an archiver or a restore works with. Backups and archivers
//! fetch their chunks from that learner, and restores receive their replies from it.
//!
//! The cluster file may be out of date, and learners may be down, lagging or joining. So this
//! module first *locates* the learners: it discovers the members, requests each learner's status,
//! and ranks the learners. The nearest learner that has caught up is tried first. The learners are
//! located again when the ranking may be outdated, for example after no learner could serve a
//! request.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt};
use synod_admin::ScopedCluster;
use synod_admin::chunk_fetcher::{ChunkFetcher, ChunkRequest, Rejected};
use synod_admin::membership;
use synod_admin::progress::{CatchUp, Progress};
use synod_admin::rpc::{Connection, STATUS_TIMEOUT};
use synod_client::Client;
use synod_protocol::message::{LearnerStatus, Status};
use synod_protocol::{ClusterId, Freshness, LearnerId, NodeId, Slot, StallReport};
use tokio::time::Instant;

/// Timeout for connecting, and then for the next bytes of a chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout of member discovery.
pub(crate) const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// How well a learner suits a transfer. The fields are compared in order, and the lowest rank is
/// the best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_silent: bool,
    /// The learner's applied slot, capped at the slot that the transfer needs, so that all learners
    /// that have caught up rank alike. `None` if the learner is silent or suspects divergence.
    reached: Reverse<Option<Slot>>,
    is_avoided: bool,
    /// Whether the learner has a corrupt file. Such a learner may fail halfway through, and a
    /// backup that is written to a stream can't start over.
    is_corrupt: bool,
    /// When the learner's status arrived. All learners are asked at once, so the nearest answers
    /// first.
    answered_at: Option<Instant>,
}

/// The learners from which a transfer fetches.
#[derive(Debug)]
pub(crate) struct Source {
    /// The cluster, with the members that were discovered last.
    cluster: ScopedCluster,
    found_id: Option<ClusterId>,
    has_observers: bool,
    /// Whether to ask the learners about corrupt files, and try the intact learners first.
    prefers_intact: bool,
    /// Each learner's status, if it has answered.
    statuses: BTreeMap<LearnerId, Option<LearnerStatus>>,
    /// A learner that is tried after the others.
    avoided: Option<LearnerId>,
    /// Whether the learners must be located before the next request.
    is_outdated: bool,
    /// The progress of the lagging learners.
    catch_up: Progress<CatchUp>,
    fetcher: ChunkFetcher,
}

impl Source {
    /// The learners of the cluster that `file` describes. If `cluster_id` is given, learners of
    /// other clusters are skipped.
    pub(crate) fn new(file: &ScopedCluster, cluster_id: Option<ClusterId>) -> Source {
        Source {
            cluster: file.affiliated(),
            found_id: None,
            has_observers: false,
            prefers_intact: false,
            statuses: BTreeMap::new(),
            avoided: None,
            is_outdated: true,
            catch_up: Progress::default(),
            fetcher: ChunkFetcher::new(Vec::new(), cluster_id, CHUNK_TIMEOUT),
        }
    }

    /// Uses the file's observers too.
    pub(crate) fn with_observers(self) -> Source {
        Source { has_observers: true, ..self }
    }

    /// For a backup: uses observers too, and prefers learners whose files are intact.
    pub(crate) fn for_backup(self) -> Source {
        Source { prefers_intact: true, ..self.with_observers() }
    }

    /// Adopts members that the caller has discovered, if they are newer. `fetch` itself repeats the
    /// discovery only after a failure. By then, all members that it knows may have been replaced,
    /// and it would have nobody to ask.
    pub(crate) fn learn_members(&mut self, cluster: &ScopedCluster) {
        if cluster.members > self.cluster.members {
            self.cluster = cluster.clone();
            self.is_outdated = true;
        }
    }

    /// Discovers the members, and ranks the learners for a transfer that needs `min_slot`.
    /// Cancel-safe.
    pub(crate) async fn locate(&mut self, min_slot: Slot) {
        if let Ok(membership) = membership::discover(&self.cluster, DISCOVERY_TIMEOUT).await {
            self.cluster = self.cluster.with_cluster(&membership.cluster);
            self.found_id = Some(membership.id);
        }

        let observers = self.cluster.observers.keys().filter(|_| self.has_observers);
        let learners: Vec<LearnerId> = self.cluster.learners.keys().chain(observers).copied().collect();
        let poller = self.cluster.poller(learners, STATUS_TIMEOUT);
        let prefers_intact = self.prefers_intact;
        let ask = |mut connection: Connection| async move {
            let status = connection.status().await?;
            let answered_at = Instant::now();
            let is_corrupt = prefers_intact && matches!(connection.corruption().await, Ok(Some(_)));
            Ok((status, answered_at, is_corrupt))
        };
        let replies = poller.once(ask).await;

        let mut ranked = Vec::new();
        self.statuses.clear();
        for (learner, reply) in replies {
            let is_corrupt = matches!(reply, Ok((_, _, true)));
            let (status, answered_at) = match reply {
                Ok((Status::Learner(status), at, _)) => (Some(status), Some(at)),
                Ok((Status::Acceptor(_) | Status::Proposer(_), ..)) | Err(_) => (None, None),
            };
            let reached = status.as_ref().filter(|it| !it.in_doubt).map(|it| it.applied.min(min_slot));
            let rank = Rank {
                is_silent: status.is_none(),
                reached: Reverse(reached),
                is_avoided: self.avoided == Some(learner),
                is_corrupt,
                answered_at,
            };
            ranked.push((rank, learner));
            self.statuses.insert(learner, status);
        }

        ranked.sort_unstable();
        self.fetcher.set_learners(ranked.into_iter().map(|(_, learner)| learner).collect());
        self.is_outdated = false;
    }

    /// Sends `request` to one learner after another, until `accept` returns a result. Cancel-safe.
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

    /// Locates the learners, and moves the session of `client` to the best learner, if any usable
    /// learner answers. Cancel-safe.
    pub(crate) async fn attach(&mut self, client: &Client, min_slot: Slot) {
        self.locate(min_slot).await;
        if self.newest_slot().is_some() {
            client.attach_to(&self.cluster, self.learner());
        }
    }

    /// Sends a request to each learner that was located. Returns whether all have replied.
    pub(crate) async fn broadcast<R: ChunkRequest>(&mut self, request: &mut R) -> bool {
        let replies = self.fetcher.fetch_from_any(&self.cluster, request, |_| None::<()>).await;
        replies.err().is_some_and(|replies| replies.values().all(Result::is_ok))
    }

    /// Asks the learners whether the cluster is new, loading or serving, and for its lineage.
    /// Returns the first reply from a learner that has applied `min_slot`.
    pub(crate) async fn freshness(&self, min_slot: Slot) -> Option<Freshness> {
        let ask = |learner: &LearnerId| {
            let learner = NodeId::from(*learner);
            async move { self.cluster.connect(learner, STATUS_TIMEOUT).await.ok()?.freshness().await.ok() }
        };
        let mut replies: FuturesUnordered<_> = self.statuses.keys().map(ask).collect();
        while let Some(reply) = replies.next().await {
            if reply.is_some_and(|it| it.applied >= min_slot && it.stage.is_some()) {
                return reply;
            }
        }
        None
    }

    /// Receives the chunks that are already in flight. Cancel-safe.
    pub(crate) async fn read_ahead(&mut self) {
        self.fetcher.read_ahead().await;
    }

    /// The learner that gets the next request. After `locate`, this is the best-ranked learner.
    /// After a successful `fetch`, it is the learner that has sent the chunk.
    pub(crate) fn learner(&self) -> LearnerId {
        self.fetcher.learner()
    }

    /// See [`ChunkFetcher::connections`].
    pub(crate) fn connections(&self) -> u64 {
        self.fetcher.connections()
    }

    /// Prefers the other learners over `learner` from now on.
    pub(crate) fn avoid(&mut self, learner: LearnerId) {
        (self.avoided, self.is_outdated) = (Some(learner), true);
    }

    pub(crate) fn cluster(&self) -> &ScopedCluster {
        &self.cluster
    }

    /// The id of the cluster that was discovered last.
    pub(crate) fn found_id(&self) -> Option<ClusterId> {
        self.found_id
    }

    /// The highest applied slot among the learners that don't suspect divergence.
    pub(crate) fn newest_slot(&self) -> Option<Slot> {
        self.statuses.values().flatten().filter(|status| !status.in_doubt).map(|status| status.applied).max()
    }

    /// The last slot that any learner knows to be chosen.
    pub(crate) fn chosen_slot(&self) -> Slot {
        self.statuses.values().flatten().map(|it| it.known.max(it.applied)).max().unwrap_or_default()
    }

    /// The learners that haven't reported their status, or that suspect divergence.
    pub(crate) fn unusable(&self) -> impl Iterator<Item = LearnerId> {
        self.statuses.iter().filter(|(_, it)| it.as_ref().is_none_or(|it| it.in_doubt)).map(|(id, _)| *id)
    }

    /// Whether any learner below `min_slot` has made progress since the last call.
    pub(crate) fn is_catching_up(&mut self, min_slot: Slot) -> bool {
        let mut has_advanced = false;
        for (learner, status) in &self.statuses {
            if let Some(status) = status.as_ref().filter(|status| status.applied < min_slot) {
                has_advanced |= self.catch_up.record_learner(*learner, status);
            }
        }
        has_advanced
    }

    /// A sentence for each learner whose status shows why it can't serve `min_slot`.
    pub(crate) fn troubles(&self, min_slot: Slot) -> impl Iterator<Item = String> {
        self.statuses.iter().filter_map(move |(learner, status)| match (status, self.obstacle(*learner)) {
            (_, Some(obstacle)) => Some(format!("{learner}: {obstacle}")),
            (None, None) => Some(format!("{learner} doesn't answer")),
            (Some(it), None) => (it.applied < min_slot).then(|| describe_lag(*learner, it.applied, min_slot)),
        })
    }

    /// Whether `learner` has reported that it will serve the last request later.
    pub(crate) fn has_deferred(&self, learner: LearnerId) -> bool {
        self.fetcher.notice(learner).is_some() && !self.is_unreadable(learner)
    }

    /// Whether `learner` has failed the last request, because it can't read a record.
    pub(crate) fn is_unreadable(&self, learner: LearnerId) -> bool {
        self.fetcher.notice(learner).is_some_and(|notice| notice.name == StallReport::UNREADABLE)
    }

    /// Why `learner` can't serve requests, according to its response to the last request or else
    /// its status.
    pub(crate) fn obstacle(&self, learner: LearnerId) -> Option<&str> {
        self.fetcher.notice(learner).map(|notice| notice.reason.as_str()).or(
            match self.statuses.get(&learner) {
                Some(Some(status)) if status.in_doubt => Some("its state may have diverged"),
                Some(Some(status)) if status.transfer.is_some() => Some("it is fetching a peer's snapshot"),
                Some(_) | None => None,
            },
        )
    }
}

pub(crate) fn describe_lag(learner: LearnerId, applied: Slot, min_slot: Slot) -> String {
    format!("{learner} has applied slot {applied}, and slot {min_slot} is needed")
}
