//! The client of the cluster that an import writes to.

use std::time::Duration;

use synod_client::txn::Txn;
use synod_client::{Client, Options};
use synod_console::println;
use synod_protocol::Cluster;
use tokio::time::sleep;

/// How long a call may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before another attempt.
pub(super) const PAUSE: Duration = Duration::from_secs(1);

pub(super) fn connect(cluster: Cluster) -> Client {
    Client::connect(cluster, Options { deadline: REQUEST_TIMEOUT })
}

/// Waits until Synod answers. A write with an unknown outcome can't take effect afterwards.
pub(super) async fn wait_for_synod(client: &Client) {
    println!("Synod doesn't answer; trying again");
    while client.txn(Txn::new()).await.is_err_and(|error| error.is_unknown() || error.is_retryable()) {
        sleep(PAUSE).await;
    }
}
