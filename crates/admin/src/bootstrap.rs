//! Forms a new cluster, for example for `synod admin form` or a restore. A formation has two
//! phases, as in two-phase commit:
//!
//! 1. Each empty acceptor is *prepared*: it gets a disk ID, and the ID of this formation. This has
//!    nothing to do with Paxos's Prepare message.
//! 2. When all acceptors are prepared under the same formation ID, they are *opened*: they get the
//!    first roster. Only open acceptors vote.
//!
//! An interrupted formation can be run again, because the next step follows from the acceptors'
//! states alone ([`plan`], a pure function).
//!
//! Once any acceptor is open, all acceptors must have been prepared. So an acceptor that is empty
//! at that point has lost its disk, and perhaps votes with it. It must not count towards a quorum
//! (rule S12 of the specification), so the formation fails instead of preparing it again.
//!
//! Acceptors with data from a release that had no rosters are opened like prepared ones. The first
//! roster is then built from the disks that they report.

mod unattended;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use synod_link::host;
use synod_protocol::message::{FormStep, Formation};
use synod_protocol::{
    AcceptorId, Ballot, Cluster, ClusterId, ClusterVersion, Control, DiskId, NodeId, Predecessors, Revision,
    Roster, Succession, disk_for_load, is_for_load,
};

pub use crate::membership::AcceptorList;
use crate::poller::wait_until_listening;
use crate::rpc::{Connection, RpcError};
use crate::scoped_cluster::ScopedCluster;
pub use unattended::UnattendedFormation;

/// Timeout for one acceptor's reply to one step.
const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of times that the acceptors' states are queried. A formation needs three
/// queries: before preparing, before opening, and at the end. One more is needed each time that a
/// concurrent formation takes a step first.
const MAX_QUERIES: usize = 6;
/// Timeout for processes that are still starting, or for a leader to be elected.
pub const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The next step of a formation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Plan {
    /// All acceptors are open in this cluster: nothing to do.
    Formed(ClusterId),
    /// Prepare the empty acceptors.
    Prepare {
        /// The formation id.
        formation: u128,
        /// The empty acceptors.
        empty: Vec<AcceptorId>,
    },
    /// Open the prepared acceptors.
    Open {
        /// The formation id.
        formation: u128,
        /// The first roster.
        first: Roster,
        /// The prepared acceptors.
        prepared: Vec<AcceptorId>,
    },
}

/// Why no cluster was formed.
#[derive(Debug, thiserror::Error)]
pub enum FormError {
    /// The cluster file belongs to another cluster.
    #[error("{0}")]
    Mismatch(#[source] RpcError),
    /// Some acceptor didn't answer.
    #[error(
        "cannot form the cluster, because these acceptors did not answer: {0}; nothing was changed in this \
         step\n\
         hint: start all acceptors, then try again"
    )]
    NoAnswer(String),
    /// Some acceptors are open, and others have empty disks.
    #[error(
        "the cluster is already formed, but {0} has an empty disk; nothing was changed\n\
         hint: restart the acceptor with its original data directory. If that is lost and the other \
         acceptors still have a quorum, run `synod admin change --replace {0}`"
    )]
    LostDisk(AcceptorList),
    /// An acceptor was started with an old disk, which a newer disk has replaced.
    #[error(
        "{0} is running with an old disk that has been replaced and lacks votes; nothing was changed\n\
         hint: start {0} with its newer disk"
    )]
    Replaced(AcceptorList),
    /// The acceptors are open in different clusters.
    #[error(
        "the acceptors belong to different clusters ({0}); nothing was changed\n\
         hint: check the addresses, and that each acceptor uses its original data directory"
    )]
    DifferentClusters(String),
    /// An acceptor is prepared under a different formation than the open acceptors.
    #[error(
        "the cluster is already formed, but the data directory of {0} comes from a different attempt to form it; nothing \
         was changed\n\
         hint: restart the acceptor with its original data directory"
    )]
    Stranger(AcceptorList),
    /// No acceptor is open, and they are prepared under different formations.
    #[error(
        "two attempts to form the cluster have collided ({0}); no acceptor has voted yet, and nothing was \
         changed in this step\n\
         hint: restart each acceptor with a new data directory, then form the cluster from one place only"
    )]
    Mixed(String),
    /// An acceptor refused.
    #[error(
        "{acceptor} refused a step of forming the cluster: {why}\nhint: run the command again to see how far the formation got"
    )]
    Refused {
        /// The acceptor that refused.
        acceptor: AcceptorId,
        /// The acceptor's reason.
        why: String,
    },
    /// The acceptors' states kept changing.
    #[error(
        "cannot form the cluster, because the acceptors' states keep changing\n\
         hint: make sure that no other command or server is forming the cluster, then try again"
    )]
    Unsettled,
}

