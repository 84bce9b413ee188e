//! What one member knows of the list, and how it learns more.
//!
//! A roster in force is a fact, so a newer one is adopted from whoever reports it. But a change is
//! confirmed to a caller only once it is *settled*: a quorum of its acceptors has recorded it. Only
//! then is a removed member's disk not needed (M10), and does every later read find the change.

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
/// How long only the own link to a member is tried.
const HEAD_START: Duration = Duration::from_millis(250);

/// The pause before a request is repeated. It grows with the time for which it has been in vain.
pub(super) fn pause_since(began: Instant) -> Duration {
    (began.elapsed() / 4).clamp(Duration::from_millis(5), Duration::from_millis(200))
}

/// What a member keeps of the list across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// Absent until the cluster is formed.
    pub(crate) cluster: Option<ClusterId>,
    /// The number of the newest roster that was seen.
    pub roster: u64,
    /// Whether the list is that roster's. Below cluster version 4, it is only this member's.
    pub is_replicated: bool,
    pub(crate) list: MemberList,
}

impl Known {
    /// Whether `member` votes, and the other voters are a majority that could give it a new disk.
    pub(crate) fn can_replace_disk_of(&self, member: &Entry) -> bool {
        self.is_replicated && member.is_admitted && self.list.voters().count() > 2
    }
}

/// The newest list that other members report.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) known: Known,
    /// Whether a quorum has confirmed it.
    pub(crate) has_quorum: bool,
    /// Whether another process, with a disk of this cluster, answers at the asking member's URL.
    pub(crate) is_running_elsewhere: bool,
}

/// One member's view of the list. All threads share it.
#[derive(Debug)]
pub struct Registry {
    /// Says how to connect.
    file: ScopedCluster,
    /// This member's number.
    number: u16,
    max_learners: usize,
    known: watch::Sender<Known>,
    /// Where the members may be. One that has been moved runs at its former address for a while.
    addresses: Mutex<BTreeSet<(NodeId, String)>>,
    /// Counts the calls of [`Registry::catch_up`].
    requests: AtomicU64,
    /// How many of them the last read has served. It is locked during a read.
    served: tokio::sync::Mutex<u64>,
    /// The number of the newest roster that was found settled.
    settled: AtomicU64,
    unlisted_urls: watch::Sender<Vec<String>>,
    /// This member's roles, if they run.
    probes: Option<Probes>,
    /// A latch without permits. It is closed once this member has applied its storage quota.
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

    /// Whether this member has applied the storage quota of its flags, or found that it needn't.
    #[doc(hidden)]
    pub fn is_quota_applied(&self) -> bool {
        self.quota_applied.is_closed()
    }

    /// Waits until [`Registry::is_quota_applied`] holds.
    #[doc(hidden)]
    pub async fn wait_for_quota(&self) {
        // The error says that the latch is closed.
        let _ = self.quota_applied.acquire().await;
    }

    pub(crate) fn mark_quota_applied(&self) {
        self.quota_applied.close();
    }

    /// What slow disks add to a quorum's reply. A joiner has no proposer to ask, and a learner may
    /// be waiting for its own disk.
    pub(crate) async fn disk_delay(&self) -> Duration {
        let ask = |node: NodeId| async move {
            let report = timeout(HEAD_START, self.probes.as_ref()?.report_of(node)).await.ok()??;
            Some(report.disk_delay)
        };
        let (one, other) =
            join(ask(ProposerId(self.number).into()), ask(LearnerId(self.number).into())).await;
        one.max(other).unwrap_or_default()
    }

