//! The gateways of a supervised cluster: a `synod-gateway` at each address, held by a lifeline and
//! started again when it ends. Absent on purpose: faults. Chaos kills only the roles.

use std::convert::Infallible;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use synod_console::println;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use crate::layout::Layout;
use crate::session::{Session, State};

const PROGRAM: &str = "synod-gateway";
/// Time between the end of a gateway and its next start.
const PAUSE: Duration = Duration::from_secs(1);

/// Lets etcd's clients in, once the cluster has a leader, for as long as the result is kept. If the
/// gateway's program is missing, this says so, and the cluster runs without it.
///
/// # Errors
/// If an address of the cluster file's gateways was taken meanwhile.
pub async fn open_gateways(session: &Session, layout: &Layout) -> Result<JoinSet<io::Result<Infallible>>> {
    let (mut open, addresses) = (JoinSet::new(), layout.gateways());
    if addresses.is_empty() {
        return Ok(open);
    }
    let places = [std::env::current_exe()?.with_file_name(PROGRAM), layout.bin_dir.join(PROGRAM)];
    let Some(binary) = places.into_iter().find(|place| place.is_file()) else {
        println!(
            "etcd's clients can't connect: {PROGRAM} isn't in {}; `scripts/supervisor.sh up` builds it",
            layout.bin_dir.display()
        );
        return Ok(open);
    };
    for address in &addresses {
        let mut gateway = Gateway::new(&binary, layout, address);
        let child = gateway.start().await;
        let child = child.with_context(|| format!("cannot let etcd's clients in at {address}"))?;
        open.spawn(gateway.keep_running(child));
    }
    session.until(State::leader).await;
    // Programs that start an etcd wait for the beginning of this line.
    println!("ready to serve client requests: etcdctl --endpoints {} put hello world", addresses.join(","));
    Ok(open)
}

/// How one gateway is started.
struct Gateway {
    command: Command,
    address: String,
    /// File that its messages are appended to.
    log: PathBuf,
}

impl Gateway {
    fn new(binary: &Path, layout: &Layout, address: &str) -> Gateway {
        let mut command = Command::new(binary);
        command.arg("--cluster").arg(&layout.cluster_file).args(["--listen", address, "--lifeline"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0).kill_on_drop(true);
        Gateway { command, address: address.into(), log: layout.logs().join("gateway.log") }
    }

    /// Starts it, and waits for its first line: then it listens.
    async fn start(&mut self) -> Result<Child> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut child = self.command.stderr(log).spawn()?;
        let output = child.stdout.as_mut().expect("its output is a pipe");
        let line = BufReader::new(output).lines().next_line().await?;
        ensure!(line.is_some(), "{PROGRAM} has ended; {} tells why", self.log.display());
        Ok(child)
    }

    async fn keep_running(mut self, mut child: Child) -> io::Result<Infallible> {
        loop {
            // Taken out, because waiting for a child closes its standard input.
            let _lifeline = child.stdin.take();
            let status = child.wait().await?;
            println!("the gateway at {} has ended ({status}); see {}", self.address, self.log.display());
            child = loop {
                tokio::time::sleep(PAUSE).await;
                if let Ok(child) = self.start().await {
                    break child;
                }
            };
            println!("the gateway at {} listens again", self.address);
        }
    }
}
