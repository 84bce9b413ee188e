//! The supervisor as a user runs it: what it starts, restarts and leaves behind, and what it says
//! when it can't start.

mod by_hand;
mod changes;
mod starved;

use std::collections::BTreeMap;
use std::fs::File;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use synod_protocol::{LearnerId, NodeId};
use synod_tests::{Block, Daemons, binary, command};

/// A supervisor whose output goes to a file. It is killed when the test ends.
pub(crate) struct Supervisor {
    pub(crate) child: Child,
    printed: PathBuf,
    pub(crate) data_dir: PathBuf,
}

impl Supervisor {
    pub(crate) fn start(daemons: &Daemons, arguments: &[&str]) -> Supervisor {
        let printed = daemons.folder.join("supervisor.txt");
        let data_dir = daemons.folder.join("data");
        let out = File::create(&printed).unwrap();
        let mut command = command("synod-supervisor");
        command.args(arguments).arg("--cluster").arg(&daemons.file).arg("--data-dir").arg(&data_dir);
        let child =
            command.stdin(Stdio::null()).stdout(out.try_clone().unwrap()).stderr(out).spawn().unwrap();
        Supervisor { child, printed, data_dir }
    }

    pub(crate) async fn ready(daemons: &Daemons, arguments: &[&str]) -> Supervisor {
        let supervisor = Supervisor::start(daemons, arguments);
        supervisor.prints(daemons, "ready: ").await;
        supervisor
    }

    async fn prints(&self, daemons: &Daemons, words: &str) {
        daemons.wait_for(words, async |_| self.printed().find(words)).await;
    }

    /// Runs a command beside it, which must exit with `code` and print `words`.
    pub(crate) async fn control(&self, line: &str, code: i32, words: &str) -> String {
        let mut control = command("synod-supervisor");
        control.args(line.split(' ')).arg("--data-dir").arg(&self.data_dir);
        let output = tokio::task::spawn_blocking(move || control.output()).await.unwrap().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(
            output.status.code() == Some(code) && text.contains(words),
            "{line}: {}: {text}",
            output.status
        );
        text
    }

    /// The columns that `ps` prints for a process.
    async fn row(&self, id: &str) -> Vec<String> {
        let table = self.control("ps", 0, id).await;
        let row = table.lines().find(|row| row.starts_with(id)).unwrap();
        row.split("  ").map(str::trim).filter(|column| !column.is_empty()).map(String::from).collect()
    }

    async fn exit_code(&mut self, daemons: &Daemons) -> Option<i32> {
        daemons.wait_for("the supervisor's end", async |_| has_ended(self.child.id()).then_some(())).await;
        self.child.wait().unwrap().code()
    }

    async fn stop(mut self, daemons: &Daemons) {
        self.signal(Signal::TERM);
        assert_eq!(self.exit_code(daemons).await, Some(0));
    }

    pub(crate) fn printed(&self) -> String {
        std::fs::read_to_string(&self.printed).unwrap()
    }

    /// The process ids in the table that it prints.
    fn pids(&self) -> BTreeMap<String, u32> {
        let row = |line: &str| {
            let mut words = line.split_whitespace();
            let (id, pid) = (words.next()?.to_string(), words.next()?.parse().ok()?);
            id.starts_with(['a', 'p', 'l']).then_some((id, pid))
        };
        self.printed().lines().filter_map(row).collect()
    }

    fn signal(&self, signal: Signal) {
        send(self.child.id(), signal);
    }

    /// Whether the latest run in the timeline has this event; with `node`, for that node.
    fn has_event(&self, event: &str, node: Option<&str>) -> Option<()> {
        let lines = std::fs::read_to_string(self.data_dir.join("timeline.jsonl")).unwrap_or_default();
        let start = lines.rfind(r#""event":"started""#).and_then(|at| lines[..at].rfind('\n')).unwrap_or(0);
        let lines =
            lines[start..].lines().filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok());
        let mut fitting =
            lines.filter(|line| line["event"] == event && node.is_none_or(|node| line["node"] == node));
        fitting.next().map(|_| ())
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _waited = self.child.wait();
        if std::thread::panicking() {
            eprintln!("the supervisor printed:\n{}", self.printed());
        }
    }
}

fn send(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
}

/// Whether a process has ended. (Its parent may not have collected it yet.)
fn has_ended(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['Z', 'X']))
}

