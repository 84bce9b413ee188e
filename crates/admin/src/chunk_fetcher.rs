//! Fetches a snapshot, history or key digests from learners, chunk by chunk.
//!
//! The fetcher owns the connections. It stays with one learner, and fails over round-robin. The
//! messages and the position in the data belong to a [`ChunkRequest`]. So each kind of request
//! decides for itself whether another learner can continue where the last one stopped.

mod pipeline;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use synod_link::LinkError;
use synod_protocol::{ClusterId, LearnerId, StallReport};

use crate::rpc::RpcError;
use crate::scoped_cluster::ScopedCluster;
pub use pipeline::Pipeline;

/// The request for the next chunk of a transfer.
pub trait ChunkRequest {
    /// A learner's answer.
    type Chunk;

    /// Sends the request, and waits for its reply.
    fn send(&mut self, learner: &mut Pipeline) -> impl Future<Output = Result<Self::Chunk, RpcError>> + Send;
}

/// Each learner's reply to a request that no learner could serve.
pub type Rejected<R> = BTreeMap<LearnerId, Result<<R as ChunkRequest>::Chunk, RpcError>>;

/// Connections to learners, and the choice of the learner that serves the next chunk.
#[derive(Debug)]
pub struct ChunkFetcher {
    learners: Vec<LearnerId>,
    /// The index of the current learner, modulo the number of learners.
    current: usize,
    /// If set, learners of any other cluster are skipped.
    cluster_id: Option<ClusterId>,
    /// Timeout for connecting, and then for the next bytes of a reply.
    timeout: Duration,
    pipelines: BTreeMap<LearnerId, Pipeline>,
    /// How many connections the fetcher has opened.
    connections: u64,
    /// A learner may send a notice that explains why it postpones a request, or can't serve it.
    /// These are the notices for each learner's last request.
    notices: BTreeMap<LearnerId, StallReport>,
}

impl ChunkFetcher {
    /// Fetches from `learners`, in this order.
    pub fn new(learners: Vec<LearnerId>, cluster_id: Option<ClusterId>, timeout: Duration) -> ChunkFetcher {
        let (pipelines, notices) = Default::default();
        ChunkFetcher { learners, current: 0, cluster_id, timeout, pipelines, connections: 0, notices }
    }

    /// Replaces the learners. The first of them gets the next request.
    pub fn set_learners(&mut self, learners: Vec<LearnerId>) {
        self.pipelines.retain(|learner, _| learners.contains(learner));
        (self.learners, self.current) = (learners, 0);
    }

    /// The learner that gets the next request. Panics if there are no learners.
    pub fn learner(&self) -> LearnerId {
        self.learners[self.current % self.learners.len()]
    }

    /// How many connections the fetcher has opened. A learner's restart breaks its connection. So
    /// if this number is unchanged, the learner that sent the last chunk hasn't restarted in
    /// between.
    pub fn connections(&self) -> u64 {
        self.connections
    }

    /// The reason why `learner` has deferred or failed its last request, if it has reported one.
    pub fn notice(&self, learner: LearnerId) -> Option<&StallReport> {
        self.notices.get(&learner)
    }

    /// Fetches one chunk from the current learner. Cancel-safe: if the future is dropped, the
    /// connection is closed, so that a pending reply can't be mistaken for the reply to a later
    /// request.
    pub async fn fetch<R: ChunkRequest>(
        &mut self,
        cluster: &ScopedCluster,
        request: &mut R,
    ) -> Result<R::Chunk, RpcError> {
        let learner = self.learner();
        self.notices.remove(&learner);
        let mut pipeline = match self.pipelines.remove(&learner) {
            Some(pipeline) => pipeline,
            None => {
                let pipeline = self.connect(cluster, learner).await?;
                self.connections += 1;
                pipeline
            }
        };
        let chunk = request.send(&mut pipeline).await;
        self.notices.extend(pipeline.notice().map(|notice| (learner, notice.clone())));
        if chunk.is_ok() || pipeline.awaits_late_reply() {
            self.pipelines.insert(learner, pipeline);
        }
        chunk
    }

    async fn connect(&self, cluster: &ScopedCluster, learner: LearnerId) -> Result<Pipeline, RpcError> {
        let connection = cluster.connect(learner.into(), self.timeout).await?;
        if self.cluster_id.is_some() && connection.cluster() != self.cluster_id {
            return Err(LinkError::from(io::Error::other(
                "the learner has not confirmed that it belongs to this cluster",
            ))
            .into());
        }
        Ok(Pipeline::new(connection, cluster, self.timeout))
    }

    /// Tries each learner at most once, until `accept` returns a result for a chunk. Cancel-safe.
    pub async fn fetch_from_any<R: ChunkRequest, T>(
        &mut self,
        cluster: &ScopedCluster,
        request: &mut R,
        accept: impl Fn(&R::Chunk) -> Option<T>,
    ) -> Result<T, Rejected<R>> {
        let mut rejected = BTreeMap::new();
        for _ in 0..self.learners.len() {
            let reply = self.fetch(cluster, request).await;
            if let Some(accepted) = reply.as_ref().ok().and_then(&accept) {
                return Ok(accepted);
            }
            rejected.insert(self.learner(), reply);
            self.current += 1;
        }
        Err(rejected)
    }

    /// See `Pipeline::read_ahead`.
    pub async fn read_ahead(&mut self) {
        let learner = self.learner();
        if let Some(pipeline) = self.pipelines.get_mut(&learner) {
            pipeline.read_ahead().await;
        }
    }
}
