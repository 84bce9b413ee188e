//! Derives a cluster's initial members, their addresses and their limits from etcd's flags.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, Result, anyhow, ensure};
use synod_admin::text::excerpt;
use synod_gateway::member_list::{Entry, MemberList};
use synod_gateway::syntax::{address, host, is_connectable, socket_path};
use synod_protocol::cluster::is_loopback;
use synod_protocol::wire;

use super::flags::Flags;

/// The minimum and maximum of the limit on a value's size. The minimum is etcd's default request
/// size, 1.5 MiB. The maximum is the largest size that a cluster supports.
const VALUE_BYTES: (u64, u64) = (3 << 19, synod_protocol::MAX_VALUE_BYTES);
/// etcd's default peer URL.
pub(super) const DEFAULT_PEER_URL: &str = "http://localhost:2380";
/// etcd's default client URL.
pub(super) const DEFAULT_CLIENT_URL: &str = "http://localhost:2379";

/// The port of `HOST:PORT`.
pub(super) fn port(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(_, port)| port)
}

/// The member's name.
pub(super) fn name(flags: &Flags) -> &str {
    flags.name.as_deref().unwrap_or("default")
}

/// The URLs at which the member listens for client requests.
pub(super) fn client_urls(flags: &Flags) -> Vec<String> {
    [flags.listen_client_urls.or(DEFAULT_CLIENT_URL), flags.listen_client_http_urls.0.clone()].concat()
}

/// A client URL that has no TLS and that other hosts can reach, if there is one. Such a URL is
/// taken as a sign that the operator trusts the network, so peers may then connect without TLS too.
pub(super) fn exposed_url(flags: &Flags) -> Option<String> {
    client_urls(flags)
        .into_iter()
        .find(|url| url.starts_with("http://") && !is_loopback(&listen_address(url)))
}

/// The peer URLs at which other members reach this member, according to its flags.
pub(super) fn peer_urls(flags: &Flags) -> Vec<String> {
    let listed = flags.initial_cluster.iter().find(|member| member.name == name(flags));
    let default =
        listed.map_or_else(|| flags.listen_peer_urls.or(DEFAULT_PEER_URL), |own| own.peer_urls.clone());
    flags.initial_advertise_peer_urls.or(&default.join(","))
}

/// The URLs at which the member `own` listens for peers.
pub(super) fn listen_peer_urls(flags: &Flags, own: &Entry, is_sole_voter: bool) -> Vec<String> {
    // Without `--listen-peer-urls`, a member listens at its advertised URLs. A cluster's only voter
    // has no peers to serve, so it listens only on loopback, as etcd does by default.
    let mut default = own.peer_urls.join(",");
    if is_sole_voter && !is_loopback(address(&own.peer_urls[0])) {
        default = format!("http://127.0.0.1:{}", port(&own.peer_urls[0]).parse().unwrap_or(0_u16));
    }
    flags.listen_peer_urls.or(&default)
}

/// Whether listening at both URLs would need the same port or socket file.
pub(super) fn share_port(one: &str, other: &str) -> bool {
    if socket_path(one).or(socket_path(other)).is_some() {
        return socket_path(one) == socket_path(other);
    }

    let [one, other] = [one, other].map(listen_address);
    let share_interface = one == other || one.starts_with(':') || other.starts_with(':');
    share_interface && port(&one) == port(&other) && port(&one) != "0"
}

/// The initial members of a new cluster, and this member's number (the 2 in a2, p2 and l2). As in
/// etcd, the member IDs and the cluster ID are derived from the peer URLs and the token.
pub(super) fn first_members(flags: &Flags) -> Result<(MemberList, u16)> {
    let mut members = flags.initial_cluster.clone();
    if members.is_empty() {
        members.push(Entry { name: name(flags).into(), peer_urls: peer_urls(flags), ..Entry::default() });
    }

    let token = flags.initial_cluster_token.as_deref().unwrap_or("etcd-cluster");
    for member in &mut members {
        member.id = wire::hash_of(&(token, BTreeSet::from_iter(&member.peer_urls))) as u64;
    }

    let own = members.iter().find(|member| member.name == name(flags)).map(|own| own.id);
    let own = own.with_context(|| {
        let why = format!("--initial-cluster has no member called {:?}", excerpt(name(flags)));
        flags.cite("initial-cluster", why)
    })?;

    let cluster_id = wire::hash_of(&BTreeSet::from_iter(members.iter().map(|member| member.id))) as u64;
    founders(cluster_id, members, own).map_err(|why| anyhow!(flags.cite("initial-cluster", why)))
}

