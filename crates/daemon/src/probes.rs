//! The readiness and the metrics of a whole process: of a daemon's role, or of all in a server.
//!
//! A server labels each role's metrics with `node`, and reports a role that is stuck rather than
//! wait for it.

use std::fmt;
use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, OptionFuture, join_all};
use synod_console::MetricsPage;
use synod_protocol::NodeId;
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant, timeout};

use crate::data_dir::open::disk_waits;
use crate::inbox::{Chore, InboxHandle};
use crate::metrics::{self, MetricsSnapshot};
use crate::readiness::{NO_READ, READ_TIMEOUT};

/// How long a server waits for one role's event loop.
const ROLE_TIMEOUT: Duration = Duration::from_secs(2);

type GatewayMetrics = Box<dyn Fn() -> BoxFuture<'static, MetricsPage> + Send + Sync>;

/// Answers probes and scrapes, on any thread.
#[derive(Clone)]
pub struct Probes {
    roles: Arc<[InboxHandle]>,
    is_server: bool,
    started: Instant,
    gateway: Arc<OnceLock<GatewayMetrics>>,
}

impl fmt::Debug for Probes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Probes").finish_non_exhaustive()
    }
}

impl Probes {
    pub(crate) fn of_daemon(role: InboxHandle) -> Probes {
        Probes { is_server: false, ..Probes::of_server([role].into()) }
    }

    pub(crate) fn of_server(roles: Arc<[InboxHandle]>) -> Probes {
        Probes { roles, is_server: true, started: Instant::now(), gateway: Arc::default() }
    }

    pub(crate) fn is_server(&self) -> bool {
        self.is_server
    }

    /// Adds the metrics of the server's gateway to each scrape.
    pub fn include_gateway(&self, metrics: GatewayMetrics) {
        self.gateway.get_or_init(|| metrics);
    }

    /// Fails with the reason of each role that isn't ready.
    pub async fn readiness(&self) -> Result<(), String> {
        let all = join_all(self.roles.iter().map(|role| self.readiness_of(role))).await;
        let reasons = Vec::from_iter(all.into_iter().filter_map(Result::err));
        if reasons.is_empty() { Ok(()) } else { Err(reasons.join("\n")) }
    }

    /// The text of `/metrics`. Only a daemon fails, if its role doesn't run.
    pub async fn metrics(&self) -> Result<String, String> {
        let gateway = OptionFuture::from(self.gateway.get().map(|metrics| metrics()));
        let (snapshots, gateway) =
            tokio::join!(join_all(self.roles.iter().map(|role| self.snapshot(role))), gateway);
        let mut page = MetricsPage::default();
        page.process(self.started.elapsed());
        for (role, snapshot) in self.roles.iter().zip(snapshots) {
            if !self.is_server {
                page.merge(metrics::render(&snapshot?), None);
                continue;
            }
            let mut part = snapshot.as_ref().map(metrics::render).unwrap_or_default();
            part.gauge("synod_role_up", "Whether this role of a server runs and answers")
                .value(snapshot.is_ok().into());
            page.merge(part, Some(&role.node().to_string()));
        }
        page.merge(gateway.unwrap_or_default(), None);
        Ok(page.encode())
    }

    async fn snapshot(&self, role: &InboxHandle) -> Result<MetricsSnapshot, String> {
        let node = role.node();
        if let Some(why) = disk_waits().get(&node) {
            return Err(why.to_string());
        }
        if let Some(why) = role.why_closed() {
            return Err(format!("{node} isn't ready: {why}"));
        }
        let (sender, receiver) = oneshot::channel();
        role.chore(Chore::Scrape(sender));
        let reply = timeout(if self.is_server { ROLE_TIMEOUT } else { Duration::MAX }, receiver).await;
        let reply = reply.map_err(|_| format!("{node} isn't ready: it is busy, or stuck on its disk"))?;
        reply.map_err(|_| format!("{node} isn't ready: it loads its data, or ends"))
    }

    async fn readiness_of(&self, role: &InboxHandle) -> Result<(), String> {
        let mut why = self.snapshot(role).await?.not_ready();
        if why.is_none() && matches!(role.node(), NodeId::Learner(_)) {
            let (sender, receiver) = oneshot::channel();
            role.chore(Chore::TryRead(sender));
            why = match timeout(READ_TIMEOUT, receiver).await {
                Ok(Ok(readiness)) => readiness.err(),
                Ok(Err(_)) | Err(_) => Some(NO_READ),
            };
        }
        why.map_or(Ok(()), |why| Err(format!("{} isn't ready: {why}", role.node())))
    }
}
