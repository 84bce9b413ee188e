//! What an ordinary caller notices of a greedy one, and how much memory that takes.
//!
//! The ordinary caller puts and gets in turns, one call at a time. Each kind of greed has a new
//! cluster. There the ordinary caller runs alone, then the greedy one alone, then both; at last
//! the ordinary one calls only rarely. With Synod's client they are two users; at a gateway they
//! are two addresses.

mod etcd;
mod kinds;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use clap::ValueEnum;
use synod_client::rights::{Access, Actor, Change};
use synod_client::{Client, Cluster, Keys, Options};
use synod_console::println;
use tokio::sync::oneshot;

use crate::etcd::Connection;
use crate::process::Part;
use crate::rounds::cleared;
use crate::shape::Shape;
use crate::synod::Synod;
pub use kinds::Greed;

/// Time for the greedy caller to get going, and for its backlog to go.
const SETTLING: Duration = Duration::from_millis(500);
/// The ordinary caller's pause, when it calls rarely.
const RARELY: Duration = Duration::from_millis(40);

/// Measures these kinds, or all, with data in `folder`, and prints a row for each.
///
/// # Errors
/// If a call of the ordinary caller fails, or a process takes more than three times `held_bytes`.
pub async fn run(
    kinds: &[Greed],
    shape: &Shape,
    window: Duration,
    bin_dir: &Path,
    folder: &Path,
) -> Result<()> {
    println!(
        "                       ordinary: 99 % within ms          greedy: calls/s             most memory, MiB"
    );
    println!(
        "greed                  put alone beside get alone beside     alone   beside   rarely proposer learner gateway"
    );
    for greed in if kinds.is_empty() { Greed::value_variants() } else { kinds } {
        cleared(measure(*greed, Synod::start(shape, bin_dir, folder).await?, window).await, folder)?;
    }
    Ok(())
}

fn client_of(user: &str, cluster: &Cluster) -> Client {
    Client::acting_for(Some(Actor::User(user.into())), cluster.clone(), Options::default())
}

/// Each user may read and write the keys that begin with its name. The greedy one has 4 MB.
async fn prepare(operator: &Client) -> Result<()> {
    for name in ["ordinary", "greedy"] {
        for change in [
            Change::AddUser { user: name.into(), password: None },
            Change::AddRole { role: name.into() },
            Change::Grant { role: name.into(), keys: Keys::prefix(name), access: Access::ReadWrite },
            Change::Give { user: name.into(), role: name.into() },
        ] {
            operator.change_rights(change).await?;
        }
    }
    for number in 0..4 {
        operator.put(format!("{}{number}", kinds::LARGE), vec![0; 1_000_000]).await?;
    }
    Ok(())
}

async fn measure(greed: Greed, mut synod: Synod, window: Duration) -> Result<()> {
    prepare(&synod.client()).await?;
    let (port, cluster) = (synod.open_gateway()?, synod.cluster.clone());
    let (client, gateway) = (client_of("ordinary", &cluster), Connection::when_up(port).await?);
    let ordinary = |window| ordinary(&client, greed.is_at_gateway().then_some(&gateway), window);
    ordinary(SETTLING).await?;
    let alone = ordinary(window).await?;
    let (calls, (stop, stopped)) = (Arc::new(AtomicU64::new(0)), oneshot::channel::<()>());
    let counted = Arc::clone(&calls);
    let thread = tokio::task::spawn_blocking(move || {
        tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
            tokio::select! {
                ended = greed.indulge(cluster, port, counted) => ended,
                _ = stopped => Ok(()),
            }
        })
    });
    let rate = || calls.swap(0, Ordering::Relaxed) as f64 / window.as_secs_f64();
    tokio::time::sleep(window).await;
    let unbound = rate();
    ordinary(SETTLING).await?;
    rate();
    let (beside, bound) = (ordinary(window).await?, rate());
    let began = Instant::now();
    while began.elapsed() < window / 2 {
        tokio::time::sleep(RARELY).await;
        ordinary(Duration::ZERO).await?;
    }
    let rare = rate() * window.div_duration_f64(began.elapsed());
    drop(stop);
    thread.await??;
    let peaks @ [proposer, learner, gateway] = [Part::Proposer, Part::Learner, Part::Gateway].map(|part| {
        let its = synod.processes.iter().filter(|started| started.part == part);
        its.map(|started| started.peak_bytes() >> 20).max().unwrap_or(0)
    });
    let name = greed.to_possible_value().unwrap_or_default();
    let [puts, gets] = [0, 1].map(|kind| format!("{:9.2} {:6.2}", alone[kind], beside[kind]));
    println!(
        "{:22} {puts} {gets} {unbound:9.0} {bound:8.0} {rare:8.0} {proposer:8} {learner:7} {gateway:7}",
        name.get_name()
    );
    let most = 3 * (synod.cluster.tuning.held_bytes >> 20);
    ensure!(peaks.iter().all(|peak| *peak <= most), "a process took more than {most} MiB");
    Ok(())
}

/// Milliseconds within which 99 % of its puts, and of its gets, were answered.
async fn ordinary(client: &Client, gateway: Option<&Connection>, window: Duration) -> Result<[f64; 2]> {
    let (end, mut times) = (Instant::now() + window, [Vec::new(), Vec::new()]);
    while times[0].is_empty() || Instant::now() < end {
        for (is_put, times) in [true, false].into_iter().zip(&mut times) {
            let (key, began) = (Bytes::from_static(b"ordinary"), Instant::now());
            match (gateway, is_put) {
                (Some(gateway), true) => gateway.put(key, kinds::VALUE.into()).await?,
                (Some(gateway), false) => _ = gateway.get(key).await?,
                (None, true) => _ = client.put(key, kinds::VALUE).await?,
                (None, false) => _ = client.get(key).await?,
            }
            times.push(began.elapsed());
        }
    }
    Ok(times.map(|mut times| {
        times.sort_unstable();
        times[times.len() * 99 / 100].as_secs_f64() * 1e3
    }))
}
