//! Programs as a terminal's user sees them: piped into something that stops reading, interrupted,
//! given a wrong file, and started as their help says.

use std::io::{BufRead, BufReader, PipeWriter, Write, pipe};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use synod_protocol::message::Status;
use synod_protocol::{AcceptorId, LearnerId};
use synod_tests::{Daemons, command};

/// The exit code that a shell shows for a command ended by a closed pipe.
const UNREAD: Option<i32> = Some(141);

/// The end of a pipe that nobody reads.
fn unread() -> PipeWriter {
    pipe().unwrap().1
}

async fn output(child: Child) -> Output {
    tokio::task::spawn_blocking(|| child.wait_with_output().unwrap()).await.unwrap()
}

fn interrupt(child: &Child) {
    kill_process(Pid::from_child(child), Signal::INT).unwrap();
}

#[tokio::test]
async fn a_closed_pipe_ends_every_command_quietly() {
    let mut daemons = Daemons::formed("closed-pipe", (1, 1, 1)).await;
    let synod = |arguments: &[&str]| {
        let mut synod = command("synod");
        synod.arg("--cluster").arg(&daemons.file).args(arguments);
        synod
    };
    let backup = daemons.folder.join("backup");
    assert!(synod(&["put", "k", "v"]).status().unwrap().success());
    assert!(synod(&["backup", backup.to_str().unwrap()]).status().unwrap().success());
    let mut commands = vec![
        synod(&["get", "k"]),
        synod(&["status"]),
        synod(&["status", "--output", "json"]),
        synod(&["backup", "-"]),
        synod(&["verify-backup", backup.to_str().unwrap()]),
        synod(&["workload", "--calls", "10", "--keys", "1", "--clients", "1"]),
    ];
    let (acceptor, learner) = (AcceptorId(1), LearnerId(1));
    for command in &mut commands {
        ends_quietly(command);
    }
    daemons.stop(learner).await;
    daemons.stop(acceptor).await;
    for (program, tool, node) in [
        ("synod-acceptor", ["journal", "inspect"], daemons.data_dir(acceptor)),
        ("synod-acceptor", ["journal", "verify"], daemons.data_dir(acceptor)),
        ("synod-learner", ["store", "verify"], daemons.data_dir(learner)),
    ] {
        ends_quietly(command(program).args(tool).arg(node));
    }
}

#[track_caller]
fn ends_quietly(command: &mut Command) {
    // Like `command | true`: error messages go elsewhere, and none is about the pipe.
    let output = command.stdout(unread()).stderr(Stdio::piped()).output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), UNREAD, "{command:?}: {said}");
    assert!(!said.contains("pipe") && !said.contains("panicked"), "{command:?}: {said}");
    // Like `command 2>&1 | true`.
    let status = command.stdout(unread()).stderr(unread()).status().unwrap();
    assert!(status.code().is_some_and(|code| code != 101), "{command:?}: {status}");
}

/// A program whose messages nobody reads. It is killed when this is dropped.
struct Unattended {
    child: Child,
    _reader: Option<UnixStream>,
}

#[derive(Clone, Copy, PartialEq)]
enum Reader {
    Gone,
    Blocked,
}

impl Unattended {
    fn start(command: &mut Command, reader: Reader) -> Unattended {
        let (mut output, other_end) = UnixStream::pair().unwrap();
        output.set_nonblocking(true).unwrap();
        while output.write(&[0; 1024]).is_ok() {}
        output.set_nonblocking(false).unwrap();

        let _reader = (reader == Reader::Blocked).then_some(other_end);
        let output = OwnedFd::from(output);
        let child =
            command.stdin(Stdio::null()).stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        Unattended { child, _reader }
    }
}

