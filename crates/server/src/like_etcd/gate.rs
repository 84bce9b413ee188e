//! Access control at the peer port in etcd mode. It keeps a process that isn't a member from
//! getting more access there than it would get at the client ports.
//!
//! In this file, a *caller* is the process that connects. A member's
//! [key](synod_protocol::member_key) is a secret in its data directory. This member *confirms* a
//! caller's key by asking the key's owner for the key's digest, at the owner's URL in the member
//! list.
//!
//! With a trusted CA for peers, the gate sees only callers whose certificates were accepted:
//!
//! - A certificate that names a member's host gives full access, until that member is removed.
//! - A certificate that needn't name a member's host gives full access too, which the gate never
//!   revokes. For example, `--peer-skip-client-san-verification` allows such certificates.
//!
//! Without such a CA, a caller's access depends on what it presents:
//!
//! - A caller with a member's key gets full access, until that member is removed.
//! - A caller may claim to be a member's acceptor or learner, or any proposer, even one that isn't
//!   in the member list. It gets the access of that role. Such a claim can be forged.
//! - Any other caller is an *outsider*. An outsider gets full access if it could also use a client
//!   port with neither a certificate nor authentication. Otherwise, it is refused.
//! - Only a quorum can confirm that authentication is disabled. If no quorum answers, an outsider
//!   that could reach such a client port is treated as an unauthenticated client. (`reason_for` has
//!   a special rule for an outsider whose key can't be checked.)
//!
//! Also without such a CA, a cluster with several members admits every caller during two periods:
//!
//! - While the cluster is being formed, because its initial members must query each other.
//! - Until the cluster version is raised to 5. The cluster may include members of earlier releases
//!   until then, and those have no keys.
//!
//! A member that has lost its data, and must not help to form another cluster, is *withdrawn*. It
//! refuses all callers except the roles of other members.
//!
//! The gate never restricts a caller within this process, or one that has this member's own key.
//!
//! Open connections are reviewed once a second, and are closed if their access isn't justified any
//! more.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use synod_admin::ScopedCluster;
use synod_client::{Client, Consistency, Options};
use synod_daemon::{Access, Caller, Gate, recorded_cluster_version};
use synod_gateway::member_list::ACCEPTOR_TIMEOUT;
use synod_gateway::member_list::{Entry, Registry};
use synod_gateway::syntax::{address, is_https, socket_path};
use synod_link::{facts_at, with_timeout};
use synod_protocol::member_key::{MemberKey, PublicFacts, Trailer};
use synod_protocol::transport::handshake::HandshakeRefusal;
use synod_protocol::{AcceptorId, ClusterVersion, NodeId};
use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::{info, warn};

use super::certificates::PeerSecurity;
use super::flags::Flags;
use super::home::Home;
use super::plan;

/// Time between two reviews of the open connections.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// An outsider's handshake waits for a quorum to say whether authentication is enabled. It waits
/// for this time, plus the delay that slow disks add to a quorum's reply. The time is short,
/// because `synod status` must be able to connect when there is no quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(300);

const HAS_NO_KEY: &str = "the client has no operator key from a current member, and no client port accepts clients without a certificate";
const NEEDS_LOGIN: &str =
    "the client has no operator key from a current member, and authentication is enabled";
const UNCONFIRMED: &str =
    "the client's key belongs to an unknown member, or that member did not confirm the key at its peer URL";
const WITHDRAWN: &str = "this member belongs to an existing cluster, so it doesn't help to form a new one";

/// The basis on which a caller's access was determined.
#[derive(Clone, Debug)]
enum Reason {
    /// The caller's certificate, or its own claim, identifies it as one of these roles.
    Member(Vec<NodeId>),
    /// The caller has presented this member key.
    Key(MemberKey),
    /// The caller isn't a known member. It has this access, like any other process at its address.
    Outsider(Access),
}

