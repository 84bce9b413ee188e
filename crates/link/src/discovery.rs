//! Member discovery for clients: finds the cluster that the caller means, and its current members.
//! Both may have changed since its file was written.
//!
//! Upholds S13: [`dial`] hands out no connection to another cluster than that of the caller's
//! [`Affiliation`]. Whenever an answer leaves a doubt, a *survey* asks all known addresses.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::transport::handshake::{Hello, Members};
use synod_protocol::{ClientId, Cluster, NodeId, Profile, Rosters, Sightings};
use tokio::time::{Instant, timeout_at};

use crate::affiliation::Affiliation;
use crate::connection::Link;
use crate::error::LinkError;
use crate::handshake::{ask_rosters, exchange_hellos, with_timeout};
use crate::host;

/// How long only the cluster file's address of a node is tried, if the roster has another.
const HEAD_START: Duration = Duration::from_millis(50);
/// The shortest time between two surveys that connections cause.
const SURVEY_INTERVAL: Duration = Duration::from_millis(250);

/// Until when silent addresses are waited for, once an answer that was asked for at `began` would
/// do. They get a second more than twice its time.
pub fn last_call(began: Instant) -> Instant {
    Instant::now() + began.elapsed() + Duration::from_secs(1)
}

/// Connects to the node that `hello` is for. If `cluster` comes from a client or from discovery,
/// a process of another cluster is refused.
pub async fn dial(cluster: &Cluster, hello: &Hello, timeout: Duration) -> Result<Link, LinkError> {
    let began = Instant::now();
    let link = exchange_hellos(cluster, hello, timeout).await?;
    let (Some(affiliation), Some(theirs)) = (Affiliation::of(cluster), link.profile()) else {
        return Ok(link);
    };

    if affiliation.is_of_server() {
        // The objection below reports a timeout.
        let _ = tokio::time::timeout(timeout.saturating_sub(began.elapsed()), affiliation.bound()).await;
    } else {
        if link.reader.introduction().is_some_and(|introduction| affiliation.agrees_with(introduction)) {
            affiliation.bind(&theirs);
        }
        if affiliation.id() != Some(theirs.id) {
            let mut survey = Survey::new(cluster, hello.from, timeout);
            survey.sightings.record(
                hello.to,
                cluster.address(hello.to).unwrap_or_default(),
                Some(theirs.clone()),
            );
            survey.end = Some(last_call(began));
            // In a task, it comes to an end even if every dial is given up sooner.
            host::spawn(survey.run_unless_recent(began)).await.map_err(io::Error::other)?;
        }
    }

    let Some(why) = affiliation.objection_to(&theirs) else { return Ok(link) };
    affiliation.log_stranger(cluster.address(hello.to).unwrap_or_default(), &theirs);
    Err(io::Error::other(why).into())
}

/// One round of asking every known address for its cluster and roster.
struct Survey {
    cluster: Cluster,
    affiliation: Arc<Affiliation>,
    from: NodeId,
    /// How long one reply may take.
    timeout: Duration,
    /// When it stops waiting for replies, once that is known.
    end: Option<Instant>,
    sightings: Sightings,
}

impl Survey {
    fn new(cluster: &Cluster, from: NodeId, timeout: Duration) -> Survey {
        let affiliation = Affiliation::of_or_new(cluster);
        Survey {
            cluster: cluster.clone(),
            affiliation,
            from,
            timeout,
            end: None,
            sightings: Sightings::default(),
        }
    }

    /// Connections that are made at about the time `began` share one survey.
    async fn run_unless_recent(self, began: Instant) {
        let affiliation = Arc::clone(&self.affiliation);
        let mut surveyed_at = affiliation.surveyed_at().lock().await;
        if surveyed_at.is_none_or(|at| at + SURVEY_INTERVAL <= began) {
            self.run().await;
            *surveyed_at = Some(Instant::now());
        }
    }

