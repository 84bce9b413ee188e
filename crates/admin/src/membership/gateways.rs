//! Updates the `gateways` list of a cluster file that is older than the current roster, for example
//! for `synod admin members --toml`.
//!
//! The roster doesn't list gateways, so their addresses have to be inferred. The old file shows
//! which roles (acceptors, proposers and learners) shared a host with each gateway. The roster
//! shows where those roles run now. If they have moved to a new host, the gateway is assumed to
//! have moved with them.
//!
//! Gateways that were added after the file was written are found by asking the learners, with which
//! every running gateway registers.

use std::collections::BTreeSet;

use futures::future::join_all;
use synod_protocol::cluster::{is_loopback, port_of};
use synod_protocol::{Cluster, NodeId};
use tokio::time::timeout;

use super::SHORT_TIMEOUT;
use crate::gateway_cards::known_gateways;
use crate::scoped_cluster::ScopedCluster;

/// The host of `host:port`.
pub(super) fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns `address` with its host replaced by `host`.
pub(super) fn on_host(address: &str, host: &str) -> String {
    format!("{host}{}", &address[host_of(address).len()..])
}

/// The current address of the gateway that `file` lists as `entry`, given the `current` members.
/// Returns `None` if the roles on the gateway's host have left the cluster, or if their new
/// addresses don't show where the gateway is.
pub fn gateway_address(file: &Cluster, current: &Cluster, entry: &str) -> Option<String> {
    let host = host_of(entry);
    let roles = Vec::from_iter(file.nodes().filter(|(_, address)| host_of(address) == host));
    if roles.is_empty() || current.members <= file.members.max(1) {
        return Some(entry.into());
    }

    // If several servers share a host, assume that the host's n-th gateway entry belongs to its
    // n-th learner. Keep the entry only if that learner's address is still in use.
    let learners = Vec::from_iter(roles.iter().filter(|(node, _)| matches!(node, NodeId::Learner(_))));
    let entries = Vec::from_iter(file.gateways.iter().filter(|other| host_of(other) == host));
    let is_in_use = current.nodes().any(|(_, address)| host_of(address) == host);
    if is_in_use && learners.len() > 1 && entries.len() > 1 {
        let own_learner =
            entries.iter().position(|other| *other == entry).and_then(|rank| learners.get(rank));
        let stays = own_learner.is_none_or(|(_, own)| current.nodes().any(|(_, address)| address == *own));
        return stays.then(|| entry.into());
    }
    if is_in_use {
        return Some(entry.into());
    }

    // Move the entry only if all roles have moved to one host that the file doesn't mention. If the
    // file mentions that host, any gateway there already has its own entry.
    let hosts = BTreeSet::from_iter(roles.iter().filter_map(|(node, _)| current.address(*node)).map(host_of));
    let new_host = *hosts.first()?;
    let mut known = file.nodes().map(|(_, address)| address).chain(file.gateways.iter().map(String::as_str));
    (hosts.len() == 1 && !known.any(|address| host_of(address) == new_host)).then(|| on_host(entry, new_host))
}

/// Returns an updated `gateways` list for the `current` members. If a gateway still accepts
/// connections after the roles of its host have left, it stays in the list. Running gateways that
/// `file` lacks are appended.
pub async fn current_gateways(file: &Cluster, current: &Cluster) -> Vec<String> {
    let locate = |entry: String| async move {
        match gateway_address(file, current, &entry) {
            // Try the new address first, because an old host that hangs still accepts connections.
            Some(address) if address == entry || listens(&address).await => Some(address),
            _ if listens(&entry).await => Some(entry),
            address => address,
        }
    };
    let located = join_all(file.gateways.iter().cloned().map(locate)).await;
    let mut entries = Vec::from_iter(located.into_iter().flatten());

    let cards = known_gateways(&ScopedCluster::of(current)).await.running;
    for urls in BTreeSet::from_iter(cards.into_iter().map(|card| card.client_urls)) {
        entries.extend(missing_entry(file, current, &entries, &urls));
    }
    entries
}

