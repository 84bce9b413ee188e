//! Which cluster a caller means (S13). All clones of its [`Cluster`] share that, so a client, a
//! gateway or a command has one cluster at a time, on all its connections.
//!
//! This is the state. [`crate::discovery`] finds out who answers where, and checks each connection.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use synod_protocol::{Cluster, ClusterId, ClusterName, Introduction, Layout, Profile, Sightings};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::warn;

/// What says which cluster is meant.
#[derive(Debug, PartialEq, Eq)]
enum Origin {
    /// A cluster file.
    File,
    /// The answer at this address.
    Endpoint(String),
    /// A server's data. It never follows another cluster.
    Server,
}

#[derive(Debug, Default)]
struct State {
    own: Option<Profile>,
    /// Whether the file has none of the roster's addresses, as behind a tunnel. What answers at the
    /// roster's addresses then says nothing about the cluster.
    is_translated: bool,
    /// Why the file doesn't tell which cluster is meant, if it didn't at the last survey.
    doubt: Option<String>,
    /// The other cluster that was last logged for each address.
    logged: BTreeMap<String, ClusterId>,
}

/// The cluster that a caller means.
#[derive(Debug)]
pub struct Affiliation {
    origin: Origin,
    /// The cluster file, without an affiliation.
    file: Cluster,
    name: ClusterName,
    state: Mutex<State>,
    /// Rises whenever the cluster or its roster changes.
    version: AtomicU64,
    changed: Notify,
    /// When a connection has last caused a survey. It is locked during one.
    surveyed_at: tokio::sync::Mutex<Option<Instant>>,
}

impl RefUnwindSafe for Affiliation {}

/// `cluster` with its affiliation, or else with a new one that goes by this file.
pub fn affiliated(cluster: &Cluster) -> Cluster {
    Affiliation::of_or_new(cluster).attached_to(cluster)
}

/// `cluster` for a caller that must see whatever runs at its addresses.
pub fn unaffiliated(cluster: &Cluster) -> Cluster {
    cluster.with_attachment(None)
}

impl Affiliation {
    fn new(origin: Origin, file: &Cluster, etcd_id: Option<u64>) -> Arc<Affiliation> {
        Arc::new(Affiliation {
            origin,
            file: unaffiliated(file),
            name: ClusterName::new(&file.name, etcd_id),
            state: Mutex::default(),
            version: AtomicU64::new(0),
            changed: Notify::new(),
            surveyed_at: tokio::sync::Mutex::default(),
        })
    }

    /// The affiliation of a server with data. Its callers wait until its roles
    /// [`bind`](Affiliation::bind) it.
    pub fn of_server(file: &Cluster, etcd_id: Option<u64>) -> Arc<Affiliation> {
        Affiliation::new(Origin::Server, file, etcd_id)
    }

    /// The affiliation with the cluster `own`, which has answered at `endpoint`.
    pub(crate) fn of_endpoint(file: &Cluster, endpoint: &str, own: &Profile) -> Arc<Affiliation> {
        let affiliation = Affiliation::new(Origin::Endpoint(endpoint.into()), file, None);
        affiliation.bind(own);
        affiliation
    }

    /// The affiliation that `cluster` has.
    pub fn of(cluster: &Cluster) -> Option<Arc<Affiliation>> {
        cluster.attachment()
    }

    /// The affiliation that `cluster` has, or else a new one that goes by this file.
    pub fn of_or_new(cluster: &Cluster) -> Arc<Affiliation> {
        Affiliation::of(cluster).unwrap_or_else(|| Affiliation::new(Origin::File, cluster, None))
    }

