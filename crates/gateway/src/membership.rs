//! The cluster's membership as etcd clients see it, in which the members are the gateways.
//!
//! Clients connect to the members' addresses, so Synod's acceptors, proposers and learners aren't
//! members in this sense. `synod admin` reconfigures those. Each gateway publishes a *card*, which
//! is its entry for the member list, and the [`poller`] collects the cards of the other gateways.
//!
//! One member must be reported as the leader, because some backup tools run only on the leader's
//! host. That member is the gateway in the leading proposer's server, or else one of the serving
//! gateways.
//!
//! A cluster in etcd mode has a [replicated list](synod_member::member_list) of members instead.

pub(crate) mod condition;
mod high_water;
pub(crate) mod poller;
pub(crate) mod signing_keys;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use synod_console::host_check::host;
use synod_daemon::Probes;
use synod_member::member_list::{Entry, MemberList, Registry, stable_id};
use synod_operator::ScopedCluster;
use synod_protocol::cluster::Protection;
use synod_protocol::{Cluster, ProposerId};
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{sleep, timeout};

use crate::api::etcdserverpb::Member;
use crate::limits::Limiters;
use crate::membership::poller::{Card, ClusterPoller, POLL_INTERVAL};
use crate::settings::{REQUEST_TIMEOUT, Settings, address, is_connectable, socket_path};

/// This gateway's identity and configuration, and its view of the other gateways. All threads share
/// one instance.
#[derive(Debug)]
pub(crate) struct Membership {
    cluster: ScopedCluster,
    cluster_id: u64,
    settings: Settings,
    /// This gateway's id in the member list.
    member_id: u64,
    /// The host names, addresses and URLs by which clients know this gateway.
    names: Vec<String>,
    poller: ClusterPoller,
    limiters: Arc<Limiters>,
    /// This gateway's entry in the member list.
    card: Member,
    /// Access to the state of the server's roles, if this gateway is part of a server.
    probes: Option<Probes>,
    /// The member list, in etcd mode.
    registry: Option<Arc<Registry>>,
}

pub(crate) fn scheme(cluster: &Cluster) -> &'static str {
    if cluster.gateway_tls.is_some() || matches!(cluster.protection, Protection::Tls(_)) {
        "https"
    } else {
        "http"
    }
}

/// Returns the cluster ID that etcd clients see.
pub(crate) fn etcd_cluster_id(cluster: &Cluster) -> u64 {
    stable_id(cluster, "")
}

/// Like [`etcd_cluster_id`], but first queries the cluster. If the cluster has a member list,
/// returns the cluster ID in that list.
pub(crate) async fn discover_etcd_cluster_id(cluster: &Cluster) -> u64 {
    let found = synod_operator::membership::discover(cluster, REQUEST_TIMEOUT).await.ok();
    let list = found.and_then(|found| MemberList::of(&found.rosters.now));
    list.map_or_else(|| etcd_cluster_id(cluster), |list| list.cluster_id)
}

/// Converts a gateway's card into an entry of the member list.
pub(crate) fn entry_of(card: Member) -> Entry {
    Entry {
        id: card.id,
        name: card.name,
        peer_urls: card.peer_ur_ls,
        client_urls: card.client_ur_ls,
        ..Entry::default()
    }
}

/// Converts the member list into etcd's messages, sorted by ID as in etcd.
pub(crate) fn for_clients(list: MemberList) -> Vec<Member> {
    let mut all = Vec::from_iter(list.members.into_iter().map(|member| Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }));
    all.sort_by_key(|member| member.id);
    all
}

/// Builds the entry of a gateway with these client URLs. Its name and ID are derived from the first
/// URL.
fn member(cluster: &Cluster, client_ur_ls: Vec<String>) -> Member {
    let name = address(&client_ur_ls[0]).to_string();
    // Clients expect peer URLs, although nothing connects to them.
    let peer_ur_ls = vec![if socket_path(&client_ur_ls[0]).is_some() {
        client_ur_ls[0].clone()
    } else {
        format!("http://{name}")
    }];
    Member { id: stable_id(cluster, &name), name, peer_ur_ls, client_ur_ls, is_learner: false }
}

