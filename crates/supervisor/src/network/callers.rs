//! Which daemon has dialed a connection on this host. As for `ss -p`, `/proc/net/tcp` gives the
//! inode of each socket, and `/proc/PID/fd` its owner. That needs no root for the supervisor's own
//! children, and works with TLS, which hides the caller's hello.

use std::collections::BTreeMap;
use std::fs;

use synod_protocol::NodeId;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::guests::Guests;

/// The kernel's table may skip a socket while others come and go, so it is read this often.
const ATTEMPTS: usize = 3;

/// The ports of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Ends {
    pub(super) caller: u16,
    pub(super) listener: u16,
}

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
    table: Mutex<Table>,
}

struct Table {
    begun_at: Instant,
    callers: BTreeMap<Ends, Caller>,
}

impl Callers {
    pub(super) fn new(guests: Guests, pids: impl Fn() -> Pids + Send + Sync + 'static) -> Callers {
        let table = Table { begun_at: Instant::now(), callers: BTreeMap::new() };
        Callers { pids: Box::new(pids), guests, table: Mutex::new(table) }
    }

    /// None if the caller has closed its socket.
    pub(super) async fn find(&self, ends: Ends, accepted_at: Instant) -> Option<Caller> {
        // In an older table, the same ports may be those of another connection.
        let mut stale_until = accepted_at;
        for _ in 0..ATTEMPTS {
            let mut table = self.table.lock().await;
            if table.begun_at <= stale_until {
                let begun_at = Instant::now();
                let pids = (self.pids)();
                let guests = self.guests.clone();
                *table = Table {
                    begun_at,
                    callers: spawn_blocking(move || read_table(&pids, &guests)).await.ok()?,
                };
            }
            if let Some(caller) = table.callers.get(&ends) {
                return Some(*caller);
            }
            stale_until = table.begun_at;
        }
        None
    }
}

fn read_table(pids: &Pids, guests: &Guests) -> BTreeMap<Ends, Caller> {
    let mut members = guests.members();
    members.extend(pids.iter().map(|(node, pid)| (*pid, *node)));

    // The owners come first: a socket that a daemon closes in between must not pass for a client's.
    let owners = members.iter().flat_map(|(pid, node)| sockets_of(*pid).map(|inode| (inode, *node)));
    let owners = BTreeMap::from_iter(owners);

    let text = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
    let sockets = text.iter().flat_map(|text| text.lines()).filter_map(parse_socket);
    let caller = |inode| owners.get(&inode).copied().map_or(Caller::Client, Caller::Member);
    sockets.map(|(ends, inode)| (ends, caller(inode))).collect()
}

/// The inodes of a process's sockets.
fn sockets_of(pid: u32) -> impl Iterator<Item = u64> {
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().filter_map(|entry| {
        let target = fs::read_link(entry.ok()?.path()).ok()?;
        target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    })
}

/// The ports and the inode in a line of the table, if the connection is established.
fn parse_socket(line: &str) -> Option<(Ends, u64)> {
    const ESTABLISHED: &str = "01";
    let port = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();

    let mut columns = line.split_ascii_whitespace().skip(1);
    let [local, remote, state] = [columns.next()?, columns.next()?, columns.next()?];
    if state != ESTABLISHED {
        return None;
    }
    Some((Ends { caller: port(local)?, listener: port(remote)? }, columns.nth(5)?.parse().ok()?))
}
