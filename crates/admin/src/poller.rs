//! Sends one request to many processes concurrently: once, until a condition holds, or
//! continuously.
//!
//! Each process has its own connection and timeout, so a poll takes one timeout no matter how many
//! processes are silent. A single poll returns its replies in the order in which the processes were
//! given. Continuous polls pass on each reply as it arrives, and can follow reconfigurations.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::time::Duration;

use futures::future::{AbortHandle, abortable, join_all};
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use synod_link::{LinkError, Scope};
use synod_protocol::message::Status;
use synod_protocol::{Cluster, NodeId};
use tokio::time::{Instant, sleep};

use crate::rpc::{Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;

/// Time between two attempts to reach a process that doesn't listen yet.
const CONNECT_INTERVAL: Duration = Duration::from_millis(50);

/// Polls a set of processes. `N` is [`NodeId`], or the id type of one role.
#[derive(Debug)]
pub struct StatusPoller<'a, N = NodeId> {
    cluster: &'a Cluster,
    scope: Scope,
    nodes: Vec<N>,
    /// Timeout for connecting, and then for each reply.
    timeout: Duration,
}

/// The callbacks of [`StatusPoller::continuously`].
pub trait PollHandler: Sync {
    /// Sends the requests of one poll to `node`, and consumes the replies.
    fn poll(
        &self,
        node: NodeId,
        connection: &mut Connection,
    ) -> impl Future<Output = Result<(), RpcError>> + Send;

    /// Called when `node` can't be reached, fails a poll, or closes its connection.
    fn on_error(&self, node: NodeId, error: RpcError);

    /// Completes when the next poll of `node` is due.
    fn next_poll(&self, node: NodeId) -> impl Future<Output = ()> + Send;
}

impl ScopedCluster {
    /// Polls `nodes`. Connecting may take `timeout`, and so may each reply.
    pub fn poller<N>(&self, nodes: impl IntoIterator<Item = N>, timeout: Duration) -> StatusPoller<'_, N> {
        StatusPoller {
            cluster: self,
            scope: self.scope().clone(),
            nodes: nodes.into_iter().collect(),
            timeout,
        }
    }

    /// Polls every acceptor, proposer and learner, but no observer.
    pub fn poller_of_members(&self, timeout: Duration) -> StatusPoller<'_> {
        self.poller(self.nodes().map(|(node, _)| node), timeout)
    }

    /// Polls every process of the cluster.
    pub fn poller_of_all(&self, timeout: Duration) -> StatusPoller<'_> {
        self.poller(self.nodes().chain(self.observers()).map(|(node, _)| node), timeout)
    }
}

impl<'a> StatusPoller<'a> {
    /// Polls each process at the handler's pace over a persistent connection, and reconnects after
    /// errors. It runs until the future is dropped.
    pub async fn continuously(&self, handler: &impl PollHandler) {
        join_all(self.nodes.iter().copied().map(|node| self.keep_polling(node, handler))).await;
    }

    /// Like [`StatusPoller::continuously`], for a cluster whose members change. Each item of
    /// `clusters` is a new member list, of which `is_polled` selects the members to poll. A process
    /// keeps its connection as long as its address stays the same. When a process leaves the list,
    /// the handler gets [`RpcError::Closed`] for it.
    pub async fn follow(
        clusters: impl Stream<Item = ScopedCluster>,
        is_polled: impl Fn(NodeId) -> bool,
        timeout: Duration,
        handler: &impl PollHandler,
    ) {
        let mut clusters = std::pin::pin!(clusters);
        let mut polled = BTreeMap::<(NodeId, String), AbortHandle>::new();
        let mut polls = FuturesUnordered::new();
        loop {
            let cluster = tokio::select! {
                biased;
                Some(cluster) = clusters.next() => cluster,
                Some(_aborted) = polls.next() => continue,
                else => return,
            };

            let members = cluster.nodes().filter(|(node, _)| is_polled(*node));
            let members = BTreeSet::from_iter(members.map(|(node, address)| (node, address.to_string())));
            for ((node, _), poll) in polled.iter().filter(|(member, _)| !members.contains(*member)) {
                poll.abort();
                handler.on_error(*node, RpcError::Closed);
            }
            polled.retain(|member, _| members.contains(member));

            for (node, address) in members {
                polled.entry((node, address)).or_insert_with(|| {
                    let cluster = cluster.clone();
                    let (poll, handle) = abortable(async move {
                        cluster.poller([node], timeout).keep_polling(node, handler).await;
                    });
                    polls.push(poll);
                    handle
                });
            }
        }
    }

    async fn keep_polling(&self, node: NodeId, handler: &impl PollHandler) {
        loop {
            if let Err(error) = self.poll_while_connected(node, handler).await {
                handler.on_error(node, error);
                handler.next_poll(node).await;
            }
        }
    }

