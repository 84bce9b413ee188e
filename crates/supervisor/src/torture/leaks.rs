//! A cut is real only if everybody reaches the others through its own proxies alone. Beside its
//! file's addresses, a process or client knows only the roster's. So those must lead nowhere.

use std::fmt;
use std::time::Duration;

use futures::future::{FutureExt, LocalBoxFuture};
use synod_operator::members;

use super::scene::Scene;
use crate::fault::Fault;
use crate::network::Network;

/// Longest wait for an answer.
const ANSWER: Duration = Duration::from_secs(1);

/// A fault whose end changes the members. For that, the roster's addresses must lead somewhere.
pub(super) struct EndedByFounder<F>(pub(super) F, pub(super) Network);

impl<F: Fault> fmt::Display for EndedByFounder<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<F: Fault> Fault for EndedByFounder<F> {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        self.0.begin()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async {
            self.1.open_founder(true);
            self.0.end().await;
            self.1.open_founder(false);
        }
        .boxed_local()
    }
}

/// Whether any member answers at its address in the roster.
pub(super) async fn is_any(scene: &Scene) -> bool {
    let file = &scene.layout.cluster;
    // A cluster that doesn't answer fails its round anyway.
    let Ok(present) = members::present(file, ANSWER).await else { return false };
    members::present(&file.with(&present.rosters, None), ANSWER).await.is_ok()
}
