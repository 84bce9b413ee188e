//! The `synod` command as a process: exit codes, and what goes to which output. Its cluster is the
//! fake one of the client's tests.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

#[path = "../../client/tests/support/mod.rs"]
mod support;

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use support::fake::{Fake, prepared};
use synod_admin::ScopedCluster;
use synod_admin::bootstrap;
use synod_protocol::AcceptorId;
use synod_protocol::message::Formation;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, ChildStdin, ChildStdout};

/// A fake cluster with its file, which is removed at the end.
struct TestCluster {
    fake: Fake,
    file: PathBuf,
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // A file that is left behind harms nothing.
        let _left = std::fs::remove_file(&self.file);
    }
}

async fn cluster(name: &str) -> TestCluster {
    let fake = Fake::start().await;
    let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}.toml", std::process::id()));
    std::fs::write(&file, &fake.text).unwrap();
    TestCluster { fake, file }
}

impl TestCluster {
    /// Runs the command; the deadline is long unless the arguments say otherwise.
    async fn synod(&self, arguments: &[&str], stdin: &[u8]) -> Output {
        let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
        command.arg("--cluster").arg(&self.file).args(arguments);
        run(command, stdin.to_vec()).await
    }
}

async fn run(mut command: Command, stdin: Vec<u8>) -> Output {
    for (name, _) in std::env::vars_os()
        .filter(|(name, _)| name.to_string_lossy().starts_with("SYNOD_") && name != "SYNOD_MUTANT")
    {
        command.env_remove(name);
    }
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let work = move || {
        let mut child = command.spawn().unwrap();
        // A command that takes no input may be gone by then.
        let _gone = child.stdin.take().unwrap().write_all(&stdin);
        child.wait_with_output().unwrap()
    };
    tokio::task::spawn_blocking(work).await.unwrap()
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn messages(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

#[tokio::test]
async fn an_endpoint_that_speaks_another_protocol_is_described() {
    for (reply, expected) in [
        (
            &b"HTTP/1.1 400 Bad Request\r\n\r\n"[..],
            ["HTTP or gRPC server", "hint: use the address of a learner"],
        ),
        (&[0, 0, 0, 4, 0, 0, 0, 0, 0], ["HTTP or gRPC server", "hint: use the address of a learner"]),
        (b"SSH-2.0-test\r\n", ["isn't a Synod process", "hint: check that the cluster is running"]),
    ] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                // The command may exit at any moment.
                let _ = socket.write_all(reply).await;
                let _ = socket.read_to_end(&mut Vec::new()).await;
            }
        });

        let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
        command.args(["get", "k", "--endpoints", &address, "--deadline-ms", "2s"]);
        let said = messages(&run(command, Vec::new()).await);
        server.abort();
        assert!(expected.iter().all(|words| said.contains(words)), "{said}");
    }
}

#[tokio::test]
async fn put_get_and_delete_keep_data_and_messages_apart() {
    let cluster = cluster("data").await;
    let put = cluster.synod(&["put", "k", "-v"], b"").await;
    assert_eq!((code(&put), put.stdout.len()), (0, 0), "{}", messages(&put));
    assert!(messages(&put).starts_with("ok, slot "));
    let get = cluster.synod(&["get", "k"], b"").await;
    assert_eq!((code(&get), &get.stdout[..], messages(&get).as_str()), (0, &b"-v"[..], ""));
    let binary = b"\0\xff\n\r\n";
    assert_eq!(code(&cluster.synod(&["put", "k"], binary).await), 0);
    assert_eq!(cluster.synod(&["get", "k"], b"").await.stdout, binary);
    let table = cluster.synod(&["get", "k", "--output", "table"], b"").await;
    assert_eq!(table.stdout, b"k\t\\x00\\xff\\n\\r\\n\n", "shown as it can be typed");
    assert_eq!(code(&cluster.synod(&["put", "\\x00", "--escaped", r"\x00\xff"], b"").await), 0);
    assert_eq!(cluster.synod(&["get", "\\x00"], b"").await.stdout, b"\0\xff");
    let stale = cluster.synod(&["get", "--stale", "k"], b"").await;
    assert!(stale.stdout == binary && messages(&stale).starts_with("as of slot "));
    let delete = cluster.synod(&["delete", "k"], b"").await;
    assert_eq!((code(&delete), delete.stdout.len()), (0, 0));
    assert!(messages(&delete).starts_with("deleted"));
    let delete = cluster.synod(&["delete", "k"], b"").await;
    assert!(code(&delete) == 1 && messages(&delete).starts_with("the key didn't exist"));
    let get = cluster.synod(&["get", "k"], b"").await;
    assert_eq!((code(&get), get.stdout.len(), messages(&get).as_str()), (1, 0, "not found\n"));
    assert_eq!(cluster.fake.state().machine.sessions(), Vec::new(), "every session was ended");
}

