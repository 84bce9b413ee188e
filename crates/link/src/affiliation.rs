//! Tracks which cluster a client belongs to, for rule S13: a running client never leaves a cluster
//! that can serve it, except for that cluster's recorded successor. A client uses one cluster at a
//! time, on all of its connections. Gateways and command-line programs count as clients here.
//!
//! An `Affiliation` is the state that those connections share. Three modules work with it:
//!
//! - [`crate::survey`] runs *surveys*, which ask every known address which cluster runs there.
//! - `synod_protocol::policy` chooses among the clusters that answered. It may also *refuse* them
//!   all, if none is the client's cluster.
//! - [`crate::discovery`] checks each connection against that choice.

use std::collections::BTreeMap;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use synod_protocol::policy::{Caller, ClientKnowledge, Ground, Reason, Verdict, judge};
use synod_protocol::{Cluster, ClusterId, ClusterName, Introduction, NodeId, Profile, Sightings};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

/// How long a request without a deadline keeps waiting while surveys find only the wrong clusters.
/// It doesn't fail at once, because host names may resolve to their former hosts for some seconds
/// after a restart.
///
/// This is also the time after which a refusal expires, unless a new survey confirms it.
const REFUSAL_PATIENCE: Duration = Duration::from_secs(10);

/// The record of a refusal: a survey has found that some clusters answer, but that the client must
/// not use any of them.
#[derive(Debug)]
struct Doubt {
    reason: Reason,
    /// Since when all surveys have found it *futile* to wait for the client's own cluster. Waiting
    /// is futile if other clusters seem to have replaced it permanently, or if the client has no
    /// cluster yet. `None` if the latest survey found that waiting may help.
    futile_since: Option<Instant>,
    /// When a survey last made this finding.
    confirmed_at: Instant,
}

impl Doubt {
    fn is_recent(&self) -> bool {
        self.confirmed_at.elapsed() < REFUSAL_PATIENCE
    }
}

#[derive(Debug)]
struct State {
    known: ClientKnowledge,
    /// The latest survey's refusal of the clusters that answered, if it refused them.
    doubt: Option<Doubt>,
    /// The member whose handshake triggered the survey that is running, if any.
    surveyed: Option<NodeId>,
    /// For each address, the foreign cluster that was last logged there. This avoids repeating the
    /// warning.
    logged: BTreeMap<String, ClusterId>,
}

/// The cluster that a client, a gateway or a command belongs to. All of its connections share this
/// state.
#[derive(Debug)]
pub struct Affiliation {
    /// Whether this is the affiliation of the clients inside a server. They belong to the cluster
    /// of the server's data, and never move to another cluster.
    is_of_server: bool,
    name: ClusterName,
    state: Mutex<State>,
    /// A change counter. It increases whenever the chosen cluster or its roster changes. Until a
    /// cluster is chosen, it also increases whenever `State::surveyed` is set or cleared, because
    /// that changes the result of `pending_choice`.
    version: AtomicU64,
    changed: Notify,
    /// When the latest survey ended, counting only the surveys that a connection triggered. The
    /// mutex is held while such a survey runs.
    surveyed_at: tokio::sync::Mutex<Option<Instant>>,
    /// Held by the one task that polls the doubtful seeds (see `has_doubtful_seeds`).
    seed_polling: tokio::sync::Mutex<()>,
}

impl RefUnwindSafe for Affiliation {}

impl Affiliation {
    fn new(known: ClientKnowledge, name: ClusterName) -> Affiliation {
        Affiliation {
            is_of_server: false,
            name,
            state: Mutex::new(State { known, doubt: None, surveyed: None, logged: BTreeMap::new() }),
            version: AtomicU64::new(0),
            changed: Notify::new(),
            surveyed_at: tokio::sync::Mutex::default(),
            seed_polling: tokio::sync::Mutex::default(),
        }
    }

    /// Creates the affiliation of a server, whose data determines its cluster. The server's clients
    /// wait until its roles [`bind`](Affiliation::bind) the affiliation.
    pub fn of_server(file: &Cluster, etcd_id: Option<u64>) -> Arc<Affiliation> {
        let name = ClusterName::new(&file.name, etcd_id);
        Arc::new(Affiliation { is_of_server: true, ..Affiliation::new(ClientKnowledge::of_file(file), name) })
    }

    /// Creates an affiliation that will choose its cluster by the name and the addresses in `file`.
    pub fn of_file(file: &Cluster) -> Arc<Affiliation> {
        Arc::new(Affiliation::new(ClientKnowledge::of_file(file), ClusterName::new(&file.name, None)))
    }

    /// Creates the affiliation of a client that was given `endpoints` (addresses of members)
    /// instead of a cluster file. `seen` holds the answers from those endpoints, and `name` is the
    /// cluster's name.
    pub fn of_endpoints(endpoints: &[String], name: &str, seen: &Sightings) -> Arc<Affiliation> {
        let known = ClientKnowledge::of_endpoints(endpoints);
        let affiliation = Affiliation::new(known, ClusterName::new(name, None));
        affiliation.conclude(None, seen);
        Arc::new(affiliation)
    }

