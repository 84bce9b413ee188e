//! Finds the inode of the socket that has opened a given TCP connection on this host. The relays
//! (the TCP proxies that simulate network partitions) use the inode to identify the connecting
//! process.
//!
//! Like `ss`, this module queries the kernel through sock_diag(7), and falls back on
//! `/proc/net/tcp`. Reading that file takes tens of milliseconds, because the kernel walks its
//! whole hash table, whereas the query for one socket takes microseconds.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::SocketAddr;

use parking_lot::Mutex;
use procfs_core::net::{TcpNetEntries, TcpState};
use procfs_core::{ExplicitSystemInfo, FromReadSI};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::time::Instant;

use super::shared_reading::SharedReading;

/// How many times `/proc/net/tcp` is searched for a socket. A single read of that file may miss the
/// socket, if other sockets are opened or closed during the read.
const ATTEMPTS: usize = 3;

// The values of these constants and the message layouts are those of sock_diag(7) and netlink(7).
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;

/// The size of a `nlmsghdr` with an `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// Offsets in a `nlmsghdr` that is followed by an `inet_diag_msg`.
const TYPE_OFFSET: usize = 4;
const STATE_OFFSET: usize = 17;
const INODE_OFFSET: usize = 84;

/// The addresses of the two ends of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) caller: SocketAddr,
    pub(super) listener: SocketAddr,
}

/// The inodes of the established sockets, by local and remote port.
type Table = BTreeMap<(u16, u16), u64>;

/// The sockets of this host.
pub(super) struct Sockets {
    /// `None` if this system doesn't allow netlink sockets.
    netlink: Option<Mutex<Socket>>,
    table: SharedReading<Table>,
}

impl Sockets {
    pub(super) fn open() -> Sockets {
        let netlink =
            Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))
                .and_then(|netlink| netlink.set_nonblocking(true).map(|()| netlink));
        Sockets { netlink: netlink.ok().map(Mutex::new), table: SharedReading::default() }
    }

    /// The inode of the connecting process's socket. `None` if that process has closed the socket.
    pub(super) async fn inode(&self, ends: Ends) -> Option<u64> {
        if let Some(inode) = self.query(ends) {
            return Some(inode);
        }

        // The query found nothing, but the socket may still be open, so search `/proc`. The query
        // misses an open socket if the kernel lacks tcp_diag, if NAT has changed an address, or if
        // the socket is bound to a device.
        for _ in 0..ATTEMPTS {
            let table = self.table.after(Instant::now(), read_table).await?;
            if let Some(inode) = table.get(&(ends.caller.port(), ends.listener.port())) {
                return Some(*inode);
            }
        }
        None
    }

    /// Queries the kernel for the inode of the established socket with exactly these addresses.
    fn query(&self, ends: Ends) -> Option<u64> {
        // The kernel queues its reply before `send` returns, so the non-blocking read finds it.
        let mut netlink = self.netlink.as_ref()?.lock();
        netlink.send(&request(ends.caller, ends.listener)).ok()?;
        let mut buffer = [0; 512];
        let length = netlink.read(&mut buffer).ok()?;
        let reply = &buffer[..length];

        let is_socket = *reply.get(TYPE_OFFSET..)?.first_chunk()? == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
        if !is_socket || *reply.get(STATE_OFFSET)? != TCP_ESTABLISHED {
            return None;
        }
        Some(u32::from_ne_bytes(*reply.get(INODE_OFFSET..)?.first_chunk()?).into())
    }
}

/// Encodes the sock_diag request for the socket with these addresses.
fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    let mut request = Vec::new();

    // The header, with neither a sequence number nor a sender.
    request.extend(REQUEST_BYTES.to_ne_bytes());
    request.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request.extend(NLM_F_REQUEST.to_ne_bytes());
    request.extend([0; 8]);

    // TCP, no extensions, and any state.
    let family = i32::from(Domain::for_address(local)) as u8;
    request.extend([family, IPPROTO_TCP, 0, 0]);
    request.extend(u32::MAX.to_ne_bytes());

    request.extend(local.port().to_be_bytes());
    request.extend(remote.port().to_be_bytes());
    for address in [local, remote] {
        match address {
            SocketAddr::V4(address) => request.extend(address.ip().octets().into_iter().chain([0; 12])),
            SocketAddr::V6(address) => request.extend(address.ip().octets()),
        }
    }

    // The interface index, which only a link-local address has. Then `INET_DIAG_NOCOOKIE`, which
    // tells the kernel not to check the socket's cookie (its unique id).
    let interface = if let SocketAddr::V6(address) = local { address.scope_id() } else { 0 };
    request.extend(interface.to_ne_bytes());
    request.extend([u8::MAX; 8]);
    request
}

fn read_table() -> Table {
    // Only the byte order matters for these files.
    let is_little_endian = cfg!(target_endian = "little");
    let system =
        ExplicitSystemInfo { boot_time_secs: 0, ticks_per_second: 0, page_size: 0, is_little_endian };

    let files = ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| TcpNetEntries::from_file(path, &system));
    let sockets = files.into_iter().flatten().flat_map(|TcpNetEntries(sockets)| sockets);
    let established = sockets.filter(|socket| socket.state == TcpState::Established);
    established.map(|it| ((it.local_address.port(), it.remote_address.port()), it.inode)).collect()
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn the_callers_socket_is_found_until_it_is_closed() {
        let sockets = Sockets::open();
        let without_netlink = Sockets { netlink: None, ..Sockets::open() };

        // The last two are IPv4 connections with an IPv6 socket at one end.
        let mut hosts = vec![("127.0.0.1", "127.0.0.1")];
        if TcpListener::bind("[::1]:0").is_ok() {
            hosts.extend([
                ("::1", "::1"),
                ("127.0.0.1", "::ffff:127.0.0.1"),
                ("::ffff:127.0.0.1", "127.0.0.1"),
            ]);
        }

        for (bound, dialed) in hosts {
            let listener = TcpListener::bind((bound, 0)).unwrap();
            let caller = TcpStream::connect((dialed, listener.local_addr().unwrap().port())).unwrap();
            let (accepted, from) = listener.accept().unwrap();
            let ends = Ends { caller: from, listener: accepted.local_addr().unwrap() };
            let behind_nat = Ends { caller: (Ipv4Addr::new(127, 0, 0, 7), from.port()).into(), ..ends };
            let inode = Some(rustix::fs::fstat(&caller).unwrap().st_ino);

            // Some sandboxes lack sock_diag. In CI, a missing tool is a failure.
            if std::env::var_os("CI").is_some() {
                assert_eq!(sockets.query(ends), inode, "{ends:?}");
            }
            assert_eq!(sockets.inode(ends).await, inode, "{ends:?}");
            assert_eq!(sockets.inode(behind_nat).await, inode, "{behind_nat:?}");
            assert_eq!(without_netlink.inode(ends).await, inode, "{ends:?}");

            // A shutdown takes effect even while another test's child process has the descriptor.
            caller.shutdown(std::net::Shutdown::Both).unwrap();
            assert_eq!(sockets.inode(ends).await, None, "{ends:?}");
        }
    }
}
