//! Finds the members of a cluster that may have changed since its file was written.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use futures::stream::{FuturesUnordered, StreamExt};
use synod_protocol::hello::{Hello, Members};
use synod_protocol::{AcceptorId, ClientId, Cluster, NodeId, Rosters};

use crate::handshake::{dial, members};
use crate::{Link, LinkError};

/// How long only the cluster file's address of a node is tried, if the roster has another.
const HEAD_START: Duration = Duration::from_millis(50);

/// Asks every process of `cluster` who the members are. Returns the newest ones, once a Phase-1
/// quorum of their acceptors has answered, or everybody who answers within `timeout`. Nothing if
/// nobody knows.
pub async fn present(cluster: &Cluster, from: NodeId, timeout: Duration) -> Option<Members> {
    let ask = |node| async move { (node, members(cluster, from, node, timeout).await) };
    let mut answers: FuturesUnordered<_> = cluster.nodes().map(|(node, _)| ask(node)).collect();
    let (mut newest, mut answered) = (None::<Members>, BTreeSet::<AcceptorId>::new());
    while let Some((node, answer)) = answers.next().await {
        let Ok(told) = answer else { continue };
        if let NodeId::Acceptor(acceptor) = node {
            answered.insert(acceptor);
        }
        let is_newer = |known: &Members| told.rosters.now.number > known.rosters.now.number;
        if told.rosters.now.number > 0 && newest.as_ref().is_none_or(is_newer) {
            newest = Some(told);
        }
        let quorums = newest.as_ref().map(|known| &known.rosters.now.quorums);
        let counts = |acceptor: &&AcceptorId| quorums.is_some_and(|quorums| quorums.contains(**acceptor));
        if quorums.is_some_and(|quorums| answered.iter().filter(counts).count() >= quorums.phase1()) {
            break;
        }
    }
    newest
}

/// Connects a client to `to`, at its address in the cluster `file` or among the `present` members,
/// whichever answers. Either may be outdated. Returns the address too.
pub async fn reach<'a>(
    file: &'a Cluster,
    present: &'a Cluster,
    (from, to): (ClientId, NodeId),
    timeout: Duration,
) -> Result<(Link, &'a str), LinkError> {
    let is_elsewhere = file.address(to).is_some_and(|address| Some(address) != present.address(to));
    let attempt = |(cluster, rank): (&'a Cluster, u64)| {
        Box::pin(async move {
            if rank > 0 {
                tokio::time::sleep(HEAD_START).await;
            }
            // Both addresses may lead to one process, which lets each name in once.
            let link = dial(cluster, &Hello::new(ClientId(from.0 ^ rank), to, cluster), timeout).await?;
            Ok((link, cluster.address(to).unwrap_or_default()))
        })
    };
    let clusters = is_elsewhere.then_some(file).into_iter().chain([present]);
    select_ok(clusters.zip(0..).map(attempt)).await.map(|(reached, _)| reached)
}

/// The cluster with these members. One that answers at its address in the cluster `file` has that
/// address; an acceptor must answer there with the member's disk.
pub async fn locate(file: &Cluster, rosters: &Rosters, from: ClientId, timeout: Duration) -> Cluster {
    let (present, mut found) = (&file.with(rosters, None), (*rosters.now).clone());
    let in_doubt =
        present.nodes().filter(|(node, address)| file.address(*node).is_some_and(|own| own != *address));
    let reached = join_all(in_doubt.map(|(node, _)| reach(file, present, (from, node), timeout))).await;
    found.addresses = present.nodes().map(|(node, address)| (node, address.into())).collect();
    for (Link { hello, .. }, address) in reached.into_iter().flatten() {
        let is_replaced = matches!(hello.from, NodeId::Acceptor(id)
            if hello.standing.cluster.is_some() && hello.standing.disk != found.disks.get(&id).copied());
        if !is_replaced {
            found.addresses.insert(hello.from, address.into());
        }
    }
    file.with(&Rosters::formed(found), None)
}
