//! A gateway with a cluster behind it, and a real etcd, both asked in JSON.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use serde_json::Value;
use synod_tests::{Block, DEADLINE, command, new_folder};

use crate::json::{request_text, strip};

/// A server of etcd's protocol.
pub(crate) trait Server {
    fn address(&self) -> &str;

    /// The answer to a call, without what differs from cluster to cluster.
    fn ask(&self, call: &str, ask: Value) -> Value {
        self.ask_as("", call, ask)
    }

    /// The same for a user who has logged in, with the token for that.
    fn ask_as(&self, token: &str, call: &str, ask: Value) -> Value {
        let mut answer = post(self.address(), token, call, ask);
        let mut answer =
            answer.body_mut().with_config().read_json().unwrap_or_else(|error| panic!("{call}: {error}"));
        strip(&mut answer);
        answer
    }

    /// A call with many answers.
    fn open(&self, call: &str, ask: Value) -> Stream {
        self.open_as("", call, ask)
    }

    /// The same for a user who has logged in.
    fn open_as(&self, token: &str, call: &str, ask: Value) -> Stream {
        let answer = post(self.address(), token, call, ask).into_body().into_reader();
        Stream(Box::new(BufReader::new(answer).lines().map_while(Result::ok)))
    }
}

/// The server that listens at this address.
impl Server for String {
    fn address(&self) -> &str {
        self
    }
}

/// Answers, as they come.
pub(crate) struct Stream(Box<dyn Iterator<Item = String> + Send>);

impl Iterator for Stream {
    type Item = Value;

    fn next(&mut self) -> Option<Value> {
        let mut answer = serde_json::from_str(&self.0.next()?).unwrap();
        strip(&mut answer);
        Some(answer)
    }
}

fn post(address: &str, token: &str, call: &str, ask: Value) -> ureq::http::Response<ureq::Body> {
    let config =
        ureq::Agent::config_builder().http_status_as_error(false).timeout_recv_response(Some(DEADLINE));
    // A stream lasts as long as its test.
    let config = config.timeout_recv_body(Some(15 * DEADLINE));
    let asked = format!("{address}: {call} {ask}");
    let text = request_text(call, ask);
    let agent = ureq::Agent::new_with_config(config.build());
    // To reuse a connection, Go's HTTP server discards the unread requests of a stream as soon as
    // etcd sends its first response.
    let call = agent.post(format!("http://{address}/v3/{call}")).header("connection", "close");
    let answer = if token.is_empty() { call } else { call.header("authorization", token) }.send(text);
    answer.unwrap_or_else(|error| panic!("{asked}: {error}"))
}

/// A gateway.
pub(crate) struct Gateway {
    pub(crate) process: Child,
    pub(crate) address: String,
}

impl Gateway {
    pub(crate) fn start(cluster: &Path) -> Gateway {
        Gateway::spawn(command("synod-gateway").args(["--listen", "127.0.0.1:0", "--cluster"]).arg(cluster))
    }

    /// A cluster that takes etcd's place, with etcd's flags.
    pub(crate) fn like_etcd(flags: &[&str]) -> Gateway {
        Gateway::spawn(command("synod-gateway").arg("--like-etcd").args(flags))
    }

    /// Starts the program, and waits until it is ready.
    pub(crate) fn spawn(command: &mut Command) -> Gateway {
        let mut process = command.stdout(Stdio::piped()).spawn().unwrap();
        let address = invited(&mut process);
        Gateway { process, address }
    }
}

/// The address that a process announces to etcd's clients.
fn invited(process: &mut Child) -> String {
    let lines = BufReader::new(process.stdout.take().unwrap()).lines().map_while(Result::ok);
    let mut lines = lines.skip_while(|line| !line.starts_with("ready to serve client requests"));
    let line = lines.next().expect("it says when it is ready");
    // It prints more, which somebody has to take.
    std::thread::spawn(move || lines.for_each(drop));
    let address = line.split("--endpoints ").nth(1).and_then(|rest| rest.split([' ', ',']).next());
    address.unwrap_or_else(|| panic!("it prints no address: {line}")).to_string()
}

impl Server for Gateway {
    fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        end(&mut self.process);
    }
}

/// A real etcd of one member.
pub(crate) struct Etcd {
    command: Command,
    process: Child,
    address: String,
    folder: PathBuf,
    ports: Block,
}

impl Etcd {
    /// Returns `None`, and reports a skipped test, if no etcd is installed.
    pub(crate) fn start(name: &str) -> Option<Etcd> {
        Etcd::start_in(new_folder(name))
    }

    /// With what was restored in that folder.
    pub(super) fn start_in(folder: PathBuf) -> Option<Etcd> {
        let ports = Block::claim();
        let mut addresses = ports.addresses();
        let (address, peer) = (addresses.next().unwrap(), format!("http://{}", addresses.next().unwrap()));
        let url = format!("http://{address}");
        let mut command = Command::new("etcd");
        let process = command
            .args(["--name", "m", "--data-dir"])
            .arg(folder.join("data"))
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("m={peer}"), "--log-level", "error"])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn();
        let Ok(process) = process else {
            synod_tests::skip("there is no etcd to compare with; Debian's package is called etcd-server");
            return None;
        };
        let etcd = Etcd { command, process, address, folder, ports };
        let began = Instant::now();
        while ureq::get(format!("{url}/health")).call().is_err() {
            assert!(began.elapsed() < DEADLINE, "etcd doesn't answer");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        Some(etcd)
    }

    /// A URL at one of its own ports, where nothing listens.
    pub(super) fn unused_url(&self) -> String {
        format!("http://{}", self.ports.addresses().nth(2).unwrap())
    }

    /// Kills it, and starts it again with more flags.
    pub(super) fn restart(&mut self, flags: &[&str]) {
        end(&mut self.process);
        self.process = self.command.args(flags).spawn().unwrap();
    }
}

impl Server for Etcd {
    fn address(&self) -> &str {
        &self.address
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        end(&mut self.process);
        // If it stays, nobody is hurt.
        let _removed = std::fs::remove_dir_all(&self.folder);
    }
}

fn end(process: &mut Child) {
    // It may have ended by itself.
    let _killed = process.kill();
    let _waited = process.wait();
}
