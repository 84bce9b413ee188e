//! A member's life: it enters its cluster, publishes its name, serves, and follows the list until
//! it is stopped or removed.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use synod_client::{Client, Consistency, Options};
use synod_daemon::Failure;
use synod_link::{Affiliation, check_gateway_credentials, host};
use synod_protocol::{Cluster, LearnerId, Profile, ProposerId};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use super::certificates::{self, CLIENT_TLS_DIR, PeerSecurity};
use super::config::MemberConfig;
use super::home::{Home, Record};
use super::join::how_to_replace;
use super::legacy::FORMING_FILE;
use super::roles::{Formed, MemberRoles, with_announced};
use super::{plan, sole_voter};
use crate::composition::{Calls, Waiting, announce, form_new_cluster, listening_time};
use crate::error::EtcdError;
use crate::member_list::{Change, Entry, MemberList, Registry, change};
use crate::server::Server;
use crate::settings::REQUEST_TIMEOUT;

/// How long the clients' ports stay closed while there is no leader: many programs take an open
/// port for "ready".
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Time between two looks at the roster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which generated certificates are renewed.
const CERT_RENEW_AGE: Duration = Duration::from_secs(24 * 60 * 60);

/// The end of a member that was removed while it ran.
#[derive(Debug)]
pub(super) struct Removed;

impl fmt::Display for Removed {
    /// It begins with etcd's words, for which scripts wait.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(
            "the member has been permanently removed from the cluster; its data directory isn't needed any more. To bring \
             this host back, run `etcdctl member add`, and start it with an empty one",
        )
    }
}

/// Serves from `home` until `stop` completes.
pub(super) async fn serve(
    config: &MemberConfig,
    mut home: Home,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    if home.record.is_removed {
        return Err(Failure::data(Removed).into());
    }
    if config.forces_new_cluster() && home.record.known.list.members.len() > 1 {
        warn!(
            "ignores --force-new-cluster, which has counted already: to use it again, start once without it"
        );
    }
    home.record.was_forced = config.forces_new_cluster();
    if home.record.is_outdated {
        home.save_record()?;
        return Err(sole_voter::outdated(&home.record));
    }
    let limit = home.record.value_bytes;
    if config.flags.number("max-request-bytes")?.is_some_and(|wanted| wanted as u64 != limit) {
        warn!("--max-request-bytes is {limit} here: 1.5 to 4 MiB, fixed at the first start");
    }
    let keys = home.path.join(CLIENT_TLS_DIR);
    let ports = plan::ports(&config.flags, &Cluster::example((1, 1, 1), ""), &keys)?;
    if let Some(port) = ports.iter().find(|port| port.cluster.gateway_tls.is_some()) {
        certificates::install_for_clients(&config.flags, &keys)?;
        check_gateway_credentials(&port.cluster).context("the certificates for clients can't be used")?;
    }
    let roles = MemberRoles::start(config, home).await?;
    let Record { number, known, .. } = roles.home.record.clone();
    let registry =
        Arc::new(Registry::new(roles.server.own_cluster().clone(), number, known, config.max_learners));
    let member = Member { config, roles: &roles, registry, saved: Mutex::new(roles.home.clone()) };
    let mut ended = roles.server.run(member.run(), stop).await.map(drop);
    // A removed member's roles may end before it has seen the new list.
    if ended.as_ref().is_err_and(|error| matches!(error.downcast_ref(), Some(Failure::Data(_)))) {
        ended = timeout(POLL_INTERVAL, member.check_removal()).await.unwrap_or(Ok(())).and(ended);
    }
    roles.server.finish(ended).await
}

struct Member<'a> {
    config: &'a MemberConfig,
    roles: &'a MemberRoles,
    registry: Arc<Registry>,
    /// The home as it is on disk.
    saved: Mutex<Home>,
}