/// The access control at one member's peer port.
pub(super) struct PeerGate {
    /// The member's directory and its saved state, as they were when the roles started.
    home: Home,
    cluster: ScopedCluster,
    registry: Arc<Registry>,
    client: Client,
    /// Whether TLS has verified each caller's certificate against the operator's CA.
    has_authority: bool,
    /// The TCP addresses of the client ports that require no client certificate.
    open_ports: Vec<String>,
    /// The digests of the members' confirmed keys, by member number.
    digests: Mutex<BTreeMap<u16, String>>,
    /// The open connections that must be reviewed, each with the basis of its access.
    admitted: Mutex<Vec<(Caller, Reason)>>,
    /// The keys that other members' roles have presented, and that aren't confirmed yet. They are
    /// indexed by member number.
    shown_keys: Mutex<BTreeMap<u16, MemberKey>>,
    has_shown_keys: Notify,
    /// The new URLs of members that report that they have moved, by member number. Only reports
    /// with a confirmed key are stored.
    moves: Mutex<BTreeMap<u16, String>>,
    is_withdrawn: AtomicBool,
}

impl PeerGate {
    /// Creates the gate. The cluster file in `registry` must contain this member's key.
    pub(super) fn new(flags: &Flags, security: &PeerSecurity, home: Home, registry: Arc<Registry>) -> Self {
        let cluster = registry.file().clone();
        let mut urls = plan::client_urls(flags);
        urls.retain(|url| socket_path(url).is_none() && !(is_https(url) && flags.trusted_ca_file.is_some()));
        PeerGate {
            client: Client::connect(cluster.to_cluster(), Options { deadline: QUORUM_TIMEOUT }),
            has_authority: security.has_authority(),
            open_ports: urls.iter().map(|url| plan::listen_address(url)).collect(),
            digests: Mutex::new(home.record.key_digests.clone()),
            admitted: Mutex::default(),
            shown_keys: Mutex::default(),
            has_shown_keys: Notify::new(),
            moves: Mutex::default(),
            is_withdrawn: AtomicBool::new(false),
            home,
            cluster,
            registry,
        }
    }

    pub(super) fn set_withdrawn(&self, is_withdrawn: bool) {
        self.is_withdrawn.store(is_withdrawn, Ordering::Relaxed);
    }

    /// The digests of the current members' keys. They are saved in `member.json`, so that a key is
    /// still recognized after a restart, even if its owner is down and can't confirm it.
    pub(super) fn digests(&self) -> BTreeMap<u16, String> {
        let list = self.registry.list();
        let mut digests = self.digests.lock();
        digests.retain(|number, _| list.by_number(*number).is_some());
        digests.clone()
    }

