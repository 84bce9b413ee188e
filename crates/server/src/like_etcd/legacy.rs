//! Opens data directories that release 0.1.1 created in etcd mode. They keep their layout, so that
//! a rollback to that release remains possible.
//!
//! Their files are directly in the data directory, rather than in `member`. All members of such a
//! cluster are on one host. Each member has three loopback addresses, one for each role, which are
//! derived from its peer URL.

use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result};
use synod_gateway::member_list::{Entry, Known, MemberList, stable_id};
use synod_gateway::syntax::{host, socket_path};
use synod_protocol::{Cluster, wire};

use super::config::MemberConfig;
use super::home::{CLUSTER_FILE, Home, Record};
use super::plan::{self, port};

/// The name of a file whose presence means that the directory's cluster may not be formed yet.
pub(super) const FORMING_FILE: &str = "forming";

/// Where a member's acceptor, proposer and learner listen.
type Addresses = [String; 3];

/// The role addresses of a member whose peer URL is 127.0.0.1 with this port.
fn at_port(port: &str) -> Addresses {
    [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}"))
}

/// The role addresses of a member with this peer URL. Two different loopback URLs never share an
/// address.
pub(super) fn addresses(url: &str) -> Addresses {
    match host(url).parse::<Ipv4Addr>() {
        Ok(ip) if ip.is_loopback() && ip != Ipv4Addr::LOCALHOST => {
            let [_, second, third, fourth] = ip.octets();
            [64, 128, 192].map(|role| format!("127.{}.{third}.{fourth}:{}", second ^ role, port(url)))
        }
        Ok(_) | Err(_) => at_port(port(url)),
    }
}

/// The index in `list` of the member with this peer URL. The member is found by its role addresses.
/// An earlier release derived those from the port alone, so that form is tried too.
fn position(list: &MemberList, url: &str) -> Option<usize> {
    let find =
        |wanted: Addresses| list.members.iter().position(|member| member.separate.as_ref() == Some(&wanted));
    find(addresses(url)).or_else(|| find(at_port(port(url))))
}

/// Opens a directory of release 0.1.1. That release doesn't store the members' names and URLs in
/// the cluster. Until they are stored there, they come from `--initial-cluster`.
pub(super) fn open(config: &MemberConfig, path: &Path) -> Result<Home> {
    let mut record = Record::read(path)?.map_or_else(|| first_record(config, path), Ok)?;

    let listed = config.flags.initial_cluster.clone();
    let list = &mut record.known.list;
    if !record.known.is_replicated && listed.len() == list.members.len() {
        let found: Option<Vec<usize>> =
            listed.iter().map(|member| position(list, &member.peer_urls[0])).collect();
        for (index, Entry { name, peer_urls, .. }) in listed.into_iter().enumerate() {
            let member = &mut list.members[found.as_ref().map_or(index, |found| found[index])];
            if found.is_none() {
                member.separate = Some(addresses(&peer_urls[0]));
            }
            member.name = name;
            member.peer_urls = peer_urls;
        }
    }

    let is_alone = record.is_sole_voter();
    let own = record.known.list.by_number_mut(record.number).expect("a record's list has its member");
    own.name = plan::name(&config.flags).into();
    if is_alone && own.separate.is_some() {
        own.peer_urls = plan::peer_urls(&config.flags);
        let listen = config.flags.listen_peer_urls.or(&own.peer_urls[0]).remove(0);
        own.separate = Some(if port(&listen) == "0" || socket_path(&listen).is_some() {
            at_port(&std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?.port().to_string())
        } else {
            addresses(&listen)
        });
    }

    Ok(Home { is_legacy: true, ..Home::new(path.into(), record) })
}

/// Builds the contents of `member.json` from the cluster file, for a directory that has no
/// `member.json` yet.
fn first_record(config: &MemberConfig, path: &Path) -> Result<Record> {
    let cluster = Cluster::read(path.join(CLUSTER_FILE))?;
    let roles = cluster.acceptors.values().zip(cluster.proposers.values()).zip(cluster.learners.values());
    let members = roles.map(|((acceptor, proposer), learner)| Entry {
        id: wire::hash_of(acceptor) as u64,
        peer_urls: vec![format!("http://{acceptor}")],
        separate: Some([acceptor, proposer, learner].map(String::clone)),
        ..Entry::default()
    });
    let list = MemberList::of_founders(stable_id(&cluster, ""), members.collect());

    let has_data =
        |member: &Entry| member.roles().iter().any(|(node, _)| path.join(node.to_string()).exists());
    let by_url =
        position(&list, &plan::peer_urls(&config.flags)[0]).or((list.members.len() == 1).then_some(0));
    let index = list.members.iter().position(has_data).or(by_url);
    let index = index.context(
        "the cluster in --data-dir has no member with this peer URL\nhint: list the cluster's members in --initial-cluster",
    )?;

    let number = list.members[index].number;
    Ok(Record::in_cluster(config, number, Known { list, ..Known::default() }, cluster.limits.value_bytes))
}