    /// `cluster` with this affiliation.
    pub fn attached_to(self: &Arc<Self>, cluster: &Cluster) -> Cluster {
        cluster.with_attachment(Some(self.clone()))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a server's data says which cluster is meant.
    pub fn is_of_server(&self) -> bool {
        self.origin == Origin::Server
    }

    /// The name in the cluster file, or of the server's cluster.
    pub fn name(&self) -> &ClusterName {
        &self.name
    }

    /// The cluster, once it is known.
    pub fn own(&self) -> Option<Profile> {
        self.state().own.clone()
    }

    /// Its id.
    pub fn id(&self) -> Option<ClusterId> {
        self.state().own.as_ref().map(|own| own.id)
    }

    /// A number that changes with [`Affiliation::own`].
    #[inline]
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Relaxed)
    }

    pub(crate) fn file(&self) -> &Cluster {
        &self.file
    }

    pub(crate) fn endpoint(&self) -> Option<&str> {
        if let Origin::Endpoint(address) = &self.origin { Some(address) } else { None }
    }

    pub(crate) fn surveyed_at(&self) -> &tokio::sync::Mutex<Option<Instant>> {
        &self.surveyed_at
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
        let mut state = self.state();
        if state.own.is_none() {
            let name = cluster.name.clone().or_else(|| Some(self.name.clone()));
            state.own = Some(Profile { name, ..cluster.clone() });
            self.on_change();
        }

        drop(state);
        self.learn(cluster);
    }

    /// Takes a newer roster of the own cluster.
    pub fn learn(&self, cluster: &Profile) {
        if self.state().own.as_mut().is_some_and(|own| own.merge(cluster)) {
            self.on_change();
        }
    }

    /// Whether this process serves just the cluster that the file describes.
    pub(crate) fn agrees_with(&self, introduction: &Introduction) -> bool {
        introduction.has_quorum
            && introduction.name.matches(&self.name)
            && introduction.layout == Layout::of(self.file.nodes())
    }

    /// Why no cluster is used, though some answer.
    pub fn doubt(&self) -> Option<String> {
        let state = self.state();
        if state.own.is_none() { state.doubt.clone() } else { None }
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
        let State { own, logged, .. } = &mut *self.state();
        if let Some(own) = own
            && logged.insert(address.into(), other.id) != Some(other.id)
        {
            warn!("{address} counts as down, since {}", other.instead_of(own));
        }
    }

    /// The cluster that is meant, with its newest roster, if these are all sightings.
    pub(crate) fn meant(&self, sightings: &Sightings) -> Result<Option<Profile>, String> {
        self.meant_in(&self.state(), sightings)
    }

    fn meant_in(&self, state: &State, sightings: &Sightings) -> Result<Option<Profile>, String> {
        let Some(mut own) = state.own.clone() else {
            return Ok(sightings
                .choose(Some(&self.name), &self.file.addresses(), |_| !self.is_of_server())?
                .cloned());
        };

        sightings.profile(own.id).inspect(|reported| _ = own.merge(reported));
        let addresses: BTreeSet<&str> = if state.is_translated || !own.rosters.now.is_known() {
            self.file.addresses()
        } else {
            own.addresses()
        };

        let successor = sightings.successor_of(&own, &addresses);
        let next = match &self.origin {
            Origin::Server => None,
            // From here, its announced addresses may always have led to another cluster.
            Origin::Endpoint(address) if sightings.is_at(own.id, address) => successor,
            Origin::File | Origin::Endpoint(_) => {
                // It may have moved to a rehearsal with another name, which is over.
                let as_in_file = Profile { name: Some(self.name.clone()), ..own.clone() };
                let is_renamed = !own.may_be_called(Some(&self.name));
                let original = sightings.replacement_of(&as_in_file, &self.file.addresses());
                let original = if is_renamed { original } else { None };
                successor.or_else(|| sightings.replacement_of(&own, &addresses)).or(original)
            }
        };
        Ok(Some(next.cloned().unwrap_or(own)))
    }

    /// Chooses a cluster, learns its roster, or moves, as these sightings say. The `silent`
    /// addresses of the file have neither answered nor refused.
    pub(crate) fn conclude(&self, sightings: &Sightings, silent: &BTreeSet<&str>) {
        let mut state = self.state();
        let meant = self.meant_in(&state, sightings);
        state.doubt = meant.as_ref().err().cloned();
        let Ok(Some(mut new)) = meant else { return };

        match &state.own {
            Some(own) if *own == new => return,
            Some(own) if own.id != new.id => {
                warn!("moves to cluster {new}, which has taken the place of {own}")
            }
            Some(_) => {}
            // It has never had other members, so the file was written for another cluster, which
            // may only be slow.
            None if new.rosters.now.number == 1
                && !silent.is_empty()
                && !sightings.has_most_of(&new, &self.file.addresses()) =>
            {
                let silent = Vec::from_iter(silent.iter().copied()).join(", ");
                state.doubt = Some(format!(
                    "the cluster file doesn't describe {new}, and no answer has come from {silent}; if that cluster is meant, use its own file"
                ));
                return;
            }
            None => {
                if !new.may_be_called(Some(&self.name)) {
                    warn!(
                        "the cluster file is for {}, but its addresses are those of {new}, which is used: correct the file",
                        self.name
                    );
                }
                if !silent.is_empty() && !sightings.has_most_of(&new, &self.file.addresses()) {
                    warn!(
                        "uses {new}, which has few of the cluster file's addresses, since others don't answer: correct the file"
                    );
                }
                state.is_translated =
                    new.rosters.now.is_known() && new.addresses().is_disjoint(&self.file.addresses());
            }
        }

        new.name.get_or_insert_with(|| self.name.clone());
        state.own = Some(new);
        self.on_change();
    }
}