    /// The digest of a key. The hash includes the cluster's ID. Otherwise, a member of another
    /// cluster that has taken a dead member's address could get its own key confirmed.
    fn digest(&self, key: MemberKey) -> String {
        let text = format!("{} {}", self.home.record.known.list.cluster_id, key.text());
        Sha256::digest(text).iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn own_digest(&self) -> String {
        self.cluster.identity.member_key().map(|key| self.digest(key)).unwrap_or_default()
    }

    /// The key digest that the member at `address` reports.
    async fn digest_at(&self, address: &str) -> Option<String> {
        Some(with_timeout(ACCEPTOR_TIMEOUT, facts_at(&self.cluster, address, None)).await.ok()??.key_digest)
    }

    /// Whether this member can be reached at `address`, which is its address in the member list.
    ///
    /// Behind a NAT, a member may be unable to connect to its own address, so it also asks the
    /// other voters to try. A voter of an earlier release answers without trying, which proves
    /// nothing. Such an answer counts as success only if `is_advertised` is set, which means that
    /// this member's flags advertise `address` too.
    pub(super) async fn answers_at(&self, address: &str, is_advertised: bool) -> bool {
        let number = self.home.record.number;
        let expected = &Some((address.to_string(), self.own_digest()));
        let list = self.registry.list();
        let asked = list.voters().filter(|other| other.number != number).map(|other| async move {
            let reply = self.registry.call(other, Trailer::LookFor(number), 2 * ACCEPTOR_TIMEOUT).await;
            reply.is_ok_and(|facts| facts.map_or(is_advertised, |facts| facts.found == *expected))
        });

        let asked = FuturesUnordered::from_iter(asked);
        self.digest_at(address).await == Some(self.own_digest()) || asked.any(std::future::ready).await
    }

    /// Notifies the other voters that this member runs at `url`.
    pub(super) async fn tell_of_move(&self, url: &str) {
        let Some(key) = self.cluster.identity.member_key() else { return };
        let list = self.registry.list();
        let others = list.voters().filter(|other| other.number != key.number);
        let notifications =
            others.map(|other| self.registry.call(other, Trailer::Moved(key, url.into()), ACCEPTOR_TIMEOUT));
        join_all(Vec::from_iter(notifications)).await;
    }

    /// Verifies the moves that members have reported, and forgets those that fail. Returns the new
    /// URLs, by member number.
    ///
    /// A move is verified if the member's key digest is found at the new URL, and not at the listed
    /// URL. With peer certificates, TLS also authenticates the host at the new URL.
    pub(super) async fn verify_moves(&self) -> BTreeMap<u16, String> {
        let list = self.registry.list();
        let digests = self.digests();
        let mut verified = self.moves.lock().clone();

        for (number, url) in verified.clone() {
            if let Some((member, digest)) = list.by_number(number).zip(digests.get(&number))
                && list.at(std::slice::from_ref(&url)).next().is_none()
                && self.digest_at(address(&url)).await.as_ref() == Some(digest)
                && self.digest_at(&member.roles()[0].1).await.as_ref() != Some(digest)
            {
                continue;
            }
            verified.remove(&number);
            self.moves.lock().remove(&number);
        }
        verified
    }

    /// Confirms each key as soon as a member's role has presented it. Waiting until the key is
    /// needed could be too late, because a key can be confirmed only while its owner's listed URL
    /// is correct.
    pub(super) async fn confirm_shown_keys(&self) -> Infallible {
        loop {
            self.has_shown_keys.notified().await;
            let keys = std::mem::take(&mut *self.shown_keys.lock());
            join_all(keys.into_values().map(|key| self.confirm(key))).await;
        }
    }

    /// The member that has this role. If the cached member list has no such member, the list is
    /// first refreshed from this server's own roles, which may have a newer roster.
    async fn member_with(&self, role: NodeId) -> Option<Entry> {
        if self.registry.list().with_role(role).is_none() {
            self.registry.ask_own_roles().await;
        }
        self.registry.list().with_role(role).cloned()
    }

    /// Whether `key` is the latest confirmed key of its member.
    fn is_known(&self, key: MemberKey) -> bool {
        self.digests.lock().get(&key.number) == Some(&self.digest(key))
    }

    /// Whether `key` really belongs to the member whose number it contains. If the key isn't
    /// confirmed yet, asks that member for its digest. Fails if the answer is unknown, because the
    /// member doesn't answer or may have joined only recently.
    async fn confirm(&self, key: MemberKey) -> Result<bool, ()> {
        let Some(member) = self.member_with(AcceptorId(key.number).into()).await else {
            // Member numbers only increase. So a number above the last known one may belong to a
            // new member, and any other number belongs to a removed member.
            return if key.number > self.registry.list().last_number { Err(()) } else { Ok(false) };
        };

        if !self.is_known(key) {
            let [(_, address), ..] = member.roles();
            let digest = self.digest(key);
            if self.digest_at(&address).await.ok_or(())? != digest {
                return Ok(false);
            }
            self.digests.lock().insert(key.number, digest);
        }
        Ok(true)
    }

    /// Whether the cluster may still have members of an earlier release, which have no keys. The
    /// cluster version is read from the roles' files, so this works before the roles run.
    fn awaits_upgrade(&self) -> bool {
        let recorded = |(node, _)| recorded_cluster_version(&self.home.directory_of(node)).ok().flatten();
        let version = self.home.record.own().roles().into_iter().filter_map(recorded).max();
        self.registry.list().members.len() > 1
            && version.map_or(self.home.is_legacy, |it| it < ClusterVersion::V5)
    }

    /// Whether a cluster with several members is still being formed. Outsiders are admitted during
    /// that time, because the other initial members must be able to query this member. This member
    /// runs only its acceptor then, and that acceptor has no votes yet.
    fn is_forming(&self) -> bool {
        let known = self.registry.known();
        let is_bound = self.cluster.scope().affiliation().is_some_and(|own| own.id().is_some());
        !self.home.is_formed() && !is_bound && known.cluster.is_none() && known.list.members.len() > 1
    }

    async fn access_of_outsider(&self, caller: &Caller) -> Access {
        let refuse = |why| {
            Access::Refused(HandshakeRefusal::Certificate { refused_by: caller.to, from: caller.from }, why)
        };
        if self.awaits_upgrade() || self.is_forming() {
            return Access::Full;
        }
        if !caller.evidence.dialed.is_some_and(|dialed| reaches(&self.open_ports, caller.address, dialed)) {
            return refuse(HAS_NO_KEY);
        }

        let client = self.client.with_deadline(QUORUM_TIMEOUT + self.registry.disk_delay().await);
        match client.rights_of("", Consistency::Linearizable).await {
            Ok(rights) if rights.login => refuse(NEEDS_LOGIN),
            Ok(_) => Access::Full,
            Err(_) => Access::Anonymous,
        }
    }

    /// Determines the basis of the caller's access. Returns `None` if the caller has full access
    /// that the gate never needs to revoke.
    async fn reason_for(&self, caller: &Caller) -> Option<Reason> {
        let Caller { from, to, evidence, .. } = caller;
        let is_own = evidence.key.is_some_and(|key| self.digest(key) == self.own_digest());
        if evidence.dialed.is_none() || is_own {
            return None;
        }
        if matches!(from, NodeId::Client(_)) && self.is_withdrawn.load(Ordering::Relaxed) {
            let stopped = HandshakeRefusal::NotServed { refused_by: *to, from: *to };
            return Some(Reason::Outsider(Access::Refused(stopped, WITHDRAWN)));
        }

        // A role needs no key to connect, but have its key confirmed in the background anyway. If
        // its member's URL is later changed to a wrong one, that member needs a confirmed key to
        // report where it really runs.
        if let Some(key) = evidence.key.filter(|key| !self.is_known(*key))
            && self.registry.list().with_role(*from).is_some_and(|member| member.number == key.number)
        {
            self.shown_keys.lock().insert(key.number, key);
            self.has_shown_keys.notify_one();
        }

        if self.has_authority {
            return (!evidence.named.is_empty()).then(|| Reason::Member(evidence.named.clone()));
        }
        if !matches!(from, NodeId::Client(_)) && self.member_with(*from).await.is_some() {
            return Some(Reason::Member(vec![*from]));
        }
        // Admit even an unknown proposer. This member's roles may have missed a reconfiguration or
        // a recovery, and learn of it from that proposer's connection.
        if let NodeId::Proposer(_) = from {
            return None;
        }

        let confirmed = if let Some(key) = evidence.key { self.confirm(key).await } else { Ok(false) };
        if confirmed == Ok(true) {
            return evidence.key.map(Reason::Key);
        }

        let access = self.access_of_outsider(caller).await;
        // If the key couldn't be checked, the caller may be a member's gateway. Refuse it for now,
        // so that it retries. If it were admitted with reduced access, it would keep the
        // connection, and its users would get only that access.
        if confirmed.is_err() && access != Access::Full {
            // Exception: this member doesn't vote, and has found no quorum. All members that it
            // knows may have left, so the caller may be a newer member that wants to promote this
            // one. Admitting the caller does no harm, because no gateway depends on a non-voter.
            // The caller gets full access only to the acceptor, which is empty until the promotion
            // begins.
            if access == Access::Anonymous && self.registry.own().is_some_and(|own| !own.is_admitted) {
                return Some(Reason::Outsider(if let NodeId::Acceptor(_) = to {
                    Access::Full
                } else {
                    access
                }));
            }
            return Some(Reason::Outsider(Access::Refused(
                HandshakeRefusal::Unreachable { refused_by: *to, from: *from },
                UNCONFIRMED,
            )));
        }
        Some(Reason::Outsider(access))
    }

    /// Whether the basis on which `caller` was granted access is still valid.
    async fn still_holds(&self, caller: &Caller, reason: &Reason) -> bool {
        match reason {
            Reason::Member(roles) => {
                let list = self.registry.list();
                roles.iter().any(|role| list.with_role(*role).is_some())
            }
            Reason::Key(key) => self.registry.list().by_number(key.number).is_some() && self.is_known(*key),
            // While there is no quorum, outsiders would get only `Anonymous` access, but their open
            // connections are kept. When the quorum returns, a caller with `Anonymous` access is
            // disconnected, so that it can reconnect with full access.
            Reason::Outsider(granted) => {
                [granted, &Access::Anonymous].contains(&&self.access_of_outsider(caller).await)
            }
        }
    }

    /// Closes the connections whose access isn't justified any more.
    pub(super) async fn close_outdated(&self) {
        self.admitted.lock().retain(|(caller, _)| caller.evidence.is_connected());
        let admitted = self.admitted.lock().clone();
        let verdicts =
            join_all(admitted.iter().map(|(caller, reason)| self.still_holds(caller, reason))).await;

        let ended = admitted.iter().zip(verdicts).filter(|(_, holds)| !holds);
        let count = ended.inspect(|((caller, _), _)| caller.evidence.disconnect()).count();
        if count > 0 {
            info!(count, "closed connections at the peer port whose permissions have changed");
        }
    }

    /// Closes outdated connections periodically. Warns once if the peer port admits every caller
    /// because the cluster version is below 5.
    pub(super) async fn review(&self) -> Infallible {
        let mut has_warned = self.has_authority;
        loop {
            sleep(synod_link::host::coalesced(REVIEW_INTERVAL)).await;
            if !has_warned && self.awaits_upgrade() {
                has_warned = true;
                warn!(
                    hint = "run `synod admin upgrade` once all members run this release",
                    "below cluster version 5, anyone who reaches the peer port has operator permissions, even if the client ports require authentication"
                );
            }
            self.close_outdated().await;
        }
    }
}

impl Gate for PeerGate {
    fn admit(&self, caller: Caller) -> BoxFuture<'_, Access> {
        Box::pin(async move {
            let Some(reason) = self.reason_for(&caller).await else { return Access::Full };
            let access = if let Reason::Outsider(access) = &reason { access.clone() } else { Access::Full };
            if !matches!(access, Access::Refused(..)) {
                self.admitted.lock().push((caller, reason));
            }
            access
        })
    }

