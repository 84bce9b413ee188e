//! The running roles of a member in etcd mode. This module opens the peer ports, starts the roles,
//! and saves each new member list that the roles learn.
//!
//! The *home* is the member's directory. The *member record* is the file `member.json` in it, which
//! contains the saved member list. The *registry* holds the newest list in memory. A *sole voter*
//! is a cluster's only voting member.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures::future::join_all;
use parking_lot::Mutex;
use synod_admin::ScopedCluster;
use synod_daemon::RolePort;
use synod_gateway::member_list::{Known, MemberList, Registry};
use synod_gateway::syntax::{address, is_connectable, is_https, socket_path};
use synod_link::{Affiliation, Scope, host, members_at, with_timeout};
use synod_protocol::member_key::KeySource;
use synod_protocol::message::{FormStep, Formation};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{AcceptorId, ClientId, Cluster, ClusterId, LearnerId, NodeId, Profile, ProposerId};
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use super::certificates::{CLIENT_TLS_DIR, PeerSecurity};
use super::config::MemberConfig;
use super::gate::PeerGate;
use super::home::{Home, RECORD_FILE, Record};
use super::join::{first_report, settle};
use super::own_roles::OwnRoles;
use super::plan;
use crate::composition::{Composition, Founding, REPLY_TIMEOUT, open_port};
use crate::self_replacement::Replacer;
use crate::wait::QUORUM_WAIT;

/// The interval at which the roster is polled.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two checks of the record on disk.
const SCRUB_INTERVAL: Duration = Duration::from_secs(5);
/// The age at which generated certificates are renewed.
const CERT_RENEW_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// The running server of a member in etcd mode.
pub(crate) struct MemberRoles {
    pub(crate) server: Composition,
    /// The home as it was when the roles started.
    pub(crate) home: Home,
    security: PeerSecurity,
    pub(crate) cluster: Cluster,
    pub(crate) registry: Arc<Registry>,
    pub(super) gate: Arc<PeerGate>,
    pub(crate) replacer: Replacer,
    /// The home, with the version of the record that was last saved to disk.
    saved: Arc<tokio::sync::Mutex<Home>>,
    started: Mutex<BTreeSet<NodeId>>,
    /// The actual URLs of the members that don't run at their listed URLs, by member number.
    moved: Mutex<BTreeMap<u16, String>>,
}

/// The fields of a record that say to which member and cluster it belongs.
fn identity(record: &Record) -> (u16, u64, Option<ClusterId>) {
    (record.number, record.formation, record.known.cluster)
}

impl MemberRoles {
    /// Opens the peer ports, and starts the acceptor.
    pub(crate) async fn start(config: &MemberConfig, mut home: Home) -> Result<MemberRoles> {
        let number = home.record.number;
        // A sole voter takes its peer URLs from its flags rather than from the saved list. It can
        // change them freely, because no other voter has to find it.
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

        security.warn_of_forgery();

        // If peers would reject this member's certificate, fail only if the member has peers and
        // its cluster isn't formed yet. Otherwise only warn, because the certificate may have
        // worked so far.
        match security.check_for_peers(home.record.own()) {
            Err(defect) if is_alone || home.is_formed() => {
                warn!(error = %defect, "starting with an unsuitable peer certificate")
            }
            checked => checked?,
        }

        let mut cluster = home.cluster(config, &security)?;
        cluster.identity.set_member_key(KeySource::Own(home.key()));
        // Tell the roles where the client ports' certificates are, so that they also report when
        // those expire.
        cluster.gateway_tls = Some(home.path.join(CLIENT_TLS_DIR));
        let all_members = with_announced(&cluster, &home.record.known.list);
        security.install(&all_members)?;
        synod_link::certificate_expiry(&cluster, AcceptorId(number).into())
            .context("the peer certificates can't be used")?;
        home.save(&security)?;
        synod_daemon::warn_of_settings(&cluster, &[]);
        synod_console::request_log::configure(&cluster.settings);

        let affiliation = Affiliation::of_server(&cluster, Some(home.record.known.list.cluster_id));
        home.record.known.cluster.inspect(|id| affiliation.bind(&Profile::new(*id)));
        let server = Composition::new(
            &ScopedCluster::new(&cluster, Scope::Own(affiliation)),
            ports,
            &config.flags.host_whitelist,
            config.engine,
        );

        let own = server.own_cluster();
        let registry = Registry::new(own.clone(), number, home.record.known.clone(), config.max_learners);
        let registry = Arc::new(registry.with_roles(server.local_roles()));
        let gate = Arc::new(PeerGate::new(&config.flags, &security, home.clone(), Arc::clone(&registry)));
        server.roles().set_gate(gate.clone());

        let [(acceptor, listed), ..] = home.record.own().roles();
        let is_listed_here = home.record.known.list.at(&config.peer_urls).any(|it| it.number == number);
        let advertised = config.peer_urls.iter().map(|url| address(url).to_string());
        let addresses = advertised.chain(is_listed_here.then_some(listed)).collect();
        let replacer = Replacer::new(AcceptorId(number), home.directory_of(acceptor), addresses);

        let saved = Arc::new(home.clone().into());
        let roles = MemberRoles {
            server,
            home,
            security,
            cluster,
            registry,
            gate,
            replacer,
            saved,
            started: Mutex::default(),
            moved: Mutex::default(),
        };
        roles.start_role(AcceptorId);
        Ok(roles)
    }

