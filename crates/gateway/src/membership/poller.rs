//! Maintains a gateway's view of the cluster: whether there is a leader, the leader's term, which
//! other gateways are running, and how much data is stored.
//!
//! The gateway *polls* each learner and proposer for its status once a second. Each poll of a
//! learner carries this gateway's *card*: its entry for the member list, a heartbeat counter, and
//! the keys that sign authentication tokens. Learners pass the cards on to the other gateways.
//! Gateways therefore don't need to reach each other, and no card is written to the log.
//!
//! In addition, the gateway *probes* the cluster about once a second, with a linearizable read or
//! an empty transaction. A probe shows whether the cluster is serving. It also raises the
//! high-water mark, which is the revision that the gateway's serializable reads must reach.
//!
//! The Raft term in responses is the round of the leader's ballot plus one, because etcd's first
//! leader has term 2. Clients such as Patroni consider a response stale if it has an old term, and
//! trust it otherwise. A response with a new term must therefore include all earlier writes. So
//! once a term is known, it rises only after a probe has raised the high-water mark. A cluster that
//! was loaded from etcd or from a backup adds an offset, so that its terms continue above the old
//! terms.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use synod_admin::membership::gateway_address;
use synod_admin::rpc::{Connection, RpcError};
use synod_admin::{PollHandler, ScopedCluster, StatusPoller};
use synod_client::txn::Txn;
use synod_client::{CallError, Client, Consistency, Failure, KeyRange, Options};
use synod_link::host;
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::{
    Ballot, Cluster, ClusterId, Freshness, Lineage, NodeId, PlacementEdits, ProposerId, Revision, Stage,
    TroubleKind,
};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::convert::database_bytes;
use crate::error::EtcdError;
use crate::membership::high_water::HighWaterMark;
use crate::membership::reports::{Card, Heartbeat, LearnerReports, POLL_TIMEOUT};
use crate::membership::signing_keys::{KeyRing, SigningKey};

/// The interval between two polls of a process.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive failed probes after which the cluster is considered to have no leader.
/// A single probe can fail just because this process was paused.
const FAILURE_THRESHOLD: u32 = 2;
/// The minimum time between two lookups of the roster that are caused by unreachable processes.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between two lookups of the maximum value size. A request that exceeds the known
/// maximum causes an immediate lookup.
const LIMIT_INTERVAL: Duration = Duration::from_secs(30);
/// How long a gateway counts as serving after its heartbeat last changed.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of extra polls that client requests may trigger between two probes.
const MAX_EXTRA_POLLS: u64 = 32;
/// The term that a gateway reports before it has learned of any leader.
const NO_TERM: u64 = 1;
/// The reported database size is a multiple of etcd's page size. It is never 0, because etcdctl
/// divides by it.
const PAGE_BYTES: u64 = 4 << 10;

/// The poller's state, which all threads share.
#[derive(Debug)]
pub(crate) struct ClusterPoller {
    reports: watch::Sender<LearnerReports>,
    /// Changes when a request needs the learners to be polled immediately.
    poll_requested: watch::Sender<()>,
    /// The number of extra polls that client requests have asked for since the last probe.
    extra_polls: AtomicU64,
    /// Triggers a discovery of the roster.
    roster_changed: Notify,
    /// The cluster file's contents, updated with the latest roster that was looked up.
    discovered: watch::Sender<Option<Cluster>>,
    /// When a proposer last reported that it leads.
    leader_seen_at: watch::Sender<Instant>,
    has_leader: watch::Sender<bool>,
    /// See the method `epoch`.
    epoch: AtomicU64,
    epoch_changed: Notify,
    keys: KeyRing,
    /// The highest round of any leader's ballot that the current cluster has reported.
    round: watch::Sender<u64>,
    /// The ballot of the newest leader that the current cluster has reported.
    ballot: Mutex<Ballot>,
    term: AtomicU64,
    /// The offset that is added to `term`. See [`Lineage::base_round`].
    base_term: AtomicU64,
    /// Whether `base_term` may still change, because the cluster is new, loading, or unknown.
    is_unsettled: AtomicBool,
    /// The number of times that `round` has risen.
    leader_changes: AtomicU64,
    /// The random number on this gateway's card.
    instance: u64,
    successful_probes: AtomicU64,
    high_water: HighWaterMark,
    /// The limit on the size of a value, in bytes: the highest that any lookup has found.
    value_limit: AtomicU64,
    /// The client that sends the probes. It is set when `run` starts.
    client: OnceLock<Client>,
}