/// Validates and numbers the initial members of a new cluster. Returns their list, and the number
/// of the member whose ID is `own`.
pub(super) fn founders(cluster_id: u64, mut members: Vec<Entry>, own: u64) -> Result<(MemberList, u16)> {
    // Sort the members, so that all of them assign the same numbers, even if their flags list the
    // members in different orders.
    members.sort_by(|one, other| one.name.cmp(&other.name));

    let mut addresses = BTreeSet::new();
    if members.len() > 1 {
        for url in members.iter().flat_map(|member| &member.peer_urls) {
            ensure!(
                socket_path(url).is_none() && is_connectable(url),
                "--initial-cluster: other members cannot connect to {url}; a cluster of several members needs peer \
                 URLs such as http://127.0.0.1:2380"
            );
            ensure!(addresses.insert(address(url)), "--initial-cluster lists {url} twice");
        }
    }

    let list = MemberList::of_founders(cluster_id, members);
    let number = list.by_id(own).context("this member is not in its cluster's member list")?.number;
    Ok((list, number))
}

/// The value size limit that `--max-request-bytes` requests, clamped to the supported range.
pub(super) fn value_bytes(flags: &Flags) -> u64 {
    (flags.max_request_bytes.unwrap_or(0) as u64).clamp(VALUE_BYTES.0, VALUE_BYTES.1)
}

/// The address at which to listen for this URL. It covers the same network interfaces as etcd
/// would. `:PORT` means all interfaces.
pub(super) fn listen_address(raw_url: &str) -> String {
    match host(raw_url) {
        _ if socket_path(raw_url).is_some() => raw_url.into(),
        "localhost" => format!("127.0.0.1:{}", port(raw_url)),
        any if any.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) => format!(":{}", port(raw_url)),
        _ => address(raw_url).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::flags::tests::read;
    use super::*;

    fn plan(line: &str) -> Result<(MemberList, u16)> {
        first_members(&read(line)?.0)
    }

    #[test]
    fn etcds_flags_make_a_cluster() {
        let line = "--name m2 --initial-cluster m1=http://localhost:2380,m2=http://etcd2:22380 \
                    --listen-client-urls=http://127.0.0.1:22379,http://localhost:22379 \
                    -force-new-cluster --client-cert-auth=false";
        let (list, number) = plan(line).unwrap();
        assert_eq!((number, list.members.len()), (2, 2));
        assert_eq!(list.members[1].roles().map(|(_, address)| address), ["etcd2:22380"; 3]);
    }

    #[test]
    fn members_agree_on_their_cluster_and_a_token_makes_another() {
        let start = |line: String| plan(&line).unwrap();
        let (a, b, c) = ("a=http://127.0.0.1:1", "b=http://127.0.0.2:1", "c=http://127.0.0.3:1");
        let (list, number) = start(format!("--name b --initial-cluster {a},{b},{c},"));
        assert_eq!((number, list.members.len()), (2, 3));
        assert_eq!(start(format!("--name c --initial-cluster {b},,{c},{a}")), (list.clone(), 3));
        let (other, _) = start(format!("--name b --initial-cluster {a},{b},{c} --initial-cluster-token t"));
        assert!(other.cluster_id != list.cluster_id && other.members[0].id != list.members[0].id);
    }

    #[test]
    fn unsupported_configurations_are_refused() {
        for (line, words) in [
            ("--name a --initial-cluster a=http://localhost:1,b=http://localhost:1", "twice"),
            ("--name a --initial-cluster b=http://127.0.0.1:2380", "no member called"),
            ("--listen-peer-urls ,", "names no URL"),
            ("--name a --initial-cluster a=unix://a:1,b=unix://b:2", "several members need"),
        ] {
            assert!(plan(line).unwrap_err().to_string().contains(words), "{line}");
        }
    }
}
