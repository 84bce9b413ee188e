//! Member discovery for clients: finds the cluster that the caller means, and its current members.
//! Both may have changed since its file was written.
//!
//! Upholds S13: each dial has a [`Scope`], and hands out no connection to a cluster outside it.
//! Whenever an answer leaves a doubt, a [`Survey`] asks all known addresses.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use synod_protocol::transport::handshake::{Hello, Members};
use synod_protocol::{ClientId, Cluster, NodeId, Rosters};
use tokio::time::Instant;

use crate::affiliation::Affiliation;
use crate::connection::Link;
use crate::error::LinkError;
use crate::handshake::exchange_hellos;
use crate::host;
use crate::survey::{Encounter, Survey, last_call};

/// How long only the cluster file's address of a node is tried, if the roster has another.
const HEAD_START: Duration = Duration::from_millis(50);

/// The clusters that a dial may reach.
#[derive(Clone, Debug)]
pub enum Scope {
    /// Only the one that the caller means.
    Own(Arc<Affiliation>),
    /// Whatever runs at an address, as a formation or a diagnosis needs it.
    AnyCluster,
}

impl Scope {
    /// The scope that `cluster` has carried through a released signature.
    pub fn of(cluster: &Cluster) -> Scope {
        Affiliation::of(cluster).map_or(Scope::AnyCluster, Scope::Own)
    }

    /// `cluster` with this scope, for a released signature.
    pub fn attached_to(&self, cluster: &Cluster) -> Cluster {
        self.affiliation().map_or_else(|| cluster.with_attachment(None), |own| own.attached_to(cluster))
    }

    /// The caller's affiliation, if it keeps to one cluster.
    pub fn affiliation(&self) -> Option<&Arc<Affiliation>> {
        if let Scope::Own(affiliation) = self { Some(affiliation) } else { None }
    }

    /// Connects to the node that `hello` is for.
    pub async fn dial(&self, cluster: &Cluster, hello: &Hello, timeout: Duration) -> Result<Link, LinkError> {
        let began = Instant::now();
        // The box keeps callers' futures far from the compiler's limit of nesting.
        let link = Box::pin(exchange_hellos(cluster, hello, timeout)).await?;
        let (Scope::Own(affiliation), Some(theirs)) = (self, link.profile()) else { return Ok(link) };
        let address = cluster.address(hello.to).unwrap_or_default();

        if affiliation.is_of_server() {
            // The objection below reports a timeout.
            let _ = tokio::time::timeout(timeout.saturating_sub(began.elapsed()), affiliation.bound()).await;
        } else {
            if link.reader.introduction().is_some_and(|introduction| affiliation.agrees_with(introduction)) {
                affiliation.bind(&theirs);
            }
            if affiliation.id() != Some(theirs.id) {
                let survey = Survey::new(Arc::clone(affiliation), cluster, hello.from, timeout);
                let met = Encounter { node: hello.to, address: address.into(), cluster: theirs.clone() };
                // In a task, it comes to an end even if every dial is given up sooner.
                host::spawn(survey.explain(met, began)).await.map_err(io::Error::other)?;
            }
        }

        let Some(why) = affiliation.objection_to(&theirs) else { return Ok(link) };
        affiliation.log_stranger(address, &theirs);
        Err(io::Error::other(why).into())
    }

    /// See [`discover_members`].
    pub async fn discover_members(
        &self,
        cluster: &Cluster,
        from: NodeId,
        timeout: Duration,
    ) -> Option<Members> {
        let affiliation = self.affiliation().cloned().unwrap_or_else(|| Affiliation::of_file(cluster));
        Box::pin(Survey::new(affiliation, cluster, from, timeout).find_members()).await
    }

    /// See [`dial_member`].
    pub async fn dial_member<'a>(
        &self,
        file: &'a Cluster,
        current: &'a Cluster,
        (from, to): (ClientId, NodeId),
        timeout: Duration,
    ) -> Result<(Link, &'a str), LinkError> {
        let is_elsewhere = file.address(to).is_some_and(|address| Some(address) != current.address(to));
        let attempt = |(cluster, rank): (&'a Cluster, u64)| {
            Box::pin(async move {
                if rank > 0 {
                    tokio::time::sleep(HEAD_START).await;
                }
                // Both addresses may lead to one process, which admits each client id only once.
                let link =
                    self.dial(cluster, &Hello::new(ClientId(from.0 ^ rank), to, cluster), timeout).await?;
                if is_elsewhere && rank == 0 && link.profile().is_none() {
                    // It may be a new process on a retired host, so the other address gets a turn.
                    tokio::time::sleep_until(last_call(Instant::now())).await;
                }
                Ok((link, cluster.address(to).unwrap_or_default()))
            })
        };

        let clusters = is_elsewhere.then_some(file).into_iter().chain([current]);
        select_ok(clusters.zip(0..).map(attempt)).await.map(|(reached, _)| reached)
    }

    /// See [`locate_members`].
    pub async fn locate_members(
        &self,
        file: &Cluster,
        rosters: &Rosters,
        from: ClientId,
        timeout: Duration,
    ) -> Cluster {
        let current = &file.with_rosters(rosters, None);
        let ambiguous =
            current.nodes().filter(|(node, address)| file.address(*node).is_some_and(|own| own != *address));
        let reached =
            join_all(ambiguous.map(|(node, _)| self.dial_member(file, current, (from, node), timeout))).await;

        let mut found = (*rosters.now).clone();
        found.addresses = current.nodes().map(|(node, address)| (node, address.into())).collect();
        for (Link { hello, .. }, address) in reached.into_iter().flatten() {
            let is_replaced = matches!(hello.from, NodeId::Acceptor(id)
            if hello.standing.cluster.is_some() && hello.standing.disk != found.disks.get(&id).copied());
            if !is_replaced {
                found.addresses.insert(hello.from, address.into());
            }
        }
        file.with_rosters(&Rosters::formed(found), None)
    }
}

/// Connects to the node that `hello` is for. If `cluster` comes from a client or from discovery,
/// a process of another cluster is refused.
pub async fn dial(cluster: &Cluster, hello: &Hello, timeout: Duration) -> Result<Link, LinkError> {
    Scope::of(cluster).dial(cluster, hello, timeout).await
}

/// Asks every process of `cluster` for its roster. Returns the newest, once a Phase-1 quorum of its
/// acceptors has replied, or else all that reply within `timeout`. `None` if no process knows one.
///
/// If several clusters answer, a successor beats its predecessor; then the file's name counts, and
/// then most of its addresses. If that doesn't decide, the result is `None` too.
pub async fn discover_members(cluster: &Cluster, from: NodeId, timeout: Duration) -> Option<Members> {
    Scope::of(cluster).discover_members(cluster, from, timeout).await
}

/// Connects a client to `to`, at its address in the cluster `file` or among the `current` members,
/// whichever answers. Either may be outdated. Returns the address too.
pub async fn dial_member<'a>(
    file: &'a Cluster,
    current: &'a Cluster,
    (from, to): (ClientId, NodeId),
    timeout: Duration,
) -> Result<(Link, &'a str), LinkError> {
    let affiliation = Affiliation::of(current).or_else(|| Affiliation::of(file));
    affiliation.map_or(Scope::AnyCluster, Scope::Own).dial_member(file, current, (from, to), timeout).await
}

/// The cluster with these members. A member that answers at its address in the cluster `file` keeps
/// that address; an acceptor must answer there with the member's disk.
pub async fn locate_members(file: &Cluster, rosters: &Rosters, from: ClientId, timeout: Duration) -> Cluster {
    Scope::of(file).locate_members(file, rosters, from, timeout).await
}