impl ClusterPoller {
    pub(crate) fn new() -> ClusterPoller {
        let leader_seen_at = watch::Sender::new(Instant::now());
        let has_leader = watch::Sender::new(true);
        let (reports, poll_requested, epoch, round, successful_probes, high_water) = Default::default();
        let keys = KeyRing::new();
        let term = NO_TERM.into();

        ClusterPoller {
            reports,
            poll_requested,
            extra_polls: AtomicU64::new(0),
            roster_changed: Notify::new(),
            discovered: watch::Sender::new(None),
            leader_seen_at,
            has_leader,
            epoch,
            epoch_changed: Notify::new(),
            keys,
            round,
            ballot: Mutex::new(Ballot::NONE),
            term,
            base_term: AtomicU64::new(0),
            is_unsettled: AtomicBool::new(true),
            leader_changes: AtomicU64::new(0),
            instance: host::random(),
            successful_probes,
            high_water,
            value_limit: AtomicU64::new(0),
            client: OnceLock::new(),
        }
    }

    #[inline]
    pub(crate) fn high_water(&self) -> &HighWaterMark {
        &self.high_water
    }

    /// The maximum size of a value as far as it is known, or 0 before the first lookup.
    #[inline]
    pub(crate) fn value_limit(&self) -> u64 {
        self.value_limit.load(Ordering::Relaxed)
    }

    /// Fetches the maximum size of a value from the cluster.
    pub(crate) async fn look_up_value_limit(&self, client: &Client) -> Result<(), CallError> {
        self.value_limit.fetch_max(client.value_limit().await?, Ordering::Relaxed);
        Ok(())
    }

    /// Periodically looks up the maximum size of a value. A large request also causes a lookup. But
    /// a gateway that only serves reads never receives a large request, and must still know how
    /// much memory to reserve for the values that it reads.
    async fn follow_value_limit(&self, client: &Client) {
        loop {
            sleep(LIMIT_INTERVAL).await;
            // After an error, the next iteration tries again.
            let _ = self.look_up_value_limit(client).await;
        }
    }

    /// Returns the oldest revision that a learner can read, if a learner answers in time.
    pub(crate) async fn oldest_revision(&self, patience: Duration) -> Option<Revision> {
        let client = self.client.get()?.with_deadline(patience);
        match client.list(KeyRange::none()).at(Revision::ZERO).with(Consistency::Stale).next().await {
            Ok(_) => Some(Revision::ZERO),
            Err(CallError::Failed(Failure::Compacted { oldest })) => Some(oldest),
            Err(_) => None,
        }
    }

