//! The control socket, through which commands such as `ps` and `kill` reach a running supervisor.
//! It is a Unix socket in the data directory, and only the user who owns it can connect.

use std::convert::Infallible;
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::executor::Executor;
use super::request::{Reply, Request};
use crate::local_cluster::ProcessStat;

/// The maximum number of bytes that are read from a request.
const MAX_REQUEST_BYTES: u64 = 64 << 10;
/// How long a command waits for the reply. This is enough for the cluster to be formed, and for a
/// slow process to start.
const REPLY_TIMEOUT: Duration = Duration::from_secs(90);
/// Pause after a failed accept, for instance when this process has no more file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often a supervisor must be found suspended before a command gives up.
const SUSPENSION_CHECKS: u32 = 10;
/// Time between two such checks.
const SUSPENSION_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The location of a control socket.
#[derive(Clone, Debug)]
pub(crate) struct SocketPath {
    data_dir: PathBuf,
    name: String,
}

impl SocketPath {
    /// The socket in `data_dir`. With `--only ID`, a supervisor runs just the daemons with that id,
    /// and several such supervisors may share a data directory. So the socket's name includes the
    /// id.
    pub(crate) fn new(data_dir: &Path, only: Option<u16>) -> SocketPath {
        let name = only.map_or_else(|| "supervisor.sock".into(), |id| format!("supervisor-{id}.sock"));
        SocketPath { data_dir: data_dir.into(), name }
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.data_dir.join(&self.name)
    }

    /// The address to bind or connect to. The socket's full path could exceed the limit of 107
    /// bytes for a Unix socket's address. So this returns a short path through the file descriptor
    /// of `directory`, which is the open data directory.
    fn address(&self, directory: &File) -> String {
        format!("/proc/self/fd/{}/{}", directory.as_raw_fd(), self.name)
    }

    /// Connects to the socket. Returns `None` if no supervisor listens on it.
    pub(crate) async fn connect(&self) -> io::Result<Option<UnixStream>> {
        let connect = async {
            let directory = File::open(&self.data_dir)?;
            UnixStream::connect(self.address(&directory)).await
        };
        match connect.await {
            Ok(stream) => Ok(Some(stream)),
            Err(error) => match error.kind() {
                ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::ConnectionRefused => Ok(None),
                _ => Err(error),
            },
        }
    }

    async fn listen(&self) -> io::Result<Arc<UnixListener>> {
        // Remove a stale socket, which a killed supervisor leaves behind.
        let is_socket = self.path().symlink_metadata().is_ok_and(|file| file.file_type().is_socket());
        if is_socket && self.connect().await?.is_none() {
            fs::remove_file(self.path())?;
        }

        // Other users can't connect between `bind` and `set_permissions`, because this program's
        // umask already denies them access.
        let directory = File::open(&self.data_dir)?;
        let listener = UnixListener::bind(self.address(&directory))?;
        fs::set_permissions(self.path(), Permissions::from_mode(0o600))?;
        Ok(Arc::new(listener))
    }
}

/// The listening end of the control socket. Dropping it removes the socket's file.
pub(crate) struct ControlSocket {
    path: SocketPath,
    listener: watch::Sender<Arc<UnixListener>>,
}

impl ControlSocket {
    pub(crate) async fn open(path: SocketPath) -> io::Result<ControlSocket> {
        Ok(ControlSocket { listener: watch::Sender::new(path.listen().await?), path })
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.path.path()
    }

    /// Recreates the socket after its file was deleted.
    pub(crate) async fn restore(&self) -> io::Result<()> {
        self.listener.send_replace(self.path.listen().await?);
        Ok(())
    }

    /// Answers requests forever. A request that has been received is executed even if its sender
    /// disconnects.
    pub(crate) async fn serve(&self, executor: &Executor<'_>) -> Infallible {
        let mut listeners = self.listener.subscribe();
        let mut answers = FuturesUnordered::new();
        loop {
            let listener = Arc::clone(&listeners.borrow_and_update());
            tokio::select! {
                accepted = listener.accept() => match accepted {
                    Ok((stream, _)) => answers.push(answer(stream, executor)),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                },
                // An error only means that the sender has disconnected.
                Some(_) = answers.next() => {}
                _ = listeners.changed() => {}
            }
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // An error is harmless, because the next supervisor replaces a stale socket.
        let _ = fs::remove_file(self.path());
    }
}

async fn answer(mut stream: UnixStream, executor: &Executor<'_>) -> io::Result<()> {
    let mut bytes = Vec::new();
    (&mut stream).take(MAX_REQUEST_BYTES).read_to_end(&mut bytes).await?;

    let reply: Reply = match serde_json::from_slice(&bytes) {
        Ok(request) => {
            executor.execute(request, peer_process(&stream)).await.map_err(|error| format!("{error:#}"))
        }
        Err(error) => Err(format!(
            "the running supervisor doesn't support this command ({error}); nothing was done\n\
                 hint: restart the supervisor with this release"
        )),
    };
    stream.write_all(&serde_json::to_vec(&reply)?).await
}

/// The process at the other end of `stream`. `None` if it isn't visible, as in another PID
/// namespace.
pub(super) fn peer_process(stream: &UnixStream) -> Option<ProcessStat> {
    ProcessStat::read(stream.peer_cred().ok()?.pid()?.try_into().ok()?)
}

/// Sends a request, waits until the supervisor has executed it, and returns the reply.
pub(super) async fn send_request(mut stream: UnixStream, request: &Request) -> Result<String> {
    // The kernel accepts connections for a suspended process. The request would wait in the socket,
    // and surprise the user when the supervisor continues.
    if let Some(ProcessStat { pid, .. }) = peer_process(&stream)
        && stays_suspended(pid).await
    {
        bail!(
            "the supervisor (pid {pid}) is suspended, for example by Ctrl-Z; nothing was done\n\
             hint: resume it with `fg` or `bg` in its terminal, or with `kill -CONT {pid}`"
        );
    }

    let exchange = async {
        stream.write_all(&serde_json::to_vec(request)?).await?;
        stream.shutdown().await?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await?;
        anyhow::Ok(serde_json::from_slice::<Reply>(&bytes)?)
    };
    let Ok(reply) = timeout(REPLY_TIMEOUT, exchange).await else {
        bail!(
            "the supervisor didn't reply within {REPLY_TIMEOUT:?}, and may still execute the command\n\
             hint: check its output, and that it isn't suspended"
        );
    };
    reply.context("the supervisor exited before it replied")?.map_err(|why| anyhow!(why))
}

/// Whether a process is suspended at several consecutive checks. One check isn't enough, because a
/// tracer such as strace suspends a process for a moment at each system call.
async fn stays_suspended(pid: u32) -> bool {
    for _ in 0..SUSPENSION_CHECKS {
        if !ProcessStat::read(pid).is_some_and(|process| process.is_stopped) {
            return false;
        }
        sleep(SUSPENSION_CHECK_INTERVAL).await;
    }
    true
}
