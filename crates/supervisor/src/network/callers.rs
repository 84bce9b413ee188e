//! Which daemon has dialed a connection on this host. As for `ss -p`, the kernel gives the inode of
//! the socket, and `/proc/PID/fd` its owner. That needs no root for the supervisor's own children,
//! and works with TLS, which hides the caller's hello.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;

use synod_protocol::NodeId;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::guests::Guests;
use super::sockets::{Ends, Sockets};

/// `/proc/net/tcp` may skip a socket while others come and go, so a lookup is tried this often.
const ATTEMPTS: usize = 3;

/// Who has dialed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Caller {
    /// A member's daemon, or a client that was placed beside it.
    Member(NodeId),
    /// Any other process.
    Client,
}

/// The id of each daemon's process.
pub(super) type Pids = BTreeMap<NodeId, u32>;

/// Looks up callers. Reading the table takes milliseconds, so all who wait share one reading.
pub(super) struct Callers {
    pids: Box<dyn Fn() -> Pids + Send + Sync>,
    guests: Guests,
    table: Arc<Mutex<Table>>,
}

struct Table {
    begun_at: Instant,
    /// The member that owns each socket, by inode.
    owners: BTreeMap<u64, NodeId>,
    sockets: Sockets,
}

impl Callers {
    pub(super) fn new(guests: Guests, pids: impl Fn() -> Pids + Send + Sync + 'static) -> Callers {
        let table = Table { begun_at: Instant::now(), owners: BTreeMap::new(), sockets: Sockets::open() };
        Callers { pids: Box::new(pids), guests, table: Arc::new(Mutex::new(table)) }
    }

    /// None if the caller has closed its socket.
    pub(super) async fn find(&self, ends: Ends, accepted_at: Instant) -> Option<Caller> {
        // An older table doesn't know the connection, or knows another one with the same ports.
        let mut stale_until = accepted_at;
        for _ in 0..ATTEMPTS {
            let mut table = Arc::clone(&self.table).lock_owned().await;
            if table.begun_at <= stale_until {
                table.begun_at = Instant::now();
                let pids = (self.pids)();
                let guests = self.guests.clone();
                let read = move || {
                    table.read(&pids, &guests);
                    table
                };
                table = spawn_blocking(read).await.ok()?;
            }

            if let Some(inode) = table.sockets.inode(ends) {
                return Some(table.owners.get(&inode).copied().map_or(Caller::Client, Caller::Member));
            }
            stale_until = table.begun_at;
        }
        None
    }
}

impl Table {
    fn read(&mut self, pids: &Pids, guests: &Guests) {
        let mut members = guests.members();
        members.extend(pids.iter().map(|(node, pid)| (*pid, *node)));

        // The owners come first: a socket that a daemon closes in between must not pass for a
        // client's.
        let owners = members.iter().flat_map(|(pid, node)| sockets_of(*pid).map(|inode| (inode, *node)));
        self.owners = owners.collect();
        self.sockets.refresh();
    }
}

/// The inodes of a process's sockets.
fn sockets_of(pid: u32) -> impl Iterator<Item = u64> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().filter_map(|entry| {
        let target = fs::read_link(entry.ok()?.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}
