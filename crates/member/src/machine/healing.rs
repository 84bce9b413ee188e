//! The state `Healing` of the server's state machine. It determines when a server with `heal_after`
//! replaces its own acceptor's disk.
//!
//! Each round examines the acceptor, asks the other members, and takes one step. Corruption proves
//! that the volume is mounted and that the old disk won't vote again, so a corrupt disk is replaced
//! immediately. An empty directory proves neither, so the server first waits for `heal_after`.

use std::time::Duration;

use synod_daemon::RoleStop;
use synod_operator::membership::Obstacle;
use synod_protocol::advice::Deployment;
use synod_protocol::{DiskId, HaltCause};

use crate::healing::directory::Label;
use crate::healing::{Finding, OwnDisk};
use crate::wait::Wait;

/// The server's next step.
#[derive(Debug)]
pub(super) enum Step {
    Confirm,
    SetAside(Label, DiskId),
    Replace,
    Wait(Wait),
    Serve,
    /// The server starts again, because the acceptor's directory has changed.
    Reopen,
    /// The server continues as it would without `heal_after`, for this reason.
    GiveUp(String),
}

#[derive(Debug)]
pub(super) struct Healing {
    /// How long to wait before an empty acceptor replaces the lost disk.
    delay: Duration,
    /// The result of examining the acceptor in this round.
    finding: Option<Finding>,
    /// The disk that the roster lists for this acceptor, and the time since which it has been known
    /// to be missing.
    missing: Option<(DiskId, Duration)>,
    /// Whether the roster's disk answered at this member's address in the last round.
    was_in_use: bool,
}

impl Healing {
    pub(super) fn new(delay: Duration) -> Healing {
        Healing { delay, finding: None, missing: None, was_in_use: false }
    }

    /// Chooses the step after the acceptor was examined. `stop` is the report that the acceptor has
    /// stopped, if it has.
    pub(super) fn on_examined(&mut self, finding: Finding, stop: Option<&RoleStop>) -> Step {
        // A silent acceptor that hasn't stopped is only busy, and may have changed its own files.
        if finding.has_changed && (stop.is_some() || finding.disk == OwnDisk::Empty) {
            return Step::Reopen;
        }

        self.finding = Some(finding);
        match (stop.map(|stop| stop.halt.cause), finding.disk) {
            (Some(HaltCause::Removed), _) if finding.replaces.is_none() => {
                Step::GiveUp("the cluster has removed this disk".into())
            }
            (Some(_), _) | (None, OwnDisk::Empty | OwnDisk::Joined) => Step::Confirm,
            (None, OwnDisk::Silent) => Step::Wait(Wait::OwnAcceptor),
            (None, OwnDisk::Intact) => Step::Serve,
        }
    }

    /// Chooses the step after the other members were asked. `listed` is this acceptor's disk in the
    /// roster that they confirmed.
    pub(super) fn on_confirmed(
        &mut self,
        now: Duration,
        listed: Result<DiskId, Obstacle>,
        stop: Option<&RoleStop>,
        deployment: Deployment,
    ) -> Step {
        let Some(finding) = self.finding.take() else { return Step::Wait(Wait::OwnAcceptor) };
        let was_in_use = std::mem::replace(&mut self.was_in_use, matches!(listed, Err(Obstacle::InUse(_))));

        // `InUse` means that the roster's disk answers at this member's address. That may be this
        // server's running acceptor, if it was admitted after it was examined. If the acceptor is
        // still empty in the next round, the answer came from another process.
        let may_be_own_disk = stop.is_none() && !(was_in_use && finding.disk == OwnDisk::Empty);
        let listed = match listed {
            Ok(disk) => disk,
            Err(why @ Obstacle::InUse(_)) if may_be_own_disk => return Step::Wait(Wait::Obstacle(why)),
            Err(why) if why.is_permanent() => return Step::GiveUp(why.to_string()),
            Err(Obstacle::NoCluster) if stop.is_none() && deployment != Deployment::LikeEtcd => {
                return Step::Wait(Wait::Unformed);
            }
            Err(Obstacle::NoQuorum | Obstacle::NoCluster) => {
                return Step::Wait(Wait::NoQuorumToHeal(deployment));
            }
            Err(why) => return Step::Wait(Wait::Obstacle(why)),
        };

        let is_begun = finding.replaces == Some(listed);
        match stop.map(|stop| stop.halt.cause) {
            Some(HaltCause::Damaged) => Step::SetAside(Label::Corrupt, listed),
            // A new disk that is still waiting to join after several other membership changes
            // regards itself as removed, and stops (M10). The replacement begins again with another
            // disk.
            Some(_) if is_begun => Step::SetAside(Label::Unused, listed),
            // The roster has a different disk than the marker. It may be this directory's disk,
            // admitted after its acceptor had stopped.
            Some(_) if finding.replaces.is_some() => {
                self.after_delay(now, listed, Step::SetAside(Label::Unused, listed))
            }
            Some(_) => Step::GiveUp("the cluster has removed this disk".into()),
            None if is_begun => Step::Replace,
            None if finding.disk == OwnDisk::Empty && finding.corrupt == Some(listed) => Step::Replace,
            // The acceptor is empty, or has joined to replace a disk that has since left the
            // roster. The disk that the roster lists doesn't answer, and gets the full delay to
            // return.
            None => self.after_delay(now, listed, Step::Replace),
        }
    }

    /// Returns `step` once the disk `listed` has been missing for the whole delay, and a wait until
    /// then.
    fn after_delay(&mut self, now: Duration, listed: DiskId, step: Step) -> Step {
        self.missing.take_if(|(disk, _)| *disk != listed);
        let (_, since) = *self.missing.get_or_insert((listed, now));

        let left = self.delay.saturating_sub(now - since);
        if left.is_zero() { step } else { Step::Wait(Wait::HealDelay(left)) }
    }
}
