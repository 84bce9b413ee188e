//! Answers the question "could this process start now?" by repeating the checks of its start.
//!
//! Each program registers the function with which it reads and validates its configuration. The
//! result must also describe the same member as before, or the others wouldn't accept it.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, LazyLock, Weak};
use std::thread::{self, ThreadId};

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use synod_link::host::{self, Host};
use synod_link::{CA_FILE, inspect, sockets_of};
use synod_protocol::cluster::Protection;
use synod_protocol::{Cluster, NodeId};
use tracing::Dispatch;
use tracing::subscriber::NoSubscriber;

/// The configuration with which a process would start from its cluster file.
#[derive(Debug)]
pub struct NextStart {
    /// The cluster file, with the overrides of flags and environment.
    pub cluster: Cluster,
    /// The roles that the process would run, each with its listen address. It is an error if a
    /// check fails after the file has been read.
    pub roles: Result<BTreeMap<NodeId, String>, String>,
    /// The listen address of the process's gateway, if it would run one.
    pub gateway: Option<String>,
}

/// The result of a program's startup checks. It is `Ok(None)` if they pass without a cluster file,
/// as in etcd mode.
pub type Checked = Result<Option<NextStart>, String>;

/// Identifies a process. Virtual hosts share one real process, so they need their address, and the
/// thread of their test.
type ProcessKey = Option<(ThreadId, IpAddr)>;

/// A program's startup checks. They stay registered until this value is dropped.
pub struct StartupCheck {
    process: ProcessKey,
    check: Box<dyn Fn() -> BoxFuture<'static, Checked> + Send + Sync>,
}

impl std::fmt::Debug for StartupCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StartupCheck").finish_non_exhaustive()
    }
}

fn this_process() -> ProcessKey {
    host::is_virtual().then(|| (thread::current().id(), Host::current().address()))
}

fn registered() -> MutexGuard<'static, Vec<Weak<StartupCheck>>> {
    static ALL: Mutex<Vec<Weak<StartupCheck>>> = Mutex::new(Vec::new());
    let mut all = ALL.lock();
    all.retain(|check| check.strong_count() > 0);
    all
}

impl StartupCheck {
    /// Registers the checks of this process. They must not open a port or write a file.
    #[must_use]
    pub fn register(check: impl Fn() -> BoxFuture<'static, Checked> + Send + Sync + 'static) -> Arc<Self> {
        let check = Arc::new(StartupCheck { process: this_process(), check: Box::new(check) });
        registered().push(Arc::downgrade(&check));
        check
    }

    /// Runs the part of a check that reads files. It gets its own thread, because a disk may hang.
    /// It logs nothing, because the start has already logged the same warnings.
    pub async fn read_files<T: Send + 'static>(
        read: impl FnOnce() -> Result<T, String> + Send + 'static,
    ) -> Result<T, String> {
        static SILENT: LazyLock<Dispatch> = LazyLock::new(|| Dispatch::new(NoSubscriber::default()));
        let read = host::spawn_blocking(|| tracing::dispatcher::with_default(&SILENT, read));
        read.await.map_err(|error| error.to_string())?
    }

    pub(crate) fn of_this_process() -> Option<Arc<StartupCheck>> {
        let process = this_process();
        registered().iter().rev().filter_map(Weak::upgrade).find(|check| check.process == process)
    }

    /// Checks whether `node` would start and rejoin its cluster, and returns its cluster file if it
    /// has one. `running` is the file with which it started, and `recorded` is its address in the
    /// roster.
    pub(crate) async fn run(
        &self,
        node: NodeId,
        running: &Cluster,
        recorded: Option<&str>,
    ) -> Result<Option<Cluster>, String> {
        let Some(NextStart { cluster: file, roles, gateway }) = (self.check)().await? else {
            return Ok(None);
        };
        check_same_cluster(node, running, &file)?;

        let roles = roles?;
        let listen = roles.get(&node).ok_or("the cluster file no longer assigns this role to this host")?;
        if let (Some(old), Some(new)) = (running.address(node), file.address(node))
            && new == listen
            && Some(new) != recorded
            && !is_same_place(old, new).await
        {
            return Err(format!(
                "the cluster file changes its address to {new}, but the other members expect it at {old}"
            ));
        }

        check_bindable(listen).await?;
        if let Some(address) = gateway.filter(|address| !address.contains("://")) {
            check_bindable(&address).await?;
        }
        Ok(Some(file))
    }
}

/// Fails if the other members would refuse `node` after a restart with `file`.
fn check_same_cluster(node: NodeId, running: &Cluster, file: &Cluster) -> Result<(), String> {
    let refused = |change| Err(format!("{change}, so the other members would refuse this process"));
    if file.limits_hash() != running.limits_hash() {
        return refused("the [limits] in the cluster file have changed");
    }

    // Complain only if the process was listed at startup. A process that has joined with `--listen`
    // may never have been in its file.
    if file.address(node).is_none() && running.address(node).is_some() {
        return Err("the cluster file no longer lists this process".into());
    }

    match (&running.protection, &file.protection) {
        (Protection::Tls(old), Protection::Tls(new)) => {
            if old != new && inspect::share_no_ca(&old.join(CA_FILE), &new.join(CA_FILE)) {
                return refused("`tls` in the cluster file names a directory with another CA");
            }
            Ok(())
        }
        (Protection::Tls(_), _) => refused("`tls` was removed from the cluster file"),
        (_, Protection::Tls(_)) => refused("`tls` was added to the cluster file"),
        _ => Ok(()),
    }
}

/// Whether a process that listens at `new` accepts connections to `old`.
async fn is_same_place(old: &str, new: &str) -> bool {
    if old == new {
        return true;
    }

    let ((_, old), (_, new)) = tokio::join!(biased; sockets_of(old.into()), sockets_of(new.into()));
    let accepts = |new: &SocketAddr, old: &SocketAddr| {
        new == old || (new.ip().is_unspecified() && new.port() == old.port())
    };
    new.iter().any(|new| old.iter().any(|old| accepts(new, old)))
}

/// Fails if `address` doesn't resolve to this host. Its port isn't tested, because this process may
/// be using it.
pub async fn check_bindable(address: &str) -> Result<(), String> {
    let is_bindable = |socket: &SocketAddr| {
        if host::is_virtual() {
            return socket.ip().is_unspecified() || socket.ip() == Host::current().address();
        }
        !UdpSocket::bind((socket.ip(), 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
    };

    match sockets_of(address.into()).await.1.as_slice() {
        // An address without a host stands for all interfaces.
        _ if address.starts_with(':') => Ok(()),
        [] => Err(format!("its listen address {address} doesn't resolve")),
        _ if synod_link::has_stopped_resolving(address) => {
            Err(format!("its listen address {address} no longer resolves"))
        }
        sockets if sockets.iter().any(is_bindable) => Ok(()),
        _ => Err(format!("its listen address {address} doesn't belong to this host")),
    }
}
