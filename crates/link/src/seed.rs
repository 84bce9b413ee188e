//! Lets a client without a cluster file connect. Given the address of any one member (the *seed*),
//! the client obtains everything that it would need from that file, in two steps:
//!
//! 1. It asks the seed for the roster, which members send to any client.
//! 2. It connects to a member of that roster, and requests the settings. A handshake normally
//!    carries a hash of the cluster's limits, such as the maximum size of a value. The client
//!    doesn't know them yet, so it sends [`UNKNOWN_LIMITS`] instead.
//!
//! With TLS, the cluster's name comes from the client's own certificate.
//!
//! From the client's host, the roster's addresses may lead to a different cluster. So the client
//! starts out belonging to the cluster that answered at the seed. Rule S13 applies from then on: a
//! running client never leaves a cluster that can serve it, except for that cluster's recorded
//! successor.

use std::io;
use std::time::Duration;

use futures::future::{ready, select_ok};
use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::cluster::{Protection, tables};
use synod_protocol::member_key::{PublicFacts, Trailer};
use synod_protocol::message::ToClient;
use synod_protocol::policy::ClientKnowledge;
use synod_protocol::transport::handshake::{Greeting, HandshakeRefusal, Hello, Members, UNKNOWN_LIMITS};
use synod_protocol::{ClientId, Cluster, Control, LearnerId, NodeId, Profile, Sightings};

use crate::affiliation::Affiliation;
use crate::connection::Received;
use crate::error::LinkError;
use crate::handshake::{ask_rosters, exchange_hellos, send_first_frame, with_timeout};
use crate::host;
use crate::tls::cluster_name;

/// Asks the member at `address` for a description of its cluster. Returns `None` if the member
/// knows no roster, because the cluster isn't formed or the process has only just started.
pub async fn describe_cluster(
    address: &str,
    protection: &Protection,
    from: ClientId,
    timeout: Duration,
) -> Result<Option<Cluster>, LinkError> {
    let described = describe_cluster_observed(address, protection, from, timeout, |_| {}).await?;
    Ok(described.map(|(cluster, profile)| {
        let mut seen = Sightings::default();
        seen.record(ClientKnowledge::ANY_MEMBER, address, Some(profile));
        Affiliation::of_endpoints(&[address.into()], &cluster.name, &seen).attached_to(&cluster)
    }))
}

/// Like [`describe_cluster`], but calls `on_roster` as soon as `address` has sent the roster. Any
/// later error comes from a member of that roster. The returned `Cluster` isn't tied to a cluster
/// ID: that ID is in the returned `Profile`.
pub async fn describe_cluster_observed(
    address: &str,
    protection: &Protection,
    from: ClientId,
    timeout: Duration,
    on_roster: impl FnOnce(&Cluster),
) -> Result<Option<(Cluster, Profile)>, LinkError> {
    with_timeout(timeout, async {
        let blank = blank_cluster(protection)?;
        let known = ask_rosters(&blank, from.into(), None, address).await?.cluster;
        let Some(known) = known.filter(|known| known.rosters.now.is_known()) else { return Ok(None) };
        let cluster = blank.with_rosters(&known.rosters, None);
        on_roster(&cluster);

        // Request the settings from the members at `address`. If the roster doesn't list that
        // address literally, try all members and take the first success.
        let is_listed = cluster.nodes().any(|(_, listed)| listed == address);
        let members = cluster.nodes().filter(|(_, listed)| !is_listed || *listed == address);
        let asked =
            members.map(|(to, _)| Box::pin(with_settings(cluster.clone(), &known, from, to, timeout)));
        let complete = select_ok(asked).await?.0;
        Ok(Some((complete, known)))
    })
    .await
}

/// Asks whichever member answers at `address` for its roster, using the TLS settings of `cluster`.
/// Returns `None` if the member knows no roster.
pub async fn members_at(
    cluster: &Cluster,
    address: &str,
    from: ClientId,
) -> Result<Option<Members>, LinkError> {
    let known = ask_rosters(cluster, from.into(), None, address).await?.members;
    Ok(known.rosters.now.is_known().then_some(known))
}

