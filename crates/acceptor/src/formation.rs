//! Formation (bootstrap), on the acceptor's side (S12). An acceptor is prepared first, and opens
//! only once every acceptor was prepared. Neither step can be skipped or changed.
//!
//! An acceptor that lost its disk comes back empty. It can only join the cluster that is formed,
//! with a new disk that is no member yet: it truthfully says that it has voted on nothing (M1).

use synod_protocol::message::{FormStep, Formation};
use synod_protocol::{ClusterId, DiskId, Roster, Rosters};
use tracing::info;

use crate::config::Config;
use crate::durable::Head;
use crate::record::Record;

/// The record that takes a step, `None` if the step changes nothing, or why it is refused.
type Outcome = Result<Option<Record>, String>;

/// Checks a step of formation against the durable state. Every step is idempotent.
pub(crate) fn step(head: &Head, config: &Config, step: FormStep) -> Outcome {
    match step {
        FormStep::Query => Ok(None),
        FormStep::Prepare { formation, disk } => prepare(head, formation, disk),
        FormStep::Open { formation, first } => open(head, config, formation, *first),
        FormStep::Join { disk, cluster, rosters } => join(head, config, disk, cluster, &rosters),
    }
}

fn prepare(head: &Head, formation: u128, disk: DiskId) -> Outcome {
    match &head.formation {
        Formation::Empty => {
            info!(%disk, "began forming a cluster; waiting for the other acceptors to begin too");
            Ok(Some(Record::Prepared { formation, disk }))
        }
        Formation::Prepared { formation: ours, .. } if *ours == formation => Ok(None),
        Formation::Prepared { .. } => {
            Err("its disk was initialized by another attempt to form a cluster".into())
        }
        Formation::Earlier(legacy) => Err(format!("it already belongs to cluster {}", legacy.cluster)),
        Formation::Open { cluster, .. } => Err(format!("it already belongs to cluster {cluster}")),
    }
}

fn open(head: &Head, config: &Config, formation: u128, first: Roster) -> Outcome {
    if let Some(fault) = first.validation_error() {
        return Err(format!("the member list is invalid: {fault}"));
    }
    let (disk, cluster) = match &head.formation {
        Formation::Empty => {
            return Err(
                "its disk is empty: it was never initialized for this cluster, or has lost its data since"
                    .into(),
            );
        }
        Formation::Prepared { formation: ours, disk } if *ours == formation => {
            (*disk, first.cluster(formation, &config.limits))
        }
        Formation::Prepared { .. } => {
            return Err("its disk was initialized by another attempt to form a cluster".into());
        }
        Formation::Earlier(legacy) => {
            if first.cluster_of(legacy.formation, &legacy.disks, &config.limits) != legacy.cluster {
                let why = "the cluster was formed with other acceptor ids, quorum sizes, learner ids or [limits] than this cluster file has";
                return Err(why.into());
            }
            (legacy.disk, legacy.cluster)
        }
        Formation::Open { .. } if *head.rosters.now == first => return Ok(None),
        Formation::Open { cluster, .. } => return Err(format!("it already belongs to cluster {cluster}")),
    };
    if !first.is_member((config.id, disk)) {
        return Err(format!("the member list doesn't include its disk {disk}"));
    }
    Ok(Some(joined(config, disk, cluster, Rosters::formed(first))))
}

fn join(head: &Head, config: &Config, disk: DiskId, cluster: ClusterId, rosters: &Rosters) -> Outcome {
    match &head.formation {
        Formation::Empty if rosters.now.validation_error().is_some() => {
            Err("the member list is invalid".into())
        }
        Formation::Empty => Ok(Some(joined(config, disk, cluster, rosters.in_force()))),
        Formation::Open { cluster: ours, .. } if *ours == cluster => Ok(None),
        Formation::Open { cluster, .. } => Err(format!("it already belongs to cluster {cluster}")),
        Formation::Prepared { .. } | Formation::Earlier(_) => {
            Err("its disk isn't empty: start it with a new data directory".into())
        }
    }
}

fn joined(config: &Config, disk: DiskId, cluster: ClusterId, rosters: Rosters) -> Record {
    info!(%cluster, %disk, members = rosters.now.number, "this acceptor joined the cluster");
    Record::Joined { disk, cluster, limits: config.limits.digest(), rosters }
}
