//! The processes' Prometheus metrics, and what is built on them: alerts and a dashboard.

use std::collections::BTreeSet;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use synod_admin::ScopedCluster;
use synod_client::{Client, Options};
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId};
use synod_supervisor::local_cluster::OwnedProcess;
use synod_tests::{DEADLINE, Daemons, command, compile, new_folder};

use crate::http::get;

/// No key and no value may appear in a metric.
const SECRET: &str = "hidden-from-everybody";

/// The whole response to a request for the metrics that has this `Host`.
fn metrics_for_host(daemons: &Daemons, node: NodeId, host: &str) -> String {
    let mut stream = std::net::TcpStream::connect(daemons.cluster.address(node).unwrap()).unwrap();
    stream.write_all(format!("GET /metrics HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes()).unwrap();
    std::io::read_to_string(stream).unwrap()
}

fn deploy(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/metrics").join(name)
}

/// The names of our metrics in a text.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|letter: char| !(letter.is_ascii_alphanumeric() || letter == '_'));
    words
        .filter(|word| word.starts_with("synod_") || word.starts_with("process_"))
        .filter(|word| *word != "synod_")
        .map(String::from)
        .collect()
}

/// The queries of the dashboard, as a user would see them.
fn queries() -> Vec<String> {
    let text = std::fs::read_to_string(deploy("dashboard.json")).unwrap();
    let board: serde_json::Value = serde_json::from_str(&text).unwrap();
    let panels = board["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    let filled = |target: &serde_json::Value| {
        target["expr"].as_str().unwrap().replace("$job", "synod").replace("$__rate_interval", "1m")
    };
    targets.map(filled).collect()
}

/// The metrics that alerts and dashboard ask for in vain. Only processes with certificates report
/// their expiry.
fn missing_from(reported: &BTreeSet<String>) -> Vec<String> {
    let asked = queries().join("\n") + &std::fs::read_to_string(deploy("alerts.yml")).unwrap();
    names(&asked)
        .difference(reported)
        .filter(|name| *name != "synod_certificate_end_seconds")
        .cloned()
        .collect()
}

/// Runs promtool. False if it isn't installed.
fn promtool(arguments: &[&str], file: Option<&Path>, input: Stdio) -> bool {
    match Command::new("promtool").args(arguments).args(file).stdin(input).output() {
        Err(_) => {
            synod_tests::skip("promtool isn't there; it comes with Prometheus");
            false
        }
        Ok(output) => {
            let reported = [output.stdout, output.stderr].concat();
            assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&reported));
            true
        }
    }
}

#[tokio::test]
async fn processes_report_their_metrics_and_readiness() {
    let mut daemons = Daemons::prepare("metrics", (3, 2, 1), "");
    daemons.start_all();
    let (a1, p1, l1) = (AcceptorId(1).into(), ProposerId(1).into(), LearnerId(1).into());
    daemons.wait_for("a1 to answer", async |daemons| daemons.status(a1).await).await;
    let (code, text) = get(&daemons, a1, "/readyz").await;
    assert!(code == 503 && text.contains("hasn't joined a cluster"), "{code} {text}");
    assert_eq!(get(&daemons, a1, "/livez").await.0, 200, "it lives, though it isn't ready");
    daemons.form().await;
    daemons.wait_until_serving().await;
    let client = Client::connect(daemons.cluster.clone(), Options::default());
    for _ in 0..10 {
        client.put(SECRET, SECRET).await.unwrap();
    }
    let mut reported = BTreeSet::new();
    for node in daemons.nodes() {
        let ready = async |daemons: &Daemons| (get(daemons, node, "/readyz").await.0 == 200).then_some(());
        daemons.wait_for(&format!("{node} to be ready"), ready).await;
        for (host, code) in [("localhost:1", "200"), ("localhost.other.example", "421")] {
            assert_eq!(&metrics_for_host(&daemons, node, host)[9..12], code, "{node} as {host}");
        }
        let (code, page) = get(&daemons, node, "/metrics").await;
        assert!(code == 200 && !page.contains(SECRET) && !daemons.log(node).contains(SECRET), "{page}");
        let file = daemons.folder.join(format!("{node}.metrics"));
        std::fs::write(&file, &page).unwrap();
        promtool(&["check", "metrics"], None, std::fs::File::open(&file).unwrap().into());
        reported.extend(names(&page));
    }
    let page = get(&daemons, l1, "/metrics").await.1;
    assert!(page.contains("\nsynod_learner_writes_total 10\n"), "{page}");
    assert!(page.contains("\nsynod_peer_up{peer=\"p1\"} 1\n"), "{page}");
    let start = |page: &str| page.lines().find(|line| line.starts_with("process_start")).unwrap().to_string();
    for _ in 0..5 {
        assert_eq!(start(&page), start(&get(&daemons, l1, "/metrics").await.1));
    }
    assert_eq!(missing_from(&reported), ["synod_healthy", "synod_role_up"], "only a server has these");
    daemons.kill(AcceptorId(1));
    daemons.kill(AcceptorId(2));
    for node in [p1, l1] {
        let lonely = async |daemons: &Daemons| (get(daemons, node, "/readyz").await.0 == 503).then_some(());
        daemons.wait_for("it to miss its quorum", lonely).await;
    }
    assert_eq!(get(&daemons, p1, "/keys").await.0, 404);
}