#[tokio::test]
async fn a_mistyped_word_is_refused_with_the_nearest_known_one() {
    let cluster = cluster("typos").await;
    for (line, advice) in [
        ("put k --if-absnet", &["'--if-absent'", "KEY -- VALUE"][..]),
        ("put k --if-absnet v", &["'--if-absent'"]),
        ("put k --if-absnet --", &["'--if-absent'"]),
        ("put k -5 --if-not-exists", &["'--if-absent'"]),
        ("put k --ttl=60", &["'--lease'", "KEY -- VALUE"]),
        ("put k --prev-kv", &["KEY -- VALUE"]),
        ("set user v", &["'put'"]),
        ("rm k", &["'delete'"]),
        ("lease rm 1", &["'revoke'"]),
    ] {
        let as_arguments = cluster.synod(&Vec::from_iter(line.split(' ')), b"new").await;
        for output in [as_arguments, cluster.synod(&[], line.as_bytes()).await] {
            let said = messages(&output);
            assert!(code(&output) == 2 && advice.iter().all(|words| said.contains(words)), "{line}: {said}");
        }
    }
    assert_eq!(code(&cluster.synod(&["get", "k"], b"").await), 1);
    for value in [&["-5"][..], &["-----BEGIN"], &["-- a comment"], &["--two words"], &["--", "--meant"]] {
        cluster.synod(&[&["put", "k"], value].concat(), b"").await;
        assert_eq!(cluster.synod(&["get", "k"], b"").await.stdout, value[value.len() - 1].as_bytes());
    }
}

#[tokio::test]
async fn usage_and_a_bad_cluster_file_exit_with_2() {
    let cluster = cluster("usage").await;
    for arguments in [&["put"][..], &["fly"], &["get", "k", "--fast"], &["workload", "--put", "90"]] {
        let output = cluster.synod(arguments, b"").await;
        assert_eq!((code(&output), output.stdout.len()), (2, 0), "{arguments:?}: {}", messages(&output));
    }
    std::fs::write(&cluster.file, "name = \"x\"\nspeed = 3\n").unwrap();
    let output = cluster.synod(&["get", "k"], b"").await;
    assert!(code(&output) == 2 && messages(&output).contains("speed"), "{}", messages(&output));
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    command.args(["--cluster", "/nowhere.toml", "status"]);
    let output = run(command, Vec::new()).await;
    assert!(code(&output) == 2 && messages(&output).contains("/nowhere.toml"), "{}", messages(&output));
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    command.arg("status").env("XDG_DATA_HOME", cluster.file.with_extension("none"));
    let output = run(command, Vec::new()).await;
    assert!(code(&output) == 2 && messages(&output).contains("--cluster"), "{}", messages(&output));
}

#[tokio::test]
async fn no_quorum_unknown_and_refused_have_their_codes() {
    let cluster = cluster("codes").await;
    cluster.fake.state().leader = 0;
    let output = cluster.synod(&["--deadline-ms", "200", "put", "k", "v"], b"").await;
    assert!(code(&output) == 3 && messages(&output).contains("had no effect"), "{}", messages(&output));
    cluster.fake.state().leader = 1;
    cluster.fake.state().lose_calls = true;
    let output = cluster.synod(&["--deadline-ms", "1500", "put", "k", "v"], b"").await;
    assert!(
        code(&output) == 4 && messages(&output).contains("may have taken effect"),
        "{}",
        messages(&output)
    );
    cluster.fake.state().lose_calls = false;
    let long = vec![7; (1 << 20) + 1];
    let output = cluster.synod(&["put", "k"], &long).await;
    assert!(code(&output) == 1 && messages(&output).contains("1048576 bytes"), "{}", messages(&output));
}