    /// The Raft term in responses.
    #[inline]
    pub(crate) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed) + self.base_term.load(Ordering::Relaxed)
    }

    /// Whether a request has to wait for [`ClusterPoller::settle`].
    #[inline]
    pub(crate) fn is_unsettled(&self) -> bool {
        self.is_unsettled.load(Ordering::Relaxed)
    }

    /// Refreshes the learners' reports, to find out whether the cluster has finished loading. A
    /// load changes the term's offset, and even the first response after the load must include it.
    pub(crate) async fn settle(&self) {
        let first_report = async {
            let _heard = self.reports.subscribe().wait_for(|reports| reports.has_stage).await.is_ok();
            Ok(())
        };
        // Without a leader or a report, the request continues with the term that is known.
        let _ = self.while_has_leader(first_report).await;

        if self.is_unsettled() {
            let _ = timeout(POLL_INTERVAL / 4, self.refresh()).await;
        }
    }

    /// The source from which the cluster was loaded, if it was.
    pub(crate) async fn lineage(&self) -> Option<Lineage> {
        if self.is_unsettled() {
            self.settle().await;
        }
        self.reports.borrow().lineage
    }

    /// Records the stage and the lineage that a learner has reported. A learner that hasn't joined
    /// a cluster yet can't know the cluster's stage. Its report therefore counts only if no learner
    /// has reported before.
    fn on_freshness(&self, reports: &mut LearnerReports, cluster: Option<ClusterId>, freshness: Freshness) {
        let is_settled = freshness.stage.is_none_or(|stage| stage == Stage::Serving);
        let is_first = !std::mem::replace(&mut reports.has_stage, true);
        let is_news = cluster.map_or(is_first, |cluster| reports.settled != Some(cluster));
        if is_news {
            reports.settled = cluster.filter(|_| is_settled);
            reports.lineage = freshness.lineage;
            self.base_term.store(reports.lineage.map_or(0, |it| it.base_round), Ordering::Relaxed);
            self.is_unsettled.store(!is_settled, Ordering::Relaxed);
        }
    }

    /// The number of leaders that this gateway has seen.
    pub(crate) fn leader_changes(&self) -> u64 {
        self.leader_changes.load(Ordering::Relaxed)
    }

    pub(crate) fn instance(&self) -> u64 {
        self.instance
    }

    /// Waits briefly until the leader's term is known. Until then, responses have `NO_TERM`, and
    /// clients would consider them stale.
    pub(crate) async fn wait_for_term(&self) {
        drop(timeout(POLL_INTERVAL, self.round.subscribe().wait_for(|round| *round > 0)).await);
    }

    pub(crate) fn key_ring(&self) -> &KeyRing {
        &self.keys
    }

    /// Returns the signing keys whose tokens this gateway accepts.
    pub(crate) fn accepted_keys(&self) -> Vec<SigningKey> {
        let mut keys = self.keys.keys();
        keys.extend(self.reports.borrow().lasting_keys());
        keys
    }

    /// A counter that rises whenever tokens must be verified again. It rises when the connection to
    /// a learner breaks, because the cluster may have been replaced or rolled back. It also rises
    /// when `merge_cards` finds that tokens have become invalid.
    pub(crate) fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Relaxed)
    }

    /// Waits until the epoch is no longer `epoch`.
    pub(crate) async fn epoch_ended(&self, epoch: u64) {
        let changed = self.epoch_changed.notified();
        if self.epoch() == epoch {
            changed.await;
        }
    }

    fn advance_epoch(&self) {
        self.epoch.fetch_add(1, Ordering::Relaxed);
        self.epoch_changed.notify_waiters();
    }

    /// The id of the cluster. Waits a moment if no learner is connected.
    pub(crate) async fn cluster(&self) -> Result<ClusterId, EtcdError> {
        let known = async {
            loop {
                if let Some(id) = self.reports.borrow().clusters.values().next() {
                    return *id;
                }
                self.poll_requested.send_replace(());
                sleep(POLL_INTERVAL / 50).await;
            }
        };
        timeout(POLL_TIMEOUT, known).await.map_err(|_| EtcdError::NoLeader)
    }

    pub(crate) fn has_leader(&self) -> bool {
        *self.has_leader.borrow()
    }

    fn has_recent_leader(&self) -> bool {
        self.leader_seen_at.borrow().elapsed() < POLL_TIMEOUT
    }

    /// Whether this gateway's probes are failing, and no reachable proposer has recently reported
    /// that it leads.
    pub(crate) fn is_leaderless(&self) -> bool {
        !self.has_leader() && !self.has_recent_leader()
    }

    /// Runs `work`, but fails as soon as there is no leader.
    pub(crate) async fn while_has_leader<T>(
        &self,
        work: impl Future<Output = Result<T, EtcdError>>,
    ) -> Result<T, EtcdError> {
        let mut has_leader = self.has_leader.subscribe();
        tokio::select! {
            biased;
            () = async { drop(has_leader.wait_for(|has| !has).await) } => Err(EtcdError::NoLeader),
            result = work => result,
        }
    }

    /// Whether this gateway's probes are failing, and at least `time` has passed since a proposer
    /// last reported that it leads.
    pub(crate) fn is_cut_off_for(&self, time: Duration) -> bool {
        !self.has_leader() && self.leader_seen_at.borrow().elapsed() >= time
    }

    /// The storage quota, or 0 if there is none.
    pub(crate) fn quota_bytes(&self) -> u64 {
        self.reports.borrow().quota_bytes
    }

    /// The database size that the gateway reports, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.reports.borrow().bytes.max(1).next_multiple_of(PAGE_BYTES)
    }

    /// The recent cards of all gateways.
    pub(crate) fn cards(&self) -> Vec<Card> {
        let reports = self.reports.borrow();
        let card = |(bytes, (since, _)): (&Bytes, &(Instant, Instant))| {
            let Heartbeat { probes, instance, proposer, .. } = Heartbeat::decode(bytes.clone()).ok()?;
            let is_serving = probes.is_none_or(|probes| probes > 0 && since.elapsed() < HEARTBEAT_TIMEOUT);

            // Each heartbeat changes the card's bytes, so `since` is normally the time of the
            // gateway's last heartbeat. But if the card came in a learner's first report, its
            // heartbeat may be much older than `since`.
            let is_news = reports.first_reports.values().all(|first| first != since);
            Some(Card {
                bytes: bytes.clone(),
                is_serving,
                is_stale: probes > Some(0) && !(is_serving && is_news),
                instance,
                proposer: proposer.map(|id| ProposerId(id as u16)),
            })
        };
        reports.cards.iter().filter_map(card).collect()
    }

    /// Whether a learner's first report is so recent that running gateways may still look stale.
    pub(crate) fn awaits_heartbeats(&self) -> bool {
        self.reports.borrow().first_reports.values().any(|first| first.elapsed() < POLL_TIMEOUT)
    }

    /// The proposer that leads, or that led most recently.
    pub(crate) fn leading_proposer(&self) -> ProposerId {
        self.ballot.lock().proposer
    }

    /// Whether any learner reported a problem of this kind in its last poll.
    pub(crate) fn has_trouble(&self, kind: TroubleKind) -> bool {
        self.reports.borrow().troubles.values().flatten().any(|trouble| trouble.kind == kind)
    }

    /// The target of the last MoveLeader request.
    pub(crate) fn named_leader(&self) -> Option<u64> {
        self.reports.borrow().edits.leading_gateway()
    }

    /// Triggers a new *discovery*, which looks up the roster and its members' addresses.
    pub(crate) fn on_roster_changed(&self) {
        self.roster_changed.notify_one();
    }

    /// Triggers a new discovery, and waits briefly for its result. Clients can cause this, so it is
    /// rate-limited (rule A8: no user can monopolize the cluster).
    pub(crate) async fn rediscover(&self) {
        if self.extra_polls.fetch_add(1, Ordering::Relaxed) < MAX_EXTRA_POLLS {
            let mut discovered = self.discovered.subscribe();
            self.on_roster_changed();
            // After a timeout, continue with the members that are already known.
            let _ = timeout(POLL_INTERVAL / 2, discovered.changed()).await;
        }
    }

    /// Returns the cluster that the cluster file describes, but with the most recently discovered
    /// members.
    pub(crate) fn with_members(&self, file: &ScopedCluster) -> ScopedCluster {
        self.discovered.borrow().as_ref().map_or_else(|| file.clone(), |cluster| file.with_cluster(cluster))
    }

    /// Returns the current address of the gateway that the cluster file lists as `entry`. If the
    /// roles on the gateway's host have moved to a new host, the gateway is assumed to have moved
    /// too. Returns `None` if those roles have left the cluster, or if the new host is unclear.
    pub(crate) fn gateway_address(&self, file: &Cluster, entry: &str) -> Option<String> {
        gateway_address(file, self.discovered.borrow().as_ref().unwrap_or(file), entry)
    }

    /// Polls the learners immediately, and waits briefly for the first reply.
    pub(crate) async fn refresh(&self) {
        let mut reports = self.reports.subscribe();
        self.poll_requested.send_replace(());
        // After a timeout, continue with the last reports.
        let _ = timeout(POLL_INTERVAL, reports.changed()).await;
    }

    /// Like [`ClusterPoller::refresh`], but rate-limited, because each refresh wakes every polled
    /// process (rule A8: no user can monopolize the cluster).
    pub(crate) async fn refresh_unless_busy(&self) {
        if self.extra_polls.fetch_add(1, Ordering::Relaxed) < MAX_EXTRA_POLLS {
            self.refresh().await;
        }
    }

    /// Polls until the future is dropped. `member` is this gateway's card, without the heartbeat
    /// and the keys.
    pub(crate) async fn run(&self, file: &ScopedCluster, member: &[u8], proposer: Option<ProposerId>) {
        let (connected, node_failed) = Default::default();
        let polls = Polls { cluster: file, poller: self, member, proposer, connected, node_failed };

        let (rosters, clusters) = futures::channel::mpsc::unbounded();
        let discover = async {
            let mut known = file.clone();
            // Sending can't fail, because the receiver lives as long as this future.
            let _ = rosters.unbounded_send(file.clone());
            loop {
                if let Some(members) = known.discover_members(POLL_TIMEOUT).await {
                    known = file.locate_members(&members.rosters, POLL_TIMEOUT).await;
                    let _ = rosters.unbounded_send(known.clone());
                    self.discovered.send_replace(Some(known.to_cluster()));
                }

                let failure = async {
                    sleep(DISCOVERY_INTERVAL).await;
                    polls.node_failed.notified().await;
                };
                tokio::select! {
                    biased;
                    () = self.roster_changed.notified() => {}
                    () = failure => {}
                }
            }
        };

        let client = self.client.get_or_init(|| {
            Client::connect(file.to_cluster(), Options { deadline: POLL_TIMEOUT }).leaving_idle_sessions()
        });
        let is_polled = |node| !matches!(node, NodeId::Acceptor(_));
        tokio::join!(
            self.probe(client),
            self.follow_value_limit(client),
            discover,
            StatusPoller::follow(clusters, is_polled, POLL_TIMEOUT, &polls)
        );
    }

    /// The delay that slow disks add to a write.
    pub(crate) fn disk_delay(&self) -> Duration {
        self.reports.borrow().disk_delay
    }

    /// Returns the timeout of a linearizable read, given its `usual` timeout on fast disks.
    pub(crate) fn read_timeout(&self, usual: Duration) -> Duration {
        // Add a multiple of the delay, because a read may wait for several disk syncs in a row. For
        // example, a busy acceptor needs six syncs to start a new journal segment.
        usual + 3 * self.disk_delay()
    }

    /// Keeps `has_leader`, the term and the high-water mark up to date.
    async fn probe(&self, client: &Client) {
        let mut rounds = self.round.subscribe();
        let mut failures = 0;
        loop {
            self.extra_polls.store(0, Ordering::Relaxed);
            let round = *rounds.borrow_and_update();
            let mark = self.high_water.get();
            let client = client.with_deadline(self.read_timeout(POLL_TIMEOUT));

            // If a proposer has recently reported that it leads, only the quorum needs checking,
            // and a read does that. Otherwise there may still be a leader that this gateway can't
            // reach, but the learners can. A read wouldn't show that, because it succeeds without a
            // leader. So send an empty transaction, which needs a leader.
            let current = if self.has_recent_leader() {
                client.record("", Consistency::Linearizable).await.map(|read| Some(read.value.revision))
            } else {
                client.txn(Txn::new()).await.map(|done| done.value.seen.map(|seen| seen.revision))
            };
            if let Ok(Some(current)) = current {
                self.high_water.confirm(mark, current);
                // If the round has changed during this probe, leave the term to the next probe.
                if round == *rounds.borrow() {
                    self.term.store(round + 1, Ordering::Relaxed);
                }
            }

            let is_unanswered = matches!(
                current,
                Err(CallError::Unknown
                    | CallError::Failed(Failure::NoQuorum { .. } | Failure::Mismatch { .. }))
            );
            self.successful_probes.fetch_add((!is_unanswered).into(), Ordering::Relaxed);
            failures = if is_unanswered { FAILURE_THRESHOLD.min(failures + 1) } else { 0 };
            self.has_leader
                .send_if_modified(|has| std::mem::replace(has, failures < FAILURE_THRESHOLD) != *has);

            let pause = if is_unanswered { POLL_INTERVAL / 10 } else { host::coalesced(POLL_INTERVAL) };
            // A new round ends the pause early.
            let _ = timeout(pause, rounds.changed()).await;
        }
    }

    /// Records a leader's ballot that a process has reported.
    fn on_leader(&self, ballot: Ballot) {
        let mut highest = self.ballot.lock();
        *highest = ballot.max(*highest);

        let round = ballot.round;
        // Set the first term without waiting for a probe. This term may be outdated, but so may the
        // first term that a restarted etcd member reports.
        let _ = self.term.compare_exchange(NO_TERM, round + 1, Ordering::Relaxed, Ordering::Relaxed);
        let is_new = self.round.send_if_modified(|known| std::mem::replace(known, round.max(*known)) < round);
        self.leader_changes.fetch_add(is_new.into(), Ordering::Relaxed);
    }
}

