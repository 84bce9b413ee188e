//! Checks how much of the log a member's own acceptor and learner have on disk.
//!
//! A member's gateway may answer from any learner, and its learner answers from memory. A member
//! can therefore serve writes that `--force-new-cluster` wouldn't find on its disks.

use std::time::Duration;

use synod_daemon::Probes;
use synod_protocol::message::{AcceptorStatus, LearnerStatus, Status};
use synod_protocol::{AcceptorId, LearnerId, Slot, TroubleKind};
use tokio::time::sleep;

/// How long a healthy acceptor may lag behind the quorum.
const USUAL_LAG: Duration = Duration::from_millis(100);

/// The roles of the member with this number.
pub(crate) struct OwnRoles<'a> {
    pub(crate) probes: &'a Probes,
    pub(crate) number: u16,
}

impl OwnRoles<'_> {
    pub(crate) async fn acceptor(&self) -> Option<AcceptorStatus> {
        let report = self.probes.report_of(AcceptorId(self.number).into()).await?;
        if let Status::Acceptor(status) = report.status { Some(status) } else { None }
    }

    pub(crate) async fn learner(&self) -> Option<LearnerStatus> {
        let report = self.probes.report_of(LearnerId(self.number).into()).await?;
        if let Status::Learner(status) = report.status { Some(status) } else { None }
    }

    /// The reason why this voter isn't ready yet, if any: it is unhealthy, or its disks lack slots
    /// up to `slot`. `slot` is the cluster's position when the member started.
    pub(crate) async fn why_unready(&self, slot: Slot) -> Option<String> {
        let condition = self.probes.condition().await;
        if let Some(defect) = condition.defects().into_iter().next() {
            return Some(defect);
        }
        if condition.has(TroubleKind::Corrupt) {
            return Some("its state differs from a peer's: see `synod admin divergence`".into());
        }

        let has_all = self.learner().await.zip(self.acceptor().await).is_some_and(|(learner, acceptor)| {
            learner.synced >= slot || acceptor.held >= slot && acceptor.floor <= learner.synced.next()
        });
        (!has_all).then(|| format!("its disks catch up with slot {slot}"))
    }

    /// The last slot known to be chosen, if neither the learner's checkpoint nor the acceptor's
    /// votes reach it. A recovery can detect any other gap by itself, but couldn't know that this
    /// slot exists.
    pub(crate) async fn unrecorded(&self) -> Option<Slot> {
        let learner = self.learner().await?;
        let is_shown = |acceptor: Option<AcceptorStatus>| {
            learner.synced >= learner.known || acceptor.is_some_and(|it| it.highest >= learner.known)
        };
        if is_shown(self.acceptor().await) {
            return None;
        }

        sleep(USUAL_LAG).await;
        (!is_shown(self.acceptor().await)).then_some(learner.known)
    }
}