    /// Polls `node` over one connection. Returns `Ok` if the connection broke between two polls,
    /// which tells the caller to reconnect without a pause.
    async fn poll_while_connected(&self, node: NodeId, handler: &impl PollHandler) -> Result<(), RpcError> {
        let mut connection = Connection::open(&self.scope, self.cluster, node, self.timeout).await?;
        loop {
            handler.poll(node, &mut connection).await?;
            tokio::select! {
                biased;
                () = handler.next_poll(node) => {}
                // A process that dies between two polls is noticed at once.
                error = connection.closed() => {
                    handler.on_error(node, error);
                    return Ok(());
                }
            }
        }
    }
}

impl<'a, N: Copy + Into<NodeId>> StatusPoller<'a, N> {
    /// Connects to every process, and runs `request` on each connection.
    pub async fn once<T, F>(&self, request: impl Fn(Connection) -> F) -> Vec<(N, Result<T, RpcError>)>
    where
        F: Future<Output = Result<T, RpcError>>,
    {
        let request = &request;
        let mut polls = Vec::new();
        for &node in &self.nodes {
            polls.push(async move {
                match Connection::open(&self.scope, self.cluster, node.into(), self.timeout).await {
                    Ok(connection) => (node, request(connection).await),
                    Err(error) => (node, Err(error)),
                }
            });
        }
        join_all(polls).await
    }

    /// Polls the status of all processes every `interval`, until `check` returns a result. Returns
    /// `None` if a poll ends after `deadline` without a result. There is always at least one poll.
    pub async fn until<U>(
        &self,
        interval: Duration,
        deadline: Instant,
        mut check: impl FnMut(Vec<(N, Result<Status, RpcError>)>) -> Option<U>,
    ) -> Option<U> {
        loop {
            let result = check(self.once(|mut connection| async move { connection.status().await }).await);
            if result.is_some() || Instant::now() >= deadline {
                return result;
            }
            sleep(interval).await;
        }
    }

    /// Polls the status of each process every `interval`, until `check` returns a result for any
    /// process. Doesn't wait for the other processes. Returns `None` only if there are no
    /// processes.
    pub async fn first<U>(&self, interval: Duration, check: impl Fn(N, Status) -> Option<U>) -> Option<U> {
        let check = &check;
        let polls = self.nodes.iter().map(|&node| async move {
            loop {
                let connection = Connection::open(&self.scope, self.cluster, node.into(), self.timeout);
                let status = async { connection.await?.status().await }.await;
                match status.ok().and_then(|status| check(node, status)) {
                    Some(result) => return result,
                    None => sleep(interval).await,
                }
            }
        });
        FuturesUnordered::from_iter(polls).next().await
    }

    /// Polls each process every `interval`, until `is_done` has returned true for it once.
    ///
    /// # Errors
    /// Returns the processes that are still pending when a poll ends after `deadline`.
    pub async fn until_each<F>(
        mut self,
        interval: Duration,
        deadline: Instant,
        is_done: impl Fn(Connection) -> F,
    ) -> Result<(), Vec<N>>
    where
        F: Future<Output = Result<bool, RpcError>>,
    {
        loop {
            let replies = self.once(&is_done).await;
            self.nodes = replies
                .into_iter()
                .filter(|(_, done)| !matches!(done, Ok(true)))
                .map(|(node, _)| node)
                .collect();
            if self.nodes.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(self.nodes);
            }
            sleep(interval).await;
        }
    }
}

/// Waits at most `timeout` until all `nodes` accept connections. Use this for processes that may
/// have just been started. A DNS cache may lack a new host's name, or still have its old address.
/// So unknown names and unreachable hosts are retried too. `report` is called once for each process
/// that has to be waited for.
pub(crate) async fn wait_until_listening(
    cluster: &ScopedCluster,
    nodes: impl IntoIterator<Item = NodeId>,
    timeout: Duration,
    mut report: impl FnMut(NodeId),
) {
    let deadline = Instant::now() + timeout;
    let mut reported = BTreeSet::new();
    let all_listen = |replies: Vec<(NodeId, Result<Status, RpcError>)>| {
        let mut all_listen = true;
        for (node, reply) in replies {
            if let Err(RpcError::Link(LinkError::Io(error))) = reply
                && matches!(
                    error.kind(),
                    ErrorKind::ConnectionRefused | ErrorKind::NotFound | ErrorKind::HostUnreachable
                )
            {
                all_listen = false;
                if Instant::now() < deadline && reported.insert(node) {
                    report(node);
                }
            }
        }
        all_listen.then_some(())
    };
    cluster.poller(nodes, timeout).until(CONNECT_INTERVAL, deadline, all_listen).await;
}