/// Sends the status poller's requests, and handles the replies.
struct Polls<'a> {
    poller: &'a ClusterPoller,
    cluster: &'a ScopedCluster,
    member: &'a [u8],
    proposer: Option<ProposerId>,
    /// The processes whose last poll succeeded. The value says whether the process is the leader.
    connected: Mutex<BTreeMap<NodeId, bool>>,
    node_failed: Notify,
}

impl Polls<'_> {
    async fn poll_once(&self, node: NodeId, connection: &mut Connection) -> Result<(), RpcError> {
        let poller = self.poller;
        // Report a certificate fault only to learners, because only they keep cards. A gateway in a
        // server doesn't report it, because the server's other roles do.
        let reports_fault = matches!(node, NodeId::Learner(_)) && self.proposer.is_none();
        let fault = reports_fault.then(|| synod_link::gateway_certificate_fault(self.cluster)).flatten();
        let heartbeat = Heartbeat {
            certificate_fault: fault.map(|fault| fault.to_string()),
            probes: Some(poller.successful_probes.load(Ordering::Relaxed)),
            instance: poller.instance,
            proposer: self.proposer.map(|id| id.0.into()),
        };
        let card = poller.keys.card(&[self.member, &heartbeat.encode_to_vec()].concat());

        let (status, cards) = connection.status_and_cards(&card).await?;
        let health = if let NodeId::Learner(_) = node { Some(connection.health().await?) } else { None };
        let cluster = connection.cluster();
        let needs_stage = matches!(node, NodeId::Learner(_))
            && (cluster.is_none() || poller.reports.borrow().settled != cluster);
        let freshness = if needs_stage { Some(connection.freshness().await?) } else { None };

        let leads = matches!(&status, Status::Proposer(proposer) if proposer.phase == PhaseName::Leading);
        self.connected.lock().insert(node, leads);
        match status {
            Status::Learner(learner) => poller.reports.send_modify(|reports| {
                reports.bytes = database_bytes(&learner);
                reports.quota_bytes = learner.total.map_or(0, |quota| quota.most_bytes);
                freshness.inspect(|freshness| poller.on_freshness(reports, cluster, *freshness));
                cards.iter().for_each(|card| poller.keys.merge(card));
                if reports.merge_cards(node, cards) {
                    poller.advance_epoch();
                }

                if let Some(id) = connection.cluster() {
                    reports.clusters.insert(node, id);
                    // A different cluster has its own round numbers, so forget the old cluster's.
                    if reports.last_cluster.replace(id).is_some_and(|last| last != id) {
                        poller.round.send_replace(0);
                        *poller.ballot.lock() = Ballot::NONE;
                        reports.edits = PlacementEdits::default();
                    }
                }

                reports.disk_delay = Duration::from_millis(health.as_ref().map_or(0, |it| it.disk_delay_ms));
                health.iter().for_each(|health| _ = reports.edits.merge(&health.edits));
                reports.troubles.insert(node, health.map(|health| health.troubles).unwrap_or_default());
                poller.on_leader(learner.leader);
            }),
            Status::Proposer(proposer) if leads => {
                poller.leader_seen_at.send_replace(Instant::now());
                poller.on_leader(proposer.ballot);
            }
            Status::Proposer(_) | Status::Acceptor(_) => {}
        }
        Ok(())
    }
}