#[tokio::test]
async fn status_prints_a_table_or_json() {
    let cluster = cluster("status").await;
    let unformed = cluster.synod(&["status"], b"").await;
    let table = String::from_utf8(unformed.stdout.clone()).unwrap();
    assert!(code(&unformed) == 3 && table.contains("not formed: 3 of 3"), "{table}");
    assert!(table.lines().any(|line| line.starts_with("l3") && line.contains(" no ")), "{table}");
    assert_eq!(code(&cluster.synod(&["admin", "form"], b"").await), 0);
    let json = cluster.synod(&["status", "--output", "json"], b"").await;
    let json_text = String::from_utf8(json.stdout.clone()).unwrap();
    let value: serde_json::Value = serde_json::from_str(&json_text).unwrap();
    assert_eq!((code(&json), &value["acceptors"]["more_failures"]), (0, &1.into()), "{json_text}");
}

#[tokio::test]
async fn top_without_a_terminal_names_status() {
    let cluster = cluster("top").await;
    let output = cluster.synod(&["top"], b"").await;
    assert_eq!((code(&output), output.stdout.len()), (2, 0));
    assert!(messages(&output).contains("`synod status`"), "{}", messages(&output));
}

#[tokio::test]
async fn admin_form_reports_its_result_first_and_refuses_a_lost_disk() {
    let cluster = cluster("form").await;
    cluster.fake.state().formations.insert(AcceptorId(2), prepared(77, 5));
    let formed = cluster.synod(&["admin", "form"], b"").await;
    assert_eq!((code(&formed), formed.stdout.len()), (0, 0));
    assert!(messages(&formed).starts_with("formed: cluster") && messages(&formed).lines().count() == 2);
    let again = cluster.synod(&["admin", "form"], b"").await;
    assert!(code(&again) == 0 && messages(&again).contains("already formed"), "{}", messages(&again));
    cluster.fake.state().formations.insert(AcceptorId(3), Formation::Empty);
    let lost = cluster.synod(&["admin", "form"], b"").await;
    assert!(code(&lost) == 1 && messages(&lost).contains("a3 has an empty disk"), "{}", messages(&lost));
}

#[tokio::test]
async fn a_cluster_is_formed_once_and_an_unfinished_formation_is_finished() {
    let fake = Fake::start().await;
    fake.state().formations.insert(AcceptorId(2), prepared(77, 5));
    let mut lines = Vec::new();
    let formed = bootstrap::form(&fake.cluster, Duration::ZERO, |acceptor, line| {
        lines.push(format!("{acceptor}: {line}"))
    })
    .await;
    let formed = formed.unwrap();
    assert!(!formed.already && formed.cluster.0 == 77);
    assert!(lines.iter().any(|line| line.starts_with("a3: prepared")), "{lines:?}");
    assert!(fake.state().formations.values().all(|formation| formation.cluster().is_some()));
    let again = bootstrap::form(&fake.cluster, Duration::ZERO, |_, _| {}).await.unwrap();
    assert!(again.already);
    fake.state().formations.insert(AcceptorId(1), Formation::Empty);
    let lost = bootstrap::form(&fake.cluster, Duration::ZERO, |_, _| {}).await.unwrap_err();
    assert!(lost.to_string().contains("a1 has an empty disk"), "{lost}");
    assert_eq!(fake.state().formations[&AcceptorId(1)], Formation::Empty);
}

#[tokio::test]
async fn the_status_poller_polls_until_a_condition_holds_or_the_deadline_passes() {
    let fake = Fake::start().await;
    let cluster = ScopedCluster::of(&fake.cluster);
    let acceptors = || cluster.poller([3, 1, 2].map(AcceptorId), Duration::from_secs(30));
    let (interval, now) = (Duration::from_millis(1), tokio::time::Instant::now());
    let mut polls = 0;
    let poller = acceptors();
    let third = poller.until(interval, now + Duration::from_secs(60), |replies| {
        polls += 1;
        (polls == 3).then(|| replies.iter().map(|(id, reply)| (id.0, reply.is_ok())).collect::<Vec<_>>())
    });
    assert_eq!(third.await, Some(vec![(3, true), (1, true), (2, true)]));
    assert_eq!(acceptors().until(interval, now, |_| None::<()>).await, None);
    assert_eq!(acceptors().until_each(interval, now, |_| async { Ok(true) }).await, Ok(()));
    let pending = acceptors().until_each(interval, now, |_| async { Ok(false) }).await;
    assert_eq!(pending, Err([3, 1, 2].map(AcceptorId).into()));
}

