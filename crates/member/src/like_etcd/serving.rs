//! A member's life: it enters its cluster, publishes its name, serves, and follows the list until
//! it is stopped or removed.

use std::convert::Infallible;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Error, Result, anyhow, bail};
use synod_client::{Client, Consistency, Options};
use synod_daemon::Failure;
use synod_link::{Affiliation, host};
use synod_protocol::transport::handshake::Members;
use synod_protocol::{DISPLACED, LearnerId, Profile, ProposerId, Slot, TroubleKind};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::config::MemberConfig;
use super::home::{Home, Record, Stage};
use super::legacy::FORMING_FILE;
use super::loss::{self, LostVote, Others, how_to_replace, lost_vote};
use super::own_roles::OwnRoles;
use super::roles::{Formed, MemberRoles, with_announced};
use super::{join, plan, quota, sole_voter};
use crate::composition::{Calls, Waiting, announce, form_new_cluster, listening_time};
use crate::gateway::{ClientPorts, Gateway};
use crate::member_list::{Change, ChangeError, Entry, REQUEST_TIMEOUT, Registry, change};

/// How long the clients' ports stay closed while there is no leader: many programs take an open
/// port for "ready".
const LEADER_WAIT: Duration = Duration::from_secs(5);
/// Time between two looks at the roster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The age at which generated certificates are renewed.
const CERT_RENEW_AGE: Duration = Duration::from_secs(24 * 60 * 60);

const WITHOUT_LOGIN: &str = "If root can't log in, first send that call to this member without a user: it is refused, but brings the quorum back";

/// The end of a member that was removed while it ran.
#[derive(Debug)]
pub struct Removed;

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
    ports: &dyn ClientPorts,
    home: Home,
    stop: impl Future<Output = ()>,
) -> Result<()> {
    if config.forces_new_cluster() && home.record.known.list.members.len() > 1 {
        if home.is_formed() {
            warn!(
                "ignores --force-new-cluster, which has counted already: to use it again, start once without it"
            );
        } else {
            warn!("ignores --force-new-cluster, since this directory has no cluster's data: check the mount");
        }
    }
    if home.is_legacy && config.compaction.is_some() {
        warn!(
            "ignores --auto-compaction-retention in a directory of release 0.1.1: the setting history_s is in force"
        );
    }
    let limit = home.record.value_bytes;
    if config.flags.max_request_bytes.is_some_and(|wanted| wanted as u64 != limit) {
        warn!("--max-request-bytes is {limit} here: 1.5 to 4 MiB, fixed at the first start");
    }
    let roles = MemberRoles::start(config, home).await?;
    let number = roles.home.record.number;
    let registry = Arc::clone(&roles.registry);
    let own_roles = OwnRoles { probes: roles.server.roles().probes(), number };
    let member =
        Member { config, ports, roles: &roles, own_roles, registry, saved: Mutex::new(roles.home.clone()) };
    let ended = match roles.run(member.run(), stop).await {
        Ok(_) => Ok(()),
        Err(error) => Err(member.explain(error).await),
    };
    roles.server.finish(ended).await
}

struct Member<'a> {
    config: &'a MemberConfig,
    ports: &'a dyn ClientPorts,
    roles: &'a MemberRoles,
    own_roles: OwnRoles<'a>,
    registry: Arc<Registry>,
    /// The home as it is on disk.
    saved: Mutex<Home>,
}

