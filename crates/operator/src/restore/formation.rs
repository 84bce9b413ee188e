//! Forms the cluster into which a backup is restored, unless that cluster is already formed. The
//! new cluster starts out as loading, so that clients never see its empty store. A restore that
//! ends at revision 0 has no keys, and gets an ordinary cluster instead.

use std::time::Duration;

use synod_protocol::cluster::Settings;
use synod_protocol::message::{Formation, Status};
use synod_protocol::{Cluster, ClusterId, Lineage, Revision, Slot};
use tokio::time::sleep;

use super::{LoadError, absent};
use crate::bootstrap::{Descent, form_for_load, form_successor};
use crate::report::{Level, Report};
use crate::rpc::{Connection, STATUS_TIMEOUT};
use crate::scoped_cluster::ScopedCluster;
use crate::source::DISCOVERY_TIMEOUT;
use crate::{bootstrap, membership};

/// Forms the cluster for a restore with this lineage, unless the cluster is already formed.
pub(super) async fn form_if_new(
    cluster: &Cluster,
    settings: &Settings,
    lineage: &Lineage,
    descent: &Descent,
    report: &mut impl Report,
) -> Result<(), LoadError> {
    let cluster = &ScopedCluster::any(cluster);
    let ask = |mut connection: Connection| async move { connection.status().await };
    let poller = cluster.poller_of_members(STATUS_TIMEOUT);
    let (replies, members) = tokio::join!(poller.once(ask), membership::discover(cluster, DISCOVERY_TIMEOUT));

    // If no member accepts our cluster file or certificate, don't try to form a cluster. The
    // restore's first request will fail, and report the details.
    if replies.iter().all(|(_, reply)| reply.is_err())
        && replies.iter().any(|(_, it)| it.as_ref().is_err_and(|it| it.is_mismatch()))
    {
        return Ok(());
    }

    let mut formations = Vec::new();
    let mut learners = Vec::new();
    let mut silent = Vec::new();
    for (node, reply) in replies {
        match reply {
            Ok(Status::Acceptor(status)) => formations.push(status.formation),
            Ok(Status::Learner(status)) if status.applied > Slot::ZERO => learners.push(node.to_string()),
            Err(error) if !error.is_mismatch() => silent.push(node),
            Ok(_) | Err(_) => {}
        }
    }

    let is_open = formations.iter().any(|formation| formation.cluster().is_some());
    let is_empty = formations.len() == cluster.acceptors.len() && !is_open;
    if is_empty && !learners.is_empty() {
        return Err(LoadError::OldLearners(learners.join(", ")));
    }

    // Decide whether the cluster is formed, which can be so even if some acceptors are down.
    //
    // A `Prepared` acceptor has completed only the first phase of a formation. If the roster lists
    // every disk that the acceptors report, this acceptor is an initial member. Its formation was
    // interrupted, and must be finished. Otherwise, assume that the acceptor was prepared after the
    // cluster had been formed, and isn't a member yet.
    let is_interrupted = formations.iter().any(|formation| matches!(formation, Formation::Prepared { .. }))
        && members.as_ref().is_ok_and(|members| {
            formations
                .iter()
                .filter_map(Formation::disk)
                .all(|disk| members.rosters.now.disks.values().any(|it| *it == disk))
        });
    let is_formed = (is_open || members.is_ok() || !learners.is_empty()) && !is_empty && !is_interrupted;

    // If the file has an outdated address for a member, silence at that address doesn't mean that
    // the member is down.
    let current = members.as_ref().map_or(&**cluster, |members| &members.cluster);
    silent.retain(|node| current.address(*node) == cluster.address(*node));
    if let Some(line) = absent::describe(current, &silent, is_formed) {
        report.line(Level::Info, &line);
    }
    if is_formed {
        return Ok(());
    }

    if let Some(old) = descent.replaces
        && claimants(cluster).await.contains(&old)
    {
        report.line(Level::Warning, &format!(
            "cluster {old} is still running, and has a member at these addresses. Its members will now stop, and \
             its clients will move to the new cluster. The members' logs say how to undo this. Use other \
             addresses for test restores"
        ));
    }

    // Each step reports the state of every acceptor, even if it is unchanged. Drop the duplicates.
    let mut reported = std::collections::BTreeSet::new();
    let step = |acceptor, line: &str| {
        if reported.insert((acceptor, line.to_string())) {
            report.line(Level::Info, &format!("{acceptor}: {line}"));
        }
    };

    // If the restore ends at revision 0, form an ordinary cluster. Below cluster version 3, a
    // cluster counts as loading until its revision is above 0. So after this restore, it would
    // never start to serve.
    if lineage.loaded_revision() == Revision::ZERO {
        form_successor(cluster, settings, descent.replaces, bootstrap::STARTUP_TIMEOUT, step).await?;
    } else {
        form_for_load(cluster, settings, descent, step).await?;
    }
    Ok(())
}

/// Returns the running clusters that still claim an address of `cluster`. A cluster claims an
/// address if it connects to the empty acceptor there, expecting one of its own members.
pub async fn claimants(cluster: &Cluster) -> Vec<ClusterId> {
    let cluster = &ScopedCluster::any(cluster);
    let ask = |mut connection: Connection| async move {
        if connection.cluster().is_some() {
            return Ok(None);
        }

        // The members of such a cluster reconnect only after a backoff. So if the acceptor has just
        // started, give them that much time before asking it.
        let age = Duration::from_micros(connection.counters().await?.now_us);
        sleep(Duration::from_millis(cluster.tuning.reconnect_max_ms * 3 / 2).saturating_sub(age)).await;
        connection.health().await
    };
    let replies = cluster.poller(cluster.acceptors.keys().copied(), STATUS_TIMEOUT).once(ask).await;
    replies.into_iter().filter_map(|(_, reply)| reply.ok()??.claimed_by).collect()
}
