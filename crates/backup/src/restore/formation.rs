//! Forms the cluster into which a backup is restored, unless that cluster is already formed. The
//! new cluster starts out as loading, so that clients never see its empty store.
//!
//! Its roster records the clusters that it replaces. Their members stop if they find it at a
//! member's address (rule S13). So a load is refused while a working cluster has a member there.

use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::bootstrap::{Descent, STARTUP_TIMEOUT, form_for_load};
use synod_admin::membership;
use synod_admin::rpc::{Connection, STATUS_TIMEOUT};
use synod_protocol::message::{Formation, Status};
use synod_protocol::{Cluster, ClusterId, Lineage, Roster, Slot};
use tokio::time::sleep;

use super::{RestoreError, absent};
use crate::report::{Level, Report};
use crate::source::DISCOVERY_TIMEOUT;

/// Forms the cluster for a restore with this lineage, unless the cluster is already formed.
pub(super) async fn form_if_new(
    cluster: &Cluster,
    lineage: &Lineage,
    descent: &Descent,
    report: &mut impl Report,
) -> Result<(), RestoreError> {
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
        return Err(RestoreError::OldLearners(learners.join(", ")));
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

    let is_done = members.as_ref().is_ok_and(|members| is_recorded(descent, &members.rosters.now));
    if !is_done {
        refuse_if_claimed(cluster, members.ok().map(|members| members.id).filter(|_| is_formed)).await?;
    }
    if is_formed {
        return Ok(());
    }

    // Each step reports the state of every acceptor, even if it is unchanged. Drop the duplicates.
    let mut reported = std::collections::BTreeSet::new();
    let step = |acceptor, line: &str| {
        if reported.insert((acceptor, line.to_string())) {
            report.line(Level::Info, &format!("{acceptor}: {line}"));
        }
    };

    form_for_load(cluster, descent, lineage.loaded_revision(), step).await?;
    Ok(())
}

/// Whether `roster` needs no further record of `descent`. An import has none.
fn is_recorded(descent: &Descent, roster: &Roster) -> bool {
    descent.succession.is_none_or(|own| roster.succession().is_some_and(|it| it.backup == own.backup))
}

/// Records `descent` in the roster of a cluster that this restore hasn't formed.
pub(super) async fn record(cluster: &Cluster, descent: &Descent) -> Result<(), RestoreError> {
    let amend = |roster: &mut Roster| {
        if !is_recorded(descent, roster) {
            descent.record_in(roster);
        }
    };
    let amended = membership::amend_roster(cluster, STARTUP_TIMEOUT, amend).await;
    amended.map_err(|error| RestoreError::Unrecorded(error.into()))
}

/// Fails if a working cluster other than `own` *claims* an address of `cluster`: it connects to the
/// process there, and expects one of its own members.
async fn refuse_if_claimed(cluster: &ScopedCluster, own: Option<ClusterId>) -> Result<(), RestoreError> {
    // The members of such a cluster reconnect only after a backoff.
    let backoff = Duration::from_millis(cluster.tuning.reconnect_max_ms * 3 / 2);
    let claimant = async || {
        let ask = |mut connection: Connection| async move {
            let age = Duration::from_micros(connection.counters().await?.now_us);
            sleep(backoff.saturating_sub(age)).await;
            connection.health().await
        };
        let replies = cluster.poller_of_members(STATUS_TIMEOUT).once(ask).await;
        replies.into_iter().filter_map(|(_, reply)| reply.ok()?.claimed_by).find(|id| Some(*id) != own)
    };

    // A process remembers a claim for a while, and the operator may just have stopped that cluster.
    if claimant().await.is_some() {
        sleep(3 * backoff).await;
        if let Some(id) = claimant().await {
            return Err(RestoreError::Claimed(id));
        }
    }
    Ok(())
}
