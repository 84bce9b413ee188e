//! Emulates etcd's metrics for its log, disks and peers, with data from the cluster's acceptors,
//! proposers and learners.
//!
//! On each scrape, the gateway *polls* every process for its status and its counters. These polls
//! happen only when the gateway is scraped. The results are mapped to etcd's terms:
//!
//! - An acceptor's journal corresponds to etcd's write-ahead log.
//! - A slot corresponds to a proposal.
//! - A *step* is one iteration of a process's event loop. The process's counters call steps
//!   `turns`. A learner's step corresponds to a commit to etcd's backend.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join;
use synod_admin::ScopedCluster;
use synod_admin::rpc::{Connection, RpcError};
use synod_console::MetricsPage;
use synod_protocol::message::Status;
use synod_protocol::trace::histogram::DurationHistogram;
use synod_protocol::{NodeId, Revision};
use tokio::time::Instant;

use crate::convert::{database_bytes, etcd_revision};
use crate::membership::poller::ClusterPoller;

/// How long a process may take to accept a connection, and then for each reply.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The duration above which a step counts as slow: about 131 ms. This is the histogram bound that
/// is closest to etcd's threshold of 100 ms.
const SLOW_STEP_US: u64 = 1 << 17;

/// The metrics of one process, accumulated over all polls.
#[derive(Default)]
struct Peer {
    /// The number of seconds for which the process didn't respond, as far as the polls show. It is
    /// exported as etcd's count of failed sends to a peer, and etcd's alert checks how fast that
    /// count grows. A count of failed polls would be unsuitable, because its growth would depend on
    /// the scrape interval.
    failures: u64,
    round_trips: DurationHistogram,
    /// The durations of an acceptor's syncs or a learner's steps, as the process last reported
    /// them.
    commits: DurationHistogram,
    /// The number of slow steps since the process started.
    slow_steps: u64,
}

/// One process's reply to a poll.
struct Reply {
    status: Status,
    round_trip: Duration,
    commits: DurationHistogram,
    slow_steps: u64,
    free_bytes: Option<u64>,
    expired_leases: Option<u64>,
}

/// Counts the cluster's expired leases. Every learner counts all expiries in the cluster, but its
/// count returns to 0 when it restarts. This total survives such restarts.
#[derive(Default)]
struct ExpiredLeases {
    total: u64,
    /// Each learner's count, from the last poll that at least one learner answered.
    counts: BTreeMap<NodeId, u64>,
}

impl ExpiredLeases {
    /// Updates the total from the learners' current `counts`. All learners count the same expiries,
    /// so the increase of one learner's count is enough. That learner must have answered the last
    /// poll too, and its count must not have dropped. If there is no such learner, all counts are
    /// assumed to have started from 0 since the last poll, and the highest count is added.
    fn update(&mut self, counts: BTreeMap<NodeId, u64>) {
        let Some(highest) = counts.values().max() else { return };
        let increase = counts.iter().find_map(|(node, count)| count.checked_sub(*self.counts.get(node)?));
        self.total += increase.unwrap_or(*highest);
        self.counts = counts;
    }
}

/// The results of all polls so far.
#[derive(Default)]
pub(super) struct Processes {
    /// The cluster's description, with the members that the last successful discovery found.
    cluster: Option<ScopedCluster>,
    /// When the last poll began.
    polled_at: Option<Instant>,
    peers: BTreeMap<NodeId, Peer>,
    /// Whether any acceptor has ever answered.
    reaches_acceptors: bool,
    /// The highest chosen slot, as the most advanced learner last reported it. `applied` and `keys`
    /// come from the same learner.
    chosen: u64,
    applied: u64,
    keys: u64,
    /// The size to which the database can grow. It is the lower of two limits: the storage quota,
    /// and the current size plus the free space on the fullest disk of any process.
    quota_bytes: Option<u64>,
    /// The oldest revision that can still be read.
    oldest: Option<Revision>,
    /// The number of revisions that the history has discarded since the first poll.
    dropped_revisions: u64,
    /// The total number of slow steps of all learners, across their restarts.
    slow_applies: u64,
    /// The total number of slow steps of all proposers, across their restarts. It is exported as
    /// etcd's count of heartbeats that the leader sent late.
    late_heartbeats: u64,
    /// The number of learners that are fetching a snapshot.
    transfers: usize,
    expired_leases: ExpiredLeases,
}