    /// Starts this member's role of the given kind, unless it was started before.
    pub(crate) fn start_role<Id: Into<NodeId>>(&self, kind: fn(u16) -> Id) {
        let node = kind(self.home.record.number).into();
        if self.started.lock().insert(node) {
            // Pass the newest member list to the `RoleSet` first. A starting role may have an
            // outdated roster, and uses the acceptors in that list to find the current one.
            self.admit_hosts();
            self.server.start(node, self.home.directory_of(node));
        }
    }

    pub(crate) fn own(&self) -> OwnRoles<'_> {
        OwnRoles { probes: self.server.roles().probes(), number: self.home.record.number }
    }

    /// Records the actual URLs of members that have moved, so that peer certificates for the hosts
    /// in those URLs are accepted.
    pub(super) fn admit_moved(&self, moved: BTreeMap<u16, String>) {
        *self.moved.lock() = moved;
        self.admit_hosts();
    }

    /// Passes the newest member list, including non-voters, to the `RoleSet`. With the operator's
    /// certificates, its ports check each peer's certificate against the hosts in that list.
    fn admit_hosts(&self) {
        let mut list = self.registry.list();
        for member in &mut list.members {
            if let Some(url) = self.moved.lock().get(&member.number) {
                member.peer_urls = vec![url.clone()];
            }
        }
        self.server.roles().admit_hosts_of(with_announced(&self.cluster, &list));
    }

    /// Applies `edit` to the member record, and saves the record.
    ///
    /// Another thread does the write, because the disk may hang. If this call is cancelled, that
    /// thread keeps running. It therefore holds the lock until it is done, so that its write can't
    /// overwrite the result of a later call.
    pub(super) async fn update(&self, edit: impl FnOnce(&mut Record)) -> Result<()> {
        let mut saved = Arc::clone(&self.saved).lock_owned().await;
        let mut home = saved.clone();
        edit(&mut home.record);
        if home.record == saved.record {
            return Ok(());
        }

        let security = self.security.clone();
        let save = move || {
            // A volume may just have been mounted over the directory.
            let found = Record::read(&home.path).ok().flatten();
            ensure!(
                found.is_none_or(|found| identity(&found) == identity(&saved.record)),
                "{} was replaced while this member was running",
                home.path.display()
            );
            home.save(&security).map(|()| *saved = home)
        };
        host::spawn_blocking(save).await?
    }

    /// Whether the record on disk has disappeared, or has been replaced by the record of another
    /// member or cluster. A corrupt record doesn't count, because it is repaired instead.
    pub(super) async fn is_record_replaced(&self) -> bool {
        let saved = self.saved.lock().await;
        Record::read(&saved.path)
            .is_ok_and(|found| found.as_ref().map(identity) != Some(identity(&saved.record)))
    }

    /// Rewrites the record from memory if its file is corrupt.
    pub(super) async fn repair_record(&self) {
        let saved = Arc::clone(&self.saved).lock_owned().await;
        match host::spawn_blocking(move || saved.repair_record()).await {
            Ok(Ok(true)) => {
                // Only roles report corruption, and every member runs an acceptor.
                let [(acceptor, _), ..] = self.home.record.own().roles();
                self.server.roles().report_corruption(acceptor, RECORD_FILE.into());
            }
            Ok(Err(error)) => warn!(
                error = %format_args!("{error:#}"),
                "cannot repair the corrupt member.json; this member can't restart until it is repaired"
            ),
            Ok(Ok(false)) | Err(_) => {}
        }
    }

    /// Checks the record's file periodically, and repairs it if it is corrupt.
    pub(super) async fn scrub_record(&self) -> Infallible {
        loop {
            sleep(host::coalesced(SCRUB_INTERVAL)).await;
            self.repair_record().await;
        }
    }

    /// Waits until the newest known roster has a number other than `seen`, but at most for
    /// `POLL_INTERVAL`. Then returns the member list.
    pub(crate) async fn next_list(&self, seen: Option<u64>) -> Known {
        let mut changes = self.registry.subscribe();
        // After the timeout, the unchanged list is returned.
        let _ = timeout(host::coalesced(POLL_INTERVAL), changes.wait_for(|known| Some(known.roster) != seen))
            .await;
        self.registry.known()
    }

    /// Keeps the member list, the member record and the generated certificates up to date.
    pub(super) async fn follow(&self) -> Infallible {
        let mut changes = self.registry.subscribe();
        let mut installed_at = Instant::now();
        let mut is_saved = true;
        let mut has_warned = false;

        loop {
            let known = changes.borrow_and_update().clone();
            let Some(is_admitted) = known.list.by_number(self.home.record.number).map(|own| own.is_admitted)
            else {
                // This member was removed, so there is nothing more to do. Its number is never
                // reused, so no later list can contain it.
                return std::future::pending().await;
            };

            self.admit_hosts();
            has_warned = has_warned || self.security.warn_if_closed_to(&known.list);
            if installed_at.elapsed() > CERT_RENEW_AGE {
                installed_at = Instant::now();
                if let Err(error) = self.security.install(&with_announced(&self.cluster, &known.list)) {
                    warn!(error = %format_args!("{error:#}"), "cannot renew the peer certificates");
                }
            }

            let unrecorded = if is_admitted { self.own().unrecorded().await } else { None };
            let saved = self.update(|record| {
                record.known = known;
                record.key_digests = self.gate.digests();
                record.served = record.served.max(unrecorded.unwrap_or_default());
            });
            let saved = saved.await;
            if is_saved && let Err(error) = &saved {
                warn!(error = %format_args!("{error:#}"), "cannot save the member list; retrying");
            }
            is_saved = saved.is_ok();

            // A non-voter polls more often, because it may be promoted at any moment.
            let pause = if is_admitted { host::coalesced(POLL_INTERVAL) } else { POLL_INTERVAL / 4 };
            if timeout(pause, changes.changed()).await.is_err() {
                self.registry.refresh().await;
            }
        }
    }

    /// Determines the progress of the cluster's formation, from the state of this member's own
    /// acceptor and the replies of the other members. Once the acceptor is *open* (it has a cluster
    /// and can vote), the formation is done, and the member adopts the acceptor's cluster.
    pub(super) async fn survey(&self) -> Founding {
        let cluster = &ScopedCluster::any(&self.cluster);
        let own = AcceptorId(self.home.record.number);
        let state = cluster.form(own, FormStep::Query, REPLY_TIMEOUT).await.ok().map(|(state, _)| state);
        let is_open = matches!(state, Some(Formation::Open { .. }));
        let disk = state.as_ref().and_then(Formation::disk);

        let mut asked =
            Cluster { proposers: BTreeMap::new(), learners: BTreeMap::new(), ..self.cluster.clone() };
        asked.acceptors.retain(|id, _| *id == own || !is_open);
        let has_disk =
            |members: &Members| disk.is_some_and(|disk| members.rosters.now.is_member((own, disk)));

        let others = match cluster.with_cluster(&asked).discover_members(REPLY_TIMEOUT).await {
            Some(members) if is_open => {
                self.registry.adopt(&members);
                Profile::of(&members).inspect(|own| self.server.own_cluster().affiliation_or_new().bind(own));
                self.gate.close_outdated().await;
                return Founding::Done;
            }
            Some(members) if state.is_some() && !has_disk(&members) => Some(members),
            Some(_) if disk.is_some() => return Founding::Begun,
            None if disk.is_some() => return Founding::Prepared,
            _ => self.cluster_of_replacements().await,
        };

        match others {
            // The others run a cluster without this member's disk, so this member may have to exit.
            // If no quorum confirms that cluster's member list, the error message advises a
            // disaster recovery. To avoid that advice when it isn't needed, wait long enough for an
            // election on slow disks.
            Some(members) => {
                let own_urls = &self.home.record.own().peer_urls;
                Founding::Without(settle(cluster, &members, own_urls, QUORUM_WAIT).await)
            }
            None => Founding::Untouched,
        }
    }

    /// Whether all initial members answer that they belong to no cluster. Unlike the queries of a
    /// formation, this one is also answered by a member that has withdrawn.
    pub(crate) async fn are_all_empty(&self) -> bool {
        let ask = async |address: &String| {
            let reply = members_at(&self.cluster, address, ClientId(host::random()));
            matches!(with_timeout(REPLY_TIMEOUT, reply).await, Ok(None))
        };
        let others = self.cluster.acceptors.iter().filter(|(id, _)| id.0 != self.home.record.number);
        let replies = Vec::from_iter(others.map(|(_, address)| ask(address)));
        join_all(replies).await.into_iter().all(|is_empty| is_empty)
    }

    /// Looks for a running cluster at the initial members' URLs. Returns it if it lists a voter at
    /// this member's URL.
    ///
    /// The other queries in `survey` address a role by its ID, such as a2. This one uses only URLs.
    /// So it also works if the initial members were replaced by members with other IDs.
    async fn cluster_of_replacements(&self) -> Option<Members> {
        let record = &self.home.record;
        let has_own = |list: &MemberList| list.at(&record.own().peer_urls).any(|own| own.is_admitted);
        let (_, members) = first_report(&self.cluster, &record.known.list.members, has_own).await.ok()?;
        // Ignore a cluster that still has its first roster, because it may be the cluster that this
        // member is forming right now.
        (members.rosters.now.number > 1 && has_own(&MemberList::of(&members.rosters.now)?)).then_some(members)
    }
}

/// The cluster with all members of `list` at their listed addresses, whether they vote or not.
fn with_announced(cluster: &Cluster, list: &MemberList) -> Cluster {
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

    let mut seen = BTreeSet::new();
    for url in plan::listen_peer_urls(&config.flags, own, home.record.is_sole_voter()) {
        // Replace a Unix socket by any free loopback port. Peers never connect to a Unix socket,
        // but the `synod` command needs a TCP port.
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
