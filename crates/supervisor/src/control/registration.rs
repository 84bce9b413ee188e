//! Lets control commands, such as `ps` and `kill`, list the user's running supervisors without
//! knowing their data directories.
//!
//! To register, a supervisor writes a description of itself to an anonymous file (a memfd). It then
//! binds an abstract Unix socket named `synod-supervisor/PID/FD`, where FD is that file's
//! descriptor. A command finds these names in `/proc/net/unix`, and reads each file through
//! `/proc/PID/fd/FD`.
//!
//! Unlike a PID file, a registration needs no well-known directory, and disappears when its process
//! exits. Like the cluster's ports, it is visible only in the supervisor's network namespace.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::{Path, PathBuf};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use crate::local_cluster::LocalCluster;

/// The name of the anonymous file, and the prefix of the socket's name.
const NAME: &str = "synod-supervisor";

/// The description that a running supervisor publishes. Its paths are canonical (see [`resolved`]).
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Registration {
    /// The name of the cluster.
    pub(super) name: String,
    pub(super) cluster_file: PathBuf,
    pub(super) data_dir: PathBuf,
    pub(super) only: Option<u16>,
    addresses: Vec<String>,
}

impl Registration {
    /// Registers this process until the result is dropped.
    pub(crate) fn publish(local: &LocalCluster) -> io::Result<(UnixDatagram, File)> {
        let registration = Registration {
            name: local.cluster.name.clone(),
            cluster_file: resolved(&local.cluster_file),
            data_dir: resolved(&local.data_dir),
            only: local.only,
            addresses: local.cluster.nodes().map(|(_, address)| normalize_address(address)).collect(),
        };
        let mut file = File::from(memfd_create(NAME, MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(&registration)?)?;

        let name = format!("{NAME}/{}/{}", std::process::id(), file.as_raw_fd());
        Ok((UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?, file))
    }

    /// The running supervisors of this user.
    pub(super) fn all() -> Vec<Registration> {
        let sockets = fs::read("/proc/net/unix").unwrap_or_default();
        String::from_utf8_lossy(&sockets).lines().filter_map(Registration::read).collect()
    }

    /// Reads the registration to which a line of `/proc/net/unix` refers, if any.
    fn read(socket: &str) -> Option<Registration> {
        let (pid, descriptor) = socket.split_once(&format!(" @{NAME}/"))?.1.split_once('/')?;
        let path = format!("/proc/{}/fd/{}", pid.parse::<u32>().ok()?, descriptor.parse::<u32>().ok()?);

        // Any user can bind a socket with such a name, so check that the file belongs to this user
        // and is a supervisor's anonymous file.
        let is_own = fs::symlink_metadata(&path).ok()?.uid() == geteuid().as_raw();
        if !is_own || !fs::read_link(&path).ok()?.to_str()?.starts_with(&format!("/memfd:{NAME}")) {
            return None;
        }
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Whether a member of this supervisor's cluster has `address`.
    pub(super) fn has_address(&self, address: &str) -> bool {
        self.addresses.contains(&normalize_address(address))
    }
}

/// Replaces `localhost` with `127.0.0.1`, so that addresses can be compared as strings.
fn normalize_address(address: &str) -> String {
    address.trim().replace("localhost:", "127.0.0.1:")
}

/// The canonical form of `path`, for comparisons. If the file was deleted, the path is only made
/// absolute.
pub(super) fn resolved(path: &Path) -> PathBuf {
    path.canonicalize().or_else(|_| std::path::absolute(path)).unwrap_or_else(|_| path.into())
}