impl Drop for Unattended {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[tokio::test]
async fn long_running_programs_go_on_when_nobody_reads_their_messages() {
    for reader in [Reader::Gone, Reader::Blocked] {
        let daemons = Daemons::prepare("unread", (3, 1, 1), "");
        let start = |program, line: &str| {
            Unattended::start(
                command(program)
                    .args(line.split(' '))
                    .env("SYNOD_CLUSTER", &daemons.file)
                    .env("SYNOD_DEADLINE_MS", "30s")
                    .current_dir(&daemons.folder),
                reader,
            )
        };
        let timeline =
            || std::fs::read_to_string(daemons.folder.join("data/timeline.jsonl")).unwrap_or_default();
        let restarts = || timeline().matches("restarted").count();
        let mut supervisor =
            start("synod-supervisor", "chaos --interval-ms 200 --downtime-ms 50 --data-dir data");
        daemons.wait_for("a restart", async |_| (restarts() > 0).then_some(())).await;

        let ports = synod_tests::Block::claim();
        let address = ports.addresses().next().unwrap();
        let mut gateway = start("synod-gateway", &format!("--listen {address}"));
        let mut archive = start("synod", "archive archive");
        let mut candidate = start("synod", "elect election me");
        let _lock = start("synod", "lock lock -- touch locked");
        daemons.wait_for("the lock", async |_| daemons.folder.join("locked").metadata().ok()).await;
        daemons.wait_for("the archive", async |_| daemons.folder.join("archive").metadata().ok()).await;
        daemons.wait_for("the gateway", async |_| std::net::TcpStream::connect(&address).ok()).await;

        for service in [&supervisor, &gateway, &archive] {
            synod_tests::signal(service.child.id(), Signal::HUP);
        }
        let before = restarts();
        daemons.wait_for("more restarts", async |_| (restarts() > before + 1).then_some(())).await;
        for (name, program) in
            [("gateway", &mut gateway), ("archive", &mut archive), ("elect", &mut candidate)]
        {
            assert_eq!(program.child.try_wait().unwrap(), None, "{name}");
        }

        interrupt(&supervisor.child);
        assert_eq!(supervisor.child.wait().unwrap().code(), Some(0), "stopped as asked");
        let last = timeline().lines().last().unwrap().to_string();
        assert!(last.contains("\"event\":\"stopped\"") && last.contains("SIGINT"), "{last}");
    }
}

#[tokio::test]
async fn a_server_starts_and_stops_while_its_log_is_blocked() {
    let daemons = Daemons::prepare("blocked-log", (1, 1, 1), "");
    let ports = synod_tests::Block::claim();
    let addresses = Vec::from_iter(ports.addresses().take(2));
    let mut server = command("synod-server");
    server.args(["--listen", &addresses[0], "--gateway", &addresses[1], "--data-dir", "data"]);
    let mut server = Unattended::start(server.current_dir(&daemons.folder), Reader::Blocked);

    // The server announces its readiness at about the time of the first answer.
    for _ in 0..3 {
        let mut put = command("synod");
        put.args(["--endpoints", &addresses[0], "--deadline-ms", "30s", "put", "k", "v"]);
        assert!(put.status().unwrap().success());
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
    }

    interrupt(&server.child);
    let child = std::cell::RefCell::new(&mut server.child);
    assert!(daemons.wait_for("the exit", async |_| child.borrow_mut().try_wait().unwrap()).await.success());
}

#[tokio::test]
async fn a_workload_that_is_interrupted_reports_and_leaves_no_keys() {
    let daemons = Daemons::formed("interrupted", (1, 1, 1)).await;
    let mut workload = command("synod");
    workload.arg("--cluster").arg(&daemons.file).args(["workload", "--seconds", "3600"]);
    let child = workload.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let keys = async |daemons: &Daemons| match daemons.status(LearnerId(1)).await {
        Some(Status::Learner(status)) => Some(status.keys),
        _ => None,
    };
    daemons.wait_for("keys", async |daemons| keys(daemons).await.filter(|keys| *keys > 100)).await;
    interrupt(&child);
    let output = output(child).await;
    let timeline = String::from_utf8(output.stdout).unwrap();
    assert_eq!(output.status.code(), Some(0), "{timeline}");
    assert!(timeline.contains(" ok, 0 failed") && timeline.contains("wrong answers  0"), "{timeline}");
    assert_eq!(keys(&daemons).await, Some(0));
}

#[tokio::test]
async fn a_cluster_file_that_does_not_match_is_reported_at_once() {
    let daemons = Daemons::formed("mismatch", (1, 1, 2)).await;
    let other = daemons.folder.join("other.toml");
    let text = std::fs::read_to_string(&daemons.file).unwrap();
    std::fs::write(&other, format!("{text}\n[limits]\nsessions = 7\n")).unwrap();
    for arguments in [&["get", "k"][..], &["put", "k", "v"], &["backup", "never"]] {
        let mut synod = command("synod");
        synod.arg("--cluster").arg(&other).args(arguments);
        // With this deadline, a test that waits for it would never end.
        let child = synod.args(["--deadline-ms", "86400000"]).stderr(Stdio::piped()).spawn().unwrap();
        let output = output(child).await;
        let said = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(2), "{said}");
        assert!(said.contains("doesn't match the running cluster"), "{said}");
    }
}

#[tokio::test]
async fn each_daemon_starts_as_its_help_says() {
    for (program, node) in [("synod-acceptor", "a1"), ("synod-proposer", "p1"), ("synod-learner", "l1")] {
        let mut daemons = Daemons::prepare("example", (1, 1, 1), "");
        let help = String::from_utf8(command(program).arg("--help").output().unwrap().stdout).unwrap();
        let line = help.lines().skip_while(|line| *line != "Example:").nth(1).unwrap();
        let data = daemons.folder.join("data");
        let example = line
            .replace("deploy/local.toml", daemons.file.to_str().unwrap())
            .replace(&format!("/var/lib/synod/{node}"), data.to_str().unwrap());
        let mut words = example.split_whitespace();
        assert_eq!(words.next(), Some(program));
        let mut daemon = command(program);
        let child = daemon.args(words).arg("--lifeline").stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = child.unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut said = String::new();
        while !said.contains("listening") {
            said = lines.next().unwrap_or_else(|| panic!("`{example}` ended: {said}")).unwrap();
        }
        drop(child.stdin.take());
        assert!(child.wait().unwrap().success());
        daemons.kill_all();
    }
}

#[tokio::test]
async fn a_hangup_ends_no_daemon() {
    let daemons = Daemons::formed("hangup", (1, 1, 1)).await;
    for (node, pid) in daemons.pids() {
        synod_tests::signal(pid, Signal::HUP);
        daemons
            .wait_for("it to say that it goes on", async |daemons| {
                daemons.log(node).contains("ignoring SIGHUP").then_some(())
            })
            .await;
        assert!(daemons.status(node).await.is_some(), "{node} is gone");
    }
}
