//! Checks how much of the log a member's own acceptor and learner have on disk.
//!
//! A member can serve writes that aren't on its own disks: its gateway may answer from another
//! member's learner, and its own learner answers from memory. `--force-new-cluster` reads only this
//! member's disks, and would lose such writes. These checks let a member delay its readiness until
//! its disks have caught up, and let it record when they lag.

use std::time::Duration;

use synod_daemon::Probes;
use synod_protocol::message::{AcceptorStatus, LearnerStatus, Status};
use synod_protocol::{AcceptorId, LearnerId, Slot, TroubleKind};
use tokio::time::sleep;

/// How long a healthy acceptor may lag behind the quorum.
const USUAL_LAG: Duration = Duration::from_millis(100);

/// Access to the status of this member's roles. `number` is their ID, such as 2 for a2 and l2.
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

    /// The reason why this voting member isn't ready yet, if there is one. The member is ready when
    /// it is healthy, and its disks have all slots up to `slot`. `slot` is the log position that
    /// the cluster had reached when the member started.
    pub(crate) async fn why_unready(&self, slot: Slot) -> Option<String> {
        let condition = self.probes.condition().await;
        if let Some(defect) = condition.defects().into_iter().next() {
            return Some(defect);
        }
        if condition.has(TroubleKind::Corrupt) {
            return Some(
                "this member's state differs from another member's (see `synod admin divergence`)".into(),
            );
        }

        let has_all = self.learner().await.zip(self.acceptor().await).is_some_and(|(learner, acceptor)| {
            learner.synced >= slot || acceptor.held >= slot && acceptor.floor <= learner.synced.next()
        });
        (!has_all).then(|| format!("this member has not yet stored the log up to slot {slot}"))
    }

    /// Returns the last slot that the learner knows to be chosen, if that slot isn't recorded on
    /// this member's disks. That is the case if both the learner's checkpoint and the acceptor's
    /// votes end earlier.
    ///
    /// The member saves this slot, because a recovery from its disks couldn't otherwise tell that
    /// the end of the log is missing. A recovery can detect any other gap by itself.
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
