//! One member's view of the member list, and the queries that keep it up to date.
//!
//! A roster that has taken effect is final, so the registry adopts a newer roster from any process
//! of the cluster. But a change is confirmed to a client only once its roster is *settled*, which
//! means that a quorum of the roster's acceptors has recorded it. From then on, a removed member's
//! disk isn't needed (M10), and every later read finds the change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::join;
use futures::stream::{FuturesUnordered, StreamExt};
use serde::{Deserialize, Serialize};
use synod_client::Client;
use synod_daemon::Probes;
use synod_link::{LinkError, facts_at, host, with_timeout};
use synod_operator::ScopedCluster;
use synod_protocol::member_key::{PublicFacts, Trailer};
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{AcceptorId, ClientId, ClusterId, LearnerId, NodeId, ProposerId, Roster, Rosters};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::list::{Entry, MemberList};
use crate::wait::ACCEPTOR_TIMEOUT;

/// How long a proposer or a learner may take to reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a member is queried only directly, before other members are asked to relay the query.
/// Also the timeout for asking this member's own roles about slow disks.
const HEAD_START: Duration = Duration::from_millis(250);

/// The pause before a request is repeated. It grows with the time since the first attempt.
pub(super) fn pause_since(began: Instant) -> Duration {
    (began.elapsed() / 4).clamp(Duration::from_millis(5), Duration::from_millis(200))
}

/// A member's knowledge of its cluster and the member list, which it saves across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// The cluster's ID, or `None` until the cluster is formed.
    pub(crate) cluster: Option<ClusterId>,
    /// The number of the newest roster that was seen.
    pub roster: u64,
    /// Whether `list` comes from a roster. Below cluster version 4, the list is only local to this
    /// member.
    pub is_replicated: bool,
    pub(crate) list: MemberList,
}

impl Known {
    /// Whether `member` votes, and the other voters are a majority that could give it a new disk.
    pub(crate) fn can_replace_disk_of(&self, member: &Entry) -> bool {
        self.is_replicated && member.is_admitted && self.list.voters().count() > 2
    }
}

/// The newest member list that other members have reported.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) known: Known,
    /// Whether a quorum has confirmed the list.
    pub(crate) has_quorum: bool,
    /// Whether another process, with a disk of this cluster, answers at the asking member's URL.
    pub(crate) is_running_elsewhere: bool,
}

/// One member's view of the list. All threads share it.
#[derive(Debug)]
pub struct Registry {
    /// The cluster file, which has the addresses and credentials for connections.
    file: ScopedCluster,
    /// This member's number.
    number: u16,
    max_learners: usize,
    known: watch::Sender<Known>,
    /// The addresses at which the members' roles may be. After a change of its URL, a member still
    /// runs at its former address for a while.
    addresses: Mutex<BTreeSet<(NodeId, String)>>,
    /// Counts the calls of [`Registry::catch_up`].
    requests: AtomicU64,
    /// The number of those calls that the last completed read covered. Locked during a read.
    served: tokio::sync::Mutex<u64>,
    /// The number of the newest roster that was found settled.
    settled: AtomicU64,
    /// See `Registry::unlisted_urls`.
    unlisted_urls: watch::Sender<Vec<String>>,
    /// Access to this member's roles, if they are running.
    probes: Option<Probes>,
    /// A semaphore without permits that serves as a latch. It is closed once this member has
    /// applied its storage quota.
    quota_applied: Semaphore,
}

impl Registry {
    pub(crate) fn new(file: ScopedCluster, number: u16, known: Known, max_learners: usize) -> Registry {
        let addresses = Mutex::new(file.nodes().map(|(node, address)| (node, address.into())).collect());
        let (requests, served, settled) = Default::default();
        Registry {
            file,
            number,
            max_learners,
            known: watch::Sender::new(known),
            addresses,
            requests,
            served,
            settled,
            unlisted_urls: watch::Sender::default(),
            probes: None,
            quota_applied: Semaphore::new(0),
        }
    }

    pub(crate) fn with_probes(self, probes: Probes) -> Registry {
        Registry { probes: Some(probes), ..self }
    }

