//! Checks that the partitions that the torture test injects can't be bypassed.
//!
//! A partition is effective only if every process and client reaches the others through its own
//! proxies, which its cluster file lists. The only other addresses that it can learn are those in
//! the roster. Those addresses (the *admin links*) must therefore be blocked, except during
//! administration commands.

use std::fmt;
use std::time::Duration;

use futures::future::{FutureExt, LocalBoxFuture};
use synod_operator::membership;

use super::targets::Targets;
use crate::fault::Fault;
use crate::network::Network;

/// Timeout for a member's answer.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

/// Wraps a fault whose `end` performs a reconfiguration. The addresses in the roster are unblocked
/// while `end` runs.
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
    // If the cluster doesn't answer at all, the round fails for that reason.
    let Ok(present) = membership::discover(file, REPLY_TIMEOUT).await else { return false };
    membership::discover(&file.with_rosters(&present.rosters, None), REPLY_TIMEOUT).await.is_ok()
}
