//! Measures the failover time: under a load of puts, the longest gap between two replies after a
//! `kill -9` of the leader.
//!
//! The killed process is restarted before the next leader is killed. With etcd, the clients use all
//! members, and abandon a put after half a second. Otherwise a client would wait for a dead leader
//! for several seconds.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, bail};
use serde::Serialize;
use synod_console::eprintln;
use tokio::time::sleep;

use crate::case::Case;
use crate::experiment::remove_data_on_success;
use crate::load::background::BackgroundLoad;
use crate::process::ProcessKind;
use crate::result::median;
use crate::system::Service;
use crate::system::etcd::Etcd;
use crate::system::synod::Synod;

/// The time under load before the first kill, and after each restart of a killed process.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Minimum time under load after a kill.
const MIN_OBSERVATION: Duration = Duration::from_secs(2);
/// Timeout of a put to etcd.
const ETCD_PUT_TIMEOUT: Duration = Duration::from_millis(500);

/// The failover times of one system.
#[derive(Clone, Debug, Serialize)]
pub struct FailoverGaps {
    /// `synod`, or `etcd` with its version.
    pub system: String,
    /// The load.
    #[serde(flatten)]
    pub case: Case,
    /// Number of leaders killed.
    pub kills: usize,
    /// The median failover time, in milliseconds. The failover time of one kill is the longest time
    /// without an answered write.
    pub median_ms: f64,
    /// The shortest and the longest failover time.
    pub range_ms: (f64, f64),
    /// Puts that failed or whose outcome is unknown.
    pub failed: u64,
}

impl FailoverGaps {
    fn of(system: &str, case: Case, gaps: &[Duration], failed: u64) -> FailoverGaps {
        let gaps: Vec<f64> = gaps.iter().map(|gap| gap.as_secs_f64() * 1_000.0).collect();
        let range_ms =
            (gaps.iter().copied().fold(f64::MAX, f64::min), gaps.iter().copied().fold(0.0, f64::max));
        FailoverGaps {
            system: system.into(),
            case,
            kills: gaps.len(),
            median_ms: median(gaps),
            range_ms,
            failed,
        }
    }

    /// The result as one line.
    pub fn row(&self) -> String {
        let FailoverGaps { system, kills, median_ms, range_ms: (min, max), failed, case } = self;
        format!(
            "{system:<12} {} puts in flight, {kills} leaders killed with -9: without a write for {median_ms:.0} ms (median; \
             {min:.0}-{max:.0}), {failed} requests failed or had an unknown outcome",
            case.in_flight
        )
    }
}

/// Kills `kills` leaders of a new Synod cluster, one after the other.
///
/// # Errors
/// If the cluster can't be started, or doesn't recover.
pub async fn synod(
    case: Case,
    sessions: usize,
    kills: u32,
    (bin_dir, dir): (&Path, PathBuf),
) -> Result<FailoverGaps> {
    if case.shape.proposers < 2 {
        bail!("no proposer is left to lead\nhint: use --acceptors 5, which starts three proposers");
    }

    let mut synod = Synod::start(&case.shape, bin_dir, &dir).await?;
    let services: Vec<Service> = (0..sessions).map(|_| Service::Synod(synod.client())).collect();

    let result = async {
        let background = BackgroundLoad::start(&services, &case);
        let mut gaps = Vec::new();
        for _ in 0..kills {
            sleep(SETTLE_TIME).await;
            let leader = synod.leader().await?;
            background.reset_gap();
            synod.stop(ProcessKind::Proposer, leader.0.into())?;
            gaps.push(background.longest_gap(MIN_OBSERVATION).await?);
            eprintln!("synod, after kill {}: {}", gaps.len(), background.latency());
            synod.start_process(ProcessKind::Proposer, leader.0.into())?;
        }
        Ok(FailoverGaps::of("synod", case, &gaps, background.failed()))
    };

    let result = result.await;
    drop(synod);
    remove_data_on_success(result, &dir)
}

/// Kills `kills` leaders of a new etcd cluster, one after the other.
///
/// # Errors
/// If the cluster can't be started, or doesn't recover.
pub async fn etcd(case: Case, sessions: usize, kills: u32, dir: PathBuf) -> Result<FailoverGaps> {
    let mut etcd = Etcd::start(case.shape.acceptors, &dir).await?;
    let services: Vec<Service> =
        (0..sessions).map(|_| Service::Etcd(etcd.connect_to_all(ETCD_PUT_TIMEOUT))).collect();

    let result = async {
        let background = BackgroundLoad::start(&services, &case);
        let mut gaps = Vec::new();
        for _ in 0..kills {
            sleep(SETTLE_TIME).await;
            let leader = etcd.leader().await?;
            background.reset_gap();
            etcd.stop(leader)?;
            gaps.push(background.longest_gap(MIN_OBSERVATION).await?);
            eprintln!("etcd, after kill {}: {}", gaps.len(), background.latency());
            etcd.start_process(leader)?;
        }
        Ok(FailoverGaps::of(&format!("etcd {}", etcd.version), case, &gaps, background.failed()))
    };

    let result = result.await;
    drop(etcd);
    remove_data_on_success(result, &dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::case::{Engine, RequestKind, Topology};

    #[test]
    fn gaps_are_summarized_by_median_and_range() {
        let shape = Topology::new(5, None, Engine::Memory);
        let case = Case { case: RequestKind::Puts, in_flight: 64, value_bytes: 256, keys: 10, shape };
        let gaps = [300, 100, 200].map(Duration::from_millis);
        let gaps = FailoverGaps::of("synod", case, &gaps, 0);
        assert_eq!((gaps.median_ms, gaps.range_ms, gaps.kills), (200.0, (100.0, 300.0), 3));
    }
}
