//! The gateway as a program among others.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use serde_json::json;
use synod_tests::{Block, DEADLINE, Daemons, binary, command};

use crate::json_client::JsonClient;

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_serves_with_a_stuck_log_and_more_callers_than_files() {
    let (daemons, ports) = (Daemons::formed("gateway-crowded", (1, 1, 1)).await, Block::claim());
    let address = ports.addresses().next().unwrap();
    let (mut log, _unread) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(&[0; 1_024]).is_ok() {}
    log.set_nonblocking(false).unwrap();
    // Each thread has files of its own.
    let files = 200 + 16 * std::thread::available_parallelism().unwrap().get();
    let mut gateway = Command::new("sh");
    gateway
        .args(["-c", &format!("ulimit -Sn 64; ulimit -Hn {files}; exec \"$0\" \"$@\"")])
        .arg(binary("synod-gateway"));
    gateway.args(["--lifeline", "--listen", &address, "--cluster"]).arg(&daemons.file);
    let mut gateway =
        gateway.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(OwnedFd::from(log)).spawn().unwrap();
    let served = || {
        let mut caller = TcpStream::connect(&address).ok()?;
        caller.set_read_timeout(Some(DEADLINE)).unwrap();
        caller.write_all(b"GET /version HTTP/1.1\r\nHost: localhost\r\n\r\n").ok()?;
        caller.read_exact(&mut [0]).ok().map(|()| caller)
    };
    daemons.wait_for("the gateway", async |_| served()).await;
    let callers = Vec::from_iter(std::iter::from_fn(served).take(files)).len();
    assert!((65..files).contains(&callers), "{callers} callers");
    daemons.wait_for("a free connection for another caller", async |_| served()).await;
    assert_eq!(JsonClient::new(&address).ask("kv/put", json!({"key": "a"})).await["header"]["revision"], "2");
    gateway.kill().unwrap();
    gateway.wait().unwrap();
}

#[test]
fn flags_that_start_no_gateway_are_answered() {
    let daemons = Daemons::prepare("gateway-flags", (1, 1, 1), "");
    // The port is taken: so nothing listens, even if the gateway tries.
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let everywhere = format!("0.0.0.0:{}", taken.local_addr().unwrap().port());
    let open =
        command("synod-gateway").args(["--listen", &everywhere, "--cluster"]).arg(&daemons.file).output();
    assert_eq!(open.unwrap().status.code(), Some(2), "others could reach it without TLS");
    for (flag, words) in [("--version", "etcd Version: "), ("-h", "--data-dir")] {
        let reply = command("synod-gateway").args(["--like-etcd", "no-flag", flag]).output().unwrap();
        assert!(String::from_utf8_lossy(&reply.stdout).contains(words), "{reply:?}");
    }
}
