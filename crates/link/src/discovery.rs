//! Member discovery for clients: finds the client's cluster, and that cluster's current members.
//! Both may have changed since the cluster file was written.
//!
//! This upholds rule S13: a running client never leaves a cluster that can serve it, except for
//! that cluster's recorded successor. Each dial has a [`Scope`], and never returns a connection to
//! a cluster outside that scope. The client's `Affiliation` records which cluster it has chosen. If
//! a dial reaches an unexpected cluster, a [`Survey`] asks all known addresses which cluster runs
//! there, and the client chooses again.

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

/// If the cluster file and the roster have different addresses for a node, the file's address is
/// tried alone for this long.
const HEAD_START: Duration = Duration::from_millis(50);

/// The clusters that a dial may reach.
#[derive(Clone, Debug)]
pub enum Scope {
    /// Only the cluster that the client belongs to.
    Own(Arc<Affiliation>),
    /// Any cluster that runs at the address. Formation and diagnostics need this.
    AnyCluster,
}

impl Scope {
    /// The scope that `attached_to` has attached to `cluster`. Without one, any cluster may be
    /// reached.
    pub fn of(cluster: &Cluster) -> Scope {
        Affiliation::of(cluster).map_or(Scope::AnyCluster, Scope::Own)
    }

    /// Returns a copy of `cluster` whose connections have this scope.
    pub fn attached_to(&self, cluster: &Cluster) -> Cluster {
        let mut cluster = cluster.clone();
        cluster.identity.set_affiliation(self.affiliation().map(|own| Arc::clone(own) as _));
        cluster
    }

    /// The client's affiliation, if the scope is limited to one cluster.
    pub fn affiliation(&self) -> Option<&Arc<Affiliation>> {
        if let Scope::Own(affiliation) = self { Some(affiliation) } else { None }
    }

    /// Connects to the node `hello.to`, and sends `hello` as the first frame.
    pub async fn dial(&self, cluster: &Cluster, hello: &Hello, timeout: Duration) -> Result<Link, LinkError> {
        let began = Instant::now();
        // Box the future. Otherwise the futures of the calling functions would come close to the
        // compiler's limit on type nesting.
        let link = Box::pin(exchange_hellos(cluster, hello, timeout)).await?;
        let (Scope::Own(affiliation), Some(theirs)) = (self, link.profile()) else { return Ok(link) };
        let address = cluster.address(hello.to).unwrap_or_default();

        if affiliation.is_of_server() {
            // A client inside a server uses that server's cluster, so wait until the server knows
            // it. After a timeout, `objection_to` below fails the dial.
            let _ = tokio::time::timeout(timeout.saturating_sub(began.elapsed()), affiliation.bound()).await;
        } else {
            if link.reader.introduction().is_some_and(|introduction| affiliation.agrees_with(introduction)) {
                affiliation.bind(&theirs);
            }
            if affiliation.id() != Some(theirs.id) {
                let survey = Survey::new(Arc::clone(affiliation), cluster, hello.from, timeout);
                let encounter =
                    Encounter { node: hello.to, address: address.into(), cluster: theirs.clone() };
                // A separate task lets the survey finish even if every dial is cancelled first.
                host::spawn(survey.run_after_encounter(encounter, began)).await.map_err(io::Error::other)?;
            }
        }

        let Some(why) = affiliation.objection_to(&theirs) else { return Ok(link) };
        affiliation.log_foreign_cluster(address, &theirs);
        Err(io::Error::other(why).into())
    }

    /// Asks every process of `cluster` for its roster, and returns the newest roster. Waits until a
    /// Phase-1 quorum of that roster's acceptors has replied, or else for the replies that arrive
    /// within `timeout`. Returns `None` if no process knows a roster.
    ///
    /// If the scope has no cluster yet and several clusters answer, they are ranked by these
    /// criteria, in order:
    ///
    /// 1. A successor is preferred to the cluster that it replaced.
    /// 2. A cluster with the name in the cluster file is preferred.
    /// 3. A cluster that has a quorum, or could still get one, is preferred.
    /// 4. The cluster with more of the file's addresses is preferred.
    ///
    /// The result is `None` if the best clusters tie. It may also be `None` if the best cluster
    /// runs at only a minority of the file's addresses.
    pub async fn discover_members(
        &self,
        cluster: &Cluster,
        from: NodeId,
        timeout: Duration,
    ) -> Option<Members> {
        let affiliation = self.affiliation().cloned().unwrap_or_else(|| Affiliation::of_file(cluster));
        Box::pin(Survey::new(affiliation, cluster, from, timeout).find_members()).await
    }

    /// Connects the client `from` to the member `to`. Tries the member's address in the cluster
    /// `file` and its address among the `current` members, because either may be outdated. Returns
    /// the connection, and the address that answered.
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
                // Each attempt uses a different client ID. Both addresses may lead to the same
                // process, which would refuse a second connection with the same ID.
                let link =
                    self.dial(cluster, &Hello::new(ClientId(from.0 ^ rank), to, cluster), timeout).await?;
                if is_elsewhere && rank == 0 && link.profile().is_none() {
                    // The peer at the file's address reports no cluster ID. So it may be a new
                    // process, on a host that the member has left. Wait, so that the attempt at the
                    // roster's address can finish first.
                    tokio::time::sleep_until(last_call(Instant::now())).await;
                }
                Ok((link, cluster.address(to).unwrap_or_default()))
            })
        };

        let clusters = is_elsewhere.then_some(file).into_iter().chain([current]);
        select_ok(clusters.zip(0..).map(attempt)).await.map(|(reached, _)| reached)
    }

    /// Returns a copy of the cluster `file` that lists the members of `rosters`. Each member gets
    /// its address from the rosters, unless it answers at its address in `file`. An answer is
    /// ignored if it comes from a formed acceptor whose disk isn't the one in the roster.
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
            // Ignore an acceptor that belongs to a cluster, but whose disk isn't the one in the
            // roster. It has this member's ID, but isn't this member.
            let is_replaced = matches!(hello.from, NodeId::Acceptor(id)
            if hello.standing.cluster.is_some() && hello.standing.disk != found.disks.get(&id).copied());
            if !is_replaced {
                found.addresses.insert(hello.from, address.into());
            }
        }
        file.with_rosters(&Rosters::formed(found), None)
    }
}
