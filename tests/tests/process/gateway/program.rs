//! A running `synod-gateway`.

use std::io::{BufRead, BufReader};
use std::ops::Deref;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use synod_tests::command;

use crate::json_client::JsonClient;

/// Dropping it kills it.
pub(crate) struct Gateway {
    pub(crate) process: Child,
    client: JsonClient,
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
        let client = JsonClient::new(invited(&mut process));
        Gateway { process, client }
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

impl Deref for Gateway {
    type Target = JsonClient;

    fn deref(&self) -> &JsonClient {
        &self.client
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        // It may have ended by itself.
        let _killed = self.process.kill();
        let _waited = self.process.wait();
    }
}