    /// The affiliation that is attached to `cluster`, if any. See `attached_to`.
    pub fn of(cluster: &Cluster) -> Option<Arc<Affiliation>> {
        cluster.identity.affiliation()
    }

    /// The affiliation that is attached to `cluster`. If there is none, creates one as `of_file`
    /// does.
    pub fn of_or_new(cluster: &Cluster) -> Arc<Affiliation> {
        Affiliation::of(cluster).unwrap_or_else(|| Affiliation::of_file(cluster))
    }

    /// Returns a copy of `cluster` whose connections are checked against this affiliation.
    pub fn attached_to(self: &Arc<Self>, cluster: &Cluster) -> Cluster {
        let mut cluster = cluster.clone();
        cluster.identity.set_affiliation(Some(self.clone()));
        cluster
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Whether a server's data determines the cluster.
    pub fn is_of_server(&self) -> bool {
        self.is_of_server
    }

    /// Whether the client may have chosen the wrong cluster. The *seeds* are the addresses that the
    /// client was configured with. If the chosen cluster runs at only a minority of them, the seeds
    /// outside that cluster are *doubtful*: the intended cluster may yet appear there.
    pub fn has_doubtful_seeds(&self) -> bool {
        !self.state().known.doubtful_seeds().is_empty()
    }

    /// The cluster's name, as given when the affiliation was created.
    pub fn name(&self) -> &ClusterName {
        &self.name
    }

    /// The client's own cluster, once it is known.
    pub fn own(&self) -> Option<Profile> {
        self.state().known.own().cloned()
    }

    /// The ID of the client's own cluster, once it is known.
    pub fn id(&self) -> Option<ClusterId> {
        self.state().known.own().map(|own| own.id)
    }

    /// A counter that changes whenever [`Affiliation::own`] changes. It may also change while the
    /// cluster is still unknown.
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    pub(crate) fn known(&self) -> ClientKnowledge {
        self.state().known.clone()
    }

    pub(crate) fn surveyed_at(&self) -> &tokio::sync::Mutex<Option<Instant>> {
        &self.surveyed_at
    }

    pub(crate) fn seed_polling(&self) -> &tokio::sync::Mutex<()> {
        &self.seed_polling
    }

    fn on_change(&self) {
        self.version.fetch_add(1, Ordering::Relaxed);
        self.changed.notify_waiters();
    }

    /// Waits until the cluster is known. Cancel-safe.
    pub(crate) async fn bound(&self) {
        // Subscribe before the check, so that no change is missed in between.
        let changed = self.changed.notified();
        if self.id().is_none() {
            changed.await;
        }
    }

    /// Makes `cluster` the client's own cluster, if the client has none yet. Otherwise acts like
    /// [`learn`](Affiliation::learn).
    pub fn bind(&self, cluster: &Profile) {
        let name = cluster.name.clone().or_else(|| Some(self.name.clone()));
        let mut state = self.state();
        if state.known.own().is_none() {
            state.doubt = None;
        }

        if state.known.bind(&Profile { name, ..cluster.clone() }) {
            self.on_change();
        }
    }

    /// Adopts the roster of `cluster`, if that is the client's own cluster and the roster is newer.
    pub fn learn(&self, cluster: &Profile) {
        if self.id().is_some() {
            self.bind(cluster);
        }
    }

    /// Whether a peer evidently belongs to the intended cluster. The peer must report that it is in
    /// contact with a working cluster. That cluster must have exactly the name and the members in
    /// the client's cluster file.
    pub(crate) fn agrees_with(&self, introduction: &Introduction) -> bool {
        self.state().known.is_described_by(introduction)
    }

    /// Records the member whose handshake has triggered a survey. `None` means that the survey has
    /// ended.
    pub(crate) fn set_surveyed(&self, member: Option<NodeId>) {
        let mut state = self.state();
        state.surveyed = member;
        if state.known.own().is_none() {
            self.version.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Explains why the client hasn't used a member that has already answered. Returns `None`
    /// unless a survey is still choosing the client's first cluster.
    pub fn pending_choice(&self) -> Option<String> {
        let state = self.state();
        let member = state.surveyed?;
        state.known.own().is_none().then(|| {
            format!(
                "{member} has answered, but it has no quorum or doesn't match the cluster file, so the \
                 client was still checking the other addresses to identify the cluster. Allow more time, \
                 and check that a quorum of acceptors is running"
            )
        })
    }

    /// Explains why the client has chosen no cluster although some clusters answer.
    pub fn doubt(&self) -> Option<String> {
        let state = self.state();
        if state.known.own().is_some() {
            return None;
        }
        state.doubt.as_ref().map(|doubt| doubt.reason.to_string())
    }

    /// Explains why the client refuses the clusters that answer, if a recent survey has refused
    /// them. That happens only while the client has no cluster of its own that can serve it.
    pub fn refusal(&self) -> Option<String> {
        self.state().doubt.as_ref().filter(|doubt| doubt.is_recent()).map(|doubt| doubt.reason.to_string())
    }

    /// Like `refusal`, but only if waiting is futile: other clusters seem to have replaced the
    /// client's own cluster permanently, or the client has no cluster yet.
    pub fn firm_refusal(&self) -> Option<String> {
        let state = self.state();
        let doubt = state.doubt.as_ref().filter(|doubt| doubt.is_recent())?;
        doubt.futile_since.map(|_| doubt.reason.to_string())
    }

    /// Like `firm_refusal`, but only once waiting has been futile for `REFUSAL_PATIENCE`. A request
    /// without a deadline must then fail with this reason, instead of waiting forever.
    pub fn lasting_refusal(&self) -> Option<String> {
        let state = self.state();
        let doubt = state.doubt.as_ref().filter(|doubt| doubt.is_recent())?;
        (doubt.confirmed_at >= doubt.futile_since? + REFUSAL_PATIENCE).then(|| doubt.reason.to_string())
    }

    /// Explains why the client must not use a process of the cluster `other`. `None` if `other` is
    /// the client's own cluster.
    pub fn objection_to(&self, other: &Profile) -> Option<String> {
        match self.own() {
            Some(own) => (own.id != other.id).then(|| other.instead_of(&own)),
            None => self.doubt().or_else(|| {
                Some(format!("it belongs to {other}, and this client hasn't identified its own cluster yet"))
            }),
        }
    }

    /// Warns that the foreign cluster `other` answers at `address`, unless that was already logged.
    pub(crate) fn log_foreign_cluster(&self, address: &str, other: &Profile) {
        let State { known, logged, .. } = &mut *self.state();
        let Some(own) = known.own().filter(|own| own.id != other.id) else { return };
        if logged.insert(address.into(), other.id) == Some(other.id) {
            return;
        }

        if known.doubtful_seeds().is_empty() {
            warn!(%address, why = %other.instead_of(own), "ignoring an address at which another cluster answers");
        } else {
            warn!(
                %own,
                %other,
                %address,
                hint = "to use the other cluster, restart the client with only its addresses; otherwise stop that cluster, because new clients may choose it",
                "another cluster answers at one of this client's addresses; staying with the current \
                 cluster"
            );
        }
    }

    /// Asks the policy what the client should do, assuming that `seen` already has all the answers
    /// that will arrive. For a server, the verdict is always to stay with its cluster.
    pub(crate) fn verdict(&self, known: &ClientKnowledge, seen: &Sightings) -> Verdict {
        if self.is_of_server { Verdict::Stay } else { judge(Caller::Client(known), seen) }
    }

    /// Acts on the answers of a finished survey: stays, moves to another cluster, or records a
    /// refusal. `before` is the cluster that the client had when the survey began.
    pub(crate) fn conclude(&self, before: Option<ClusterId>, seen: &Sightings) {
        seen.clusters().for_each(|cluster| self.learn(cluster));

        let mut state = self.state();
        // Another survey has changed the cluster meanwhile, perhaps on newer answers, so keep its
        // choice.
        if state.known.own().map(|own| own.id) != before {
            return;
        }

        let earlier = state.doubt.take().filter(Doubt::is_recent);
        let (reason, is_futile) = match self.verdict(&state.known, seen) {
            Verdict::Stay | Verdict::Wait(Reason::TooFewAnswers) => return,
            Verdict::Move(cluster, ground) => return self.move_to(&mut state.known, cluster, ground, seen),
            // The policy advises waiting. A client that has no cluster yet still treats that as
            // futile, so that its requests eventually fail. It has no watch or lock that would
            // justify a longer wait.
            Verdict::Wait(reason) => (reason, before.is_none()),
            Verdict::Refuse(reason) => (reason, true),
        };

        if earlier.is_none() && before.is_some() {
            warn!("{reason}");
        }

        let now = Instant::now();
        let since = earlier.and_then(|doubt| doubt.futile_since).unwrap_or(now);
        state.doubt = Some(Doubt { reason, futile_since: is_futile.then_some(since), confirmed_at: now });
    }

    fn move_to(&self, known: &mut ClientKnowledge, cluster: ClusterId, ground: Ground, seen: &Sightings) {
        let old = known.own().cloned();
        known.move_to(cluster, ground, seen);
        self.on_change();

        let new = known.own().expect("it has just moved");
        match (old, ground) {
            (Some(old), _) => {
                warn!(%old, %new, "switching to the cluster that has replaced this client's cluster")
            }
            (None, Ground::FewAddresses) => warn!(
                cluster = %new,
                hint = "if this is the right cluster, list its current members in the cluster file or the endpoints",
                "using a cluster that answers at only a minority of this client's addresses"
            ),
            (None, _) if !new.may_be_called(Some(&self.name)) => warn!(
                name = %self.name,
                cluster = %new,
                hint = "correct the cluster file",
                "using the cluster at the cluster file's addresses, although the file names another cluster"
            ),
            (None, _) => {}
        }
    }
}
