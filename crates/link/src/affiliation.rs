//! Which cluster a caller means (S13). A client, a gateway or a command has one cluster at a time,
//! on all its connections.
//!
//! This is the state that they share. [`crate::survey`] finds out who answers where, the protocol's
//! policy decides, and [`crate::discovery`] checks each connection.

use std::collections::BTreeMap;
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use synod_protocol::policy::{Caller, ClientKnowledge, Ground, Reason, Verdict, judge};
use synod_protocol::{Cluster, ClusterId, ClusterName, Introduction, NodeId, Profile, Sightings};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

/// How long another cluster must be refused before calls stop waiting. After a restart, names may
/// lead to their former hosts for some seconds.
const REFUSAL_PATIENCE: Duration = Duration::from_secs(10);

/// Why the clusters that answer aren't used.
#[derive(Debug)]
struct Doubt {
    reason: Reason,
    /// Since when each survey has found that waiting is in vain, if the last one has.
    hopeless_since: Option<Instant>,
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
    /// What the last survey has left open.
    doubt: Option<Doubt>,
    /// The member whose answer a survey is checking at this moment.
    surveyed: Option<NodeId>,
    /// The other cluster that was last logged for each address.
    logged: BTreeMap<String, ClusterId>,
}

/// The cluster that a caller means.
#[derive(Debug)]
pub struct Affiliation {
    /// Whether a server's data says which cluster is meant. It never follows another.
    is_of_server: bool,
    name: ClusterName,
    state: Mutex<State>,
    /// Rises whenever the cluster or its roster changes, or the first choice of one is delayed.
    version: AtomicU64,
    changed: Notify,
    /// When a connection has last caused a survey. It is locked during one.
    surveyed_at: tokio::sync::Mutex<Option<Instant>>,
    /// Locked by the one task that asks the doubtful addresses.
    questioning: tokio::sync::Mutex<()>,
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
            questioning: tokio::sync::Mutex::default(),
        }
    }

    /// The affiliation of a server with data. Its callers wait until its roles
    /// [`bind`](Affiliation::bind) it.
    pub fn of_server(file: &Cluster, etcd_id: Option<u64>) -> Arc<Affiliation> {
        let name = ClusterName::new(&file.name, etcd_id);
        Arc::new(Affiliation { is_of_server: true, ..Affiliation::new(ClientKnowledge::of_file(file), name) })
    }

    /// A new affiliation that goes by this file.
    pub fn of_file(file: &Cluster) -> Arc<Affiliation> {
        Arc::new(Affiliation::new(ClientKnowledge::of_file(file), ClusterName::new(&file.name, None)))
    }

    /// The affiliation of a client with these endpoints, at which it has `seen` the cluster `name`.
    pub fn of_endpoints(endpoints: &[String], name: &str, seen: &Sightings) -> Arc<Affiliation> {
        let known = ClientKnowledge::of_endpoints(endpoints);
        let affiliation = Affiliation::new(known, ClusterName::new(name, None));
        affiliation.conclude(None, seen);
        Arc::new(affiliation)
    }

    /// The affiliation that `cluster` has carried through a released signature.
    pub fn of(cluster: &Cluster) -> Option<Arc<Affiliation>> {
        cluster.attachment()
    }

    /// The same, or else a new one that goes by this file.
    pub fn of_or_new(cluster: &Cluster) -> Arc<Affiliation> {
        Affiliation::of(cluster).unwrap_or_else(|| Affiliation::of_file(cluster))
    }

    /// `cluster` with this affiliation, for a released signature.
    pub fn attached_to(self: &Arc<Self>, cluster: &Cluster) -> Cluster {
        cluster.with_attachment(Some(self.clone()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a server's data says which cluster is meant.
    pub fn is_of_server(&self) -> bool {
        self.is_of_server
    }

    /// Whether the cluster was chosen on a minority of the caller's addresses.
    pub fn has_doubtful_seeds(&self) -> bool {
        !self.state().known.doubtful_seeds().is_empty()
    }

    /// The name in the cluster file, or of the server's cluster.
    pub fn name(&self) -> &ClusterName {
        &self.name
    }

    /// The cluster, once it is known.
    pub fn own(&self) -> Option<Profile> {
        self.state().known.own().cloned()
    }

    /// Its id.
    pub fn id(&self) -> Option<ClusterId> {
        self.state().known.own().map(|own| own.id)
    }

    /// A number that changes with [`Affiliation::own`]. It may also change while that is unknown.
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

    pub(crate) fn questioning(&self) -> &tokio::sync::Mutex<()> {
        &self.questioning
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

    /// Takes this cluster if there is none yet, and otherwise [learns](Affiliation::learn) from it.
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

    /// Takes a newer roster of the own cluster.
    pub fn learn(&self, cluster: &Profile) {
        if self.id().is_some() {
            self.bind(cluster);
        }
    }

    /// Whether this process serves just the cluster that the file describes.
    pub(crate) fn agrees_with(&self, introduction: &Introduction) -> bool {
        self.state().known.is_described_by(introduction)
    }

    /// Records whose answer a survey is checking, or that the survey has ended.
    pub(crate) fn set_surveyed(&self, member: Option<NodeId>) {
        let mut state = self.state();
        state.surveyed = member;
        if state.known.own().is_none() {
            self.version.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Why a member that has answered isn't used yet, while a survey chooses the first cluster.
    #[doc(hidden)]
    pub fn pending_choice(&self) -> Option<String> {
        let state = self.state();
        let member = state.surveyed?;
        state.known.own().is_none().then(|| {
            format!(
                "{member} has answered, but it has no quorum or doesn't match the cluster file, so the client was \
                 still asking the other addresses which cluster is the right one; allow more time, and check with \
                 `synod status` whether a quorum is up"
            )
        })
    }

    /// Why no cluster is chosen, though some answer.
    pub fn doubt(&self) -> Option<String> {
        let state = self.state();
        if state.known.own().is_some() {
            return None;
        }
        state.doubt.as_ref().map(|doubt| doubt.reason.to_string())
    }

    /// Why the clusters that have answered a moment ago aren't used, while the own doesn't serve.
    pub fn refusal(&self) -> Option<String> {
        self.state().doubt.as_ref().filter(|doubt| doubt.is_recent()).map(|doubt| doubt.reason.to_string())
    }

    /// The same, if it is in vain to wait for the own cluster.
    pub fn firm_refusal(&self) -> Option<String> {
        let state = self.state();
        let doubt = state.doubt.as_ref().filter(|doubt| doubt.is_recent())?;
        doubt.hopeless_since.map(|_| doubt.reason.to_string())
    }

    /// The same, if it has lasted so long that calls without a deadline must tell of it.
    pub fn lasting_refusal(&self) -> Option<String> {
        let state = self.state();
        let doubt = state.doubt.as_ref().filter(|doubt| doubt.is_recent())?;
        (doubt.confirmed_at >= doubt.hopeless_since? + REFUSAL_PATIENCE).then(|| doubt.reason.to_string())
    }

    /// Why a process of this cluster must count as down, if it must.
    pub fn objection_to(&self, other: &Profile) -> Option<String> {
        match self.own() {
            Some(own) => (own.id != other.id).then(|| other.instead_of(&own)),
            None => self
                .doubt()
                .or_else(|| Some(format!("it belongs to {other}, and the caller to no cluster yet"))),
        }
    }

    /// Logs that another cluster has `address`, unless that is logged already.
    pub(crate) fn log_stranger(&self, address: &str, other: &Profile) {
        let State { known, logged, .. } = &mut *self.state();
        let Some(own) = known.own().filter(|own| own.id != other.id) else { return };
        if logged.insert(address.into(), other.id) == Some(other.id) {
            return;
        }

        if known.doubtful_seeds().is_empty() {
            warn!("{address} counts as down, since {}", other.instead_of(own));
        } else {
            warn!(
                "this client stays with cluster {own}, although cluster {other} answers at {address}; to use that \
                 one, restart the client with only its addresses; otherwise stop it, because new clients may choose it"
            );
        }
    }

    /// What a caller that knows this would do, if these were all sightings.
    pub(crate) fn verdict(&self, known: &ClientKnowledge, seen: &Sightings) -> Verdict {
        if self.is_of_server { Verdict::Stay } else { judge(Caller::Client(known), seen) }
    }

    /// Carries out the verdict on a survey that has begun while the cluster was `before`.
    pub(crate) fn conclude(&self, before: Option<ClusterId>, seen: &Sightings) {
        seen.clusters().for_each(|cluster| self.learn(cluster));

        let mut state = self.state();
        // Another survey has decided meanwhile, perhaps on newer answers.
        if state.known.own().map(|own| own.id) != before {
            return;
        }

        let earlier = state.doubt.take().filter(Doubt::is_recent);
        let (reason, is_hopeless) = match self.verdict(&state.known, seen) {
            Verdict::Stay | Verdict::Wait(Reason::TooFewAnswers) => return,
            Verdict::Move(cluster, ground) => return self.move_to(&mut state.known, cluster, ground, seen),
            // A caller without a cluster has no watch or lock that would be worth a longer wait.
            Verdict::Wait(reason) => (reason, before.is_none()),
            Verdict::Refuse(reason) => (reason, true),
        };

        if earlier.is_none() && before.is_some() {
            warn!("{reason}");
        }
        let now = Instant::now();
        let since = earlier.and_then(|doubt| doubt.hopeless_since).unwrap_or(now);
        state.doubt = Some(Doubt { reason, hopeless_since: is_hopeless.then_some(since), confirmed_at: now });
    }

    fn move_to(&self, known: &mut ClientKnowledge, cluster: ClusterId, ground: Ground, seen: &Sightings) {
        let old = known.own().cloned();
        known.move_to(cluster, ground, seen);
        self.on_change();

        let new = known.own().expect("it has just moved");
        match (old, ground) {
            (Some(old), _) => warn!("moves to cluster {new}, which has taken the place of {old}"),
            (None, Ground::FewAddresses) => warn!(
                "uses {new}, which has few of this client's addresses: if it is the right one, name its \
                 current members in the cluster file or the endpoints"
            ),
            (None, _) if !new.may_be_called(Some(&self.name)) => warn!(
                "the cluster file is for {}, but its addresses are those of {new}, which is used: correct the file",
                self.name
            ),
            (None, _) => {}
        }
    }
}
