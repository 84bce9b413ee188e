//! Presents the cluster to etcd clients as a list of members, one of which is the leader.
//!
//! Clients connect to the members' addresses, so the members are the gateways. Synod's acceptors,
//! proposers and learners aren't members in this sense, and are reconfigured with `synod admin`.
//! Each gateway publishes a *card* with its ID, name and URLs, and the [`poller`] collects the
//! cards of the other gateways. A cluster in etcd mode instead takes its members from a [replicated
//! list](crate::member_list).
//!
//! One member must be reported as the leader, because some backup tools run only on the leader's
//! host. If the leading proposer shares a server with a gateway, that gateway is reported.
//! Otherwise one of the gateways that reach a quorum is reported.

pub(crate) mod condition;
mod high_water;
pub(crate) mod poller;
mod reports;
pub(crate) mod signing_keys;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use synod_admin::ScopedCluster;
use synod_console::host_check::host;
use synod_console::memory::MemoryGauge;
use synod_protocol::cluster::Protection;
use synod_protocol::{Cluster, ProposerId};
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::{sleep, timeout};

use crate::api::etcdserverpb::Member;
use crate::limits::Limiters;
use crate::local_roles::LocalRoles;
use crate::member_list::{Entry, MemberList, Registry, stable_id};
use crate::membership::poller::{ClusterPoller, POLL_INTERVAL};
use crate::membership::reports::Card;
use crate::settings::{REQUEST_TIMEOUT, Settings};
use crate::syntax::{address, is_connectable, socket_path};

