//! One member's view of the member list, and the queries that keep it up to date.
//!
//! The list is stored in the roster, and rosters are numbered consecutively. A roster that has
//! taken effect is final, so the registry adopts a newer roster from any single process of the
//! cluster.
//!
//! A client's change, however, is acknowledged only once its roster is *settled*: a quorum of the
//! roster's acceptors has recorded it. From then on, every read of the list finds the change, and
//! the cluster doesn't need a removed member's disk any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures::future::join;
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use synod_admin::ScopedCluster;
use synod_client::Client;
use synod_link::{LinkError, facts_at, host, with_timeout};
use synod_protocol::member_key::{PublicFacts, Trailer};
use synod_protocol::message::{PhaseName, Status};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{AcceptorId, ClientId, ClusterId, LearnerId, NodeId, ProposerId, Roster, Rosters};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use super::list::{Entry, MemberList};
use crate::local_roles::LocalRoles;

/// How long an acceptor may take to reply. It first finishes its current sync, which takes up to 2
/// s on a slow disk. The same timeout applies to a handshake at a peer port, because the acceptor
/// answers those.
pub const ACCEPTOR_TIMEOUT: Duration = Duration::from_millis(2_500);
/// How long a proposer or a learner may take to reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long to wait for a member's direct reply before asking other members to relay the query. The
/// same value is the timeout in `disk_delay`.
const HEAD_START: Duration = Duration::from_millis(250);

/// The pause before a request is repeated. It grows with the time since the first attempt.
pub(super) fn pause_since(began: Instant) -> Duration {
    (began.elapsed() / 4).clamp(Duration::from_millis(5), Duration::from_millis(200))
}

/// A member's knowledge of its cluster and the member list, which it saves across restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Known {
    /// The cluster's ID, or `None` until the cluster is formed.
    pub cluster: Option<ClusterId>,
    /// The number of the newest roster that was seen.
    pub roster: u64,
    /// Whether `list` comes from a roster. Rosters contain the list only from cluster version 4 on.
    /// Before that, each member keeps its own local list.
    pub is_replicated: bool,
    /// The member list.
    pub list: MemberList,
}

impl Known {
    /// Whether the cluster can replace the disk of `member` without that member's vote. The member
    /// must be a voter, and the other voters must form a majority.
    pub fn can_replace_disk_of(&self, member: &Entry) -> bool {
        self.is_replicated && member.is_admitted && self.list.voters().count() > 2
    }
}

/// The newest member list that other members have reported.
#[derive(Debug, Default)]
pub struct Report {
    /// The member list that was reported.
    pub known: Known,
    /// Whether a quorum has confirmed the list.
    pub has_quorum: bool,
    /// Whether another process already runs as the member that asked for this report. That is the
    /// case if an acceptor of this cluster answers at the member's URL.
    pub is_running_elsewhere: bool,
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
    /// The number of calls of [`Registry::catch_up`] so far.
    requests: AtomicU64,
    /// The value that `requests` had when the last completed read of the roster began. That read
    /// has served all calls up to this count. The lock is held during a read.
    served: tokio::sync::Mutex<u64>,
    /// The number of the newest roster that was found settled.
    settled: AtomicU64,
    /// See `Registry::unlisted_urls`.
    unlisted_urls: watch::Sender<Vec<String>>,
    /// Access to this member's roles, if they are running.
    roles: Option<Arc<dyn LocalRoles>>,
    /// A semaphore without permits, used as a latch. It is closed once this member has set the
    /// cluster's storage quota from its flags, or has found that unnecessary.
    quota_applied: Semaphore,
}

