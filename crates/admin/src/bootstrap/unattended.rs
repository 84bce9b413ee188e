//! Lets servers form a cluster by themselves, without `synod admin form`. Several servers may try
//! at once.
//!
//! Each server takes the steps of [`plan`], as the command would. It first *prepares* the acceptors
//! under one formation ID, and then *opens* them so that they vote. The same safety rules hold:
//! nothing happens until every acceptor has answered, and no empty acceptor is prepared once
//! another is open.
//!
//! Each server derives the formation ID from its configuration. Servers with the same configuration
//! get the same ID, so their steps add up to one formation. If the acceptors end up prepared under
//! different IDs, none of them is opened.

use synod_protocol::message::{FormStep, Formation};
use synod_protocol::{AcceptorId, ClusterId, NodeId};

use super::{Descent, FormError, Plan, load_disk, plan, send_step, serving_disk, set_version};
use crate::scoped_cluster::ScopedCluster;

/// One server's part in a formation.
#[derive(Clone, Debug, Default)]
pub struct UnattendedFormation {
    /// The formation's id.
    pub formation: u128,
    /// If set, the server prepares only this acceptor, which is its own. It uses `formation` for
    /// that, instead of adopting the ID under which other acceptors are already prepared. So the
    /// cluster forms only if all servers have derived the same ID.
    pub only: Option<AcceptorId>,
    /// Text to store in the first roster. In etcd mode, this is the member list.
    pub annotation: Option<String>,
    /// Whether the cluster serves no clients until a backup has been restored into it.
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
    pub async fn step(&self, cluster: &ScopedCluster) -> Result<Option<ClusterId>, FormError> {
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
                    set_version(cluster, cluster.settings.initial_cluster_version, report).await?;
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