/// Programs spawn these futures. They are never polled here: compiling is the test.
#[test]
fn the_operators_futures_are_send() {
    fn is_send(_: impl Send) {}
    let _ = |cluster: &synod_protocol::Cluster, edit, target, key| {
        is_send(bootstrap::form(cluster, Duration::ZERO, |_, _| {}));
        is_send(synod_admin::membership::reconfigure(cluster, edit, Duration::ZERO, |_| {}));
        is_send(synod_admin::overview(cluster));
        is_send(synod_admin::status::status(cluster));
        is_send(synod_admin::upgrade(cluster, Duration::ZERO, |_| {}));
        is_send(synod_admin::divergence(cluster));
        is_send(synod_admin::explain::last_minute(cluster, 1));
        is_send(synod_admin::explain::slot_trace(
            cluster,
            Default::default(),
            synod_admin::explain::Stopwatch::start(),
            None,
        ));
        is_send(synod_backup::backup::back_up(cluster, target, Default::default(), |_| {}));
        is_send(synod_admin::history::key_history(cluster, key, Default::default(), |_, _| {}));
    };
}

#[tokio::test]
async fn workload_prints_one_object() {
    let cluster = cluster("workload").await;
    let arguments = ["workload", "--clients", "4", "--seconds", "1", "--keys", "8", "--output", "json"];
    let output = cluster.synod(&arguments, b"").await;
    assert_eq!(code(&output), 0, "{}", messages(&output));
    let value: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    for key in ["seconds", "ok", "failed", "unknown", "ops_per_s", "p50_us", "p99_us", "max_us"] {
        assert!(value[key].is_number(), "{key}: {value}");
    }
    assert_eq!(value["verification"]["keys"], 8);
    assert_eq!(output.stdout.iter().filter(|byte| **byte == b'\n').count(), 1);
    cluster.fake.state().leader = 0;
    let arguments = ["--deadline-ms", "100", "workload", "--put", "100"];
    let output = cluster
        .synod(&[&arguments[..], &["--seconds", "1", "--keys", "1", "--clients", "1"]].concat(), b"")
        .await;
    assert_eq!(code(&output), 3, "{}", messages(&output));

    let flags = ["--seconds", "2", "--rate", "5", "--per-second", "-", "--output", "json"];
    let output = cluster.synod(&[&arguments[..], &flags].concat(), b"").await;
    let rows = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<serde_json::Value>();
    let rows = Vec::from_iter(rows.map(Result::unwrap));
    let [first, .., summary] = &rows[..] else { panic!("{}", messages(&output)) };
    assert!(first["time"].is_number() && first["ok"] == 0 && first["p99_us"].is_null(), "{first}");
    assert!(summary["availability"] == 0.0 && summary["p99_us"].is_null(), "{summary}");
}

#[tokio::test]
async fn an_empty_variable_counts_as_unset() {
    for (value, expected) in [("", 0), ("nonsense", 2)] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
        command.args(["completions", "bash"]).env("SYNOD_DEADLINE_MS", value).env("SYNOD_INSECURE", value);
        let output = run(command, Vec::new()).await;
        assert_eq!(code(&output), expected, "{}", messages(&output));
    }
}

#[tokio::test]
async fn help_teaches_with_examples() {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    command.arg("--help");
    let help = run(command, Vec::new()).await;
    let text = String::from_utf8(help.stdout.clone()).unwrap();
    assert!(code(&help) == 0 && text.contains("Examples:") && text.contains("outcome unknown"), "{text}");
}

/// The prompt, on a terminal of its own.
struct Prompt {
    script: Child,
    keyboard: ChildStdin,
    screen: ChildStdout,
    /// What was shown and not looked at yet.
    shown: String,
}

impl Prompt {
    async fn open(cluster: &TestCluster) -> Prompt {
        let mut script = tokio::process::Command::new("script");
        let synod = format!("'{}' --cluster '{}'", env!("CARGO_BIN_EXE_synod"), cluster.file.display());
        script.args(["--quiet", "--flush", "--return", "--command", &synod, "/dev/null"]);
        script
            .env("TERM", "xterm")
            .env("NO_COLOR", "1")
            .env("XDG_STATE_HOME", cluster.file.with_extension("state"));
        let mut script =
            script.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
        let (keyboard, screen) = (script.stdin.take().unwrap(), script.stdout.take().unwrap());
        let mut prompt = Prompt { script, keyboard, screen, shown: String::new() };
        prompt.shows("type `help`").await;
        prompt.shows("synod> ").await;
        prompt
    }