    /// Whether this member has applied the storage quota in its flags, or found that unnecessary.
    #[doc(hidden)]
    pub fn is_quota_applied(&self) -> bool {
        self.quota_applied.is_closed()
    }

    /// Waits until [`Registry::is_quota_applied`] holds.
    #[doc(hidden)]
    pub async fn wait_for_quota(&self) {
        // The semaphore has no permits, so this returns only with the error that it is closed.
        let _ = self.quota_applied.acquire().await;
    }

    pub(crate) fn mark_quota_applied(&self) {
        self.quota_applied.close();
    }

    /// The delay that slow disks add to a reply from a quorum. Both the proposer and the learner
    /// are asked, because a joining member has no proposer, and a learner may be blocked on its own
    /// disk.
    pub(crate) async fn disk_delay(&self) -> Duration {
        let ask = |node: NodeId| async move {
            let report = timeout(HEAD_START, self.probes.as_ref()?.report_of(node)).await.ok()??;
            Some(report.disk_delay)
        };
        let (one, other) =
            join(ask(ProposerId(self.number).into()), ask(LearnerId(self.number).into())).await;
        one.max(other).unwrap_or_default()
    }

    /// Runs `work` with a timeout, and returns `None` if it expires. The timeout is `limit`, plus
    /// the delay of slow disks for each of `replies` sequential replies from a quorum.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        replies: u32,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        // The delay is read only after `limit`, because idle disks are found to be slow only once
        // the work uses them.
        let expiry = async {
            sleep(limit).await;
            sleep(replies * self.disk_delay().await).await;
        };
        tokio::select! {
            biased;
            done = work => Some(done),
            () = expiry => None,
        }
    }

    pub(super) fn max_learners(&self) -> usize {
        self.max_learners
    }

    pub(crate) fn file(&self) -> &ScopedCluster {
        &self.file
    }

    pub(super) fn number(&self) -> u16 {
        self.number
    }

    pub(crate) fn known(&self) -> Known {
        self.known.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<Known> {
        self.known.subscribe()
    }

    pub fn list(&self) -> MemberList {
        self.known.borrow().list.clone()
    }

    /// This member's entry, unless it was removed.
    pub fn own(&self) -> Option<Entry> {
        self.known.borrow().list.by_number(self.number).cloned()
    }

    /// The peer URLs in this member's flags, if the member list has a different URL at which the
    /// member doesn't answer. Empty otherwise.
    pub fn unlisted_urls(&self) -> Vec<String> {
        self.unlisted_urls.borrow().clone()
    }

    pub(crate) fn set_unlisted_urls(&self, urls: &[String]) {
        self.unlisted_urls.send_replace(urls.into());
    }

    /// Fills in the IDs, names and client URLs that running gateways report in their `cards`. Does
    /// nothing if the list is replicated.
    pub fn learn_from(&self, cards: impl Iterator<Item = Entry>) {
        self.known.send_if_modified(|known| {
            if known.is_replicated {
                return false;
            }

            let before = known.list.clone();
            for card in cards {
                let named = known.list.members.iter().find(|member| member.name == card.name);
                let number = named.or(known.list.at(&card.peer_urls).next()).map(|member| member.number);
                if let Some(member) = number.and_then(|number| known.list.by_number_mut(number)) {
                    member.publish(&card);
                    member.id = card.id;
                }
            }
            known.list != before
        });
    }

    /// Adopts the reported roster if it is newer than the known one. Returns whether the report is
    /// usable: it must have a roster, and come from this member's cluster if the member has one.
    pub(crate) fn adopt(&self, reported: &Members) -> bool {
        let roster = &reported.rosters.now;
        let own = self.known.borrow().cluster;
        if !roster.is_known() || reported.cluster.is_none() || own.is_some() && own != reported.cluster {
            return false;
        }

        self.known.send_if_modified(|known| {
            if roster.number >= known.roster {
                let mut addresses = self.lock_addresses();
                // Forget a former address that now belongs to another member, because that member
                // would answer there.
                let list = MemberList::of(roster).unwrap_or_default();
                addresses.retain(|(node, address)| {
                    let is_own = |member: &Entry| member.roles().iter().any(|(role, _)| role == node);
                    roster.contains(*node) && list.at(std::slice::from_ref(address)).all(is_own)
                });
                addresses.extend(roster.nodes().map(|(node, address)| (*node, address.clone())));
            }

            if roster.number <= known.roster {
                return false;
            }
            known.cluster = reported.cluster;
            known.roster = roster.number;
            if let Some(list) = MemberList::of(roster) {
                known.list = list;
                known.is_replicated = true;
            }
            true
        });
        true
    }

    /// Each role of each member, once for every address at which it may be.
    pub(super) fn addresses(&self) -> BTreeSet<(NodeId, String)> {
        self.lock_addresses().clone()
    }

    fn lock_addresses(&self) -> MutexGuard<'_, BTreeSet<(NodeId, String)>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds addresses at which members may be.
    pub(super) fn expect_at(&self, places: &[(NodeId, String)]) {
        self.lock_addresses().extend(places.iter().cloned());
    }

    /// Whether a member of this cluster answers at `address`. Unlike [`Registry::ask`], this always
    /// uses the network, even if the role runs in this process.
    pub(super) async fn answers_at(&self, address: &str) -> bool {
        let reply =
            timeout(ACCEPTOR_TIMEOUT, synod_link::members_at(&self.file, address, ClientId(host::random())))
                .await;
        matches!(reply, Ok(Ok(Some(members))) if members.cluster == self.known.borrow().cluster)
    }

    /// Asks `node` at `address` for its rosters, and adopts them if they are newer. Returns `None`
    /// if no process of this cluster answers.
    pub(crate) async fn ask(&self, node: NodeId, address: &str) -> Option<Rosters> {
        let cluster = self.file.with_node(node, address);
        let from = ClientId(host::random()).into();
        let reported = synod_link::fetch_members(&cluster, from, node, ACCEPTOR_TIMEOUT).await.ok()?;
        // In a directory from release 0.1.1, the member record may not have the cluster's ID yet.
        // The reply is therefore also compared with the cluster of the roles' data.
        let is_own = cluster.scope().affiliation().is_none_or(|server| server.id() == reported.cluster);
        (is_own && self.adopt(&reported)).then_some(reported.rosters)
    }

    /// Sends `trailer` to a member's listed address, and returns the member's public facts. A
    /// member of an earlier release answers without facts.
    pub(crate) async fn call(
        &self,
        member: &Entry,
        trailer: Trailer,
        limit: Duration,
    ) -> Result<Option<PublicFacts>, LinkError> {
        let [(_, address), ..] = member.roles();
        with_timeout(limit, facts_at(&self.file, &address, Some(trailer))).await
    }

    /// Asks the other voters to query `acceptor` at `address`, in case this member is partitioned
    /// from it. Returns the number of the roster that the acceptor reports.
    pub(super) async fn ask_through_others(&self, acceptor: NodeId, address: &str) -> Option<u64> {
        sleep(HEAD_START).await;
        let Known { cluster, list, .. } = self.known();
        let number = list.with_role(acceptor)?.number;
        let others = list.voters().filter(|other| ![self.number, number].contains(&other.number));

        let mut replies = FuturesUnordered::from_iter(others.map(|other| async move {
            let facts = self.call(other, Trailer::LookFor(number), 2 * ACCEPTOR_TIMEOUT).await.ok()??;
            let ((found_at, _), (id, roster)) = facts.found.zip(facts.found_roster)?;
            (found_at == address && Some(id) == cluster).then_some(roster)
        }));
        loop {
            if let Some(roster) = replies.next().await? {
                return Some(roster);
            }
        }
    }

    /// Updates the list from this member's own roles. Unless its acceptor votes, also asks the
    /// other members. The own roles are asked first, because all other known members may have left.
    pub(crate) async fn refresh(&self) {
        if !self.ask_own_roles().await {
            // If no quorum answers, the member keeps the newest list that it has seen.
            let _ = timeout(ACCEPTOR_TIMEOUT, self.settled()).await;
        }
    }

    /// Updates the list from this member's own roles. Returns whether its acceptor votes.
    pub(crate) async fn ask_own_roles(&self) -> bool {
        let [acceptor, learner] = [AcceptorId(self.number).into(), LearnerId(self.number).into()];
        let address = |node| self.file.address(node).or(self.file.address(learner)).unwrap_or_default();

        let is_open = self.ask(acceptor, address(acceptor)).await.is_some();
        let votes = is_open && self.own().is_some_and(|own| own.is_admitted);
        if !votes {
            self.ask(learner, address(learner)).await;
        }
        votes
    }

    /// Whether any proposer reports that it is the leader.
    pub(crate) async fn has_leader(&self) -> bool {
        let leads = |(node, address): (NodeId, String)| async move {
            let status = self.file.with_node(node, &address).status(node, REPLY_TIMEOUT).await;
            matches!(status, Ok(Status::Proposer(status)) if status.phase == PhaseName::Leading)
        };

        let mut proposers = self.addresses();
        proposers.retain(|(node, _)| matches!(node, NodeId::Proposer(_)));
        let replies: FuturesUnordered<_> = proposers.into_iter().map(leads).collect();
        replies.any(std::future::ready).await
    }

    /// Checks with a quorum read that this member's list has every confirmed change. If so, the
    /// caller can skip [`Registry::catch_up`], which opens new connections.
    pub async fn is_current(&self, client: &Client) -> bool {
        let is_replicated = self.known.borrow().is_replicated;
        let is_settled = |number: u64| number.max(self.known.borrow().roster) == self.settled.load(SeqCst);
        is_replicated && client.roster_number().await.is_ok_and(is_settled)
    }

    /// Updates the list with every change that was confirmed before this call. Calls that arrive
    /// during a read share the next read.
    pub async fn catch_up(&self) {
        let request = self.requests.fetch_add(1, SeqCst);
        let mut served = self.served.lock().await;
        if *served <= request {
            let requests = self.requests.load(SeqCst);
            self.settled().await;
            *served = requests;
        }
    }

    /// Queries the acceptors until a quorum of the newest roster's acceptors reports that roster,
    /// and returns it. Each acceptor is queried both directly and through other members.
    pub(crate) async fn settled(&self) -> Rosters {
        let began = Instant::now();
        let ask = |(node, address): (NodeId, String), is_relayed: bool, pause: Option<Duration>| async move {
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            let reply = if is_relayed {
                self.ask_through_others(node, &address).await.map(|number| (number, None))
            } else {
                self.ask(node, &address).await.map(|rosters| (rosters.now.number, Some(rosters)))
            };
            ((node, address), is_relayed, reply)
        };

        let mut asked = BTreeSet::new();
        let mut replies = FuturesUnordered::new();
        let mut recorded = BTreeMap::new();
        let mut newest: Option<Rosters> = None;
        loop {
            // Each reply may have added addresses to query.
            for place in self.addresses().into_iter().filter(|(node, _)| matches!(node, NodeId::Acceptor(_)))
            {
                if asked.insert(place.clone()) {
                    replies.extend([false, true].map(|is_relayed| ask(place.clone(), is_relayed, None)));
                }
            }

            let (place, is_relayed, reply) = replies.next().await.expect("a roster has an acceptor");
            if let Some((number, rosters)) = reply {
                recorded.insert(place.0, number);
                let is_newest = |rosters: &Rosters| rosters.now.number >= self.known.borrow().roster;
                newest = rosters.into_iter().chain(newest).find(is_newest);
                let has_it = |acceptor| recorded.get(&acceptor) == Some(&number);
                if let Some(rosters) =
                    newest.take_if(|it| it.now.number == number && is_quorum(&it.now, has_it))
                {
                    self.settled.fetch_max(number, SeqCst);
                    return rosters;
                }
            }

            replies.push(ask(place, is_relayed, Some(pause_since(began))));
        }
    }
}

/// Whether the acceptors for which `counts` returns true form both a Phase-1 and a Phase-2 quorum.
pub(super) fn is_quorum(roster: &Roster, counts: impl Fn(NodeId) -> bool) -> bool {
    let quorums = &roster.quorums;
    quorums.acceptors().filter(|id| counts((*id).into())).count() >= quorums.phase1().max(quorums.phase2())
}
