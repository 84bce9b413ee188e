//! A founder that has lost its disk, and still has the flags of its first day, would form a *twin*:
//! an empty cluster with the name of the one that has grown from it (S13).
//!
//! Nothing on this host tells it so. But the other members keep dialing it. So it listens for them
//! before it forms a cluster, and goes on listening afterwards.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use synod_daemon::Failure;
use synod_link::Affiliation;
use synod_operator::rpc;
use synod_protocol::transport::handshake::Hello;
use synod_protocol::{AcceptorId, Cluster, ClusterId, Introduction, Profile, Relation, relation};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, timeout_at};

use super::Composition;

/// How long a process may take to reply.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Longer than a peer pauses between two attempts to connect.
pub(crate) fn listening_time(cluster: &Cluster) -> Duration {
    Duration::from_millis(cluster.tuning.reconnect_max_ms * 3 / 2)
}

/// The calls of other servers and daemons at this server's ports.
pub(crate) struct Calls<'a> {
    server: &'a Composition,
    affiliation: Arc<Affiliation>,
    hellos: Receiver<(Hello, Option<Introduction>)>,
    /// Since when no cluster has called that objects to a formation.
    quiet_since: Instant,
}

impl Calls<'_> {
    pub(crate) fn listen(server: &Composition) -> Calls<'_> {
        let affiliation = Affiliation::of_or_new(server.own_cluster());
        Calls { server, affiliation, hellos: server.roles().hellos(), quiet_since: Instant::now() }
    }

    /// The next hello of a process that belongs to a cluster. Cancel-safe.
    pub(crate) async fn next(&mut self) -> (Hello, Option<Introduction>) {
        loop {
            match self.hellos.recv().await {
                Ok(call) => return call,
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => std::future::pending().await,
            }
        }
    }

    /// Why no cluster may be formed here unattended. Returns `None` once nobody has objected for
    /// the [`listening_time`].
    pub(crate) async fn objection(&mut self) -> Option<String> {
        let planned = Profile {
            name: Some(self.affiliation.name().clone()),
            is_unattended: true,
            ..Profile::new(ClusterId(0))
        };
        let end = self.quiet_since + listening_time(self.server.own_cluster());
        loop {
            let (hello, introduction) = timeout_at(end, self.next()).await.ok()?;
            // An older release tells neither its name nor its roster, so it always objects.
            let is_listed = introduction.as_ref().is_none_or(|it| it.lists_receiver);
            let caller =
                introduction.and_then(|it| it.profile()).or(hello.standing.cluster.map(Profile::new));
            if let Some(caller) = caller
                && relation(&caller, &planned, is_listed) == Relation::Twin
            {
                self.hellos = self.hellos.resubscribe();
                self.quiet_since = Instant::now();
                return Some(format!(
                    "{} of a running cluster calls this member as one of its own, and this data directory is empty; no second cluster was \
                     formed beside {caller}",
                    hello.from
                ));
            }
        }
    }

    /// Completes when this server's cluster turns out to be the twin of one that has its quorum.
    /// `remedy` says how this host rejoins that one.
    pub(crate) async fn until_twin(
        mut self,
        is_unattended: impl Fn(&Profile) -> bool,
        remedy: &str,
    ) -> Failure {
        loop {
            let (_, Some(introduction)) = self.next().await else { continue };
            let (Some(caller), Some(own)) = (introduction.profile(), self.affiliation.own()) else {
                continue;
            };
            let own = Profile { is_unattended: is_unattended(&own), ..own };
            if introduction.has_quorum
                && relation(&caller, &own, introduction.lists_receiver) == Relation::Twin
                && self.serves_in_place_of(&own, &introduction).await
            {
                return self.server.roles().give_way(&format!(
                    "cluster {own} was formed here, empty, while the other members of {caller} were away. Those serve again, so this \
                     server stops. Its data directory has only what was written here meanwhile, and is unchanged. Give it its former \
                     directory back, or {remedy}. To go on with this data instead, stop the other cluster"
                ));
            }
        }
    }

    /// Whether `own` has a quorum too, and at least half of it is at the caller's addresses.
    /// Otherwise the caller may be a drill that has borrowed this host, which must stop nobody.
    async fn serves_in_place_of(&self, own: &Profile, caller: &Introduction) -> bool {
        let cluster = self.server.own_cluster().with_rosters(&own.rosters, None);
        // This host counts even if the two rosters spell its address differently.
        let shared = cluster.acceptors.values().filter(|address| caller.layout.has(address)).count().max(1);
        if shared * 2 < cluster.acceptors.len() {
            return false;
        }
        let cluster = &cluster;
        let votes = |id: AcceptorId| async move {
            rpc::connect(cluster, id.into(), REPLY_TIMEOUT).await.is_ok_and(|it| it.cluster() == Some(own.id))
        };
        let voters = || join_all(cluster.acceptors.keys().copied().map(votes));
        cluster.acceptors.len() == 1
            || voters().await.into_iter().filter(|votes| *votes).count() >= cluster.quorums.phase1()
    }
}