    async fn press(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).await.unwrap();
    }

    /// Waits for the answer, and until the next line can be typed.
    async fn answers(&mut self, keys: &str, answer: &str) {
        self.press(keys).await;
        self.shows(answer).await;
        self.shows("synod> ").await;
    }

    /// Waits until the screen shows it, after what was waited for before.
    async fn shows(&mut self, text: &str) {
        while !self.shown.contains(text) {
            let mut bytes = [0; 4096];
            let count = self.screen.read(&mut bytes).await.unwrap();
            assert!(count > 0, "ended without {text:?}: {:?}", self.shown);
            self.shown.push_str(&String::from_utf8_lossy(&bytes[..count]));
        }
        self.shown = self.shown.split_once(text).unwrap().1.to_string();
    }
}

#[tokio::test]
async fn the_prompt_runs_commands_in_one_session_and_remembers_its_lines() {
    let cluster = cluster("prompt").await;
    let mut prompt = Prompt::open(&cluster).await;
    prompt.answers("put k 'a  b'\r", "ok, slot").await;
    prompt.answers("synod put \"other key\" c\r", "ok, slot").await;
    assert_eq!(cluster.fake.state().machine.sessions().len(), 1, "all lines share a session");
    prompt.answers("get k\r", "\na  b\r\n").await;
    prompt.answers("fly\r", "unrecognized").await;
    prompt.answers("put k 'a\r", "unclosed").await;
    prompt.answers("put k\r", "on the same line").await;
    prompt.answers("put --help\r", "Usage: put").await;
    prompt.press("\x04").await;
    assert!(prompt.script.wait().await.unwrap().success());
    assert_eq!(cluster.fake.state().machine.sessions(), Vec::new(), "the session was ended");
    let mut prompt = Prompt::open(&cluster).await;
    let up = "\x1b[A";
    prompt.answers(&(up.repeat(5) + "\r"), "\na  b\r\n").await;
    std::fs::remove_dir_all(cluster.file.with_extension("state")).unwrap();
}

#[tokio::test]
async fn all_pasted_lines_run() {
    let cluster = cluster("paste").await;
    let mut prompt = Prompt::open(&cluster).await;

    // Some terminals mark the start and end of a paste, and others don't.
    prompt.answers("\x1b[200~put a 'one\rtwo'\r# a comment\rget a\r\x1b[201~\r", "\none\r\ntwo\r\n").await;
    prompt.answers("put b 1\rput b three\rget b\r", "\nthree\r\n").await;
    std::fs::remove_dir_all(cluster.file.with_extension("state")).unwrap();
}

#[tokio::test]
async fn ctrl_c_ends_what_runs_and_not_the_prompt() {
    let cluster = cluster("interrupt").await;
    let mut prompt = Prompt::open(&cluster).await;
    cluster.fake.state().lose_calls = true;
    prompt.press("put k v --deadline-ms 86400000\r").await;
    while cluster.fake.state().machine.sessions().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    prompt.answers("\x03", "may still take effect").await;
    prompt.answers("sta\t --output json\r", "\"acceptors\"").await;
    std::fs::remove_dir_all(cluster.file.with_extension("state")).unwrap();
}

#[tokio::test]
async fn without_a_terminal_it_runs_the_lines_of_its_input() {
    let cluster = cluster("lines").await;
    let output = cluster.synod(&[], b"put k v\nget k\n").await;
    assert_eq!((code(&output), &output.stdout[..]), (0, &b"v\n"[..]), "{}", messages(&output));
    assert_eq!(cluster.fake.state().machine.sessions(), Vec::new(), "the session was ended");
}

#[tokio::test]
async fn shells_and_manual_pages_know_the_commands() {
    for shell in ["bash", "zsh", "fish"] {
        let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
        command.args(["completions", shell]);
        let script = String::from_utf8(run(command, Vec::new()).await.stdout).unwrap();
        assert!(script.contains("verify-backup") && script.contains("if-absent"), "{shell}: {script}");
    }
    let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("man/man1");
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod"));
    command.arg("man").arg(&folder);
    assert_eq!(code(&run(command, Vec::new()).await), 0);
    let page = std::fs::read_to_string(folder.join("synod-put.1")).unwrap();
    assert!(page.contains("if\\-absent"), "{page}");
    std::fs::remove_dir_all(folder).unwrap();
}