/// The result of a successful formation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Formed {
    /// The ID of the cluster.
    pub cluster: ClusterId,
    /// Whether the cluster was formed already, so that nothing was done.
    pub already: bool,
}

/// Computes the next step from the states of *all* acceptors of the cluster file. `new_formation`
/// is the id to use if no formation has begun.
pub fn plan(
    cluster: &Cluster,
    states: &BTreeMap<AcceptorId, Formation>,
    new_formation: u128,
) -> Result<Plan, FormError> {
    let (mut empty, mut prepared, mut clusters) = (Vec::new(), Vec::new(), BTreeMap::new());
    let (mut legacy_formation, mut replaced) = (None, BTreeMap::<AcceptorId, (Ballot, DiskId)>::new());
    for (id, state) in states {
        match state {
            Formation::Empty => empty.push(*id),
            Formation::Prepared { formation, .. } => prepared.push((*id, *formation)),
            Formation::Earlier(legacy) => {
                clusters.insert(*id, legacy.cluster);
                legacy_formation = Some(legacy.formation);
                prepared.push((*id, legacy.formation));
                for (acceptor, newer) in &legacy.replaced {
                    let known = replaced.entry(*acceptor).or_insert(*newer);
                    *known = *newer.max(known);
                }
            }
            Formation::Open { cluster, .. } => drop(clusters.insert(*id, *cluster)),
        }
    }

    let disk = |id: &AcceptorId| states.get(id).and_then(Formation::disk);
    let stale_disks: Vec<_> =
        replaced.iter().filter(|(id, (_, newer))| disk(id) != Some(*newer)).map(|(id, _)| *id).collect();
    let disks = states.keys().filter_map(|id| Some((*id, disk(id)?))).collect();
    let first = Roster::first(cluster, disks);
    let formations: BTreeSet<_> = prepared.iter().map(|(_, formation)| *formation).collect();
    let formation = formations.first().copied().unwrap_or(new_formation);
    let cluster_id = clusters.values().next().copied();

    let is_foreign = |(_, other): &&(AcceptorId, u128)| match cluster_id {
        Some(cluster_id) => {
            legacy_formation != Some(*other) && first.cluster(*other, &cluster.limits) != cluster_id
        }
        None => false,
    };
    let foreign: Vec<_> = prepared.iter().filter(is_foreign).map(|(id, _)| *id).collect();

    if clusters.values().collect::<BTreeSet<_>>().len() > 1 {
        let list: Vec<_> = clusters.iter().map(|(id, other)| format!("{id}: {other}")).collect();
        return Err(FormError::DifferentClusters(list.join(", ")));
    }
    match cluster_id {
        Some(_) if !empty.is_empty() => Err(FormError::LostDisk(AcceptorList(empty))),
        Some(_) if !stale_disks.is_empty() => Err(FormError::Replaced(AcceptorList(stale_disks))),
        Some(_) if !foreign.is_empty() => Err(FormError::Stranger(AcceptorList(foreign))),
        Some(cluster_id) if prepared.is_empty() => Ok(Plan::Formed(cluster_id)),
        None if formations.len() > 1 => {
            let list: Vec<_> =
                prepared.iter().map(|(id, formation)| format!("{id}: {formation:032x}")).collect();
            Err(FormError::Mixed(list.join(", ")))
        }
        None if !empty.is_empty() => Ok(Plan::Prepare { formation, empty }),
        Some(_) | None => {
            Ok(Plan::Open { formation, first, prepared: prepared.into_iter().map(|(id, _)| id).collect() })
        }
    }
}

/// Forms the cluster, or finishes an interrupted formation. Waits at most `timeout` for acceptors
/// that don't listen yet. `report` gets a line for each step of each acceptor.
pub async fn form(
    cluster: &Cluster,
    timeout: Duration,
    report: impl FnMut(AcceptorId, &str),
) -> Result<Formed, FormError> {
    form_on_disks(cluster, |_, _| serving_disk(None), &Descent::default(), timeout, report).await
}

/// The earlier clusters from which a new cluster descends. They are recorded in the new cluster's
/// roster, so that old members can tell whether they must stop, and clients whether they may switch
/// to the new cluster.
#[derive(Clone, Debug, Default)]
pub struct Descent {
    /// The cluster whose members stop when they contact the new cluster.
    pub replaces: Option<ClusterId>,
    /// Further clusters whose members stop in the same way.
    pub predecessors: Predecessors,
    /// The cluster whose backup is restored into the new cluster, followed by the cluster from
    /// which that one was itself restored.
    pub sources: Vec<ClusterId>,
    /// The record by which older clusters with the same source stop too.
    pub succession: Option<Succession>,
}

