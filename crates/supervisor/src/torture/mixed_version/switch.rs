//! The faults of the mixed-version torture test that switch processes between an earlier release
//! and this one. They are used only while the cluster version is low enough for both releases.

use std::fmt;

use futures::future::{FutureExt, LocalBoxFuture, join_all};
use synod_protocol::NodeId;

use crate::fault::Fault;
use crate::torture::releases::{Release, Releases};

/// Stops or kills a process, and restarts it with the other release.
pub(super) struct Switch {
    releases: Releases,
    node: NodeId,
    to: Release,
    is_killed: bool,
}

impl Switch {
    pub(super) fn stopped(releases: &Releases, node: NodeId) -> Switch {
        let to = releases.of(node).map_or(Release::This, Release::other);
        Switch { releases: releases.clone(), node, to, is_killed: false }
    }

    pub(super) fn killed(releases: &Releases, node: NodeId) -> Switch {
        Switch { is_killed: true, ..Switch::stopped(releases, node) }
    }
}

impl fmt::Display for Switch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = if self.is_killed { "killed" } else { "stopped" };
        write!(f, "{} is {how}, and starts {}", self.node, self.to.name())
    }
}

impl Fault for Switch {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        if self.is_killed {
            self.releases.supervisor().kill(self.node).boxed_local()
        } else {
            self.releases.stop(self.node).boxed_local()
        }
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async { self.releases.start(self.node, self.to) }.boxed_local()
    }
}

/// The way in which all processes return to the earlier release.
pub(super) enum Rollback {
    /// The processes are restarted one at a time.
    Rolling,
    /// All processes are killed at once, and then started together.
    AfterCrash,
}

/// Upgrades every process, lets the cluster serve for a while, and then rolls all processes back.
///
/// This catches a release that begins to write new formats once all processes run it, which would
/// break the rollback. Switching single processes at random would seldom upgrade them all.
pub(super) struct RoundTrip {
    releases: Releases,
    order: Vec<NodeId>,
    rollback: Rollback,
}

impl RoundTrip {
    pub(super) fn new(releases: &Releases, order: Vec<NodeId>, rollback: Rollback) -> RoundTrip {
        RoundTrip { releases: releases.clone(), order, rollback }
    }
}

impl fmt::Display for RoundTrip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rollback = match self.rollback {
            Rollback::Rolling => "roll back to the earlier release one at a time",
            Rollback::AfterCrash => "are all killed and rolled back to the earlier release",
        };
        write!(f, "all processes restart with this release one at a time, and later {rollback}")
    }
}

impl Fault for RoundTrip {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        self.releases.rolling_restart(&self.order, Release::This).boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        let RoundTrip { releases, order, rollback } = &*self;
        match rollback {
            Rollback::Rolling => releases.rolling_restart(order, Release::Earlier).boxed_local(),
            Rollback::AfterCrash => async {
                join_all(order.iter().map(|node| releases.supervisor().kill(*node))).await;
                order.iter().for_each(|node| releases.start(*node, Release::Earlier));
            }
            .boxed_local(),
        }
    }
}