/// The port that represents a gateway in the member list.
pub(crate) struct FirstPort<'a> {
    pub(crate) scheme: &'a str,
    /// The port's address exactly as the operator wrote it.
    pub(crate) typed: &'a str,
    pub(crate) bound: SocketAddr,
}

/// Returns the address at which clients can reach a gateway that listens on this port. A matching
/// address in the cluster file's `gateways` is preferred.
async fn advertised_address(cluster: &Cluster, &FirstPort { typed, bound, .. }: &FirstPort<'_>) -> String {
    let is_wildcard = bound.ip().is_unspecified();
    for listed in cluster.gateways.iter().filter(|listed| is_connectable(listed)) {
        for candidate in lookup_host(listed)
            .await
            .into_iter()
            .flatten()
            .filter(|candidate| candidate.port() == bound.port())
        {
            // Binding succeeds only for this host's own addresses, so it shows whether the
            // candidate is local.
            if candidate == bound || (is_wildcard && UdpSocket::bind((candidate.ip(), 0)).await.is_ok()) {
                return listed.clone();
            }
        }
    }

    if !is_wildcard {
        // Prefer the host name to the address that it resolves to, because a certificate contains
        // the name.
        let name = typed.rsplit_once(':').map(|(name, _)| name).filter(|name| !name.contains(':'));
        return name.map_or_else(|| bound.to_string(), |name| format!("{name}:{}", bound.port()));
    }

    // Use the local address of the route to a learner. Connecting a UDP socket sends nothing.
    for learner in cluster.learners.values() {
        if let Ok(socket) = UdpSocket::bind((bound.ip(), 0)).await
            && socket.connect(learner).await.is_ok()
            && let Ok(local) = socket.local_addr()
        {
            return SocketAddr::new(local.ip().to_canonical(), bound.port()).to_string();
        }
    }
    format!("localhost:{}", bound.port())
}

impl Membership {
    /// Creates the membership of a gateway that listens on `port`, in a process whose memory limit
    /// is `memory_bytes`.
    pub(crate) async fn new(
        cluster: &ScopedCluster,
        port: FirstPort<'_>,
        memory_bytes: u64,
        settings: Settings,
        probes: Option<Probes>,
        registry: Option<Arc<Registry>>,
    ) -> Membership {
        let mut urls = settings.advertise_client_urls.clone();
        urls.retain(|url| is_connectable(url));
        if urls.is_empty() {
            urls.push(format!("{}://{}", port.scheme, advertised_address(cluster, &port).await));
        }

        let host = synod_console::host_check::own_name();
        let names = [&urls[..], &cluster.gateways, &settings.host_whitelist, &[host]].concat();

        let mut card = member(cluster, urls);
        card.name = settings.name.clone().unwrap_or(card.name);
        if !settings.peer_urls.is_empty() && settings.peer_urls.iter().all(|url| is_connectable(url)) {
            card.peer_ur_ls.clone_from(&settings.peer_urls);
        }
        if let Some(own) = registry.as_ref().and_then(|it| it.own()).filter(|own| own.has_id()) {
            card.id = own.id;
        }

        let cluster_id =
            registry.as_ref().map_or_else(|| etcd_cluster_id(cluster), |it| it.list().cluster_id);
        Membership {
            cluster: cluster.clone(),
            cluster_id,
            settings,
            member_id: card.id,
            names,
            poller: ClusterPoller::new(),
            limiters: Limiters::new(&cluster.tuning, memory_bytes),
            card,
            probes,
            registry,
        }
    }

    pub(crate) fn cluster(&self) -> &ScopedCluster {
        &self.cluster
    }