    fn shows_metrics(&self, address: IpAddr, dialed: IpAddr) -> bool {
        self.has_authority || reaches(&self.open_ports, address, dialed)
    }

    fn facts(&self, trailer: Option<Trailer>) -> BoxFuture<'_, PublicFacts> {
        let mut look_for = None;
        match trailer {
            Some(Trailer::LookFor(number)) => look_for = Some(number),
            Some(Trailer::Moved(key, url)) if self.is_known(key) => {
                drop(self.moves.lock().insert(key.number, url))
            }
            Some(_) | None => {}
        }

        Box::pin(async move {
            let look = async {
                let [(acceptor, address), ..] = self.registry.list().by_number(look_for?)?.roles();
                let (digest, rosters) =
                    tokio::join!(biased; self.digest_at(&address), self.registry.ask(acceptor, &address));
                Some(((address, digest?), self.registry.known().cluster.zip(rosters.map(|it| it.now.number))))
            };

            let (found, found_roster) = look.await.unzip();
            PublicFacts {
                found,
                found_roster: found_roster.flatten(),
                key_digest: self.own_digest(),
                value_bytes: self.home.record.value_bytes,
            }
        })
    }
}

/// Whether a caller could also connect to one of the listening addresses in `ports`. The caller's
/// IP address is `address`, and it has reached this host at the IP address `dialed`.
fn reaches(ports: &[String], address: IpAddr, dialed: IpAddr) -> bool {
    let is_on_host = address.to_canonical().is_loopback() || address == dialed;
    ports.iter().any(|port| {
        is_on_host
            || port.starts_with(':')
            || port.parse().is_ok_and(|bound: SocketAddr| bound.ip() == dialed.to_canonical())
    })
}

#[test]
fn a_client_port_counts_only_for_those_who_reach_it() {
    let from = |address: &str| {
        ["127.0.0.1:1", "10.9.0.1:1", "10.0.0.1:1", ":1"]
            .map(|port| reaches(&[port.into()], address.parse().unwrap(), "::ffff:10.0.0.1".parse().unwrap()))
    };
    assert_eq!(from("::ffff:10.0.0.2"), [false, false, true, true]);
    assert_eq!([from("::ffff:10.0.0.1"), from("::1")], [[true; 4]; 2]);
}