    /// Gives `work` this `limit`, and what slow disks add to so many `replies` of a quorum.
    pub(crate) async fn within<T>(
        &self,
        limit: Duration,
        replies: u32,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        // Idle disks turn out to be slow only during the work.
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

    /// The peer URLs in this member's flags, if the list has another one where it doesn't answer.
    pub fn unlisted_urls(&self) -> Vec<String> {
        self.unlisted_urls.borrow().clone()
    }

    pub(crate) fn set_unlisted_urls(&self, urls: &[String]) {
        self.unlisted_urls.send_replace(urls.into());
    }

    /// Completes a list that isn't replicated with what running gateways say of themselves.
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

    /// Takes a report of this member's cluster, or of any if it has none yet. Returns whether it is
    /// one.
    pub(crate) fn adopt(&self, reported: &Members) -> bool {
        let roster = &reported.rosters.now;
        let own = self.known.borrow().cluster;
        if !roster.is_known() || reported.cluster.is_none() || own.is_some() && own != reported.cluster {
            return false;
        }
        self.known.send_if_modified(|known| {
            if roster.number >= known.roster {
                let mut addresses = self.lock_addresses();
                // Whoever has an address answers there, so a former one mustn't be another
                // member's.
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

    /// The members, each at every address at which it may be.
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

    /// Whether this cluster answers at `address`. Unlike [`Registry::ask`], it takes no
    /// shortcut to this process's own roles.
    pub(super) async fn answers_at(&self, address: &str) -> bool {
        let reply =
            timeout(ACCEPTOR_TIMEOUT, synod_link::members_at(&self.file, address, ClientId(host::random())))
                .await;
        matches!(reply, Ok(Ok(Some(members))) if members.cluster == self.known.borrow().cluster)
    }

    /// The roster that a process of this cluster reports.
    pub(crate) async fn ask(&self, node: NodeId, address: &str) -> Option<Rosters> {
        let cluster = self.file.with_node(node, address);
        let from = ClientId(host::random()).into();
        let reported = synod_link::fetch_members(&cluster, from, node, ACCEPTOR_TIMEOUT).await.ok()?;
        // The record of a directory of release 0.1.1 may not name its cluster yet.
        let is_own = cluster.scope().affiliation().is_none_or(|server| server.id() == reported.cluster);
        (is_own && self.adopt(&reported)).then_some(reported.rosters)
    }

    /// Sends `trailer` to a member's listed address. One of an earlier release tells no facts.
    pub(crate) async fn call(
        &self,
        member: &Entry,
        trailer: Trailer,
        limit: Duration,
    ) -> Result<Option<PublicFacts>, LinkError> {
        let [(_, address), ..] = member.roles();
        with_timeout(limit, facts_at(&self.file, &address, Some(trailer))).await
    }

    /// The number of the roster that an acceptor reports to another member, in case the own link to
    /// it is cut.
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

    /// Learns what this member's roles know, and asks the others unless its acceptor votes. Its own
    /// roles come first, since all others that it knows may have left.
    pub(crate) async fn refresh(&self) {
        if !self.ask_own_roles().await {
            // Without a quorum, the list stays as it is known.
            let _ = timeout(ACCEPTOR_TIMEOUT, self.settled()).await;
        }
    }

    /// Learns what this member's roles know. Returns whether its acceptor votes.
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

    /// Whether a proposer says that it leads.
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

    /// Whether a quorum read finds no change that was confirmed, and that this member lacks. That
    /// spares [`Registry::catch_up`] with its new connections.
    pub async fn is_current(&self, client: &Client) -> bool {
        let is_replicated = self.known.borrow().is_replicated;
        let is_settled = |number: u64| number.max(self.known.borrow().roster) == self.settled.load(SeqCst);
        is_replicated && client.roster_number().await.is_ok_and(is_settled)
    }

    /// Learns every change that was confirmed before this call. Calls that wait share the next
    /// read.
    pub async fn catch_up(&self) {
        let request = self.requests.fetch_add(1, SeqCst);
        let mut served = self.served.lock().await;
        if *served <= request {
            let requests = self.requests.load(SeqCst);
            self.settled().await;
            *served = requests;
        }
    }

    /// Waits until a quorum of the newest roster's acceptors reports it.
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
            // Each reply may have taught it further addresses.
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

/// Whether the acceptors that count are a quorum of both phases.
pub(super) fn is_quorum(roster: &Roster, counts: impl Fn(NodeId) -> bool) -> bool {
    let quorums = &roster.quorums;
    quorums.acceptors().filter(|id| counts((*id).into())).count() >= quorums.phase1().max(quorums.phase2())
}