impl Member<'_> {
    async fn run(&self) -> Result<Infallible> {
        let MemberRoles { server, cluster, home, .. } = self.roles;
        let calls = Calls::listen(server);
        let can_be_dialed = sole_voter::can_be_dialed(self.config);
        let is_new = !home.is_formed();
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
        self.update(|record| record.stage = Stage::Outdated).await?;
        Err(sole_voter::outdated(&home.record))
    }

    /// Adds what to do, if the acceptor's data has ended this member.
    async fn explain(&self, error: Error) -> Error {
        let Some(Failure::Data(why)) = error.downcast_ref() else { return error };
        let home = self.saved.lock().await.clone();
        if why.starts_with(DISPLACED) {
            return Failure::data(format!(
                "{why}. A start with an empty directory needs `etcdctl member add` first"
            ))
            .into();
        }
        if error.is::<LostVote>() || home.record.stage == Stage::Outdated {
            return error;
        }
        // A removed member's roles may end before it has seen the new list.
        let others = match timeout(2 * POLL_INTERVAL, self.check_removal()).await {
            Ok(Err(removed)) => return removed,
            Ok(Ok(())) if self.registry.known().is_replicated => Others::Serve,
            Ok(Ok(())) => Others::ServeWithoutList,
            Err(_) if home.is_formed() => Others::HaveNoQuorum,
            Err(_) => Others::NotAsked,
        };
        lost_vote(why, home.record.own(), others)
    }

    /// Fails if this voter's acceptor has an empty directory, or that of another cluster.
    async fn check_acceptor(&self, own: &Entry) -> Result<()> {
        let known = self.registry.known();
        // Without a replicated list, it must run to be replaced.
        let (true, Some(status)) = (known.is_replicated, self.own_roles.acceptor().await) else {
            return Ok(());
        };
        let why = match status.formation.cluster() {
            cluster if cluster == known.cluster => return Ok(()),
            Some(other) => format!("its acceptor's directory belongs to another cluster, {other}"),
            None => loss::is_empty(own),
        };
        Err(Failure::data(why).into())
    }

    /// A voter that isn't at its listed URL votes only over connections from before, and only for
    /// peers that remember where it was. So the cluster can't rely on it. `confirmed` is the
    /// address at which it has found itself.
    async fn check_address(&self, confirmed: &mut String) {
        let Some(own) = self.registry.own() else { return };
        let [(acceptor, listed), ..] = own.roles();
        if own.separate.is_none() && *confirmed != listed && !self.registry.list().is_sole_voter(own.number) {
            let url = &own.peer_urls[0];
            let trouble = TroubleKind::Unreliable.because(format!(
                "it doesn't answer at its listed URL {url}: restart it with --listen-peer-urls for that, or run `etcdctl member \
                 update` at this member's client URL, with the URL that its --initial-advertise-peer-urls must name too. {WITHOUT_LOGIN}"
            ));
            self.own_roles.probes.set_noticed(acceptor, Some(trouble));
            let is_advertised = self.config.peer_urls.contains(url);
            if !self.roles.gate.answers_at(&listed, is_advertised).await {
                return self.registry.set_unlisted_urls(if is_advertised {
                    &[]
                } else {
                    &self.config.peer_urls
                });
            }
            *confirmed = listed;
        }
        self.registry.set_unlisted_urls(&[]);
        self.own_roles.probes.set_noticed(acceptor, None);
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
                self.update(|record| record.stage = Stage::LeftOut).await?;
                return Err(self.left_out(&members).await);
            }
        };
        Profile::of(&members)
            .inspect(|own| Affiliation::of_or_new(self.roles.server.own_cluster()).bind(own));
        self.update(|record| record.known = self.registry.known()).await
    }

    /// The error of a founder that has found this cluster at the others' addresses.
    async fn left_out(&self, members: &Members) -> Error {
        let (known, others) = join::settle(&self.roles.cluster, members).await;
        match known.list.at(&self.roles.home.record.own().peer_urls).next() {
            Some(own) if own.is_admitted => lost_vote(&loss::is_empty(own), own, others),
            Some(_) => anyhow!(
                "the other members run a cluster that has added this one: start it with --initial-cluster-state existing"
            ),
            None => anyhow!(
                "the other members run a cluster that isn't the one of this --initial-cluster and --initial-cluster-token, or \
                 that has removed this member. To join it, run `etcdctl member add`, and start with --initial-cluster-state existing"
            ),
        }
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
            let _or_found_out_again = self.update(|record| record.stage = Stage::Removed).await;
        }
        bail!(Removed)
    }

    /// Acts on each change of the list.
    async fn follow(&self) -> Result<Infallible> {
        let MemberRoles { server, cluster, .. } = self.roles;
        let mut changes = self.registry.subscribe();
        let mut has_proposer = false;
        let mut roster = changes.borrow().roster;
        let mut installed_at = Instant::now();
        let mut is_saved = true;
        let mut confirmed = String::new();
        loop {
            let known = changes.borrow_and_update().clone();
            let number = self.roles.home.record.number;
            let Some(own) = known.list.by_number(number) else {
                self.check_removal().await?;
                continue;
            };
            // An announced member may be promoted at any moment.
            let pause = if own.is_admitted { POLL_INTERVAL } else { POLL_INTERVAL / 4 };
            if std::mem::replace(&mut roster, known.roster) != known.roster {
                server.roles().admit_hosts_of(with_announced(cluster, &known.list));
            }
            if installed_at.elapsed() > CERT_RENEW_AGE {
                installed_at = Instant::now();
                if let Err(error) = self.roles.security.install(&with_announced(cluster, &known.list)) {
                    warn!("cannot renew the peers' certificates: {error:#}");
                }
            }
            if own.is_admitted && !std::mem::replace(&mut has_proposer, true) {
                self.roles.start_role(ProposerId);
            }
            let mut unrecorded = None;
            if own.is_admitted {
                self.check_acceptor(own).await?;
                unrecorded = self.own_roles.unrecorded().await;
            }
            let saved = self.update(|record| {
                record.known = known;
                record.key_digests = self.roles.gate.digests();
                record.served = record.served.max(unrecorded.unwrap_or_default());
            });
            let saved = saved.await;
            if is_saved && let Err(error) = &saved {
                warn!("cannot record the members, and keeps trying: {error:#}");
            }
            is_saved = saved.is_ok();
            self.check_address(&mut confirmed).await;
            if timeout(pause, changes.changed()).await.is_err() {
                self.registry.refresh().await;
            }
        }
    }

    async fn serve_clients(&self) -> Result<Infallible> {
        let MemberRoles { server, home, .. } = self.roles;
        let quota_bytes = self.config.flags.quota_backend_bytes.map(|_| self.config.quota_bytes);
        let mut own =
            Entry { name: plan::name(&self.config.flags).into(), quota_bytes, ..home.record.own().clone() };
        if !own.is_admitted && !own.is_learner {
            self.insist(&Change::Publish(own.clone())).await;
            self.insist(&Change::Admit(own.id)).await;
            info!("this member is admitted, and votes");
        }
        let client = Client::connect(server.own_cluster().clone(), Options { deadline: REQUEST_TIMEOUT })
            .leaving_idle_sessions();
        let mut served = Box::pin(self.wait_until_served(&client));
        let is_served = timeout(LEADER_WAIT, &mut served).await.is_ok();
        let gateway = server.open_gateway(self.ports, Some(Arc::clone(&self.registry))).await?;
        own.publish(&gateway.card());
        self.registry.learn_from([gateway.card()].into_iter());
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
                Some(compaction) if !home.is_legacy => {
                    tokio::join!(biased; self.follow_quota(), compaction.run(&client, gateway)).0
                }
                Some(_) | None => {
                    // Otherwise its session expires.
                    let _ = client.close().await;
                    self.follow_quota().await
                }
            }
        };
        tokio::select! {
            biased;
            never = gateway.serve() => Ok(never),
            never = start => Ok(never),
        }
    }

    /// Keeps the quota in line with the voters' flags, as they come and go.
    async fn follow_quota(&self) -> Infallible {
        let mut changes = self.registry.subscribe();
        let mut reconciled = None;
        loop {
            // Members that start together publish their flags one by one.
            sleep(POLL_INTERVAL).await;
            let named = quota::named(&changes.borrow_and_update().list);
            if reconciled.as_ref() == Some(&named) {
                changes.changed().await.expect("this holds the registry");
            } else if let Some(learner) = self.own_roles.learner().await {
                let in_force = learner.total.map_or(0, |quota| quota.most_bytes);
                if quota::reconcile(self.roles.server.own_cluster(), &named, in_force).await.is_ok() {
                    reconciled = Some(named);
                }
            }
        }
    }

    /// `why`, and what to do if this member isn't where the others look for it.
    fn with_hint(&self, why: &str) -> String {
        let urls = &self.config.peer_urls;
        let list = self.registry.list();
        match self.registry.own() {
            Some(own) if !list.is_sole_voter(own.number) && list.at(urls).next().is_none() => format!(
                "{why}; the others look for it at {}: if it has moved, run `etcdctl member update {:x} --peer-urls {}`. {WITHOUT_LOGIN}",
                own.peer_urls[0],
                own.id,
                urls.join(",")
            ),
            Some(_) | None => why.into(),
        }
    }

    /// Waits until a voter is healthy, and has the slots up to `slot` on its own disks.
    async fn wait_until_reliable(&self, slot: Slot) {
        let mut waiting = Waiting::begin();
        while self.registry.own().is_some_and(|own| own.is_admitted)
            && let Some(why) = self.own_roles.why_unready(slot).await
        {
            synod_console::still_starting();
            waiting.pause(self.with_hint(&why)).await;
        }
    }

    /// Waits for a leader and a read, and until the cluster can rely on this member. Sets
    /// a quota that has changed.
    async fn wait_until_served(&self, client: &Client) {
        let mut waiting = Waiting::begin();
        let slot = loop {
            if self.registry.has_leader().await
                && let Ok(read) = client.record("", Consistency::Linearizable).await
            {
                break read.slot;
            }
            waiting
                .pause(self.with_hint("the cluster has no leader, or no learner that has loaded its keys"))
                .await;
        };
        self.wait_until_reliable(slot).await;
        let bytes = self.config.quota_bytes;
        if self.saved.lock().await.record.quota_bytes != bytes {
            while let Err(error) = client.limit_total_bytes(bytes).await {
                waiting.pause(format!("--quota-backend-bytes: {error}")).await;
            }
            let _or_set_again = self.update(|record| record.quota_bytes = bytes).await;
        }
    }

    async fn become_ready(&self, gateway: &dyn Gateway, mut unpublished: Option<&Change>) {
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
                Err(ChangeError::TimedOut) => {
                    waiting.pause("the cluster hasn't recorded this member yet").await
                }
                Err(error) => {
                    // The leader makes one change at a time, and others get their turn meanwhile.
                    sleep(2 * began.elapsed()).await;
                    waiting
                        .pause(format!("it catches up, or the leader doesn't reach its peer URL ({error})"))
                        .await;
                }
            }
        }
    }
}