impl Registry {
    /// Creates the registry of the member with this `number`, which starts from the `known` list.
    pub fn new(file: ScopedCluster, number: u16, known: Known, max_learners: usize) -> Registry {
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
            roles: None,
            quota_applied: Semaphore::new(0),
        }
    }

    /// Adds the member's own roles, which know the delay of slow disks.
    pub fn with_roles(self, roles: Arc<dyn LocalRoles>) -> Registry {
        Registry { roles: Some(roles), ..self }
    }

    /// Whether this member has applied the storage quota in its flags, or found that unnecessary.
    pub fn is_quota_applied(&self) -> bool {
        self.quota_applied.is_closed()
    }

    /// Waits until [`Registry::is_quota_applied`] holds.
    pub async fn wait_for_quota(&self) {
        // The semaphore has no permits, so this returns only with the error that it is closed.
        let _ = self.quota_applied.acquire().await;
    }

    /// Ends the waits in [`Registry::wait_for_quota`].
    pub fn mark_quota_applied(&self) {
        self.quota_applied.close();
    }

    /// The extra time that a reply from a quorum takes because of slow disks.
    ///
    /// This member's proposer and learner both measure that time, and either may fail to report it.
    /// A joining member has no proposer, and a learner may be blocked on its own disk. So both are
    /// asked.
    pub async fn disk_delay(&self) -> Duration {
        let ask = |node: NodeId| async move {
            timeout(HEAD_START, self.roles.as_ref()?.disk_delay(node)).await.ok()?
        };
        let (one, other) =
            join(ask(ProposerId(self.number).into()), ask(LearnerId(self.number).into())).await;
        one.max(other).unwrap_or_default()
    }

    /// Runs `work` with a timeout, and returns `None` if it expires. `replies` is the number of
    /// sequential round trips to a quorum that `work` needs. The timeout is `limit`, plus `replies`
    /// times `disk_delay`.
    pub async fn within<T>(&self, limit: Duration, replies: u32, work: impl Future<Output = T>) -> Option<T> {
        // Read the disk delay only after `limit` has passed. An idle cluster doesn't know that its
        // disks are slow until `work` has made it use them.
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

    /// The member's cluster file.
    pub fn file(&self) -> &ScopedCluster {
        &self.file
    }

    pub(super) fn number(&self) -> u16 {
        self.number
    }

    /// The newest member list that this member knows, with its origin.
    pub fn known(&self) -> Known {
        self.known.borrow().clone()
    }

    /// Follows the changes of what is known.
    pub fn subscribe(&self) -> watch::Receiver<Known> {
        self.known.subscribe()
    }

    /// The current member list.
    pub fn list(&self) -> MemberList {
        self.known.borrow().list.clone()
    }

    /// This member's entry, unless it was removed.
    pub fn own(&self) -> Option<Entry> {
        self.known.borrow().list.by_number(self.number).cloned()
    }

    /// Normally empty. If this member doesn't answer at its listed URL, and its flags have other
    /// peer URLs, returns the URLs in its flags.
    pub fn unlisted_urls(&self) -> Vec<String> {
        self.unlisted_urls.borrow().clone()
    }

    /// Sets the result of [`Registry::unlisted_urls`].
    pub fn set_unlisted_urls(&self, urls: &[String]) {
        self.unlisted_urls.send_replace(urls.into());
    }

    /// Fills in the members' IDs, names and client URLs from `cards`, which are the descriptions
    /// that running gateways give of themselves. Does nothing if the list comes from a roster,
    /// which already has this information.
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
    /// valid, even if it isn't newer. A valid report has a roster and a cluster ID. If this member
    /// already belongs to a cluster, the ID must be that cluster's.
    pub fn adopt(&self, reported: &Members) -> bool {
        let roster = &reported.rosters.now;
        let own = self.known.borrow().cluster;
        if !roster.is_known() || reported.cluster.is_none() || own.is_some() && own != reported.cluster {
            return false;
        }

        self.known.send_if_modified(|known| {
            if roster.number >= known.roster {
                let mut addresses = self.lock_addresses();
                // Forget the addresses of removed roles. Also forget a role's former address if it
                // now belongs to another member, because the wrong member would answer there.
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
        self.addresses.lock()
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
    pub async fn ask(&self, node: NodeId, address: &str) -> Option<Rosters> {
        let cluster = self.file.with_node(node, address);
        let from = ClientId(host::random()).into();
        let reported = synod_link::fetch_members(&cluster, from, node, ACCEPTOR_TIMEOUT).await.ok()?;
        // `adopt` rejects another cluster's reply by the saved cluster ID, but a directory from
        // release 0.1.1 may not have that ID yet. So also compare the reply with the cluster ID in
        // the roles' data.
        let is_own = cluster.scope().affiliation().is_none_or(|server| server.id() == reported.cluster);
        (is_own && self.adopt(&reported)).then_some(reported.rosters)
    }

    /// Makes a handshake with `member` at its listed address, and appends the request `trailer` to
    /// it. Returns the facts that the member reveals to any process, such as the digest of its key.
    /// Returns `None` if the member runs an earlier release, which sends no such facts.
    pub async fn call(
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

    /// Updates the list from this member's own roles. A member that doesn't vote isn't notified of
    /// changes, so it then also asks the other members. The order matters: all other members in the
    /// old list may have left, and this member's roles may know their replacements.
    pub async fn refresh(&self) {
        if !self.ask_own_roles().await {
            // If no quorum answers, the member keeps the newest list that it has seen.
            let _ = timeout(ACCEPTOR_TIMEOUT, self.settled()).await;
        }
    }

    /// Updates the list from this member's own roles. Returns whether its acceptor votes.
    pub async fn ask_own_roles(&self) -> bool {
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
    pub async fn has_leader(&self) -> bool {
        let leads = |(node, address): (NodeId, String)| async move {
            let status = self.file.with_node(node, &address).status(node, REPLY_TIMEOUT).await;
            matches!(status, Ok(Status::Proposer(status)) if status.phase == PhaseName::Leading)
        };

        let mut proposers = self.addresses();
        proposers.retain(|(node, _)| matches!(node, NodeId::Proposer(_)));
        let replies: FuturesUnordered<_> = proposers.into_iter().map(leads).collect();
        replies.any(std::future::ready).await
    }

    /// Checks with a quorum read whether this member's list has every acknowledged change. If it
    /// has, there is no need for [`Registry::catch_up`], which costs more because it opens new
    /// connections.
    pub async fn is_current(&self, client: &Client) -> bool {
        let is_replicated = self.known.borrow().is_replicated;
        let is_settled = |number: u64| number.max(self.known.borrow().roster) == self.settled.load(SeqCst);
        is_replicated && client.roster_number().await.is_ok_and(is_settled)
    }

    /// Updates the list with every change that was acknowledged before this call. If a read of the
    /// roster is already in progress, it may be too old, so the call waits for the next read. All
    /// waiting calls share that read.
    pub async fn catch_up(&self) {
        let request = self.requests.fetch_add(1, SeqCst);
        let mut served = self.served.lock().await;
        if *served <= request {
            let requests = self.requests.load(SeqCst);
            self.settled().await;
            *served = requests;
        }
    }

    /// Waits until the newest roster is settled, and returns it. This queries the acceptors
    /// repeatedly, until a quorum of that roster's acceptors reports the roster. Each acceptor is
    /// queried both directly and through other members.
    pub async fn settled(&self) -> Rosters {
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
            // A reply may have brought a newer roster, so start querying any new acceptors.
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