    /// Returns the newest members that the caller's cluster has reported.
    async fn run(self) -> Option<Members> {
        let Survey { cluster, affiliation, from, timeout, mut end, mut sightings } = self;
        let began = Instant::now();
        let cluster = &cluster;
        let ask = |(node, address): (NodeId, String)| async move {
            let to = (!matches!(node, NodeId::Client(_))).then_some(node);
            let reply = with_timeout(timeout, ask_rosters(cluster, from, to, &address)).await;
            (node, address, reply)
        };

        // No node is known to be at an endpoint, so it stands under a client's id.
        let endpoint = affiliation.endpoint().map(|address| (ClientId(0).into(), address));
        let known = cluster.nodes().chain(affiliation.file().nodes()).chain(endpoint);
        let mut asked = BTreeSet::from_iter(known.map(|(node, address)| (node, address.to_string())));
        let mut silent = affiliation.file().addresses();
        let mut replies: FuturesUnordered<_> = asked.iter().cloned().map(ask).collect();

        loop {
            if let Ok(Some(meant)) = affiliation.meant(&sightings) {
                if sightings.has_quorum(&meant) {
                    let fits_file = || {
                        meant.may_be_called(Some(affiliation.name()))
                            && sightings.has_most_of(&meant, &affiliation.file().addresses())
                    };
                    let is_reported = sightings.profile(meant.id).is_some_and(|it| it.rosters.now.is_known());
                    // Stop early only if the answers leave no doubt about the cluster.
                    if is_reported
                        && !sightings.are_mixed()
                        && affiliation.id().map_or_else(fits_file, |id| id == meant.id)
                    {
                        break;
                    }
                    end.get_or_insert_with(|| last_call(began));
                }

                // The roster may name addresses that the file doesn't have.
                let members = meant.rosters.now.nodes().map(|(node, address)| (*node, address.clone()));
                replies.extend(members.filter(|place| asked.insert(place.clone())).map(ask));
            }

            let reply = match end {
                Some(end) => timeout_at(end, replies.next()).await.unwrap_or_default(),
                None => replies.next().await,
            };
            let Some((node, address, reply)) = reply else { break };
            if !matches!(reply, Err(LinkError::NoHello(_))) {
                silent.remove(address.as_str());
            }

            if let Ok((_, Some(other))) = reply {
                // One that may have replaced the caller's cluster can have its quorum elsewhere.
                let may_replace =
                    |own: Profile| own.id != other.id && other.may_be_called(Some(affiliation.name()));
                if !affiliation.is_of_server() && affiliation.own().is_some_and(may_replace) {
                    let members = other.rosters.now.nodes().map(|(node, address)| (*node, address.clone()));
                    replies.extend(members.filter(|place| asked.insert(place.clone())).map(ask));
                }
                sightings.record(node, &address, Some(other));
            }
        }

        affiliation.conclude(&sightings, &silent);
        sightings.profile(affiliation.id()?).filter(|own| own.rosters.now.is_known()).map(Profile::members)
    }
}

/// Asks every process of `cluster` for its roster. Returns the newest, once a Phase-1 quorum of its
/// acceptors has replied, or else all that reply within `timeout`. `None` if no process knows one.
///
/// If several clusters answer, a successor beats its predecessor; then the file's name counts, and
/// then most of its addresses. If that doesn't decide, the result is `None` too.
pub async fn discover_members(cluster: &Cluster, from: NodeId, timeout: Duration) -> Option<Members> {
    Survey::new(cluster, from, timeout).run().await
}

/// Connects a client to `to`, at its address in the cluster `file` or among the `current` members,
/// whichever answers. Either may be outdated. Returns the address too.
pub async fn dial_member<'a>(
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
            let link = dial(cluster, &Hello::new(ClientId(from.0 ^ rank), to, cluster), timeout).await?;
            if is_elsewhere && rank == 0 && link.profile().is_none() {
                // It may be a new process on a retired host, so the roster's address gets its turn.
                tokio::time::sleep_until(last_call(Instant::now())).await;
            }
            Ok((link, cluster.address(to).unwrap_or_default()))
        })
    };
    let clusters = is_elsewhere.then_some(file).into_iter().chain([current]);
    select_ok(clusters.zip(0..).map(attempt)).await.map(|(reached, _)| reached)
}

/// The cluster with these members. A member that answers at its address in the cluster `file` keeps
/// that address; an acceptor must answer there with the member's disk.
pub async fn locate_members(file: &Cluster, rosters: &Rosters, from: ClientId, timeout: Duration) -> Cluster {
    let (current, mut found) = (&file.with_rosters(rosters, None), (*rosters.now).clone());
    let ambiguous =
        current.nodes().filter(|(node, address)| file.address(*node).is_some_and(|own| own != *address));
    let reached =
        join_all(ambiguous.map(|(node, _)| dial_member(file, current, (from, node), timeout))).await;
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