impl PollHandler for Polls<'_> {
    async fn poll(&self, node: NodeId, connection: &mut Connection) -> Result<(), RpcError> {
        // Once the cluster is known, don't poll a process that belongs to no cluster yet, because
        // the card contains signing keys. The process may later join another cluster, which must
        // not get those keys. (Rule S13 ties a process to a cluster only once the process has
        // data.)
        if connection.profile().is_none() && self.poller.reports.borrow().last_cluster.is_some() {
            return Err(RpcError::Closed);
        }

        loop {
            let keys = self.poller.keys.keys();
            let requested = self.poller.poll_requested.subscribe();
            self.poll_once(node, connection).await?;

            // A learner names its cluster only in the connection's handshake. If it had no cluster
            // then, reconnect to find out whether it has one now.
            if matches!(node, NodeId::Learner(_)) && connection.cluster().is_none() {
                return Err(RpcError::Closed);
            }

            // If the signing keys have changed, poll again immediately to publish them. A learner
            // keeps the last card of a gateway that dies, so that card should be current.
            if keys == self.poller.keys.keys() && !requested.has_changed().unwrap_or(false) {
                return Ok(());
            }
        }
    }

    fn on_error(&self, node: NodeId, error: RpcError) {
        tracing::debug!(%node, %error, "a process didn't answer a poll");
        if self.connected.lock().remove(&node) == Some(true) {
            self.poller.poll_requested.send_replace(());
        }
        self.poller.reports.send_if_modified(|reports| {
            reports.troubles.remove(&node);
            if reports.clusters.remove(&node).is_some() {
                self.poller.advance_epoch();
            }
            false
        });
        self.node_failed.notify_one();
    }

    async fn next_poll(&self, node: NodeId) {
        let mut requested = self.poller.poll_requested.subscribe();
        if !self.connected.lock().contains_key(&node) {
            sleep(POLL_INTERVAL / 10).await;
        }

        // During an election, a new term may begin at any moment, so poll the proposers more often.
        let is_candidate = matches!(node, NodeId::Proposer(_)) && {
            let connected = self.connected.lock();
            connected.contains_key(&node) && !connected.values().any(|leads| *leads)
        };
        let interval = if is_candidate { POLL_INTERVAL / 10 } else { host::coalesced(POLL_INTERVAL) };
        // A requested poll ends the pause early.
        let _ = timeout(interval, requested.changed()).await;
    }
}
