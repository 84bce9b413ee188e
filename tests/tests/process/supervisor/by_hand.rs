//! Faults that the user causes beside a running supervisor.

use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use rustix::process::Signal;
use synod_client::workload::{self, Config};
use synod_protocol::{AcceptorId, LearnerId, NodeId};
use synod_tests::{DEADLINE, Daemons, says};
use tokio::time::{sleep, timeout};

use super::{Supervisor, has_ended, wait_until_free};

/// For how long something must not happen.
const A_WHILE: Duration = Duration::from_millis(1_500);

/// Plays `scene` under a workload whose every answer is checked.
async fn under_workload(daemons: &Daemons, scene: impl Future<Output = ()>) {
    let config = Config {
        clients: 2,
        keys: 20,
        duration: Duration::MAX,
        deadline: DEADLINE,
        seed: daemons.seed,
        ..Config::default()
    };
    let mut finished = workload::run(&daemons.cluster, &config, |_| {}, scene).await;

    let verification = finished.verify().await;
    assert!(finished.report.ok > 0 && finished.report.violations == 0, "{:?}", finished.report);
    assert!(verification.keys > 0 && verification.unreadable == 0, "{verification:?}");
    assert!(verification.violations.is_empty(), "{verification:?}");
}

/// A put waits until `cure` has brought the quorum back, and then goes through.
async fn put_waits_for(daemons: &Daemons, cure: impl Future<Output = String>) {
    let client = daemons.client().with_deadline(DEADLINE);
    let mut put = std::pin::pin!(client.put("waits", "done"));
    assert!(timeout(A_WHILE, &mut put).await.is_err(), "a put has ended without a quorum");
    cure.await;
    put.await.unwrap();
    assert_eq!(client.get("waits").await.unwrap().value.unwrap(), "done");
}

#[tokio::test]
async fn a_put_survives_two_dead_acceptors_of_five_and_waits_for_the_third() {
    let daemons = Daemons::prepare("by-hand-experiment", (5, 1, 1), "");
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    under_workload(&daemons, async {
        supervisor
            .control("kill a1 a2", 0, "3 of 5 acceptors vote (3 needed): no more acceptors may fail")
            .await;
        assert!(has_ended(supervisor.pids()["a1"]) && has_ended(supervisor.pids()["a2"]));
        daemons.client().put("k", "v").await.unwrap();

        supervisor.control("kill a3", 0, "no quorum").await;
        put_waits_for(&daemons, supervisor.control("start a1", 0, "a1 is started")).await;
    })
    .await;

    assert_eq!(supervisor.row("a1").await[3], "1");
    assert_eq!(supervisor.row("a2").await[1..4], ["-", "killed", "0"]);
    assert!(supervisor.has_event("by_hand", None).is_some());
}

#[tokio::test]
async fn the_majority_of_a_partition_serves_in_a_cluster_that_was_formed_without_relays() {
    let daemons = Daemons::prepare("by-hand-partition", (5, 2, 2), "");
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    supervisor.control("cut a1", 1, "--relays").await;
    supervisor.stop(&daemons).await;

    let supervisor = Supervisor::ready(&daemons, &["up", "--relays"]).await;
    under_workload(&daemons, async {
        let cut = supervisor.control("cut a1,a2,leader,l1", 0, "are cut off").await;
        let (cut, _) = cut.split_once("are cut off").unwrap();
        daemons.client().put("k", "v").await.unwrap();
        assert!(!cut.contains(&daemons.wait_for_leader().await.0.to_string()), "{cut}");

        // Neither do new connections pass a cut.
        supervisor.control("cut a3", 0, "no quorum").await;
        supervisor.control("restart a3,p1,p2", 0, "no quorum").await;
        put_waits_for(&daemons, supervisor.control("heal", 0, "healed")).await;
    })
    .await;
}

#[tokio::test]
async fn chaos_counts_what_the_user_has_stopped() {
    let daemons = Daemons::prepare("by-hand-chaos", (3, 1, 1), "");
    let arguments = ["chaos", "--relays", "--interval-ms", "200", "--downtime-ms", "50"];
    let supervisor = Supervisor::ready(&daemons, &arguments).await;
    let kills = || supervisor.printed().matches("is killed, for").count();
    for (fault, cure) in [("kill a1", "start a1"), ("pause a2", "resume a2"), ("cut a3", "heal")] {
        supervisor.control(fault, 0, "").await;
        let before = kills();
        sleep(A_WHILE).await;
        assert_eq!(kills(), before, "after {fault}");

        supervisor.control(cure, 0, "").await;
        daemons.wait_for("a kill", async |_| (kills() > before).then_some(())).await;
    }
}

