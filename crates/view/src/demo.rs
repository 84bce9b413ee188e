//! A cluster of its own: daemons on this host, and a few clients that put and get.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::join_all;
use synod_client::{Client, Options};
use synod_supervisor::local_cluster::LocalCluster;
use synod_supervisor::scenario::Scenario;
use synod_supervisor::supervision::Supervisor;
use synod_supervisor::timeline::Verbosity;
use synod_supervisor::{scenario, supervision};
use tokio::time::sleep;

/// Clients at work.
const CLIENTS: usize = 4;
/// The pause between two calls of a client: enough load to see, and little CPU.
const PAUSE: Duration = Duration::from_millis(20);

/// Starts the cluster of a file as a new one, and forms it.
pub async fn start(cluster: PathBuf) -> Result<(LocalCluster, Supervisor)> {
    let (bin_dir, data_root) = scenario::default_dirs()?;
    let data_dir = data_root.join(scenario::run_dir_name("view"));
    let layout = Scenario { cluster, data_dir, bin_dir, seed: 0 }.prepare()?;
    let session = Supervisor::start(&layout, layout.programs(), Verbosity::Rounds)
        .context("can't start the demo cluster")?;
    supervision::form_cluster(&session, &layout).await?;
    Ok((layout, session))
}

/// Puts and gets until the future is dropped.
pub async fn work(layout: &LocalCluster) {
    let client = Client::connect(layout.cluster.clone(), Options::default());
    let busy = (0..CLIENTS).map(|number| {
        let client = client.clone();
        async move {
            for count in 0_u64.. {
                let key = format!("demo/{number}/{}", count % 100);
                // A call that fails shows in the picture.
                let _ignored = client.put(key.clone(), count.to_string()).await;
                let _ignored = client.get(key).await;
                sleep(PAUSE).await;
            }
        }
    });
    join_all(busy).await;
}