/// Waits until every address of the cluster is free again.
async fn wait_until_free(daemons: &Daemons) {
    daemons
        .wait_for("every port to be free", async |daemons| {
            daemons.cluster.nodes().all(|(_, address)| TcpListener::bind(address).is_ok()).then_some(())
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn up_forms_a_new_cluster_restarts_what_dies_and_stops_on_a_signal() {
    let daemons = Daemons::prepare("supervisor-up", (3, 2, 2), "");
    let mut supervisor = Supervisor::start(&daemons, &["up"]);
    daemons.wait_for("the first leader", async |_| supervisor.has_event("elected", None)).await;
    assert!(supervisor.has_event("formed", None).is_some());
    let pids = supervisor.pids();
    assert_eq!(
        pids.keys().map(String::as_str).collect::<Vec<_>>(),
        ["a1", "a2", "a3", "l1", "l2", "p1", "p2"]
    );
    send(pids["l2"], Signal::KILL);
    daemons.wait_for("l2 to be restarted", async |_| supervisor.has_event("restarted", Some("l2"))).await;
    assert!(supervisor.has_event("died", Some("l2")).is_some());
    let l2 = NodeId::from(LearnerId(2));
    daemons.wait_for("l2 to answer", async |daemons| daemons.status(l2).await).await;
    supervisor.signal(Signal::TERM);
    let status = tokio::task::block_in_place(|| supervisor.child.wait().unwrap());
    assert_eq!(status.code(), Some(0));
    assert!(supervisor.has_event("stopped", None).is_some());
    assert!(pids.values().all(|pid| has_ended(*pid)), "{pids:?}");
    for id in pids.keys() {
        assert!(supervisor.data_dir.join("logs").join(format!("{id}.log")).is_file(), "no log of {id}");
    }

    // The same again: the cluster exists, and isn't formed again.
    std::fs::remove_file(supervisor.data_dir.join("timeline.jsonl")).unwrap();
    let mut supervisor = Supervisor::start(&daemons, &["up"]);
    daemons.wait_for("a leader", async |_| supervisor.has_event("elected", None)).await;
    assert!(supervisor.has_event("formed", None).is_none());
    supervisor.signal(Signal::INT);
    let status = tokio::task::block_in_place(|| supervisor.child.wait().unwrap());
    assert_eq!(status.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_supervisor_killed_with_kill_9_leaves_no_orphan() {
    let daemons = Daemons::prepare("supervisor-killed", (3, 1, 1), "");
    let supervisor = Supervisor::start(&daemons, &["chaos", "--interval-ms", "300", "--downtime-ms", "100"]);
    daemons.wait_for("a restart", async |_| supervisor.has_event("restarted", None)).await;
    let pids = supervisor.pids();
    assert_eq!(pids.len(), 5);
    supervisor.signal(Signal::KILL);
    wait_until_free(&daemons).await;
    daemons
        .wait_for("every process to end", async |_| pids.values().all(|pid| has_ended(*pid)).then_some(()))
        .await;
}

#[tokio::test]
async fn a_gateway_is_started_again_and_ends_with_its_supervisor() {
    let (daemons, ports) = (Daemons::prepare("supervisor-gateway", (1, 1, 1), ""), Block::claim());
    let address = ports.addresses().next().unwrap();
    let text = std::fs::read_to_string(&daemons.file).unwrap();
    std::fs::write(&daemons.file, format!("gateways = [{address:?}]\n{text}")).unwrap();
    let supervisor = Supervisor::start(&daemons, &["up"]);
    let gateway_after = async |line: &str| {
        daemons.wait_for(line, async |_| supervisor.printed().find(line)).await;
        TcpStream::connect(&address).unwrap();
        let children = format!("/proc/{0}/task/{0}/children", supervisor.child.id());
        let children = std::fs::read_to_string(children).unwrap();
        let mut children = children.split_whitespace().map(|pid| pid.parse::<u32>().unwrap());
        children.find(|pid| supervisor.pids().values().all(|role| role != pid)).unwrap()
    };
    send(gateway_after("ready to serve").await, Signal::KILL);
    let second = gateway_after("listening again").await;
    supervisor.signal(Signal::KILL);
    daemons.wait_for("the gateway to end", async |_| has_ended(second).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn chaos_kills_and_restarts_for_a_while_and_ends() {
    let daemons = Daemons::prepare("supervisor-chaos", (3, 2, 2), "");
    let arguments = [
        "chaos",
        "--interval-ms",
        "400",
        "--downtime-ms",
        "50-200",
        "--roles",
        "acceptor,proposer,learner",
        "--for",
        "4",
    ];
    let mut supervisor = Supervisor::start(&daemons, &arguments);
    let status = tokio::task::block_in_place(|| supervisor.child.wait().unwrap());
    assert_eq!(status.code(), Some(0));
    assert!(
        supervisor.has_event("fault", None).is_some() && supervisor.has_event("restarted", None).is_some()
    );
    assert!(supervisor.printed().contains("--seed "));
    wait_until_free(&daemons).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_small_demo_passes() {
    let daemons = Daemons::prepare("supervisor-demo", (5, 3, 3), "");
    let seed = daemons.seed.to_string();
    let arguments = ["demo", "--seconds", "6", "--clients", "4", "--interval-ms", "900", "--seed", &seed];
    let mut supervisor = Supervisor::start(&daemons, &arguments);
    let status = tokio::task::block_in_place(|| supervisor.child.wait().unwrap());
    let printed = supervisor.printed();
    assert!(printed.lines().any(|line| line == "verdict: PASS"), "{printed}");
    assert_eq!(status.code(), Some(0), "{printed}");
    assert!(supervisor.has_event("fault", None).is_some());
    println!("{printed}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_short_soak_passes_and_one_with_bounds_too_small_fails() {
    for (bound, verdict, code) in [("2048", "verdict: PASS", 0), ("1", "verdict: FAIL: a1 used", 1)] {
        let daemons = Daemons::prepare("supervisor-soak", (5, 3, 3), "");
        let seed = daemons.seed.to_string();
        let arguments = [
            ["soak", "--puts", "20000", "--keys", "2000", "--clients", "32", "--interval-ms", "60"]
                .as_slice(),
            &["--acceptor-disk-mib", bound, "--seed", &seed],
        ];
        let mut supervisor = Supervisor::start(&daemons, &arguments.concat());
        let status = tokio::task::block_in_place(|| supervisor.child.wait().unwrap());
        let printed = supervisor.printed();
        assert!(printed.lines().any(|line| line.starts_with(verdict)), "{printed}");
        assert_eq!(status.code(), Some(code), "{printed}");
        assert!(printed.contains("the hash chains of 3 learners are equal"), "{printed}");
        assert!(
            supervisor.has_event("sizes", None).is_some() && supervisor.has_event("fault", None).is_some()
        );
    }
}

/// Runs `up`, which must fail with an error that contains `words`, without starting anything.
fn refused(arguments: &[&str], cluster: &Path, words: &[&str]) {
    let mut command: Command = command("synod-supervisor");
    let data_dir = cluster.with_extension("data");
    command.args(arguments).arg("--cluster").arg(cluster).arg("--data-dir").arg(&data_dir);
    let Output { status, stdout, stderr } = command.stdin(Stdio::null()).output().unwrap();
    let (stdout, stderr) = (String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    assert_eq!((status.code(), stdout.as_ref()), (Some(1), ""), "{stderr}");
    for word in words {
        assert!(stderr.contains(word), "{word:?} isn't in:\n{stderr}");
    }
    assert!(!data_dir.exists(), "{} was made", data_dir.display());
}

#[tokio::test]
async fn what_cannot_start_is_said_before_anything_starts() {
    let daemons = Daemons::prepare("supervisor-refused", (3, 1, 1), "");
    let text = std::fs::read_to_string(&daemons.file).unwrap();
    let file = |name: &str, text: &str| {
        let path = daemons.folder.join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    refused(&["up"], &daemons.folder.join("missing.toml"), &["missing.toml", "--cluster"]);
    refused(&["up"], &file("bad.toml", &text.replace("[tuning]", "[tunning]")), &["bad.toml", "tunning"]);
    let remote = text.replacen("127.0.0.1", "s1.example", 1);
    refused(&["up"], &file("remote.toml", &remote), &["a1 (s1.example:", "not on this host", "--only"]);
    let empty = daemons.folder.display().to_string();
    refused(&["up", "--bin-dir", &empty], &daemons.file, &["synod-acceptor", "--bin-dir"]);
    refused(&["chaos", "--at-once", "2"], &daemons.file, &["--beyond-quorum"]);
    let (node, address) = daemons.cluster.nodes().nth(3).unwrap();
    let _holder = TcpListener::bind(address).unwrap();
    refused(&["up"], &daemons.file, &[address, &node.to_string(), "ss -ltnp"]);
    assert!(binary("synod-supervisor").is_file());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn up_tells_of_lost_directories_and_forms_no_cluster_over_a_learners_data() {
    let daemons = Daemons::prepare("supervisor-losses", (3, 1, 1), "");
    for (lost, words) in [
        ("", &["ready: "][..]),
        ("a1", &["change --replace a1`", "ready: "]),
        ("a1 a2 a3", &["admin recover"]),
    ] {
        lost.split_whitespace()
            .for_each(|id| std::fs::remove_dir_all(daemons.folder.join("data").join(id)).unwrap());
        let mut supervisor = Supervisor::start(&daemons, &["up"]);
        for word in words {
            daemons.wait_for(word, async |_| supervisor.printed().contains(word).then_some(())).await;
        }
        assert_eq!(supervisor.printed().contains("ready: "), words.contains(&"ready: "));
        if lost.is_empty() {
            daemons.client().put("kept", "").await.unwrap();
        }
        let form =
            command("synod").arg("--cluster").arg(&daemons.file).args(["admin", "form"]).output().unwrap();
        assert_eq!(form.status.success(), lost.is_empty(), "{form:?}");
        supervisor.signal(Signal::TERM);
        tokio::task::block_in_place(|| supervisor.child.wait().unwrap());
    }
}