impl Descent {
    /// Writes the descent into the metadata of `roster`.
    pub fn record_in(&self, roster: &mut Roster) {
        let mut sources = Vec::from_iter(self.replaces.iter().chain(&self.sources).copied());
        sources.dedup();

        // The IDs of the first disks name the replaced cluster too, but disks get replaced.
        let mut predecessors = self.predecessors.clone();
        if self.succession.is_some() {
            sources.iter().rev().for_each(|old| predecessors.push(DiskId::succeeding(*old, 0)));
        }

        roster.set_sources(&sources, self.succession.map(|it| Succession { roster: roster.number, ..it }));
        roster.set_predecessors(&predecessors);
    }
}

/// Generates a disk ID for a cluster that serves immediately, without waiting for a restore. A
/// certain bit pattern in disk IDs marks a cluster that does wait, so random IDs that happen to
/// have that pattern are rejected. If `old` is given, the ID encodes that the new cluster replaces
/// `old`.
fn serving_disk(old: Option<ClusterId>) -> DiskId {
    loop {
        let disk = old.map_or(DiskId(host::random()), |old| DiskId::succeeding(old, host::random()));
        if !is_for_load(disk) {
            break disk;
        }
    }
}

/// Generates a disk ID with the bit pattern that marks a cluster as waiting for a restore. If `old`
/// is given, the ID also encodes that the new cluster replaces `old`.
fn load_disk(cluster: &Cluster, old: Option<ClusterId>, formation: u128, acceptor: NodeId) -> DiskId {
    let rank = cluster.acceptors.keys().take_while(|id| NodeId::from(**id) != acceptor).count();
    disk_for_load(old, (formation as u32).wrapping_add(rank as u32), host::random())
}

/// Like [`form`], for a cluster that serves nothing until it is loaded up to `revision`.
pub async fn form_for_load(
    cluster: &Cluster,
    descent: &Descent,
    revision: Revision,
    report: impl FnMut(AcceptorId, &str),
) -> Result<Formed, FormError> {
    // A load needs version 6, and a loading cluster can't be upgraded.
    let mut cluster = cluster.clone();
    let version = &mut cluster.settings.initial_cluster_version;
    *version = ClusterVersion::V6.max(*version);
    let cluster = &cluster;

    let disk = |formation, acceptor| {
        // A load that ends at revision 0, and has no keys, gets an ordinary cluster.
        if revision == Revision::ZERO {
            return serving_disk(descent.replaces);
        }
        load_disk(cluster, descent.replaces, formation, acceptor)
    };
    form_on_disks(cluster, disk, descent, STARTUP_TIMEOUT, report).await
}

/// Forms the cluster. `disk` generates a disk ID from the formation ID and the acceptor.
async fn form_on_disks(
    cluster: &Cluster,
    disk: impl Fn(u128, NodeId) -> DiskId,
    descent: &Descent,
    timeout: Duration,
    mut report: impl FnMut(AcceptorId, &str),
) -> Result<Formed, FormError> {
    let cluster = &ScopedCluster::any(cluster);
    let acceptors = cluster.acceptors.keys().copied().map(NodeId::from);
    wait_until_listening(cluster, acceptors, timeout, |id| {
        if let NodeId::Acceptor(id) = id {
            report(id, "not listening yet; waiting for it");
        }
    })
    .await;

    let new_formation = host::random();
    let mut already = true;
    let mut refused: Option<(BTreeMap<AcceptorId, Formation>, FormError)> = None;
    for _ in 0..MAX_QUERIES {
        let states =
            send_step(cluster, |_| FormStep::Query, cluster.acceptors.keys().copied().collect(), &mut report)
                .await?;

        // A refusal may only mean that a concurrent formation took the step first, for example a
        // server with `--new-cluster`. So give up only if no acceptor's state has changed since the
        // refused step was planned.
        if let Some((_, refusal)) = refused.take().filter(|(planned_on, _)| *planned_on == states) {
            return Err(refusal);
        }

        let outcome = match plan(cluster, &states, new_formation)? {
            Plan::Formed(cluster) => return Ok(Formed { cluster, already }),
            Plan::Prepare { formation, empty } => {
                let step = |acceptor| FormStep::Prepare { formation, disk: disk(formation, acceptor) };
                send_step(cluster, step, empty, &mut report).await
            }
            Plan::Open { formation, mut first, prepared } => {
                descent.record_in(&mut first);
                // Set the initial cluster version only if all acceptors are merely prepared. If any
                // is open or has data, the cluster already has a version.
                if states.values().all(|state| matches!(state, Formation::Prepared { .. })) {
                    set_version(cluster, cluster.settings.initial_cluster_version, &mut report).await?;
                }
                let step = |_| FormStep::Open { formation, first: Box::new(first.clone()) };
                send_step(cluster, step, prepared, &mut report).await
            }
        };
        match outcome {
            Ok(_) => {}
            Err(refusal @ FormError::Refused { .. }) => refused = Some((states, refusal)),
            Err(error) => return Err(error),
        }
        already = false;
    }
    Err(FormError::Unsettled)
}

