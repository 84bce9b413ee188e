//! Lets servers form a cluster by themselves, without `synod admin form`. Several servers may try
//! at once (S12: a disk that has lost votes isn't counted, and each process knows its cluster).
//!
//! Each server takes the steps of [`plan`]. So nothing happens until every acceptor has answered,
//! and no empty acceptor is prepared once another is open. The servers derive the formation ID from
//! the configuration on which they must agree. If they do agree, their attempts add up to one
//! formation. Otherwise, no acceptor can be opened.

use synod_protocol::cluster::Settings;
use synod_protocol::message::{FormStep, Formation};
use synod_protocol::{AcceptorId, ClusterId, NodeId};

use super::{Descent, FormError, Plan, load_disk, plan, send_step, serving_disk, set_version};
use crate::scoped_cluster::ScopedCluster;

/// One server's part in a formation.
#[derive(Clone, Debug, Default)]
pub struct UnattendedFormation {
    /// The formation's id.
    pub formation: u128,
    /// If set, the server prepares only this acceptor, and only under its own formation ID. Each
    /// server thereby consents to the formation.
    pub only: Option<AcceptorId>,
    /// The first roster's annotation.
    pub annotation: Option<String>,
    /// Whether the cluster serves nothing until it is loaded.
    pub is_for_load: bool,
    /// The earlier clusters from which the new cluster descends.
    pub descent: Descent,
}

impl UnattendedFormation {
    /// Takes the next step. Returns the cluster's ID if this step has opened acceptors.
    ///
    /// # Errors
    /// As for [`form`](super::form). Other servers take their steps while the acceptors are being
    /// queried, so an error may disappear at the next step.
    pub async fn step(
        &self,
        cluster: &ScopedCluster,
        settings: &Settings,
    ) -> Result<Option<ClusterId>, FormError> {
        let report = &mut |_: AcceptorId, _: &str| {};
        let states =
            send_step(cluster, |_| FormStep::Query, cluster.acceptors.keys().copied().collect(), report)
                .await?;

        match plan(cluster, &states, self.formation)? {
            Plan::Formed(_) => {}
            Plan::Prepare { mut formation, mut empty } => {
                if let Some(own) = self.only {
                    formation = self.formation;
                    empty.retain(|acceptor| *acceptor == own);
                }
                let step = |acceptor: NodeId| {
                    let disk = if self.is_for_load {
                        load_disk(cluster, self.descent.replaces, formation, acceptor)
                    } else {
                        serving_disk(self.descent.replaces)
                    };
                    FormStep::Prepare { formation, disk }
                };
                send_step(cluster, step, empty, report).await?;
            }
            Plan::Open { formation, mut first, prepared } => {
                if states.values().all(|state| matches!(state, Formation::Prepared { .. })) {
                    set_version(cluster, settings.initial_cluster_version, report).await?;
                }
                self.descent.record_in(&mut first);
                if let Some(text) = &self.annotation {
                    first.annotate(text.clone(), []);
                }
                let step = |_| FormStep::Open { formation, first: Box::new(first.clone()) };
                let opened = send_step(cluster, step, prepared, report).await?;
                return Ok(opened.values().find_map(Formation::cluster));
            }
        }
        Ok(None)
    }
}
