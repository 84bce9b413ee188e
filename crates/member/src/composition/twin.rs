//! A founder that has lost its disk, and still has the flags of its first day, would form a *twin*:
//! an empty cluster with the name of the one that has grown from it (S13).
//!
//! Nothing on this host tells it so. But the other members keep dialing it. So it listens for them
//! before it forms a cluster, and goes on listening afterwards. So does a sole voter, whose
//! directory may be from before its cluster has grown.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use synod_link::Affiliation;
use synod_protocol::policy::{Caller, Reason, Verdict, judge};
use synod_protocol::transport::handshake::Hello;
use synod_protocol::{AcceptorId, Cluster, Introduction, Layout, NodeId, Profile, Sightings};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

use super::Composition;
use crate::member_list::Registry;
use crate::wait::ACCEPTOR_TIMEOUT;

/// How long a process of any role may take to reply.
pub(crate) const REPLY_TIMEOUT: Duration = ACCEPTOR_TIMEOUT;

/// Longer than a peer pauses between two attempts to connect.
pub(crate) fn listening_time(cluster: &Cluster) -> Duration {
    Duration::from_millis(cluster.tuning.reconnect_max_ms * 3 / 2)
}

/// A running cluster takes this empty server for its member.
#[derive(Debug, thiserror::Error)]
#[error(
    "{from} of a running cluster calls this member as one of its own, and this data directory is empty; no second cluster was \
     formed beside {caller} (to begin anew, stop the other members first)"
)]
pub(crate) struct Claim {
    pub(crate) from: NodeId,
    pub(crate) caller: Profile,
    /// Whether that cluster may have members that this server's configuration doesn't list.
    pub(crate) has_other_members: bool,
}

/// This server's `own` cluster is a twin of the caller's, which has its quorum.
#[derive(Debug)]
pub(crate) struct Twin {
    pub(crate) own: Profile,
    pub(crate) caller: Profile,
}

/// The calls of other servers and daemons at this server's ports.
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

    /// The next hello of a process that belongs to a cluster. Cancel-safe.
    async fn next(&mut self) -> (Hello, Option<Introduction>) {
        loop {
            match self.hellos.recv().await {
                Ok(call) => return call,
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => std::future::pending().await,
            }
        }
    }

    /// Completes when a cluster calls whose twin would be formed here.
    pub(crate) async fn until_claimed(mut self) -> Claim {
        loop {
            let (hello, introduction) = self.next().await;
            // An older release tells neither its name nor its roster, so it always objects.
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

    /// Completes when a caller knows a roster that this member has forgotten. A sole voter has
    /// voted for each next roster, and is needed for the one after it.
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
                // The record may lag behind the acceptor.
                registry.settled().await;
                if is_forgotten() {
                    return;
                }
            }
        }
    }

    /// Completes when this server's cluster turns out to be a twin.
    pub(crate) async fn until_twin(mut self, is_unattended: impl Fn(&Profile) -> bool) -> Twin {
        loop {
            let (_, Some(introduction)) = self.next().await else { continue };
            let Some(own) = self.affiliation.own() else { continue };
            let own = Profile { is_unattended: is_unattended(&own), ..own };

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

    /// Which acceptors of `own` answer for it.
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
