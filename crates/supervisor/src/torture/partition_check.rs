//! Checks that no process can bypass the network partitions of the torture test.
//!
//! The test injects partitions in TCP proxies. Each process and client has its own proxies, and a
//! cluster file that lists their addresses. But a process can also learn the addresses in the
//! roster, and could use those to get around a partition. So the roster's addresses (the *admin
//! links*) are blocked, except while an administration command needs them.

use std::fmt;
use std::time::Duration;

use futures::future::{FutureExt, LocalBoxFuture};
use synod_admin::membership;

use super::targets::Targets;
use crate::fault::Fault;
use crate::network::Network;

/// Timeout for a member's answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Wraps a fault whose `end` changes the cluster's membership. That change needs the addresses in
/// the roster, so they are unblocked while `end` runs.
pub(super) struct WithAdminLinks<F>(pub(super) F, pub(super) Network);

impl<F: Fault> fmt::Display for WithAdminLinks<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<F: Fault> Fault for WithAdminLinks<F> {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        self.0.begin()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            self.1.set_admin_links_open(true);
            self.0.end().await;
            self.1.set_admin_links_open(false);
        }
        .boxed_local()
    }
}

/// Whether any member answers at its address in the roster, which would bypass every partition.
pub(super) async fn can_be_bypassed(targets: &Targets) -> bool {
    let file = &targets.local.cluster;
    // If the cluster doesn't answer at all, report no bypass. Other checks fail the test in that
    // case.
    let Ok(present) = membership::discover(file, REPLY_TIMEOUT).await else { return false };
    membership::discover(&file.with_rosters(&present.rosters, None), REPLY_TIMEOUT).await.is_ok()
}
