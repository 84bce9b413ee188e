//! S8 and S9 with real daemons: acceptors are killed and restarted under a checked workload, then
//! all processes are, and everything is read back. Progress is counted in calls, not in time.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

use std::collections::BTreeMap;
use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use synod_client::workload::{self, Config};
use synod_client::{Client, Options};
use synod_protocol::NodeId;
use synod_supervisor::local_cluster::{LocalCluster, OwnedProcess, Ports};

/// It ends a test that hangs, not a slow one.
const DEADLINE: Duration = Duration::from_secs(60);
const SEED: &str = "SYNOD_PROCESS_SEED";

/// The directory of the daemons. `cargo test` builds only the tested package's own programs.
fn bin_dir() -> PathBuf {
    let directory: PathBuf = env::current_exe().unwrap().ancestors().nth(2).unwrap().into();
    if env::var_os("SYNOD_BUILT").is_none() {
        let profile = directory.file_name().unwrap().to_str().unwrap().replace("debug", "dev");
        let mut cargo = Command::new(env!("CARGO"));
        cargo
            .args(["build", "--quiet", "--profile", &profile, "--target-dir"])
            .arg(directory.parent().unwrap());
        // These targets need what `cargo test --workspace` has compiled. With fewer, cargo gives
        // the macros' dependencies other settings, and compiles nearly everything again.
        cargo.args(["--workspace", "--bins", "--examples", "--test=process"]);
        assert!(cargo.status().unwrap().success(), "the daemons could not be built");
    }
    directory
}

struct Daemons {
    running: BTreeMap<NodeId, OwnedProcess>,
    local: LocalCluster,
    ports: Ports,
}

impl Daemons {
    fn start(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            let mut command = self.local.command(*node, &self.ports).unwrap();
            self.running.insert(*node, OwnedProcess::spawn(&mut command).unwrap());
        }
    }

    /// Sends all of them SIGKILL, and then waits for their ends.
    fn kill(&mut self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.running[node].kill());
        self.running.retain(|node, _| !nodes.contains(node));
    }
}

/// Makes ten more additions. A lost or repeated one shows in all later sums.
async fn count_on(client: &Client, count: &mut i64) {
    for _ in 0..10 {
        *count += 1;
        let sum = client.counter("count").add(1).await.expect("S8: a call fails");
        assert_eq!(sum, *count, "S8: a write was lost or repeated");
    }
}

#[tokio::test]
async fn s8_s9_killed_acceptors_cost_no_call_and_killing_every_process_loses_nothing() {
    let seed = env::var(SEED).map_or_else(|_| rand::random(), |seed| seed.parse().expect(SEED));
    let mut random = StdRng::seed_from_u64(seed);
    let directory =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("kills-{:08x}", rand::random::<u32>()));
    println!("logs and data: {}; replay with {SEED}={seed}", directory.display());
    let mut ports = Ports::default();
    let tables = ports.member_tables((5, 3, 3)).unwrap();
    let text = format!("name = \"kills\"\n{tables}[tuning]\nsegment_bytes = 1048576\n");
    let local = LocalCluster::create(&text, &bin_dir(), &directory).unwrap();
    let cluster = local.cluster.clone();
    let mut all = Vec::from_iter(cluster.nodes().map(|(node, _)| node));
    let mut acceptors = Vec::from_iter(cluster.acceptors.keys().copied().map(NodeId::from));
    let mut daemons = Daemons { running: BTreeMap::new(), local, ports };
    daemons.start(&all);
    daemons.local.form(DEADLINE).await.unwrap();

    let client = Client::connect(cluster.clone(), Options { deadline: DEADLINE });
    let mut count = 0;
    let faults = async {
        count_on(&client, &mut count).await;
        for victims in [1, 2, 1, 2, 1, 2] {
            acceptors.shuffle(&mut random);
            daemons.kill(&acceptors[..victims]);
            count_on(&client, &mut count).await;
            daemons.start(&acceptors[..victims]);
            daemons
                .local
                .wait_until_serving(&acceptors, DEADLINE)
                .await
                .expect("S8: an acceptor stays away, and its log says why");
            count_on(&client, &mut count).await;
        }
        for _ in 0..2 {
            all.shuffle(&mut random);
            daemons.kill(&all);
            daemons.start(&all);
            count_on(&client, &mut count).await;
        }
    };
    let config = Config { duration: Duration::MAX, deadline: DEADLINE, seed, ..Config::default() };
    let mut finished = workload::run(&cluster, &config, |_| {}, faults).await;
    let report = &finished.report;
    assert!(report.ok > 0 && report.failed + report.unknown + report.violations == 0, "S8: {report:#?}");

    // The latest writes are only on the acceptors' disks.
    daemons.kill(&all);
    daemons.start(&all);
    count_on(&Client::connect(cluster, Options { deadline: DEADLINE }), &mut count).await;
    let read = finished.verify().await;
    assert!(
        read.keys >= config.keys as u64 && read.unreadable == 0 && read.violations.is_empty(),
        "S8: {read:#?}"
    );
    daemons.kill(&all);
    std::fs::remove_dir_all(directory).unwrap();
}
