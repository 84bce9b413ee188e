//! Formation by the servers themselves, of which several may try at once (S12).
//!
//! Each takes the steps of [`plan`], so nothing happens until every acceptor has answered, and no
//! empty one is prepared once another is open. They derive the formation's id from what they must
//! agree on. So their attempts are one formation if they do agree, and else none can be opened.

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
    /// If set, it prepares only this acceptor, and only under this id: that is its consent.
    pub only: Option<AcceptorId>,
    /// The first roster's annotation.
    pub annotation: Option<String>,
    /// Whether the cluster serves nothing until it is loaded.
    pub is_for_load: bool,
    /// Where it comes from.
    pub descent: Descent,
}

impl UnattendedFormation {
    /// Takes the next step. Returns the cluster if this step has opened its acceptors.
    ///
    /// # Errors
    /// As [`form`](super::form). The acceptors are asked one by one while others go on, so an error
    /// may be gone at the next step.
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
