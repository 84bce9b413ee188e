//! `synod-server` as a real process. What needs no signal, thread or tool of etcd's is tested in
//! virtual time.

mod authorities;
mod callers;
mod certificates;
mod chains;
mod check_config;
mod containers;
mod flags;
mod gateway_tls;
mod http;
mod incidents;
mod lost_host;
mod names;
mod restart_files;
mod rotation;
mod scene;
mod self_replacement;
mod snapshots;

use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use synod_tests::{Block, DEADLINE, command, new_folder};

/// A server with its log. Dropping it kills it.
struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    fn start(command: &mut Command, log: PathBuf) -> Process {
        let file = std::fs::File::create(&log).unwrap();
        Process { child: command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap(), log }
    }

    /// A member that has this name, and a data directory of that name in `folder`.
    fn like_etcd(folder: &Path, name: &str, flags: &str) -> Process {
        let mut server = command("synod-server");
        server.args(["--like-etcd", "--name", name, "--data-dir", name]).args(flags.split_whitespace());
        Process::start(server.current_dir(folder), folder.join(format!("{name}.log")))
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    fn wait_for(&self, words: &str) {
        until(&format!("{words:?} in {}", self.log.display()), || self.log().contains(words));
    }

    fn ready(&self) {
        self.wait_for("ready to serve client requests");
    }

    fn exit_code(&mut self) -> Option<i32> {
        until(&format!("the end of {}", self.log.display()), || self.child.try_wait().unwrap().is_some());
        self.child.wait().unwrap().code()
    }

    fn terminate(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        assert_eq!(self.exit_code(), Some(0), "{}", self.log());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _may_have_ended = self.child.kill().and(self.child.wait());
    }
}

fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < 2 * DEADLINE, "waited in vain for {what}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Whether a command succeeds in `folder`, and all that it prints.
fn run(mut program: Command, folder: &Path, arguments: &str) -> (bool, String) {
    let output = program.args(arguments.split_whitespace()).current_dir(folder).output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into())
}

#[test]
fn a_server_warns_if_only_other_hosts_have_gateways() {
    let folder = new_folder("server-without-gateway");
    let ports = Block::claim();
    let address = ports.addresses().next().unwrap();
    let roles = ["acceptors", "proposers", "learners"]
        .map(|role| format!("[[{role}]]\nid = 1\naddress = {address:?}\n"));
    let file = format!("name = 'one'\ngateways = ['192.0.2.1:1']\n{}", roles.concat());
    std::fs::write(folder.join("cluster.toml"), file).unwrap();
    for flag in ["", "--gateway none"] {
        let line = format!("--cluster cluster.toml --data-dir data --insecure {flag}");
        let server = Process::start(
            command("synod-server").args(line.split_whitespace()).current_dir(&folder),
            folder.join("log"),
        );
        server.wait_for("listening");
        assert_eq!(server.log().contains("serves no etcd clients"), flag.is_empty(), "{}", server.log());
    }
    std::fs::remove_dir_all(folder).unwrap();
}

#[test]
fn a_server_without_a_file_serves_and_outlives_a_damaged_learner() {
    let folder = new_folder("server");
    let ports = Block::claim();
    let addresses = Vec::from_iter(ports.addresses());
    let name = format!("synod-server-{}", addresses[0]);
    let manager = SocketAddr::from_abstract_name(&name).unwrap();
    let manager = UnixDatagram::bind_addr(&manager).unwrap();
    let with_home = |program| {
        let mut program = command(program);
        program.env("XDG_DATA_HOME", &folder);
        program
    };
    let start = |server: &mut Command| {
        Process::start(
            server.args(["--listen", &addresses[0], "--gateway", &addresses[1]]),
            folder.join("log"),
        )
    };
    let server = start(with_home("synod-server").env("NOTIFY_SOCKET", format!("@{name}")));
    let mut message = [0; 64];
    manager.set_read_timeout(Some(DEADLINE)).unwrap();
    while !message.starts_with(b"READY=1") {
        manager.recv(&mut message).unwrap();
    }
    assert!(run(with_home("synod"), &folder, "put a kept --deadline-ms 30s").0);
    kill_process(Pid::from_child(&server.child), Signal::HUP).unwrap();
    assert_eq!(run(with_home("synod"), &folder, "get a --deadline-ms 30s").1.trim(), "kept");
    server.terminate();
    manager.set_nonblocking(true).unwrap();
    assert!(manager.recv(&mut message).is_err(), "it reports once that it is ready");

    let data = folder.join("synod/server");
    let mut mistaken = Process::like_etcd(
        &folder.join("synod"),
        "server",
        "--listen-client-urls http://127.0.0.1:0 --listen-peer-urls http://127.0.0.1:0",
    );
    assert!(mistaken.exit_code() == Some(1) && mistaken.log().contains("without etcd's flags"));
    std::fs::write(data.join("l1/declared-wrong"), "").unwrap();
    let mut server = start(&mut with_home("synod-server"));
    server.ready();
    server.wait_for("has stopped");
    until("its status", || {
        let status = run(with_home("synod"), &folder, "status").1;
        status.contains("l1 is stopped, although its server is running") && status.contains("leading")
    });
    std::fs::rename(data.join("a1"), data.join("gone")).unwrap();
    assert_eq!(server.exit_code(), Some(1), "S3: a failed disk ends all roles: {}", server.log());
    std::fs::remove_dir_all(folder).unwrap();
}