/// This gateway's identity and configuration, and its view of the other gateways. All threads share
/// one instance.
#[derive(Debug)]
pub(crate) struct Membership {
    cluster: ScopedCluster,
    cluster_id: u64,
    settings: Settings,
    /// The URL scheme of this gateway's first port. The other gateways presumably use the same.
    scheme: String,
    /// This gateway's id in the member list.
    member_id: u64,
    /// The host names, addresses and URLs by which clients know this gateway.
    names: Vec<String>,
    poller: ClusterPoller,
    limiters: Arc<Limiters>,
    /// This gateway's entry in the member list.
    card: Member,
    /// Reports the health of the server's other roles. `None` for a standalone gateway.
    local_roles: Option<Arc<dyn LocalRoles>>,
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

/// Queries the cluster for the cluster ID that etcd clients see. If the cluster has a member list,
/// returns the cluster ID in that list.
pub async fn discover_etcd_cluster_id(cluster: &Cluster) -> u64 {
    let found = synod_admin::membership::discover(cluster, REQUEST_TIMEOUT).await.ok();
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

/// The entries of the cluster file's `gateways` that stand for members. A Kubernetes Service that
/// is listed beside its own pods is no member. It is in the file so that certificates name it.
fn listed_members(gateways: &[String]) -> impl Iterator<Item = &String> {
    let labels = |entry: &str| Vec::from_iter(host(entry).split('.').map(String::from));
    let has_listed_pods = move |entry: &str| {
        let [_, namespace, suffix] = &labels(entry)[..] else { return false };
        let is_pod = |other: &String| matches!(&labels(other)[..], [_, _, its, end] if its == namespace && end == "svc");
        suffix == "svc" && gateways.iter().any(is_pod)
    };
    gateways.iter().filter(move |entry| is_connectable(entry) && !has_listed_pods(entry))
}

/// The gateway's first listening port. Its address appears in the member list, unless client URLs
/// are configured.
pub(crate) struct FirstPort<'a> {
    pub(crate) scheme: &'a str,
    /// The port's address exactly as the operator wrote it.
    pub(crate) typed: &'a str,
    pub(crate) bound: SocketAddr,
}

/// Returns the address at which clients can reach a gateway that listens on this port. If the
/// cluster file's `gateways` has an entry for this port, returns that entry.
async fn advertised_address(cluster: &Cluster, &FirstPort { typed, bound, .. }: &FirstPort<'_>) -> String {
    let is_wildcard = bound.ip().is_unspecified();
    for listed in cluster.gateways.iter().filter(|listed| is_connectable(listed)) {
        for candidate in lookup_host(listed)
            .await
            .into_iter()
            .flatten()
            .filter(|candidate| candidate.port() == bound.port())
        {
            // A wildcard listener matches any address of this host. To test whether the candidate
            // is such an address, try to bind to it.
            if candidate == bound || (is_wildcard && UdpSocket::bind((candidate.ip(), 0)).await.is_ok()) {
                return listed.clone();
            }
        }
    }

    if !is_wildcard {
        // If the operator wrote a host name, use that name instead of the IP address, because the
        // gateway's certificate contains the name.
        let name = typed.rsplit_once(':').map(|(name, _)| name).filter(|name| !name.contains(':'));
        return name.map_or_else(|| bound.to_string(), |name| format!("{name}:{}", bound.port()));
    }

    // The gateway listens on all interfaces, so choose the interface through which it reaches a
    // learner. Connecting a UDP socket selects that route without sending anything.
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
    /// Creates the membership of a gateway that listens on `port`, in the process that `memory`
    /// measures.
    pub(crate) async fn new(
        cluster: &ScopedCluster,
        port: FirstPort<'_>,
        memory: MemoryGauge,
        settings: Settings,
        local_roles: Option<Arc<dyn LocalRoles>>,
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
        // Gateways that advertise one load balancer's URL can keep separate IDs in this way.
        if cluster.gateways.contains(&card.name) {
            card.id = stable_id(cluster, &card.name);
        }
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
            scheme: port.scheme.into(),
            member_id: card.id,
            names,
            poller: ClusterPoller::new(),
            limiters: Limiters::measured(&cluster.tuning, memory),
            card,
            local_roles,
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

    pub(crate) fn local_roles(&self) -> Option<&dyn LocalRoles> {
        self.local_roles.as_deref()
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
        let card = synod_admin::gateway_card(&self.card.encode_to_vec(), synod_console::RELEASE);
        let proposer = self.local_roles().and_then(LocalRoles::proposer);
        tokio::join!(biased; self.poller.run(&self.cluster, &card, proposer), self.follow_list());
    }

    /// In etcd mode, notifies the poller of each new roster.
    ///
    /// Below cluster version 4, the member list isn't replicated, and each member keeps its own
    /// copy. This function then also updates that copy from the cards of the running gateways.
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
    /// gateways and the gateways in the cluster file, sorted by their URLs.
    ///
    /// The cluster file may be outdated. If a membership change has moved the roles of host A to
    /// host B, the gateway that the file lists on A is assumed to have moved to B too.
    pub(crate) fn all(&self) -> Vec<Member> {
        if let Some(registry) = &self.registry {
            registry.learn_from(self.running().map(entry_of));
            return for_clients(registry.list());
        }

        let mut all = self.live();
        let mut cards = BTreeMap::from_iter(self.running().map(|it| (it.id, it)));
        for entry in listed_members(&self.cluster.gateways) {
            let Some(current) = self.poller.gateway_address(&self.cluster, entry) else { continue };
            let member_at =
                |address: &str| member(&self.cluster, vec![format!("{}://{address}", self.scheme)]);

            // `current` differs from `entry` if the roles on the gateway's host have moved to a new
            // host. `current` is then only a guess at the gateway's address. Don't list it in two
            // cases:
            //
            // - A gateway already runs on the new host. That gateway is listed already, with its
            //   true port.
            // - The gateway still runs on the old host, without the roles.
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

        // A gateway that was already serving when this one started counts as live only after this
        // gateway has seen the heartbeat counter on its card rise. Until then, it is missing from
        // the list unless it is in the cluster file. So wait briefly for its next heartbeat.
        let is_unlisted = |card: Member| self.all().iter().all(|member| member.id != card.id);
        while self.poller.awaits_heartbeats() && self.running().any(is_unlisted) {
            sleep(POLL_INTERVAL / 10).await;
        }
    }

    /// Returns the running gateways by ID, including this gateway.
    ///
    /// Learners may keep the card of a hung gateway for a long time. So a gateway is left out if
    /// the heartbeat counter on its card has stopped rising. The counter rises only while the
    /// cluster answers that gateway's requests. Without a leader, the counters of healthy gateways
    /// stop too, so no gateway is left out then.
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
        others
            .chain(self.local_roles().and_then(LocalRoles::proposer).map(|own| (own, self.member_id)))
            .collect()
    }

    /// Returns the ID of the member that is reported as the leader.
    ///
    /// That member is the first of these that exists:
    ///
    /// - The member that shares a server with the leading proposer.
    /// - The target of the last MoveLeader request, if `serving` includes it.
    /// - The member with the lowest URL in `serving`.
    pub(crate) fn leader(&self) -> u64 {
        if let Some(id) = self.proposers().get(&self.poller.leading_proposer()) {
            return *id;
        }
        let preferred = self.poller.named_leader();
        let first =
            self.serving().into_iter().min_by_key(|it| (Some(it.id) != preferred, it.client_ur_ls.clone()));
        first.map_or(self.member_id, |first| first.id)
    }

    /// Whether this gateway is the reported leader. Gateways that advertise the same URL have the
    /// same member ID. Among those that are serving, only the gateway with the lowest random
    /// `instance` number counts as the leader.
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

#[test]
fn a_service_is_a_member_only_if_no_pod_is_listed() {
    for (gateways, members) in [
        ("s.n.svc:1", "s.n.svc:1"),
        ("s.n.svc:1 t.n.svc:1", "s.n.svc:1 t.n.svc:1"),
        ("s.n.svc:1 s-1.pods.n.svc:1", "s-1.pods.n.svc:1"),
        ("s.n.svc:1 s-1.pods.other.svc:1", "s.n.svc:1 s-1.pods.other.svc:1"),
        ("s.n.org:1 s-1.pods.n.org:1 0.0.0.0:1", "s.n.org:1 s-1.pods.n.org:1"),
    ] {
        let gateways = Vec::from_iter(gateways.split(' ').map(String::from));
        assert_eq!(Vec::from_iter(listed_members(&gateways).cloned()).join(" "), members);
    }
}