#[tokio::test]
async fn one_page_of_a_server_has_all_that_alerts_and_dashboard_ask_for() {
    let daemons = Daemons::prepare("server-metrics", (1, 1, 1), "");
    let mut server = command("synod-server");
    server.args([
        "--cluster",
        "cluster.toml",
        "--data-dir",
        ".",
        "--new-cluster",
        "--lifeline",
        "--log",
        "error",
    ]);
    let _server = OwnedProcess::spawn(server.current_dir(&daemons.folder).stdin(Stdio::piped())).unwrap();
    let client = Client::connect(daemons.cluster.clone(), Options::default());
    daemons.wait_for("a put", async |_| client.put(SECRET, SECRET).await.ok()).await;
    let all_are_up = async |daemons: &Daemons| {
        let (_, page) = get(daemons, AcceptorId(1).into(), "/metrics").await;
        let is_up = |node| page.contains(&format!("\nsynod_role_up{{node=\"{node}\"}} 1\n"));
        ["a1", "p1", "l1"].into_iter().all(is_up).then_some(page)
    };
    let page = daemons.wait_for("all roles to be up", all_are_up).await;
    assert_eq!(missing_from(&names(&page)), [""; 0]);
    assert!(page.lines().all(|line| line.starts_with("synod_") == line.contains("node=\"")), "{page}");
    let file = daemons.folder.join("metrics");
    std::fs::write(&file, &page).unwrap();
    promtool(&["check", "metrics"], None, std::fs::File::open(&file).unwrap().into());
}

#[tokio::test]
async fn metrics_are_served_under_the_names_of_the_host_whitelist() {
    let mut daemons = Daemons::prepare("host-whitelist", (1, 1, 1), "");
    let (a1, p1, l1) = (AcceptorId(1).into(), ProposerId(1).into(), LearnerId(1).into());
    daemons.start_with(a1, &["--host-whitelist", "one.example,two.example"]);
    daemons.start_with(p1, &["--host-whitelist", "*"]);
    daemons.start_as(l1, |command| _ = command.env("SYNOD_HOST_WHITELIST", "two.example"));
    daemons.form().await;
    daemons.wait_until_serving().await;
    for (node, other) in [(a1, "421"), (p1, "200"), (l1, "421")] {
        for (host, code) in [("localhost", "200"), ("Two.example:9090", "200"), ("two.example.other", other)]
        {
            let response = metrics_for_host(&daemons, node, host);
            assert_eq!(&response[9..12], code, "{node} as {host}");
            assert_eq!(response.contains("--host-whitelist"), code == "421", "{response}");
        }
    }
}

/// A daemon that loads its data until a line comes.
const SLOW: &str = r#"
    use synod_daemon::{Arguments, RoleKind};
    use synod_proposer::{Config, Proposer};
    #[derive(clap::Parser)]
    struct Flags { #[command(flatten)] daemon: Arguments }
    fn main() -> std::process::ExitCode {
        synod_daemon::main(RoleKind::Proposer, |flags: &Flags| flags.daemon.clone(), |_, setup| {
            std::io::stdin().lines().next();
            let config = Config::new(synod_protocol::ProposerId(1), 1, &setup.cluster);
            setup.run(Proposer::new(config), synod_protocol::role::NothingToPersist)
        })
    }"#;

#[tokio::test]
async fn a_process_that_still_loads_lives_and_asks_for_time_and_keeps_its_callers() {
    let (daemons, p1) =
        (Daemons::prepare("loading", (1, 1, 1), "[tuning]\nhello_timeout_ms = 30000"), ProposerId(1).into());
    let program =
        compile(SLOW, &["clap", "synod_daemon", "synod_proposer", "synod_protocol"], &daemons.folder);
    // The path of a socket must be short.
    let folder = std::fs::File::open(&daemons.folder).unwrap();
    let reported = UnixDatagram::bind(format!("/proc/self/fd/{}/told", folder.as_raw_fd())).unwrap();
    reported.set_read_timeout(Some(DEADLINE)).unwrap();
    let mut slow = Command::new(program);
    slow.args(["--id", "1", "--lifeline", "--log", "error", "--cluster", "cluster.toml"])
        .current_dir(&daemons.folder);
    let mut slow = slow.env("NOTIFY_SOCKET", "told").stdin(Stdio::piped()).spawn().unwrap();
    let mut state = [0; 64];
    reported.recv(&mut state).unwrap();
    assert!(state.starts_with(b"EXTEND_TIMEOUT_USEC="));
    drop(reported);
    let probes = async {
        assert_eq!(get(&daemons, p1, "/livez").await.0, 200);
        let (code, text) = get(&daemons, p1, "/readyz").await;
        assert!(code == 503 && text.contains("loading its data"), "{code} {text}");
        writeln!(slow.stdin.as_ref().unwrap()).unwrap();
    };
    let cluster = ScopedCluster::of(&daemons.cluster);
    tokio::join!(cluster.status(p1, DEADLINE), probes).0.unwrap();
    assert!(slow.wait().unwrap().success());
}

#[test]
fn alerts_ring_when_they_should_and_every_query_is_right() {
    let folder = new_folder("queries");
    let mut rules = String::from("groups:\n- name: dashboard\n  rules:\n");
    for (number, query) in queries().iter().enumerate() {
        rules += &format!("  - record: query:{number}\n    expr: '{query}'\n");
    }
    let file = folder.join("rules.yml");
    std::fs::write(&file, rules).unwrap();
    for (arguments, file) in [
        (["check", "rules"], file),
        (["test", "rules"], deploy("alerts_test.yml")),
        (["check", "config"], deploy("prometheus.yml")),
    ] {
        promtool(&arguments, Some(&file), Stdio::null());
    }
    std::fs::remove_dir_all(folder).unwrap();
}