/// The entry to add for a running gateway with these URLs, unless `entries` already cover that
/// gateway.
fn missing_entry(file: &Cluster, current: &Cluster, entries: &[String], urls: &[String]) -> Option<String> {
    let mut addresses =
        urls.iter().filter_map(|url| url.strip_prefix("http://").or(url.strip_prefix("https://")));

    // Also skip a gateway that the old file lists. Its host may have been replaced while the
    // learners still have its registration, and it must not be added back.
    let is_listed = |address: &str| {
        let spellings = [address.into(), on_host(address, "0.0.0.0"), on_host(address, "[::]")];
        entries.iter().chain(&file.gateways).any(|entry| spellings.contains(entry))
    };
    if addresses.clone().any(is_listed) {
        return None;
    }

    // Accept a loopback address only if the whole cluster is on one host. By default, a server
    // listens on the entry that belongs to its own host. A loopback entry belongs to every host, so
    // it would make every server open that port.
    let is_one_host = current.nodes().all(|(_, address)| is_loopback(address));
    let is_valid = |address: &&str| {
        port_of(address).is_ok()
            && (is_one_host || !is_loopback(address))
            && current.nodes().chain(current.observers()).all(|(_, taken)| taken != *address)
    };
    addresses.find(is_valid).map(String::from)
}

/// Whether any process accepts connections at `address`.
pub(super) async fn listens(address: &str) -> bool {
    matches!(timeout(SHORT_TIMEOUT, synod_link::connect(address)).await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two servers: the first at `a:1`, and this one.
    fn cluster(members: u64, gateways: &str, id: u16, address: &str) -> Cluster {
        let table = format!("[{{ id = 1, address = 'a:1' }}, {{ id = {id}, address = '{address}' }}]");
        let roles = ["acceptors", "proposers", "learners"].map(|role| format!("{role} = {table}\n")).concat();
        Cluster::parse(&format!("name = 'x'\nmembers = {members}\ngateways = [{gateways}]\n{roles}"), &[])
            .unwrap()
    }

    fn entries(file: &Cluster, current: &Cluster) -> Vec<String> {
        file.gateways.iter().filter_map(|entry| gateway_address(file, current, entry)).collect()
    }

    #[test]
    fn an_entry_follows_the_roles_of_its_host() {
        let file = cluster(1, "'a:9', 'b:9', 'front:9'", 2, "b:1");
        assert_eq!(entries(&file, &cluster(2, "", 2, "c:1")), ["a:9", "c:9", "front:9"]);
        assert_eq!(entries(&file, &cluster(2, "", 3, "c:1")), ["a:9", "front:9"]);
        assert_eq!(entries(&file, &cluster(2, "", 2, "a:2")), ["a:9", "front:9"]);
        assert_eq!(entries(&file, &cluster(2, "", 3, "b:2")), file.gateways);
        assert_eq!(entries(&file, &cluster(1, "", 2, "c:1")), file.gateways, "the file is the newer one");
    }

    #[test]
    fn a_running_gateway_is_added_unless_it_is_listed_or_only_local() {
        let file = cluster(1, "'a:9', '0.0.0.0:7'", 2, "b:1");
        let entry = |url: &str| missing_entry(&file, &file, &["c:9".into()], &[url.into()]);
        assert_eq!(entry("https://b:9").as_deref(), Some("b:9"));
        for url in
            ["http://a:9", "http://c:9", "http://b:7", "http://b:1", "http://localhost:9", "unix://b:9"]
        {
            assert_eq!(entry(url), None, "{url}");
        }
    }

    #[test]
    fn on_a_shared_host_an_entry_goes_with_its_learner() {
        let file = cluster(1, "'a:7', 'a:8', 'a:9'", 2, "a:2");
        assert_eq!(entries(&file, &cluster(2, "", 3, "a:3")), ["a:7", "a:9"]);
        assert_eq!(entries(&file, &cluster(2, "", 2, "a:2")), file.gateways);
    }
}