#[tokio::test]
async fn commands_may_be_repeated_and_wrong_ones_change_nothing() {
    // The path is too long for a socket's address, and a killed supervisor has left a socket there.
    let daemons = Daemons::prepare(&"by-hand-".repeat(15), (1, 2, 1), "");
    Supervisor::ready(&daemons, &["up"]).await.signal(Signal::KILL);
    wait_until_free(&daemons).await;
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    let socket = supervisor.data_dir.join("supervisor.sock");
    assert_eq!(socket.metadata().unwrap().permissions().mode() & 0o777, 0o600);

    for (line, code, words) in [
        (format!("up --cluster {}", daemons.file.display()).as_str(), 1, "already running in"),
        ("kill a1 a9", 1, "no process is called \"a9\""),
        ("start a1", 0, "up already"),
        ("resume a1", 0, "not paused"),
        ("heal", 0, "nothing is cut"),
        ("kill leader", 0, "is killed"),
        ("kill p1,p2", 0, "is killed; p"),
        ("kill p1,p2", 0, "p1 and p2 are down already"),
        ("pause a1 p1", 1, "p1 is down"),
        ("pause l1", 0, "l1 is paused"),
        ("pause l1", 0, "l1 is paused already"),
        ("start l1", 1, "`resume`"),
        ("restart l1", 0, "l1 is restarted"),
        ("pause a1", 0, "no quorum"),
    ] {
        supervisor.control(line, code, words).await;
    }
    assert_eq!(supervisor.row("a1").await[2..4], ["paused", "0"]);
    supervisor.stop(&daemons).await;
    assert!(!socket.exists());
}

#[tokio::test]
async fn a_fault_of_the_leader_is_undone_by_the_same_name() {
    let daemons = Daemons::prepare("by-hand-leader", (1, 2, 1), "");
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    for (fault, cure, done) in [("pause", "resume", "is resumed"), ("kill", "start", "is started")] {
        daemons.client().put("k", "v").await.unwrap();
        supervisor.control(&format!("{fault} leader"), 0, "").await;
        supervisor.control(&format!("{cure} leader"), 0, done).await;
    }
}

#[tokio::test]
async fn data_is_corrupted_or_wiped_only_while_the_cluster_can_recover_it() {
    let daemons = Daemons::prepare(
        "by-hand-data",
        (3, 1, 2),
        "[tuning]\nsegment_bytes = 65536\ncheckpoint_bytes = 65536\n",
    );
    let supervisor = Supervisor::ready(&daemons, &["up"]).await;
    daemons.client().put("k", vec![7; 70_000]).await.unwrap();
    supervisor.control("wipe p1", 1, "only those store data").await;

    for (victim, other, refusal) in
        [(NodeId::from(LearnerId(1)), "l2", "last intact copy"), (AcceptorId(1).into(), "a2", "for a quorum")]
    {
        for _ in 0..2 {
            supervisor.control(&format!("corrupt {victim}"), 0, "synod admin scrub").await;
        }
        supervisor.control(&format!("corrupt {other}"), 1, refusal).await;
        supervisor.control(&format!("wipe {other}"), 1, refusal).await;

        let scrubbed = synod_admin::scrub(&daemons.cluster, &[victim], |_| {}).await.unwrap();
        says(&scrubbed.to_string(), &["repaired"]);
    }

    supervisor.control("wipe l2", 0, "l2 fetches the keys").await;
    supervisor.control("wipe a2", 0, "synod admin change --replace a2").await;
    assert!(daemons.client().get("k").await.unwrap().value.is_some());
    supervisor.control("wipe a3", 1, "--force").await;
    supervisor.control("wipe a3 --force", 0, "no quorum").await;

    supervisor.control("kill a1", 0, "a1 is killed").await;
    supervisor.control("corrupt a1 --force", 0, "will refuse to start").await;
}

#[tokio::test]
async fn a_scrub_that_takes_longer_than_its_interval_reports_a_result() {
    let settings =
        "[settings]\nscrub_interval_s = 1\nscrub_bytes_per_s = 262144\n[tuning]\nsegment_bytes = 1048576\n";
    let daemons = Daemons::prepare("by-hand-long-scrub", (1, 1, 1), settings);
    let _supervisor = Supervisor::ready(&daemons, &["up"]).await;
    daemons.client().put("k", vec![7; 500_000]).await.unwrap();

    let acceptor = [AcceptorId(1).into()];
    let scrub = synod_admin::scrub(&daemons.cluster, &acceptor, |_| {});
    assert!(timeout(DEADLINE, scrub).await.expect("the scrub never ends").unwrap().is_clean());
}
