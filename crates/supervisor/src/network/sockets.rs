//! Finds the inode of the socket that has dialed a TCP connection on this host.
//!
//! Like `ss`, it asks the kernel through sock_diag(7), and uses `/proc/net/tcp` if that isn't
//! available. Reading the file takes tens of milliseconds, because the kernel walks its whole hash
//! table, whereas the query for one socket takes microseconds.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};

use socket2::{Domain, Protocol, Socket, Type};

/// The values of these constants and the message layouts are those of sock_diag(7) and netlink(7).
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;
const TCP_LISTEN: u8 = 10;

/// The size of a `nlmsghdr` with an `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// Offsets in a `nlmsghdr` that is followed by an `inet_diag_msg`.
const TYPE_OFFSET: usize = 4;
const STATE_OFFSET: usize = 17;
const INODE_OFFSET: usize = 84;

/// The addresses of a connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ends {
    pub(super) caller: SocketAddr,
    pub(super) listener: SocketAddr,
}

/// The established sockets of this host.
#[derive(Debug)]
pub(super) enum Sockets {
    /// A netlink socket, through which each connection is looked up when it is needed.
    Kernel(Socket),
    /// The inodes by local and remote port, as of the last [`Sockets::refresh`].
    Table(BTreeMap<(u16, u16), u64>),
}

impl Sockets {
    pub(super) fn open() -> Sockets {
        open_netlink().map_or(Sockets::Table(BTreeMap::new()), Sockets::Kernel)
    }

    /// Makes the connections known that were established before this call. It may block.
    pub(super) fn refresh(&mut self) {
        let Sockets::Table(inodes) = self else { return };
        let files =
            ["/proc/net/tcp", "/proc/net/tcp6"].map(|path| fs::read_to_string(path).unwrap_or_default());
        *inodes = files.iter().flat_map(|text| text.lines()).filter_map(parse_line).collect();
    }

    /// The inode of the caller's socket, unless the caller has closed it.
    pub(super) fn inode(&self, ends: Ends) -> Option<u64> {
        match self {
            Sockets::Kernel(netlink) => query(netlink, ends.caller, ends.listener, TCP_ESTABLISHED),
            Sockets::Table(inodes) => inodes.get(&(ends.caller.port(), ends.listener.port())).copied(),
        }
    }
}

/// A netlink socket that answers queries about TCP sockets, if this system has one.
fn open_netlink() -> Option<Socket> {
    let netlink =
        Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG))).ok()?;
    netlink.set_nonblocking(true).ok()?;

    // A kernel without the tcp_diag module gives the same error as for a closed socket, so the test
    // asks for a socket that certainly exists.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
    query(&netlink, listener.local_addr().ok()?, (Ipv4Addr::UNSPECIFIED, 0).into(), TCP_LISTEN)?;
    Some(netlink)
}

/// The inode of the socket with these addresses, if it is in this state.
fn query(mut netlink: &Socket, local: SocketAddr, remote: SocketAddr, state: u8) -> Option<u64> {
    // The kernel queues its reply before the request returns.
    netlink.send(&request(local, remote)).ok()?;
    let mut buffer = [0; 512];
    let length = netlink.read(&mut buffer).ok()?;
    let reply = &buffer[..length];

    let is_socket = *reply.get(TYPE_OFFSET..)?.first_chunk()? == SOCK_DIAG_BY_FAMILY.to_ne_bytes();
    if !is_socket || *reply.get(STATE_OFFSET)? != state {
        return None;
    }
    Some(u32::from_ne_bytes(*reply.get(INODE_OFFSET..)?.first_chunk()?).into())
}

/// The request for the one socket with these addresses.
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

    // The interface of a link-local address, and `INET_DIAG_NOCOOKIE`.
    let interface = if let SocketAddr::V6(address) = local { address.scope_id() } else { 0 };
    request.extend(interface.to_ne_bytes());
    request.extend([u8::MAX; 8]);
    request
}

/// The ports and the inode in a line of `/proc/net/tcp`, if the connection is established.
fn parse_line(line: &str) -> Option<((u16, u16), u64)> {
    let port = |address: &str| u16::from_str_radix(address.rsplit_once(':')?.1, 16).ok();

    let mut columns = line.split_ascii_whitespace().skip(1);
    let [local, remote, state] = [columns.next()?, columns.next()?, columns.next()?];
    if u8::from_str_radix(state, 16) != Ok(TCP_ESTABLISHED) {
        return None;
    }
    Some(((port(local)?, port(remote)?), columns.nth(5)?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn both_sources_find_the_callers_socket_until_it_is_closed() {
        // The last two are IPv4 connections with an IPv6 socket at one end.
        let hosts = [("127.0.0.1", "127.0.0.1"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1")];
        for (bound, dialed) in hosts.into_iter().chain([("::ffff:127.0.0.1", "127.0.0.1")]) {
            if (bound, dialed) != hosts[0] && TcpListener::bind("[::1]:0").is_err() {
                println!("this system has no IPv6, so {dialed} isn't dialed");
                continue;
            }

            for mut sockets in [Sockets::open(), Sockets::Table(BTreeMap::new())] {
                let listener = TcpListener::bind((bound, 0)).unwrap();
                let caller = TcpStream::connect((dialed, listener.local_addr().unwrap().port())).unwrap();
                let (accepted, from) = listener.accept().unwrap();
                let ends = Ends { caller: from, listener: accepted.local_addr().unwrap() };

                // The file may skip a socket while those of other tests come and go.
                let mut find = || {
                    (0..10).find_map(|_| {
                        sockets.refresh();
                        sockets.inode(ends)
                    })
                };
                assert_eq!(find(), Some(rustix::fs::fstat(&caller).unwrap().st_ino), "{ends:?}");
                drop(caller);
                assert_eq!(find(), None, "{ends:?}");
            }
        }
    }
}
