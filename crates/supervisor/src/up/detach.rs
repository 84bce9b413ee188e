//! `up --detach`: runs the same command again as a child process in its own Unix session, and waits
//! until the child's cluster serves. The child reports that by writing one byte to its standard
//! input, which is a socket to the parent. The s6 supervision suite uses the same kind of readiness
//! notification.

use std::fs::File;
use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::os::fd::OwnedFd;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use synod_console::{Shutdown, println};
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::local_cluster::LocalCluster;

/// Time between two checks for new output.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the child, and shows its output until its cluster serves.
pub(super) async fn start(local: &LocalCluster, timeout: Duration) -> Result<ExitCode> {
    let path = local.log_dir().join("supervisor.log");
    let log = File::options().create(true).append(true).open(&path);
    let log = log.with_context(|| format!("cannot write {}; nothing was started", path.display()))?;
    let mut output = BufReader::new(File::open(&path)?);
    output.seek(SeekFrom::End(0))?;
    let mut show_output = || (&mut output).lines().map_while(Result::ok).for_each(|line| println!("{line}"));

    let mut stop = Shutdown::listen()?;
    let (mut readiness, childs_end) = UnixStream::pair()?;
    let mut child = Command::new(std::env::current_exe()?)
        .args(std::env::args_os().skip(1))
        .arg("--detached-child")
        .stdin(OwnedFd::from(childs_end.into_std()?))
        .stdout(log.try_clone()?)
        .stderr(log)
        .spawn()
        .context("nothing was started")?;
    let pid = child.id().expect("it was not waited for yet");

    let only = local.only.map_or(String::new(), |id| format!(" --only {id}"));
    let down = format!("synod-supervisor down --data-dir {}{only}", local.data_dir.display());
    let started_at = Instant::now();
    let is_ready = loop {
        tokio::select! {
            byte = readiness.read_u8() => break byte.is_ok(),
            () = sleep(POLL_INTERVAL) => show_output(),
            () = stop.requested() => {
                Pid::from_raw(pid.cast_signed()).map(|pid| kill_process(pid, Signal::TERM)).transpose()?;
                break false;
            }
        }
        ensure!(
            started_at.elapsed() < timeout,
            "the cluster isn't serving after {timeout:?}; its supervisor keeps trying in the background\n\
             hint: check `synod-supervisor ps` and `synod-supervisor logs`, or stop it with `{down}`"
        );
    };

    if !is_ready {
        let status = child.wait().await?;
        show_output();
        bail!("the supervisor exited before the cluster was ready ({status}); see {}", path.display());
    }
    show_output();
    println!("the supervisor is running in the background with pid {pid}; to stop it: {down}");
    Ok(ExitCode::SUCCESS)
}

/// Notifies the parent process that the cluster serves.
pub(super) fn report_readiness() {
    // An error is harmless: the parent may have stopped waiting.
    let _ = rustix::io::write(std::io::stdin(), b"\n");
}
