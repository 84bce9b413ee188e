//! Runs the gateways of a supervised cluster: starts one `synod-gateway` at each configured
//! address, and restarts it when it exits. Like a daemon, a gateway stops when the supervisor
//! closes its standard input (the lifeline). The supervisor doesn't inject faults into gateways.

use std::convert::Infallible;
use std::io;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use synod_console::println;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::fleet::quote_log_end;
use super::readiness::is_serving;
use super::supervisor::Supervisor;
use crate::local_cluster::{GATEWAY_PROGRAM, LocalCluster, gateway_dir};

/// Delay before a gateway that has exited is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Starts the gateways, and returns when the cluster serves requests. The gateways run until the
/// result is dropped.
///
/// This returns immediately if no gateway is configured for this host. If the gateway's executable
/// is missing, this prints a notice and returns, and the cluster runs without gateways.
///
/// # Errors
/// If a gateway can't start, for instance because its address was taken after the preflight checks.
pub async fn start_gateways(
    supervisor: &Supervisor,
    local: &LocalCluster,
) -> Result<JoinSet<io::Result<Infallible>>> {
    let (mut running, addresses) = (JoinSet::new(), local.gateways());
    if addresses.is_empty() {
        return Ok(running);
    }
    let Some(bin_dir) = gateway_dir(&local.bin_dir) else {
        println!(
            "the etcd API is unavailable, because {GATEWAY_PROGRAM} isn't in {}; `scripts/supervisor.sh \
             up` builds it",
            local.bin_dir.display()
        );
        return Ok(running);
    };

    for address in &addresses {
        let local = LocalCluster { bin_dir: bin_dir.clone(), ..local.clone() };
        let gateway = Gateway { supervisor: supervisor.clone(), local, address: address.clone() };
        let child = gateway.start().await;
        let child = child.with_context(|| format!("cannot start the gateway at {address}"))?;
        running.spawn(gateway.keep_running(child));
    }
    supervisor.wait_for(|state| is_serving(state).then_some(())).await;
    // Keep the words "ready to serve client requests". etcd prints them too, and programs that
    // launch etcd wait for them.
    println!("ready to serve client requests: etcdctl --endpoints {} put hello world", addresses.join(","));
    Ok(running)
}

/// The settings with which one gateway is started and restarted.
struct Gateway {
    supervisor: Supervisor,
    local: LocalCluster,
    address: String,
}

impl Gateway {
    /// Starts the gateway, and waits for its first line of output, which shows that it is
    /// listening.
    async fn start(&self) -> Result<Child> {
        let cluster_file = self.supervisor.state().cluster_file().to_path_buf();
        let local = LocalCluster { cluster_file, ..self.local.clone() };
        let mut command = Command::from(local.gateway_command(&self.address)?);
        let mut child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = child.stdout.as_mut().expect("its output is a pipe");
        let line = BufReader::new(output).lines().next_line().await?;
        ensure!(line.is_some(), "{GATEWAY_PROGRAM} has exited; {}", quote_log_end(&local.gateway_log()));

        self.supervisor.state().on_gateway(&self.address, child.id());
        Ok(child)
    }

    async fn keep_running(self, mut child: Child) -> io::Result<Infallible> {
        loop {
            // `Child::wait` closes the child's standard input, which would stop the gateway. So
            // take that pipe out first, and keep it open.
            let _lifeline = child.stdin.take();
            let status = child.wait().await?;
            self.supervisor.state().on_gateway(&self.address, None);
            println!(
                "the gateway at {} exited ({status}); see {}",
                self.address,
                self.local.gateway_log().display()
            );

            child = loop {
                tokio::time::sleep(RESTART_DELAY).await;
                if let Ok(child) = self.start().await {
                    break child;
                }
            };
            println!("the gateway at {} is listening again", self.address);
        }
    }
}