impl Processes {
    /// Polls all members. Does nothing if a poll has begun after `asked_at`, because its results
    /// are fresh enough. `file` is the cluster as the cluster file describes it.
    pub(super) async fn poll_unless_since(
        &mut self,
        asked_at: Instant,
        file: &ScopedCluster,
        poller: &ClusterPoller,
    ) {
        if self.polled_at.is_some_and(|polled_at| polled_at > asked_at) {
            return;
        }

        let began = Instant::now();
        let cluster = self.cluster.get_or_insert_with(|| file.clone());
        if let Some(members) = cluster.discover_members(TIMEOUT).await {
            *cluster = file.locate_members(&members.rosters, TIMEOUT).await;
        }
        let (replies, oldest) = join(
            cluster.poller_of_members(TIMEOUT).once(poll_process),
            Box::pin(poller.oldest_revision(TIMEOUT)),
        )
        .await;
        if let Some(oldest) = oldest {
            let before = self.oldest.replace(oldest).unwrap_or(oldest);
            self.dropped_revisions += oldest.0.saturating_sub(before.0);
        }

        let interval_s = self.polled_at.replace(began).map_or(0, |last| (began - last).as_secs()).max(1);
        self.peers.retain(|node, _| replies.iter().any(|(member, _)| member == node));

        // A firewall may separate the gateways from all acceptors, which isn't a fault. So as long
        // as no acceptor has ever replied and the cluster has a leader, the loop below omits the
        // acceptors instead of counting failures.
        let is_acceptor = |node: &NodeId| matches!(node, NodeId::Acceptor(_));
        self.reaches_acceptors |= replies.iter().any(|(node, reply)| is_acceptor(node) && reply.is_ok());

        let expired =
            replies.iter().filter_map(|(node, reply)| Some((*node, reply.as_ref().ok()?.expired_leases?)));
        self.expired_leases.update(expired.collect());

        let mut learners = Vec::new();
        let mut free_bytes = None;
        for (node, reply) in replies {
            if is_acceptor(&node) && !self.reaches_acceptors && poller.has_leader() {
                continue;
            }

            let peer = self.peers.entry(node).or_default();
            let Ok(reply) = reply else {
                peer.failures += interval_s;
                continue;
            };
            peer.round_trips.record(reply.round_trip.as_micros() as u64);
            peer.commits = reply.commits;

            // A lower count means that the process has restarted, and counts from 0 again.
            let new_slow_steps = reply.slow_steps.checked_sub(peer.slow_steps).unwrap_or(reply.slow_steps);
            peer.slow_steps = reply.slow_steps;
            match reply.status {
                Status::Learner(_) => self.slow_applies += new_slow_steps,
                Status::Proposer(_) => self.late_heartbeats += new_slow_steps,
                Status::Acceptor(_) => {}
            }

            let is_full = match &reply.status {
                Status::Acceptor(acceptor) => acceptor.full,
                Status::Learner(learner) => learner.full,
                Status::Proposer(_) => false,
            };
            free_bytes = free_bytes.into_iter().chain(if is_full { Some(0) } else { reply.free_bytes }).min();
            if let Status::Learner(learner) = reply.status {
                learners.push(learner);
            }
        }

        self.transfers = learners.iter().filter(|learner| learner.transfer.is_some()).count();
        if let Some(learner) = learners.iter().max_by_key(|learner| learner.applied) {
            (self.chosen, self.applied) = (learner.known.max(learner.applied).0, learner.applied.0);
            self.keys = learner.keys;
            let disk_bytes = free_bytes.map(|free_bytes| free_bytes.saturating_add(database_bytes(learner)));
            self.quota_bytes =
                learner.total.map(|quota| quota.most_bytes).into_iter().chain(disk_bytes).min();
        }
    }