impl Member<'_> {
    async fn run(&self) -> Result<Infallible> {
        let MemberRoles { server, cluster, home, .. } = self.roles;
        let calls = Calls::listen(server);
        let can_be_dialed = sole_voter::can_be_dialed(self.config);
        let is_new = self.registry.known().cluster.is_none() && !home.is_legacy;
        if is_new {
            self.form(can_be_dialed.then(|| Calls::listen(server))).await?;
        }
        let is_unattended = home.record.formation != 0 && home.record.source.is_none();
        let remedy = how_to_replace(home.record.own());
        let serve = async {
            if can_be_dialed && home.record.is_sole_voter() && !is_new {
                sleep(listening_time(cluster)).await;
                // A caller's roster is compared with the acceptor's.
                let _or_damaged = timeout(LEADER_WAIT, self.registry.settled()).await;
            }
            self.serve().await
        };
        tokio::select! {
            biased;
            () = sole_voter::until_outdated(calls, &self.registry) => {}
            twin = Calls::listen(server).until_twin(|_| is_unattended, &remedy) => return Err(twin.into()),
            failed = serve => return failed,
        }
        self.update(|record| record.is_outdated = true).await?;
        Err(sole_voter::outdated(&home.record))
    }

    async fn serve(&self) -> Result<Infallible> {
        self.roles.start_role(LearnerId);
        let loaded = async {
            self.roles.server.roles().loaded().await;
            if self.roles.home.path.join(FORMING_FILE).exists() {
                form_new_cluster(
                    &self.roles.cluster,
                    &self.roles.settings,
                    Calls::listen(&self.roles.server),
                )
                .await;
                std::fs::remove_file(self.roles.home.path.join(FORMING_FILE))?;
            }
            Ok(())
        };
        tokio::try_join!(biased; self.follow(), loaded, self.serve_clients()).map(|(never, ..)| never)
    }

    async fn form(&self, calls: Option<Calls<'_>>) -> Result<()> {
        let members = match self.roles.form(None, calls).await? {
            Formed::With(members) => members,
            Formed::Without(members) => {
                let record = &self.roles.home.record;
                let list = MemberList::of(&members.rosters.now).unwrap_or_default();
                if list.cluster_id != record.known.list.cluster_id || list.by_id(record.own().id).is_none() {
                    self.update(|record| record.is_unlisted = true).await?;
                    bail!(
                        "the other members run a cluster that isn't the one of this --initial-cluster and --initial-cluster-token, or \
                         that has removed this member. To join it, run `etcdctl member add`, and start with --initial-cluster-state existing"
                    );
                }
                error!(
                    "this member has lost its data, and serves without a vote: {}",
                    how_to_replace(record.own())
                );
                self.update(|record| record.quota_bytes = self.config.quota_bytes).await?;
                members
            }
        };
        Profile::of(&members)
            .inspect(|own| Affiliation::of_or_new(self.roles.server.own_cluster()).bind(own));
        self.registry.adopt(&members);
        self.update(|record| record.known = self.registry.known()).await
    }

    /// Changes the record on disk. The disk may be stuck, so another thread writes.
    async fn update(&self, edit: impl FnOnce(&mut Record)) -> Result<()> {
        let mut saved = self.saved.lock().await;
        let mut home = saved.clone();
        edit(&mut home.record);
        if home.record != saved.record {
            let security = self.roles.security.clone();
            *saved = host::spawn_blocking(move || home.save(&security).map(|()| home)).await??;
        }
        Ok(())
    }

    /// Fails if this member's removal is settled. Until then, its acceptor may be needed (M10).
    async fn check_removal(&self) -> Result<()> {
        self.registry.settled().await;
        if self.registry.own().is_some() {
            return Ok(());
        }
        // Its directory may be wiped already, and must not be made again.
        if self.roles.home.path.exists() {
            let _or_found_out_again = self.update(|record| record.is_removed = true).await;
        }
        bail!(Removed)
    }

    /// Acts on each change of the list.
    async fn follow(&self) -> Result<Infallible> {
        let MemberRoles { server, cluster, .. } = self.roles;
        let mut changes = self.registry.subscribe();
        let mut has_proposer = false;
        let mut roster = changes.borrow().roster;
        let mut installed = (self.roles.security.clone(), Instant::now());
        let mut is_saved = true;
        loop {
            let known = changes.borrow_and_update().clone();
            let number = self.roles.home.record.number;
            let Some(own) = known.list.by_number(number) else {
                self.check_removal().await?;
                continue;
            };
            // An announced member may be promoted at any moment.
            let pause = if own.is_admitted { POLL_INTERVAL } else { POLL_INTERVAL / 4 };
            let is_new = std::mem::replace(&mut roster, known.roster) != known.roster;
            if is_new || installed.1.elapsed() > CERT_RENEW_AGE {
                let everybody = with_announced(cluster, &known.list);
                self.renew_certificates(&mut installed, &everybody, &known.list);
                server.roles().admit_hosts_of(everybody);
                server.gateway().inspect(|gateway| gateway.membership().poller().on_roster_changed());
            }
            if own.is_admitted && !std::mem::replace(&mut has_proposer, true) {
                self.roles.start_role(ProposerId);
            }
            match self.update(|record| record.known = known).await {
                Err(error) if std::mem::take(&mut is_saved) => {
                    warn!("cannot record the members, and keeps trying: {error:#}")
                }
                saved => is_saved = saved.is_ok(),
            }
            if timeout(pause, changes.changed()).await.is_err() {
                self.registry.refresh().await;
                server.gateway().inspect(|gateway| self.registry.learn_from(gateway.membership().running()));
            }
        }
    }

    /// Renews generated certificates when they are old, or when a sole member gets company.
    fn renew_certificates(
        &self,
        installed: &mut (PeerSecurity, Instant),
        cluster: &Cluster,
        list: &MemberList,
    ) {
        let wanted = match PeerSecurity::of(&self.config.flags, list, self.roles.home.record.number) {
            Ok(shared @ PeerSecurity::FromToken(_)) => shared,
            Ok(_) | Err(_) => installed.0.clone(),
        };
        if wanted != installed.0 || installed.1.elapsed() > CERT_RENEW_AGE {
            if let Err(error) = wanted.install(cluster) {
                warn!("cannot renew the peers' certificates: {error:#}");
            }
            *installed = (wanted, Instant::now());
        }
    }

    async fn serve_clients(&self) -> Result<Infallible> {
        let MemberRoles { server, cluster, home, .. } = self.roles;
        let mut own = Entry { name: plan::name(&self.config.flags).into(), ..home.record.own().clone() };
        if !own.is_admitted && !own.is_learner {
            self.insist(&Change::Publish(own.clone())).await;
            self.insist(&Change::Admit(own.id)).await;
            info!("this member is admitted, and votes");
        }
        let client = Client::connect(server.own_cluster().clone(), Options { deadline: REQUEST_TIMEOUT })
            .leaving_idle_sessions();
        let mut served = Box::pin(self.wait_until_served(&client));
        let is_served = timeout(LEADER_WAIT, &mut served).await.is_ok();
        let ports = plan::ports(&self.config.flags, cluster, &home.path.join(CLIENT_TLS_DIR))?;
        let registry = Some(Arc::clone(&self.registry));
        let gateway = server.open_gateway(ports, self.config.gateway.clone(), registry).await?;
        own.publish(gateway.membership().card());
        self.registry.learn_from([gateway.membership().card().clone()].into_iter());
        let publish = Change::Publish(own);
        // Whoever finds the port open finds this member's URLs in the list, if the cluster serves.
        let is_published = is_served
            && timeout(LEADER_WAIT, change(&self.registry, &publish)).await.is_ok_and(|it| it.is_ok());
        let start = async {
            if !is_served {
                served.await;
            }
            self.become_ready(gateway, (!is_published).then_some(&publish)).await;
            match self.config.compaction {
                Some(compaction) if !home.is_legacy => compaction.run(&client, gateway.membership()).await,
                Some(_) | None => {
                    let _or_expires = client.close().await;
                    std::future::pending().await
                }
            }
        };
        tokio::select! {
            biased;
            never = gateway.serve() => Ok(never),
            never = start => Ok(never),
        }
    }

    /// Waits until there is a leader and a read succeeds, and sets a quota that has changed.
    async fn wait_until_served(&self, client: &Client) {
        let mut waiting = Waiting::begin();
        while !self.registry.has_leader().await || client.record("", Consistency::Linearizable).await.is_err()
        {
            waiting.pause("the cluster has no leader, or no learner that has loaded its keys").await;
        }
        let bytes = self.config.quota_bytes;
        if self.saved.lock().await.record.quota_bytes != bytes {
            while let Err(error) = client.limit_total_bytes(bytes).await {
                waiting.pause(format!("--quota-backend-bytes: {error}")).await;
            }
            let _or_set_again = self.update(|record| record.quota_bytes = bytes).await;
        }
    }

    async fn become_ready(&self, gateway: &Server, mut unpublished: Option<&Change>) {
        if let Some(publish) = unpublished.take_if(|_| self.registry.known().is_replicated) {
            self.insist(publish).await;
        }
        let mut waiting = Waiting::begin();
        while !gateway.has_leader() {
            waiting.pause("the cluster has no leader").await;
        }
        announce(Some(gateway));
        // A cluster of release 0.1.1 gets its list once it is upgraded.
        while let Some(publish) = unpublished
            && change(&self.registry, publish).await.is_err()
        {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Repeats a change of this member's own entry until it succeeds.
    async fn insist(&self, wanted: &Change) {
        let mut waiting = Waiting::begin();
        loop {
            let began = Instant::now();
            match change(&self.registry, wanted).await {
                Ok(_) => return,
                Err(EtcdError::TimedOut) => {
                    waiting.pause("the cluster hasn't recorded this member yet").await
                }
                Err(error) => {
                    // The leader makes one change at a time, and others get their turn meanwhile.
                    sleep(2 * began.elapsed()).await;
                    let why = error.message();
                    waiting
                        .pause(format!("it catches up, or the leader doesn't reach its peer URL ({why})"))
                        .await;
                }
            }
        }
    }
}
