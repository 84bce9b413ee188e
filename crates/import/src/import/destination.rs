//! Helpers for the destination of an import, which is the Synod cluster: connecting to it, finding
//! out whether an earlier import loaded it, and waiting through its outages.

use std::time::Duration;

use futures::future::join_all;
use synod_admin::ScopedCluster;
use synod_client::txn::Txn;
use synod_client::{Client, Options};
use synod_console::println;
use synod_protocol::{Cluster, LearnerId, Lineage, wire};
use tokio::time::sleep;

/// The timeout of each request to Synod.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before another attempt.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

pub(super) fn connect(cluster: Cluster) -> Client {
    Client::connect(cluster, Options { deadline: REQUEST_TIMEOUT })
}

/// Returns an ID for the copy of this etcd cluster at this revision, which Synod stores in its
/// lineage. It shows a resumed import whether it is reading from the same etcd, and whether Synod
/// had authentication enabled when the copy began.
pub(super) fn load_id(cluster_id: u64, revision: i64, has_login: bool) -> u64 {
    wire::hash_of(&("import", cluster_id, revision)) as u64 ^ u64::from(has_login)
}

/// Returns the cluster's lineage (the record of where its data came from), if an import has loaded
/// the cluster.
pub(super) async fn imported(client: &Client) -> Option<Lineage> {
    let file = ScopedCluster::of(client.cluster());
    let members = file.discover_members(REQUEST_TIMEOUT).await?;
    let cluster = &file.with_rosters(&members.rosters, None);
    let ask = |learner: LearnerId| async move {
        cluster.connect(learner.into(), 3 * PAUSE).await?.freshness().await
    };
    let replies = join_all(cluster.learners.keys().copied().map(ask)).await;
    replies.into_iter().flatten().max_by_key(|it| it.applied)?.lineage.filter(|it| it.is_import)
}

/// Waits until Synod responds to an empty transaction.
///
/// This also fences the client's earlier writes whose outcome is unknown. The transaction tells the
/// cluster that the client has given up on those writes, so they can't take effect later.
pub(super) async fn wait_for_synod(client: &Client) {
    println!("Synod isn't responding; trying again");
    while client.txn(Txn::new()).await.is_err_and(|error| error.is_unknown() || error.is_retryable()) {
        sleep(PAUSE).await;
    }
}