/// Asks the member at `address` for its `PublicFacts`, such as the digest of the secret with which
/// it proves that it is a member. `trailer` can add a further request, for example that the member
/// dial another member first. Returns `None` if the reply has no facts, as with earlier releases.
pub async fn facts_at(
    cluster: &Cluster,
    address: &str,
    trailer: Option<Trailer>,
) -> Result<Option<PublicFacts>, LinkError> {
    let request = Greeting::AskRosters { from: ClientId(0).into() };
    let link = send_first_frame(cluster, None, address, (&request, None), trailer).await?;

    let (reply, link) = link.read_greeting().await?;
    match (reply, link.trailer()) {
        (Greeting::Refused(refused), _) => Err(LinkError::Refused(refused)),
        (_, Some(Trailer::Facts(facts))) => Ok(Some(facts.clone())),
        _ => Ok(None),
    }
}

/// Returns `other` with its lineage filled in, if one of its learners reports the lineage within
/// `timeout`. `file` supplies the connection settings.
pub async fn with_lineage(file: Cluster, other: Profile, timeout: Duration) -> Profile {
    let cluster = &file.with_rosters(&other.rosters, None);
    let id = other.id;
    let ask = |learner: LearnerId| async move {
        let hello = Hello::new(ClientId(host::random()), learner, cluster);
        let mut link = exchange_hellos(cluster, &hello, timeout).await.ok()?;
        // Skip a learner of another cluster.
        if link.reader.introduction()?.cluster != Some(id) {
            return None;
        }

        link.outbox.push_control(&Control::AskFreshness);
        link.outbox.drain().await.ok()?;
        loop {
            if let Received::Control(control, _) = link.reader.receive::<ToClient>().await.ok()?
                && let Control::Freshness(freshness) = *control
            {
                return Some(freshness.lineage);
            }
        }
    };

    let mut replies =
        FuturesUnordered::from_iter(cluster.learners.keys().copied().map(ask)).filter_map(ready);
    let first = tokio::time::timeout(timeout, replies.next()).await.unwrap_or_default();
    Profile { lineage: first.flatten(), ..other }
}

/// A cluster with the default settings, whose members are placeholders that are never dialed.
fn blank_cluster(protection: &Protection) -> Result<Cluster, LinkError> {
    let text = format!("name = ''\n{}", tables((1, 1, 1), |node| format!("{node}.invalid:1")));
    let mut cluster = Cluster::parse(&text, &[]).expect("this is a cluster file");
    if let Protection::Tls(directory) = protection {
        cluster.name = cluster_name(directory)?;
    }
    Ok(Cluster { protection: protection.clone(), ..cluster })
}

/// Fetches the settings from the member `to`, and returns `cluster` with them filled in. Fails if
/// that member doesn't belong to the cluster `own`.
async fn with_settings(
    mut cluster: Cluster,
    own: &Profile,
    from: ClientId,
    to: NodeId,
    timeout: Duration,
) -> Result<Cluster, LinkError> {
    let hello = Hello { limits: UNKNOWN_LIMITS, ..Hello::new(from, to, &cluster) };
    let mut link = exchange_hellos(&cluster, &hello, timeout).await?;

    match link.profile() {
        Some(theirs) if theirs.id == own.id => {}
        Some(theirs) => return Err(io::Error::other(theirs.instead_of(own)).into()),
        None => return Err(LinkError::Refused(HandshakeRefusal::NotReady { refused_by: to })),
    }

    link.outbox.push_control(&Control::AskClientSettings);
    link.outbox.drain().await?;
    loop {
        if let Received::Control(control, _) = link.reader.receive::<ToClient>().await?
            && let Control::ClientSettings { name, limits, session_ttl_ms } = *control
        {
            cluster.tuning.session_ttl_ms = session_ttl_ms;
            return Ok(Cluster { name, limits, ..cluster });
        }
    }
}
