//! The `synod` command as a script sees it: its standard output, and the exit codes 0 to 4.

use std::io::Write;
use std::path::Path;
use std::process::{Output, Stdio};

use synod_protocol::{AcceptorId, LearnerId};
use synod_tests::{Block, Daemons, command};

/// Runs `synod` with this cluster file and input.
pub(crate) async fn synod(file: &Path, arguments: &[&str], input: &[u8]) -> Output {
    let mut command = command("synod");
    command.arg("--cluster").arg(file).args(arguments);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    let input = input.to_vec();
    tokio::task::spawn_blocking(move || {
        // A command that reads no input may have ended already.
        let _closed = stdin.write_all(&input);
        drop(stdin);
        child.wait_with_output().unwrap()
    })
    .await
    .unwrap()
}

#[track_caller]
fn expect(output: &Output, code: i32, stdout: &[u8]) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert_eq!(output.stdout, stdout, "{text}");
}

#[tokio::test]
async fn exit_codes_0_to_3() {
    let mut daemons = Daemons::formed("command", (3, 2, 2)).await;
    let file = daemons.file.clone();
    let run = async |arguments: &[&str], input: &[u8]| synod(&file, arguments, input).await;

    // 0: done. Values are bytes, from the argument or from standard input, and come back unchanged.
    expect(&run(&["put", "greeting", "hello"], b"").await, 0, b"");
    expect(&run(&["get", "greeting"], b"").await, 0, b"hello");
    let binary: Vec<u8> = (0..=255).cycle().take(10_000).collect();
    expect(&run(&["put", "binary"], &binary).await, 0, b"");
    expect(&run(&["get", "binary"], b"").await, 0, &binary);
    expect(&run(&["delete", "greeting"], b"").await, 0, b"");

    // 1: the key doesn't exist, or the call was refused for certain.
    expect(&run(&["get", "greeting"], b"").await, 1, b"");
    expect(&run(&["delete", "greeting"], b"").await, 1, b"");
    let long = vec![b'v'; 2 << 20];
    expect(&run(&["put", "long"], &long).await, 1, b"");

    // The limit of a value rises up to its maximum, and never falls.
    let raised = b"no storage quota\nthe value size limit is 2097152 bytes\n";
    expect(&run(&["admin", "limit", "--value-bytes", "2MiB"], b"").await, 0, raised);
    expect(&run(&["admin", "limit", "--value-bytes", "1MiB"], b"").await, 1, b"");
    expect(&run(&["admin", "limit", "--value-bytes", "5MiB"], b"").await, 2, b"");
    assert!(run(&["put", "long"], &long).await.status.success());
    assert!(run(&["get", "long"], b"").await.stdout.starts_with(&long));
    assert!(run(&["delete", "long"], b"").await.status.success());

    // 2: wrong usage.
    expect(&run(&["put"], b"").await, 2, b"");
    expect(&run(&["frobnicate"], b"").await, 2, b"");
    let missing = synod(Path::new("missing.toml"), &["get", "greeting"], b"").await;
    expect(&missing, 2, b"");

    let status = run(&["status"], b"").await;
    assert_eq!(status.status.code(), Some(0), "{status:?}");
    let printed = String::from_utf8_lossy(&status.stdout).into_owned();
    for node in daemons.nodes() {
        assert!(printed.contains(&node.to_string()), "{node} isn't in:\n{printed}");
    }

    // 3: no quorum, and nothing was done.
    for acceptor in [1, 2] {
        daemons.kill(AcceptorId(acceptor));
    }
    let none = run(&["--deadline-ms", "1500", "get", "binary"], b"").await;
    expect(&none, 3, b"");
    let none = run(&["--deadline-ms", "1500", "put", "never", "set"], b"").await;
    expect(&none, 3, b"");
}

#[tokio::test]
async fn exit_code_4_says_that_the_outcome_is_unknown() {
    let daemons = Daemons::formed("command-unknown", (3, 1, 1)).await;
    let ports = Block::claim();
    let address = ports.addresses().next().unwrap();
    let learner = daemons.cluster.address(LearnerId(1).into()).unwrap();
    crate::lossy::listen(&address, learner, |_| true).await;
    let lossy = daemons.folder.join("lossy.toml");
    std::fs::write(&lossy, std::fs::read_to_string(&daemons.file).unwrap().replace(learner, &address))
        .unwrap();
    let mut deadline_ms = 2_000;
    let put = loop {
        let deadline = deadline_ms.to_string();
        let put = synod(&lossy, &["--deadline-ms", &deadline, "put", "perhaps", "set"], b"").await;
        // Code 3: on a busy machine, the put wasn't taken in time.
        if put.status.code() != Some(3) || deadline_ms > 30_000 {
            break put;
        }
        deadline_ms *= 4;
    };
    expect(&put, 4, b"");
    // Here the put did take effect: only the reply was lost.
    expect(&synod(&daemons.file, &["get", "perhaps"], b"").await, 0, b"set");
}
