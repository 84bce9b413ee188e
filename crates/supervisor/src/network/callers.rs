//! Identifies the *caller* of a connection, which here means the process on this host that has
//! opened it. A relay (the TCP proxy in front of a daemon) needs to know the caller to decide
//! whether a simulated network partition blocks the connection.
//!
//! The method is that of `ss -p`: the kernel reports the inode of the socket, and `/proc/PID/fd`
//! shows which process owns that inode. This needs no root for the supervisor's own children. A
//! caller also names itself in its first message, but a relay can't read that message under TLS.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use synod_protocol::NodeId;
use tokio::time::Instant;

use super::guests::Guests;
use super::shared_reading::SharedReading;
use super::sockets::{Ends, Sockets};

/// The process that has opened a connection.
#[derive(Clone, Copy, Debug)]
pub(super) enum Caller {
    /// A member's daemon, or a client that `synod-supervisor exec` has placed on that member's side
    /// of the partition.
    Member(NodeId),
    /// Any other process.
    Client,
}

/// The process id of each daemon.
pub(super) type Pids = BTreeMap<NodeId, u32>;

/// Looks up the callers of connections.
pub(super) struct Callers {
    pids: Arc<dyn Fn() -> Pids + Send + Sync>,
    guests: Guests,
    /// For each socket's inode, the member that owns the socket. Concurrent lookups share one scan
    /// of `/proc`.
    owners: SharedReading<BTreeMap<u64, NodeId>>,
    sockets: Sockets,
}

impl Callers {
    pub(super) fn new(guests: Guests, pids: impl Fn() -> Pids + Send + Sync + 'static) -> Callers {
        Callers { pids: Arc::new(pids), guests, owners: SharedReading::default(), sockets: Sockets::open() }
    }

    /// Finds the caller of the connection with these `ends`. Returns `None` if the caller has
    /// closed its socket.
    pub(super) async fn find(&self, ends: Ends, accepted_at: Instant) -> Option<Caller> {
        // List the sockets' owners first, and then look up this socket's inode. In the other order,
        // a daemon could close the socket between the two steps. The inode would then have no
        // owner, and the daemon would be mistaken for a client.
        let pids = Arc::clone(&self.pids);
        let guests = self.guests.clone();
        let owners = self.owners.after(accepted_at, move || read_owners(&pids(), &guests)).await?;

        let inode = self.sockets.inode(ends).await?;
        Some(owners.get(&inode).copied().map_or(Caller::Client, Caller::Member))
    }
}

/// Maps socket inodes to members. A socket belongs to a member if the member's daemon has it open,
/// or a client that was placed on the member's side.
fn read_owners(pids: &Pids, guests: &Guests) -> BTreeMap<u64, NodeId> {
    let mut members = guests.members();
    members.extend(pids.iter().map(|(node, pid)| (*pid, *node)));
    members.iter().flat_map(|(pid, node)| sockets_of(*pid).map(|inode| (inode, *node))).collect()
}

/// The inodes of a process's sockets.
fn sockets_of(pid: u32) -> impl Iterator<Item = u64> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().filter_map(|entry| {
        let target = fs::read_link(entry.ok()?.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}
