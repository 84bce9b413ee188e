//! A member's roles behind its peer port, and the formation of a new cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use synod_daemon::RolePort;
use synod_link::{Affiliation, host};
use synod_operator::bootstrap::{FormError, UnattendedFormation};
use synod_operator::rpc;
use synod_protocol::cluster::{Settings, is_loopback};
use synod_protocol::member_key::KeySource;
use synod_protocol::message::{FormStep, Formation};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{
    AcceptorId, ClientId, Cluster, ClusterId, LearnerId, NodeId, Profile, ProposerId, advice,
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::certificates::PeerSecurity;
use super::config::MemberConfig;
use super::gate::PeerGate;
use super::home::Home;
use super::join::first_report;
use super::loss::{Others, lost_vote};
use super::plan;
use crate::composition::{Calls, Composition, Waiting, open_port};
use crate::member_list::{MemberList, Registry};
use crate::syntax::{address, is_connectable, is_https, socket_path};

/// How long a process may take to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a member that disagrees with the others still answers, so that they notice it too.
const LINGER: Duration = Duration::from_secs(2);

/// How a formation has ended for this member.
pub(super) enum Formed {
    /// It is one of this cluster's voters.
    With(Members),
    /// This cluster was formed without its disk.
    Without(Members),
}

/// The server of a member.
pub(super) struct MemberRoles {
    pub(super) server: Composition,
    /// As it was at the start.
    pub(super) home: Home,
    pub(super) security: PeerSecurity,
    pub(super) cluster: Cluster,
    pub(super) settings: Settings,
    pub(super) registry: Arc<Registry>,
    pub(super) gate: Arc<PeerGate>,
}

impl MemberRoles {
    /// Opens the peer ports, and starts the acceptor.
    pub(super) async fn start(config: &MemberConfig, mut home: Home) -> Result<MemberRoles> {
        let number = home.record.number;
        // A sole voter is wherever its flags say, since nobody else has to find it.
        let is_alone = home.record.is_sole_voter() && home.record.own().separate.is_none();
        let set_urls = |home: &mut Home, urls| {
            home.record.known.list.by_number_mut(number).map(|own| own.peer_urls = urls)
        };
        if is_alone {
            set_urls(&mut home, plan::peer_urls(&config.flags));
        }
        let security = PeerSecurity::of(&config.flags, &home.record.known.list, number)?;
        let ports = open_ports(config, &home).await?;
        if is_alone {
            let local = local_address(ports[0].port.address()).to_string();
            let url = &home.record.own().peer_urls[0];
            if !is_connectable(url) || socket_path(url).is_some() {
                let scheme = if is_https(url) { "https" } else { "http" };
                set_urls(&mut home, vec![format!("{scheme}://{local}")]);
            }
            home.local_address = (!matches!(security, PeerSecurity::External(_))).then_some(local);
        }
        match security.check_for_peers(home.record.own()) {
            Err(defect) if is_alone || home.is_formed() => warn!("{defect}"),
            checked => checked?,
        }
        let (mut cluster, settings) = home.cluster(config, &security)?;
        cluster.set_member_key(KeySource::Own(home.key()));
        let everybody = with_announced(&cluster, &home.record.known.list);
        security.install(&everybody)?;
        synod_link::certificate_expiry(&cluster, AcceptorId(number).into())
            .context("the peer certificates can't be used")?;
        home.save(&security)?;
        synod_daemon::warn_of_settings(&cluster, &settings, &[]);
        let affiliation = Affiliation::of_server(&cluster, Some(home.record.known.list.cluster_id));
        home.record.known.cluster.inspect(|id| affiliation.bind(&Profile::new(*id)));
        let server = Composition::new(
            &affiliation.attached_to(&cluster),
            &settings,
            ports,
            &config.flags.host_whitelist,
            config.engine,
        );
        server.roles().admit_hosts_of(everybody);
        let own = server.own_cluster();
        let registry =
            Arc::new(Registry::new(own.clone(), number, home.record.known.clone(), config.max_learners));
        let gate = Arc::new(PeerGate::new(
            &config.flags,
            &security,
            home.clone(),
            own.clone(),
            Arc::clone(&registry),
        ));
        server.roles().set_gate(gate.clone());
        let roles = MemberRoles { server, home, security, cluster, settings, registry, gate };
        roles.start_role(AcceptorId);
        Ok(roles)
    }

    /// Runs `work` until the member must end. Returns `None` after `stop`.
    pub(super) async fn run<T>(
        &self,
        work: impl Future<Output = Result<T>>,
        stop: impl Future<Output = ()>,
    ) -> Result<Option<T>> {
        tokio::select! {
            biased;
            ended = self.server.run(is_vital, work, stop) => ended,
            never = self.gate.review() => match never {},
        }
    }

    /// Starts this member's role of a kind.
    pub(super) fn start_role<Id: Into<NodeId>>(&self, kind: fn(u16) -> Id) {
        let node = kind(self.home.record.number).into();
        self.server.start(node, self.home.directory_of(node));
    }

    /// Forms the cluster with the other members. Each prepares its own acceptor, so they must agree
    /// on members, token and snapshot. The cluster that it `replaces` stops when it meets this one.
    /// With `calls`, it forms no twin of a cluster that calls.
    pub(super) async fn form(
        &self,
        replaces: Option<ClusterId>,
        mut calls: Option<Calls<'_>>,
    ) -> Result<Formed> {
        let MemberRoles { cluster, home: Home { record, .. }, .. } = self;
        let own = AcceptorId(record.number);
        let formation = UnattendedFormation {
            formation: record.formation.into(),
            only: Some(own),
            annotation: Some(record.known.list.annotation()),
            is_for_load: record.source.is_some(),
            replaces,
            predecessors: record.predecessors.clone(),
        };
        let client = ClientId(host::random()).into();
        let mut waiting = Waiting::begin();
        let mut called_since = None;
        loop {
            let mut acceptors =
                Cluster { proposers: BTreeMap::new(), learners: BTreeMap::new(), ..cluster.clone() };
            let state = rpc::form(cluster, own, FormStep::Query, REPLY_TIMEOUT).await.map(|(state, _)| state);
            if let Ok(Formation::Open { .. }) = state {
                acceptors.acceptors.retain(|id, _| *id == own);
            }
            let has_begun = state.as_ref().is_ok_and(|state| state.disk().is_some());
            match (state, synod_link::discover_members(&acceptors, client, REPLY_TIMEOUT).await) {
                (Ok(Formation::Open { .. }), Some(members)) => {
                    self.registry.adopt(&members);
                    self.gate.close_outdated().await;
                    return Ok(Formed::With(members));
                }
                (Ok(state), Some(members))
                    if state.disk().is_none_or(|disk| !members.rosters.now.is_member((own, disk))) =>
                {
                    return Ok(Formed::Without(members));
                }
                _ => {}
            }
            if !has_begun && let Some(members) = self.cluster_of_replacements().await {
                return Ok(Formed::Without(members));
            }
            if !has_begun
                && let Some(calls) = &mut calls
                && let Some(why) = calls.objection().await
            {
                let why = format!("{why} (to begin anew, stop the other members first)");
                if record.is_sole_voter()
                    || called_since.get_or_insert_with(Instant::now).elapsed() > 5 * REPLY_TIMEOUT
                {
                    return Err(lost_vote(&why, record.own(), Others::NotAsked));
                }
                // Another founder may still tell of the cluster.
                waiting.pause(why).await;
                continue;
            }
            match formation.step(cluster, &self.settings).await {
                Err(FormError::Mixed(_)) => {
                    sleep(LINGER).await;
                    bail!(
                        "the members don't agree on their new cluster, and none was formed: all need the same --initial-cluster and \
                         --initial-cluster-token, and either all have restored the same snapshot in the same way, or none has"
                    );
                }
                Err(FormError::Mismatch(error)) => {
                    waiting.pause(format!("all members need the same --initial-cluster, --max-request-bytes and kind of peer TLS: {error}")).await;
                }
                Err(FormError::NoAnswer(silent)) => {
                    waiting.pause(self.describe_wait(&silent.to_string())).await;
                }
                Err(error) => waiting.pause(advice::fitted(&error.to_string(), &cluster.name)).await,
                Ok(_) => waiting.after_step(None).await,
            }
        }
    }

    /// The cluster at the other founders' URLs, if it has a voter at this one's. Its members have
    /// other numbers than the founders, if they have replaced them.
    async fn cluster_of_replacements(&self) -> Option<Members> {
        let record = &self.home.record;
        let has_own = |list: &MemberList| list.at(&record.own().peer_urls).any(|own| own.is_admitted);
        let (_, members) = first_report(&self.cluster, &record.known.list.members, has_own).await.ok()?;
        // With a first roster, it may be the one that is being formed.
        (members.rosters.now.number > 1 && has_own(&MemberList::of(&members.rosters.now)?)).then_some(members)
    }

    /// Whom a formation waits for, and how to go on without them. `silent` names their acceptors.
    fn describe_wait(&self, silent: &str) -> String {
        let record = &self.home.record;
        let words = Vec::from_iter(silent.split([' ', ':', ',', ';']));
        let missing = record
            .known
            .list
            .members
            .iter()
            .filter(|it| words.contains(&&*AcceptorId(it.number).to_string()));
        let missing =
            Vec::from_iter(missing.map(|member| format!("{} at {}", member.name, member.peer_urls[0])))
                .join(", ");
        let remedy = if record.source.is_some() {
            "stop the others, start one member with --force-new-cluster, and bring the rest in with `etcdctl member add`, each \
             with an empty data directory"
        } else {
            "leave them out of every member's --initial-cluster"
        };
        format!(
            "a new cluster forms once all its members answer, and these don't: {missing} ({silent}). To go on without them, {remedy}"
        )
    }
}

/// Whether a member ends with this role.
fn is_vital(node: NodeId) -> bool {
    matches!(node, NodeId::Acceptor(_))
}

/// The cluster with all members of `list` at their listed addresses, whether they vote or not.
pub(super) fn with_announced(cluster: &Cluster, list: &MemberList) -> Cluster {
    let of_role = |index: usize| {
        list.members.iter().map(move |member| (member.number, member.roles()[index].1.clone()))
    };
    Cluster {
        acceptors: of_role(0).map(|(number, address)| (AcceptorId(number), address)).collect(),
        proposers: of_role(1).map(|(number, address)| (ProposerId(number), address)).collect(),
        learners: of_role(2).map(|(number, address)| (LearnerId(number), address)).collect(),
        observers: BTreeMap::new(),
        ..cluster.clone()
    }
}

async fn open_ports(config: &MemberConfig, home: &Home) -> Result<Vec<RolePort>> {
    const FLAG: &str = "--listen-peer-urls";
    let own = home.record.own();
    let mut ports = Vec::new();
    if own.separate.is_some() {
        for (node, address) in own.roles() {
            ports.push(open_port(&address, [(node, None)].into(), FLAG).await?);
        }
        return Ok(ports);
    }
    // Without the flag, etcd listens on loopback. A sole voter needs no more.
    let mut default = own.peer_urls.join(",");
    if home.record.is_sole_voter() && !is_loopback(address(&own.peer_urls[0])) {
        default = format!("http://127.0.0.1:{}", plan::port(&own.peer_urls[0]).parse().unwrap_or(0_u16));
    }
    let mut seen = BTreeSet::new();
    for url in config.flags.listen_peer_urls.or(&default) {
        // Peers don't connect to files, but the `synod` command needs a port.
        let address =
            if socket_path(&url).is_some() { "127.0.0.1:0".into() } else { plan::listen_address(&url) };
        if seen.insert(address.clone()) {
            ports.push(open_port(&address, own.roles().map(|(node, _)| (node, None)).into(), FLAG).await?);
        }
    }
    Ok(ports)
}

fn local_address(bound: SocketAddr) -> SocketAddr {
    if bound.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, bound.port()).into() } else { bound }
}
