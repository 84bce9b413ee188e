//! Servers with TLS and `heal_after` are wiped in turn. `SYNOD_TEST_WIPES` says how often.

use synod_protocol::cluster::tables;
use synod_tests::{Block, Daemons, command};

use super::{Process, run, until};
use crate::steady::Steady;

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn wiped_servers_replace_their_disks_without_a_command() {
    let wipes = std::env::var("SYNOD_TEST_WIPES").map_or(3, |count| count.parse().unwrap());
    let ports = Block::claim();
    let addresses = Vec::from_iter(ports.addresses());
    let tables = tables((3, 3, 3), |node| addresses[node.to_string()[1..].parse::<usize>().unwrap()].clone());
    let mut cluster = Daemons::prepare("self-replacement", (1, 1, 1), "");
    cluster.rewrite(&format!(
        "name = 'wiped'\n[settings]\nheal_after = 'off'\n[tuning]\nsegment_bytes = 1048576\n{tables}"
    ));
    cluster.encrypt();

    let with_file = |program| {
        let mut program = command(program);
        program.arg("--cluster").arg(&cluster.file);
        program
    };
    let directory = |id| cluster.folder.join(format!("s{id}"));
    let start = |id: usize| {
        let mut server = with_file("synod-server");
        server.args(["--new-cluster", "--id", &id.to_string(), "--data-dir"]).arg(directory(id));
        match id {
            1 => server.args(["--heal-after", "200ms"]),
            2 => server.args(["--set", "heal_after=0s"]),
            _ => server.env("SYNOD_HEAL_AFTER", "1"),
        };
        Process::start(&mut server, directory(id).with_extension("log"))
    };
    let until_healthy = || until("health", || run(with_file("synod"), &cluster.folder, "status --check").0);

    let mut servers = [1, 2, 3].map(|id| Some(start(id)));
    until_healthy();
    cluster.client().put("first", "kept").await.unwrap();
    let workload = Steady::start(&cluster).await;

    for id in (1..=3).cycle().take(wipes) {
        servers[id - 1] = None;
        std::fs::remove_dir_all(directory(id)).unwrap();
        servers[id - 1] = Some(start(id));
        until_healthy();
        workload.go_on(&cluster, 20).await;
    }

    workload.finish_well().await;
    assert_eq!(cluster.client().get("first").await.unwrap().value.unwrap(), "kept");
    let (_, members) = run(with_file("synod"), &cluster.folder, "admin members");
    assert!(members.contains(&format!("members number {}:", wipes + 1)), "{members}");
}
