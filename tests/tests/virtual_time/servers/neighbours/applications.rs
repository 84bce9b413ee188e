//! Clients of every kind on one host, which keep the settings of their first day.

use std::future::poll_fn;
use std::time::Duration;

use futures::future::join_all;
use synod_client::{CallError, Client, Endpoints, KeyRange, Options};
use synod_gateway::ListenConfig;
use synod_gateway::Server;
use synod_link::host::{self, Host};
use synod_protocol::Cluster;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{BRIEF, Caller};

/// How long a running client may take to find its cluster. A connection to a host without power
/// ends after half of it.
pub(super) const BOUND: Duration = Duration::from_secs(20);
/// The key that watches wait for.
pub(super) const NEWS: &str = "news";

/// Does `work` with the sockets, tasks and log of `host`.
pub(super) fn on<T>(host: &Host, work: impl Future<Output = T>) -> impl Future<Output = T> {
    let mut work = Box::pin(work);
    poll_fn(move |context| host.enter(|| work.as_mut().poll(context)))
}

/// Begins a watch, which ends with the first change of [`NEWS`].
pub(super) async fn watch_news(client: &Client) -> JoinHandle<Result<(), CallError>> {
    let mut watch = client.with_deadline(BOUND).watch(KeyRange::one(NEWS));
    watch.begin().await.unwrap();
    host::spawn(async move { watch.next().await.map(drop) })
}

impl Caller {
    pub(super) async fn is_served_in_time(&self, who: &str) -> bool {
        let served = async {
            while !self.is_served_by(who).await {
                sleep(Duration::from_millis(200)).await;
            }
        };
        timeout(BOUND, served).await.is_ok()
    }
}

/// The addresses of the learners in this file.
pub(super) fn endpoints_of(file: &Cluster) -> Endpoints {
    Endpoints::new(file.learners.values()).protection(file.protection.clone())
}

pub(super) struct Applications {
    callers: Vec<(&'static str, Caller)>,
}

impl Applications {
    /// Starts them on the current host. As with a command, each client has one attempt with the
    /// default deadline. An error says who wasn't served.
    pub(super) async fn start(file: &Cluster, has_gateway: bool) -> Result<Applications, String> {
        let first_call = async |cluster| {
            let client = Client::connect(cluster, Options::default());
            client.get("who").await?;
            anyhow::Ok(Caller::Client(client.with_deadline(BRIEF)))
        };
        let (by_file, by_endpoints) = tokio::join!(biased; first_call(file.clone()), async {
            first_call(endpoints_of(file).discover().await?).await
        });

        let mut callers = Vec::new();
        let mut errors = Vec::new();
        for (name, started) in [("file", by_file), ("endpoints", by_endpoints)] {
            match started {
                Ok(caller) => callers.push((name, caller)),
                Err(error) => errors.push(format!("{name}: {error}")),
            }
        }

        if has_gateway {
            let address = format!("{}:2379", Host::current().address());
            callers.push(("gateway", Caller::Gateway(address.clone())));
            let file = file.clone();
            host::spawn(async move {
                Server::bind(&file, vec![ListenConfig::new(&file, &address)], Default::default())
                    .await
                    .unwrap()
                    .serve()
                    .await
            });
        }
        if errors.is_empty() { Ok(Applications { callers }) } else { Err(errors.join("; ")) }
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = &Client> {
        self.callers.iter().filter_map(|(_, caller)| match caller {
            Caller::Client(client) => Some(client),
            Caller::Gateway(_) => None,
        })
    }

    /// Checks that `who` serves the calls of each, and a new watch of each client.
    pub(super) async fn are_served_by(&self, who: &str) -> Result<(), String> {
        let calls = self
            .callers
            .iter()
            .map(async |(name, caller)| (!caller.is_served_in_time(who).await).then_some(*name));
        let unserved = Vec::from_iter(join_all(calls).await.into_iter().flatten());
        if !unserved.is_empty() {
            return Err(format!("not served within {BOUND:?}: {}", unserved.join(", ")));
        }

        for client in self.clients() {
            let watch = watch_news(client).await;
            client.with_deadline(BOUND).put(NEWS, "").await.unwrap();
            timeout(BOUND, watch).await.expect("a new watch hangs").unwrap().unwrap();
        }
        Ok(())
    }

    /// Calls for as long as a move may take. [`Caller::is_served_by`] fails at any other's answer.
    pub(super) async fn wait_in_vain_for(&self, who: &str) {
        let served = join_all(self.callers.iter().map(|(_, caller)| caller.is_served_in_time(who))).await;
        assert!(!served.contains(&true), "S13: a client is served while {who} is down");
    }
}
