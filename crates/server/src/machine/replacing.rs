//! The state `Replacing` of the server's state machine. It determines when a server replaces its
//! own acceptor's empty or corrupt disk. The setting `heal_after` enables this.
//!
//! Each round examines the acceptor, asks the other members, and takes one step. A corrupt disk is
//! replaced immediately, because corruption proves that the volume is mounted and that the old disk
//! won't vote again. An empty directory may only mean that the volume isn't mounted yet, so the
//! server first waits for the duration of `heal_after`.
//!
//! The new disk joins the cluster with its own ID, and then takes the lost disk's place in the
//! roster. Meanwhile, a *marker* file in the new directory has the ID of the lost disk.

use std::time::Duration;

use synod_admin::membership::Obstacle;
use synod_daemon::RoleStop;
use synod_protocol::advice::Deployment;
use synod_protocol::{DiskId, HaltCause};

use crate::self_replacement::directory::Label;
use crate::self_replacement::{Finding, OwnDisk};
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
pub(super) struct Replacing {
    /// How long to wait before an empty acceptor replaces the lost disk.
    delay: Duration,
    /// The result of examining the acceptor in this round.
    finding: Option<Finding>,
    /// The disk that the roster lists for this acceptor, and the time at which it was first found
    /// to be missing.
    missing: Option<(DiskId, Duration)>,
    /// Whether the roster's disk answered at this member's address in the last round.
    was_in_use: bool,
}

impl Replacing {
    pub(super) fn new(delay: Duration) -> Replacing {
        Replacing { delay, finding: None, missing: None, was_in_use: false }
    }

    /// Chooses the step after the acceptor was examined. `stop` is the report that the acceptor has
    /// stopped, if it has.
    pub(super) fn on_examined(&mut self, finding: Finding, stop: Option<&RoleStop>) -> Step {
        // If the directory has changed, start again with its new contents. Ignore the change if the
        // acceptor may have made it: an acceptor that is silent but hasn't stopped is only busy.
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

    /// Chooses the step after the other members were asked. `listed` is the disk that their roster
    /// lists for this acceptor.
    pub(super) fn on_confirmed(
        &mut self,
        now: Duration,
        listed: Result<DiskId, Obstacle>,
        stop: Option<&RoleStop>,
        deployment: Deployment,
    ) -> Step {
        let Some(finding) = self.finding.take() else { return Step::Wait(Wait::OwnAcceptor) };
        let was_in_use = std::mem::replace(&mut self.was_in_use, matches!(listed, Err(Obstacle::InUse(_))));

        // `InUse` means that the roster's disk answers at this member's address. Normally, that
        // means that another process runs as this member. But the answer may also come from this
        // server's own acceptor, if that entered the roster just after it was examined. So wait for
        // another round. If this acceptor is still empty then, the answer came from another
        // process.
        let may_be_own_disk = stop.is_none() && !(was_in_use && finding.disk == OwnDisk::Empty);
        let listed = match listed {
            Ok(disk) => disk,
            Err(why @ Obstacle::InUse(_)) if may_be_own_disk => return Step::Wait(Wait::Obstacle(why)),
            Err(why) if why.is_permanent() => return Step::GiveUp(why.to_string()),
            Err(Obstacle::NoCluster) if stop.is_none() && deployment != Deployment::LikeEtcd => {
                return Step::Wait(Wait::Unformed);
            }
            Err(Obstacle::NoQuorum | Obstacle::NoCluster) => {
                return Step::Wait(Wait::NoQuorumToReplace(deployment));
            }
            Err(why) => return Step::Wait(Wait::Obstacle(why)),
        };

        let is_begun = finding.replaces == Some(listed);
        match stop.map(|stop| stop.halt.cause) {
            Some(HaltCause::Damaged) => Step::SetAside(Label::Corrupt, listed),
            // Other membership changes took effect while the new disk waited to be admitted. Its
            // acceptor found a newer roster without that disk, took that for a removal (rule M10),
            // and has stopped. Begin the replacement again, with another new disk.
            Some(_) if is_begun => Step::SetAside(Label::Unused, listed),
            // The acceptor has stopped, and the roster's disk isn't the one in the marker. The
            // cluster may have admitted this directory's own disk after the acceptor had stopped.
            // Treat the roster's disk like any missing disk: wait for the full delay, and then
            // replace it.
            Some(_) if finding.replaces.is_some() => {
                self.after_delay(now, listed, Step::SetAside(Label::Unused, listed))
            }
            Some(_) => Step::GiveUp("the cluster has removed this disk".into()),
            None if is_begun => Step::Replace,
            None if finding.disk == OwnDisk::Empty && finding.corrupt == Some(listed) => Step::Replace,
            // The acceptor is empty, or it has joined to replace a disk that has since left the
            // roster. In both cases, the disk that the roster lists doesn't answer. Give that disk
            // the full delay to come back before replacing it.
            None => self.after_delay(now, listed, Step::Replace),
        }
    }

    /// Returns `step` if the disk `listed` has been missing for the whole delay. Until then,
    /// returns `Step::Wait`.
    fn after_delay(&mut self, now: Duration, listed: DiskId, step: Step) -> Step {
        self.missing.take_if(|(disk, _)| *disk != listed);
        let (_, since) = *self.missing.get_or_insert((listed, now));

        let left = self.delay.saturating_sub(now - since);
        if left.is_zero() { step } else { Step::Wait(Wait::ReplacementDelay(left)) }
    }
}
