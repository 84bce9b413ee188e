//! Member discovery for clients: finds the current members of a cluster that may have been
//! reconfigured since its file was written.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::transport::handshake::{Hello, Members};
use synod_protocol::{AcceptorId, ClientId, Cluster, ClusterId, NodeId, Rosters};

use crate::connection::Link;
use crate::error::LinkError;
use crate::handshake::{dial, fetch_members};

/// How long only the cluster file's address of a node is tried, if the roster has another.
const HEAD_START: Duration = Duration::from_millis(50);

/// Asks every process of `cluster` for its roster. Returns the newest, once a Phase-1 quorum of its
/// acceptors has replied, or else all that reply within `timeout`. `None` if no process knows one.
///
/// Members of a cluster that was restored or recovered may answer too, and their roster's number
/// says nothing of the new one. The cluster that replaces the other counts, or else the one with
/// more acceptors.
pub async fn discover_members(cluster: &Cluster, from: NodeId, timeout: Duration) -> Option<Members> {
    let ask = |node| async move { (node, fetch_members(cluster, from, node, timeout).await) };
    let mut replies: FuturesUnordered<_> = cluster.nodes().map(|(node, _)| ask(node)).collect();
    let (mut rosters, mut replied) =
        (Vec::<Members>::new(), BTreeMap::<AcceptorId, Option<ClusterId>>::new());
    let mut best = None;
    while let Some((node, reply)) = replies.next().await {
        let Ok(reported) = reply else { continue };
        if let NodeId::Acceptor(acceptor) = node {
            replied.insert(acceptor, reported.cluster);
        }
        if reported.rosters.now.is_known() {
            rosters.push(reported);
        }
        let rank = |members: &&Members| {
            let is_replaced =
                members.cluster.is_some_and(|id| rosters.iter().any(|other| other.supersedes(id).is_some()));
            let acceptors = replied.values().filter(|id| **id == members.cluster).count();
            (!is_replaced, acceptors, members.rosters.now.number)
        };
        best = rosters.iter().rev().max_by_key(rank).cloned();
        let Some(Members { cluster, rosters: Rosters { now, .. } }) = &best else { continue };
        let counts = |(acceptor, id): &(&AcceptorId, &Option<ClusterId>)| {
            now.quorums.contains(**acceptor) && (id.is_none() || *id == cluster)
        };
        if replied.iter().filter(counts).count() >= now.quorums.phase1() {
            break;
        }
    }
    best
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
