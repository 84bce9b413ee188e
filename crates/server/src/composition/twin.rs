//! Watches inbound connections, to keep a server from running an accidental second cluster. This
//! complements rule S13, which limits when a running client may change clusters, but doesn't keep a
//! new client from choosing the wrong cluster.
//!
//! Suppose that a cluster starts on one host and grows to three. The first host then loses its
//! disk, but still has its original configuration. It would form a *twin*: an empty cluster with
//! the same name as the real one.
//!
//! Nothing on that host shows that the real cluster exists, but the other members keep connecting
//! to the host. Such a connection is called a *claim*. A server listens for claims before it forms
//! a cluster, and keeps watching its connections afterwards.
//!
//! A *sole voter*, which is the only voting member in its own member list, listens too. Its
//! directory may be an old copy, from before the cluster grew.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use synod_gateway::member_list::ACCEPTOR_TIMEOUT;
use synod_gateway::member_list::Registry;
use synod_link::Affiliation;
use synod_protocol::policy::{Caller, Reason, Verdict, judge};
use synod_protocol::transport::handshake::Hello;
use synod_protocol::{AcceptorId, Cluster, Introduction, Layout, NodeId, Profile, Sightings};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::Composition;

/// How long a process of any role may take to reply.
pub(crate) const REPLY_TIMEOUT: Duration = ACCEPTOR_TIMEOUT;

/// How long a server listens for the members of an existing cluster. This is longer than the
/// maximum pause between a peer's connection attempts, so every running peer tries at least once.
pub(crate) fn listening_time(cluster: &Cluster) -> Duration {
    Duration::from_millis(cluster.tuning.reconnect_max_ms * 3 / 2)
}

/// Evidence that a running cluster regards this empty server as one of its members.
#[derive(Debug, thiserror::Error)]
#[error(
    "this data directory is empty, but {from} of the running cluster {caller} lists this server as a \
     member, so no second cluster was formed (to create a new cluster, stop the other members first)"
)]
pub(crate) struct Claim {
    pub(crate) from: NodeId,
    pub(crate) caller: Profile,
    /// Whether the running cluster may have members that this server's configuration doesn't list.
    pub(crate) has_other_members: bool,
}

/// Evidence that this server's cluster, `own`, is a twin. `caller` is the real cluster: it has
/// connected to this server, and has a quorum.
#[derive(Debug)]
pub(crate) struct Twin {
    pub(crate) own: Profile,
    pub(crate) caller: Profile,
}

/// A subscription to the handshakes that other servers and daemons send to this server's ports.
pub(crate) struct Calls<'a> {
    server: &'a Composition,
    affiliation: Arc<Affiliation>,
    hellos: Receiver<(Hello, Option<Introduction>)>,
}

impl Calls<'_> {
    pub(crate) fn listen(server: &Composition) -> Calls<'_> {
        let affiliation = server.own_cluster().affiliation_or_new();
        Calls { server, affiliation, hellos: server.roles().hellos() }
    }

    /// Waits for the next handshake from a process that belongs to a cluster. Cancel-safe.
    async fn next(&mut self) -> (Hello, Option<Introduction>) {
        loop {
            match self.hellos.recv().await {
                Ok(call) => return call,
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => std::future::pending().await,
            }
        }
    }

    /// Waits for a claim: a connection which shows that a cluster formed here would be a twin.
    pub(crate) async fn until_claimed(mut self) -> Claim {
        loop {
            let (hello, introduction) = self.next().await;
            // The introduction has the name and the roster of the peer's cluster. An older release
            // doesn't send one. Nothing can then rule out a twin, so such a connection always
            // counts as a claim.
            let is_listed = introduction.as_ref().is_none_or(|it| it.lists_receiver);
            let own_layout = Layout::of(self.server.own_cluster().nodes());
            let has_other_members = introduction.as_ref().is_none_or(|it| !it.layout.is_within(&own_layout));
            let caller =
                introduction.and_then(|it| it.profile()).or(hello.standing.cluster.map(Profile::new));
            let Some(caller) = caller else { continue };

            let founder = Caller::Founder { name: self.affiliation.name(), caller: &caller, is_listed };
            if judge(founder, &Sightings::default()) != Verdict::Stay {
                return Claim { from: hello.from, caller, has_other_members };
            }
        }
    }

    /// Waits until a peer's connection proves that this sole voter's directory is outdated. The
    /// proof is a roster number that is at least 2 higher than this member's. Never returns for a
    /// member that isn't a sole voter.
    ///
    /// For example, suppose that a sole voter has roster 3. A peer with roster 4 proves nothing,
    /// because the member may have voted for roster 4 without learning the result. But a quorum of
    /// roster 4 still needs this member, so roster 5 can't take effect unless this member knows
    /// roster 4. A peer with roster 5 therefore proves that the directory has lost data.
    pub(crate) async fn until_forgotten(mut self, registry: &Registry) {
        loop {
            let (hello, _) = self.next().await;
            let is_forgotten = || {
                let known = registry.known();
                known.cluster.is_some()
                    && hello.standing.cluster == known.cluster
                    && registry.own().is_some_and(|own| known.list.is_sole_voter(own.number))
                    && hello.known.0 > known.roster + 1
            };

            if is_forgotten() {
                // The registry (this member's copy of the member list) may lag behind the member's
                // acceptor. Update it and check again, to avoid a false alarm.
                registry.settled().await;
                if is_forgotten() {
                    return;
                }
            }
        }
    }

    /// Waits until an inbound connection shows that this server's cluster is a twin. A cluster can
    /// be a twin only if its servers formed it automatically, and it started without data.
    /// `is_unattended` tests for that.
    pub(crate) async fn until_twin(mut self, is_unattended: impl Fn(&Profile) -> bool) -> Twin {
        loop {
            let (_, Some(introduction)) = self.next().await else { continue };
            let Some(own) = self.affiliation.own() else { continue };
            let is_restored = own.rosters.now.succession().is_some();
            let own = Profile { is_unattended: is_unattended(&own) && !is_restored, ..own };

            let member = Caller::Member(&own, &introduction);
            let mut verdict = judge(member, &Sightings::default());
            if matches!(verdict, Verdict::Wait(_)) {
                verdict = judge(member, &self.ask_acceptors(&own).await);
            }

            if let Verdict::Refuse(Reason::Twin(caller)) = verdict {
                return Twin { own, caller: *caller };
            }
        }
    }

    /// Connects to each acceptor of the cluster `own`, and records which cluster answers there.
    async fn ask_acceptors(&self, own: &Profile) -> Sightings {
        let cluster = &self.server.own_cluster().with_rosters(&own.rosters, None);
        let ask =
            |id: AcceptorId| async move { cluster.connect(id.into(), REPLY_TIMEOUT).await.ok()?.cluster() };
        let answers = join_all(cluster.acceptors.keys().copied().map(ask)).await;

        let mut seen = Sightings::default();
        for ((id, address), answer) in cluster.acceptors.iter().zip(answers) {
            seen.record((*id).into(), address, answer.map(Profile::new));
        }
        seen
    }
}