    pub(crate) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    pub(crate) fn member_id(&self) -> u64 {
        self.member_id
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    pub(crate) fn names(&self) -> &[String] {
        &self.names
    }

    pub(crate) fn poller(&self) -> &ClusterPoller {
        &self.poller
    }

    pub(crate) fn limiters(&self) -> &Arc<Limiters> {
        &self.limiters
    }

    pub(crate) fn probes(&self) -> Option<&Probes> {
        self.probes.as_ref()
    }

    pub(crate) fn registry(&self) -> Option<&Registry> {
        self.registry.as_deref()
    }

    /// This gateway's own entry in the member list.
    pub(crate) fn card(&self) -> &Member {
        &self.card
    }

    /// Whether this member is a learner in etcd's sense, that is, a member that can't vote yet.
    pub(crate) fn is_learner(&self) -> bool {
        self.registry().and_then(Registry::own).is_some_and(|own| own.is_learner)
    }

    /// Returns the gateways whose cards were seen recently.
    pub(crate) fn running(&self) -> impl Iterator<Item = Member> + use<> {
        self.poller.cards().into_iter().filter_map(|card| Member::decode(card.bytes).ok())
    }

    /// Polls the cluster, and publishes this gateway's card, until the future is dropped.
    pub(crate) async fn run_poller(&self) {
        let card = synod_operator::gateway_card(&self.card.encode_to_vec(), synod_console::RELEASE);
        let proposer = self.probes().and_then(Probes::proposer);
        tokio::join!(biased; self.poller.run(&self.cluster, &card, proposer), self.follow_list());
    }

    /// In etcd mode, notifies the poller of each new roster. While the member list isn't
    /// replicated, also fills it in from the cards of the running gateways.
    async fn follow_list(&self) {
        let Some(registry) = self.registry() else { return };
        let mut known = registry.subscribe();
        let mut roster = known.borrow().roster;
        loop {
            let max_wait = if known.borrow().is_replicated { Duration::MAX } else { POLL_INTERVAL };
            if timeout(max_wait, known.wait_for(|known| known.roster != roster)).await.is_ok() {
                roster = known.borrow().roster;
                self.poller.on_roster_changed();
            }
            registry.learn_from(self.running().map(entry_of));
        }
    }

    /// Returns the members that MemberList reports.
    ///
    /// In etcd mode, these are the entries of the member list. Otherwise they are the running
    /// gateways and the gateways in the cluster file, sorted by their URLs. A gateway in the
    /// cluster file follows its host's roles: if a reconfiguration has moved the roles to another
    /// host, the gateway is expected there.
    pub(crate) fn all(&self) -> Vec<Member> {
        if let Some(registry) = &self.registry {
            registry.learn_from(self.running().map(entry_of));
            return for_clients(registry.list());
        }

        let mut all = self.live();
        let mut cards = BTreeMap::from_iter(self.running().map(|it| (it.id, it)));
        for entry in self.cluster.gateways.iter().filter(|entry| is_connectable(entry)) {
            let Some(current) = self.poller.gateway_address(&self.cluster, entry) else { continue };
            let member_at =
                |address: &str| member(&self.cluster, vec![format!("{}://{address}", scheme(&self.cluster))]);

            // If the roles have moved, don't add a guessed address in two cases. A gateway may
            // already run on the new host, and its card has the right port. Or the old gateway may
            // still run without its roles.
            let is_at_new_host =
                all.values().flat_map(|it| &it.client_ur_ls).any(|url| host(url) == host(&current));
            if current != *entry && (is_at_new_host || all.contains_key(&member_at(entry).id)) {
                continue;
            }

            let listed = member_at(&current);
            all.entry(listed.id).or_insert(cards.remove(&listed.id).unwrap_or(listed));
        }

        let mut all = Vec::from_iter(all.into_values());
        all.sort_by(|one, other| one.client_ur_ls.cmp(&other.client_ur_ls));
        all
    }

    /// If a gateway in the cluster file isn't running, rediscovers the roster to find out whether
    /// the gateway's host was replaced.
    pub(crate) async fn look_for_replacements(&self) {
        if self.registry.is_some() || self.poller.is_leaderless() {
            return;
        }

        let live = self.live();
        if self.all().iter().any(|member| !live.contains_key(&member.id)) {
            self.poller.rediscover().await;
        }

        // Just after startup, the card of a gateway that the cluster file doesn't list may look
        // stale. Only its next heartbeat shows whether that gateway is running or has failed, so
        // wait for it.
        let is_unlisted = |card: Member| self.all().iter().all(|member| member.id != card.id);
        while self.poller.awaits_heartbeats() && self.running().any(is_unlisted) {
            sleep(POLL_INTERVAL / 10).await;
        }
    }

    /// Returns the running gateways by ID, including this gateway.
    ///
    /// Learners may keep the card of a hung gateway for a long time, so gateways with stale
    /// heartbeats are left out. While there is no leader, all heartbeats stop, so no gateway is
    /// left out.
    fn live(&self) -> BTreeMap<u64, Member> {
        let cards =
            self.poller.cards().into_iter().filter(|card| !card.is_stale || self.poller.is_leaderless());
        let members = cards.filter_map(|card| Member::decode(card.bytes).ok()).chain([self.card.clone()]);
        members.map(|member| (member.id, member)).collect()
    }

    /// Returns this gateway and the running gateways that reach a quorum. In etcd mode, returns
    /// only voting members.
    pub(crate) fn serving(&self) -> Vec<Member> {
        let serving = self.poller.cards().into_iter().filter(|card| card.is_serving);
        let serving = serving.filter_map(|card| Member::decode(card.bytes).ok()).chain([self.card.clone()]);
        let list = self.registry().map(Registry::list);
        let is_voter = |id| list.as_ref().is_none_or(|list| list.by_id(id).is_some_and(|it| it.is_admitted));
        serving.filter(|member| is_voter(member.id)).collect()
    }

    /// Returns the proposers that share a server with a gateway, each with that gateway's member
    /// ID.
    pub(crate) fn proposers(&self) -> BTreeMap<ProposerId, u64> {
        if let Some(registry) = self.registry() {
            let members = registry.list().members.into_iter().filter(Entry::has_id);
            return members.map(|member| (ProposerId(member.number), member.id)).collect();
        }
        let cards = self.poller.cards().into_iter();
        let others = cards.filter_map(|card| Some((card.proposer?, Member::decode(card.bytes).ok()?.id)));
        others.chain(self.probes().and_then(Probes::proposer).map(|own| (own, self.member_id))).collect()
    }

    /// Returns the ID of the member that is reported as the leader.
    ///
    /// This is the member whose proposer leads. If that proposer has no gateway, it is the target
    /// of the last MoveLeader, provided that the target is serving. Otherwise it is the serving
    /// member with the lowest URL.
    pub(crate) fn leader(&self) -> u64 {
        if let Some(id) = self.proposers().get(&self.poller.leading_proposer()) {
            return *id;
        }
        let preferred = self.poller.named_leader();
        let first =
            self.serving().into_iter().min_by_key(|it| (Some(it.id) != preferred, it.client_ur_ls.clone()));
        first.map_or(self.member_id, |first| first.id)
    }

    /// Whether this gateway is the reported leader. If several gateways have the same member ID,
    /// only the serving gateway with the lowest instance number counts as the leader.
    pub(crate) fn is_leader(&self) -> bool {
        let is_earlier_instance = |card: Card| {
            card.is_serving
                && card.instance < self.poller.instance()
                && Member::decode(card.bytes).is_ok_and(|member| member.id == self.member_id)
        };
        self.leader() == self.member_id && !self.poller.cards().into_iter().any(is_earlier_instance)
    }
}

#[tokio::test]
async fn an_unlisted_gateway_advertises_the_host_that_was_typed() {
    for (typed, bound, advertised) in [
        ("s4.example:2379", "10.0.0.4:2379", "s4.example:2379"),
        ("localhost:0", "127.0.0.1:77", "localhost:77"),
        ("::1:77", "[::1]:77", "[::1]:77"),
    ] {
        let port = FirstPort { scheme: "http", typed, bound: bound.parse().unwrap() };
        assert_eq!(advertised_address(&Cluster::example((1, 1, 1), ""), &port).await, advertised);
    }
}