/// Sets the initial cluster version of the prepared acceptors to `wanted`, or to a lower version if
/// some acceptor doesn't support `wanted`.
async fn set_version(
    cluster: &ScopedCluster,
    wanted: ClusterVersion,
    report: &mut impl FnMut(AcceptorId, &str),
) -> Result<(), FormError> {
    const OLDER: &str = "runs an older release, so the cluster will start at that release's cluster version";
    let poller = cluster.poller(cluster.acceptors.keys().copied(), RPC_TIMEOUT);
    let ask = |mut connection: Connection| async { Ok((connection.versions().await?, connection)) };

    let mut version = wanted;
    let mut all = Vec::new();
    for (id, answer) in poller.once(ask).await {
        match answer {
            Ok((versions, connection)) => {
                if versions.supported < version {
                    report(id, OLDER);
                    version = versions.supported;
                }
                all.push((id, connection));
            }
            Err(error) => return collect_states(vec![(id, Err(error))], report).map(drop),
        }
    }

    let set = async |(id, mut connection): (AcceptorId, Connection)| {
        connection.push_control(&Control::ClusterVersion(Some(version)));
        // The reply to this query proves that the preceding control message has arrived.
        (id, connection.form(FormStep::Query).await)
    };
    collect_states(join_all(all.into_iter().map(set)).await, &mut |_, _| {}).map(drop)
}

/// Sends a formation step to each of `acceptors`, and returns their states afterwards.
async fn send_step(
    cluster: &ScopedCluster,
    step: impl Fn(NodeId) -> FormStep,
    acceptors: Vec<AcceptorId>,
    report: &mut impl FnMut(AcceptorId, &str),
) -> Result<BTreeMap<AcceptorId, Formation>, FormError> {
    let request = |mut connection: Connection| {
        let step = step(connection.peer());
        async move { connection.form(step).await }
    };
    collect_states(cluster.poller(acceptors, RPC_TIMEOUT).once(request).await, report)
}

/// An acceptor's state after a step, and its reason if it has refused the step.
type StepReply = Result<(Formation, Option<String>), RpcError>;

fn collect_states(
    replies: Vec<(AcceptorId, StepReply)>,
    report: &mut impl FnMut(AcceptorId, &str),
) -> Result<BTreeMap<AcceptorId, Formation>, FormError> {
    let (mut states, mut unreachable, mut refused) = (BTreeMap::new(), Vec::new(), None);
    for (id, reply) in replies {
        match reply {
            Err(error) if error.is_mismatch() => return Err(FormError::Mismatch(error)),
            Err(error) => {
                report(id, &format!("no answer: {error}"));
                unreachable.push(format!("{id} ({error})"));
            }
            Ok((formation, None)) => {
                report(id, &describe(&formation));
                states.insert(id, formation);
            }
            Ok((_, Some(why))) => {
                report(id, &format!("refused: {why}"));
                refused = refused.or(Some(FormError::Refused { acceptor: id, why }));
            }
        }
    }

    match refused {
        Some(refused) => Err(refused),
        None if unreachable.is_empty() => Ok(states),
        None => Err(FormError::NoAnswer(unreachable.join(", "))),
    }
}

/// Describes an acceptor's formation state in words.
pub fn describe(formation: &Formation) -> String {
    match formation {
        Formation::Empty => "empty: doesn't vote".into(),
        Formation::Prepared { disk, .. } => format!("prepared, disk {disk}: doesn't vote yet"),
        Formation::Earlier(legacy) => {
            format!("data of an earlier release, disk {}: doesn't vote yet", legacy.disk)
        }
        Formation::Open { disk, cluster } => format!("open, disk {disk}, cluster {cluster}"),
    }
}

#[cfg(test)]
mod tests;