    pub(super) fn render(&self, page: &mut MetricsPage) {
        page.counter("etcd_server_proposals_committed_total", "Highest chosen (committed) log slot.")
            .value(self.chosen as f64);
        page.counter("etcd_server_proposals_applied_total", "Highest applied log slot.")
            .value(self.applied as f64);
        page.gauge("etcd_debugging_mvcc_keys_total", "Number of keys in the store.").value(self.keys as f64);
        page.counter("etcd_debugging_server_lease_expired_total", "Number of leases that have expired.")
            .value(self.expired_leases.total as f64);
        if let Some(bytes) = self.quota_bytes {
            let help = "The storage quota, or the store's size plus the smallest free disk space of any process, \
                 whichever is less.";
            page.gauge("etcd_server_quota_backend_bytes", help).value(bytes as f64);
        }

        let compacted = self.oldest.filter(|oldest| *oldest > Revision::ZERO).map_or(0, etcd_revision);
        page.gauge("etcd_debugging_mvcc_compact_revision", "Revision at which the retained history begins.")
            .value(compacted as f64);
        page.counter(
            "etcd_debugging_mvcc_db_compaction_keys_total",
            "Number of revisions that have been dropped from the history.",
        )
        .value(self.dropped_revisions as f64);
        page.counter(
            "etcd_server_slow_apply_total",
            "Number of iterations of learners' event loops that took over 0.13 s.",
        )
        .value(self.slow_applies as f64);
        page.counter(
            "etcd_server_heartbeat_send_failures_total",
            "Number of iterations of proposers' event loops that took over 0.13 s.",
        )
        .value(self.late_heartbeats as f64);
        page.gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "Number of learners that are fetching a snapshot.",
        )
        .value(self.transfers as f64);

        page.histograms("etcd_disk_wal_fsync_duration_seconds", "Duration of acceptors' syncs to disk.");
        for (node, peer) in self.peers.iter().filter(|(node, _)| matches!(node, NodeId::Acceptor(_))) {
            add_durations(page, ("node", node), &peer.commits);
        }
        page.histograms(
            "etcd_disk_backend_commit_duration_seconds",
            "Duration of the iterations of learners' event loops, in which they apply the log.",
        );
        for (node, peer) in self.peers.iter().filter(|(node, _)| matches!(node, NodeId::Learner(_))) {
            add_durations(page, ("node", node), &peer.commits);
        }

        page.histograms(
            "etcd_network_peer_round_trip_time_seconds",
            "Time that a process took to answer this gateway's poll for metrics.",
        );
        for (node, peer) in &self.peers {
            add_durations(page, ("To", node), &peer.round_trips);
        }
        page.counter(
            "etcd_network_peer_sent_failures_total",
            "Seconds during which a process didn't answer this gateway's polls for metrics.",
        );
        for (node, peer) in &self.peers {
            page.labelled([("To", node)], peer.failures as f64);
        }
    }
}

/// Requests one process's status and counters.
async fn poll_process(mut connection: Connection) -> Result<Reply, RpcError> {
    let began = Instant::now();
    let status = connection.status().await?;
    let round_trip = began.elapsed();
    let trace = connection.counters().await?;
    let steps = &trace.counts.turns;
    let quick_steps = steps.cumulative_buckets().find(|(us, _)| *us >= SLOW_STEP_US);
    let slow_steps = quick_steps.map_or(0, |(_, quick)| steps.count() - quick);

    let health = if matches!(status, Status::Learner(_)) { Some(connection.health().await?) } else { None };
    let expired_leases = health.and_then(|health| health.expired_leases);

    // Choose the durations to report as disk commits. For an acceptor, these are its syncs. For a
    // learner, they are its steps: its checkpoints run in the background, and don't delay writes.
    let commits = if matches!(status, Status::Learner(_)) { trace.counts.turns } else { trace.counts.synced };
    Ok(Reply { status, round_trip, commits, slow_steps, free_bytes: trace.health.free_bytes, expired_leases })
}

fn add_durations(page: &mut MetricsPage, label: (&'static str, &NodeId), durations: &DurationHistogram) {
    let seconds = |us: u64| us as f64 / 1e6;
    let buckets = durations.cumulative_buckets().map(|(us, count)| (seconds(us), count));
    page.distribution([label], buckets, seconds(durations.sum_us()), durations.count());
}

#[test]
fn each_expired_lease_counts_once_while_learners_restart() {
    let mut expired = ExpiredLeases::default();
    for (counts, total) in [(&[3, 3][..], 3), (&[5, 4], 5), (&[], 5), (&[5, 5], 5), (&[0, 6], 6), (&[1], 7)] {
        let learners = (1..).map(|id| synod_protocol::LearnerId(id).into());
        expired.update(learners.zip(counts.iter().copied()).collect());
        assert_eq!(expired.total, total, "{counts:?}");
    }
}
