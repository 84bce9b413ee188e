//! The replies that clients get while one thing after another fails.
//!
//! Tests start in the order of their names, and here is the longest: others run beside it.

use synod_tests::Daemons;

use crate::supervisor::Supervisor;

/// Runs a torture to its end. Returns its exit code, its output, and its report.
async fn torture(name: &str, arguments: &[&str]) -> (Option<i32>, String, serde_json::Value) {
    let daemons = Daemons::prepare(name, (5, 3, 3), "");
    let seed = daemons.seed.to_string();
    let arguments = [&["torture", "--seed", &seed], arguments].concat();
    let mut supervisor = Supervisor::start(&daemons, &arguments);
    let status = tokio::task::block_in_place(|| supervisor.child.wait().unwrap());
    let printed = supervisor.printed();
    println!("{printed}");
    let report = std::fs::read_to_string(supervisor.data_dir.join("report.json")).unwrap();
    (status.code(), printed, serde_json::from_str(&report).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn i9_every_call_is_answered_rightly_and_in_time_whatever_fails() {
    let minutes = std::env::var("SYNOD_TORTURE_MINUTES").unwrap_or("0.5".into());
    let (code, printed, report) = torture("torture", &["--minutes", &minutes]).await;
    assert_eq!(code, Some(0), "{printed}");
    assert_eq!(report["failures"], serde_json::json!([]));
    assert!(report["calls"]["ok"].as_u64() > Some(1_000), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn s2_a_torture_finds_what_disks_lose_that_lie_about_their_syncs() {
    let arguments = ["--lying-disks", "--only", "kill every process"];
    let (code, printed, report) = torture("lying-disks", &arguments).await;
    assert_eq!(code, Some(1), "{printed}");
    assert!(report["failures"][0].as_str().unwrap().contains("responses were wrong"), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn i9_servers_and_daemons_in_one_cluster_answer_rightly_too() {
    let arguments = ["--servers", "1,3,4", "--minutes", "0.05", "--only", "two faults"];
    let (code, printed, report) = torture("torture-servers", &arguments).await;
    assert_eq!(code, Some(0), "{printed}");
    assert!(report["rounds"].as_u64() > Some(0) && report["calls"]["ok"].as_u64() > Some(0), "{report}");
    let pid = |node| {
        let row = printed.lines().find_map(|line| line.trim_start().strip_prefix(node)).unwrap();
        row.split_whitespace().next().unwrap().parse::<u32>().unwrap()
    };
    assert!(pid("a1") == pid("p1") && pid("a3") == pid("l3") && pid("a2") != pid("l2"), "{printed}");
}
