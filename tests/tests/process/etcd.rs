//! A real etcd to compare with, where one is installed.

use std::ops::Deref;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

use synod_tests::{Block, DEADLINE, new_folder};

use crate::json_client::JsonClient;

/// It has one member. Dropping it kills it, and removes its data.
pub(crate) struct Etcd {
    command: Command,
    process: Child,
    client: JsonClient,
    folder: PathBuf,
    ports: Block,
}

impl Etcd {
    /// Returns `None`, and reports a skipped test, if no etcd is installed.
    pub(crate) fn start(name: &str) -> Option<Etcd> {
        Etcd::start_in(new_folder(name))
    }

    /// With what was restored in that folder.
    pub(crate) fn start_in(folder: PathBuf) -> Option<Etcd> {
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
        let etcd = Etcd { command, process, client: JsonClient::new(address), folder, ports };
        let began = Instant::now();
        while ureq::get(format!("{url}/health")).call().is_err() {
            assert!(began.elapsed() < DEADLINE, "etcd doesn't answer");
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        Some(etcd)
    }

    /// A URL at one of its own ports, where nothing listens.
    pub(crate) fn unused_url(&self) -> String {
        format!("http://{}", self.ports.addresses().nth(2).unwrap())
    }

    /// Kills it, and starts it again with more flags.
    pub(crate) fn restart(&mut self, flags: &[&str]) {
        self.kill();
        self.process = self.command.args(flags).spawn().unwrap();
    }

    fn kill(&mut self) {
        // It may have ended by itself.
        let _killed = self.process.kill();
        let _waited = self.process.wait();
    }
}

impl Deref for Etcd {
    type Target = JsonClient;

    fn deref(&self) -> &JsonClient {
        &self.client
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.kill();
        // If it stays, nobody is hurt.
        let _removed = std::fs::remove_dir_all(&self.folder);
    }
}
