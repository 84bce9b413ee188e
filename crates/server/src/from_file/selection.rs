//! Selects the roles and the gateway that a server runs from its cluster file, according to the
//! flags `--id`, `--roles`, `--listen` and `--gateway`.

use std::collections::{BTreeMap, BTreeSet};

use synod_admin::membership::parse_node;
use synod_console::host_check::host;
use synod_daemon::Failure;
use synod_protocol::{AcceptorId, Cluster, LearnerId, NodeId, ProposerId};

/// The value of `--gateway` that disables the gateway.
const NONE: &str = "none";

/// The flags that say what this host runs.
#[derive(Clone, Debug, Default, clap::Parser)]
pub struct Selection {
    /// Run the acceptor, proposer and learner that have this ID in the cluster file [default: those
    /// whose addresses belong to this host]
    #[arg(long, env = "SYNOD_ID", value_name = "N", value_parser = synod_console::flags::id("apl"))]
    id: Option<u16>,
    /// Run these roles instead, such as a5,p2,l2
    #[arg(long, env = "SYNOD_ROLES", value_name = "NAMES", value_delimiter = ',', value_parser = parse_node)]
    roles: Vec<NodeId>,
    /// Address to listen on, instead of the roles' shared address in the cluster file (in a
    /// container: 0.0.0.0:7101). Required for roles that aren't in the file
    #[arg(long, env = "SYNOD_LISTEN", value_name = "ADDRESS")]
    listen: Option<String>,
    /// Address on which to serve etcd clients, or `none`. With http:// in front, they connect
    /// without TLS [default: this host's entry of `gateways` in the cluster file]
    #[arg(long, env = "SYNOD_GATEWAY", value_name = "ADDRESS")]
    gateway: Option<String>,
}

impl Selection {
    /// Whether `--id` or `--roles` specifies the roles. Otherwise, they are selected by address.
    pub fn names_roles(&self) -> bool {
        self.id.is_some() || !self.roles.is_empty()
    }

    pub(crate) fn names_gateway(&self) -> bool {
        self.gateway.is_some()
    }

    /// The value of `--listen`.
    pub fn listen(&self) -> Option<&str> {
        self.listen.as_deref()
    }

    /// The value of `--gateway`, or `default` if the flag isn't given. Returns `None` if the
    /// resulting value is `none`.
    pub fn gateway_or<'a>(&'a self, default: &'a str) -> Option<&'a str> {
        Some(self.gateway.as_deref().unwrap_or(default)).filter(|address| *address != NONE)
    }

    /// Returns the selected roles with their listening addresses, and the gateway's address.
    /// `is_own` tests whether an address belongs to this host. `resolves` tests whether an
    /// address's host name resolves.
    pub(crate) fn select(
        &self,
        cluster: &Cluster,
        is_own: impl Fn(&str) -> bool,
        resolves: impl Fn(&str) -> bool,
    ) -> Result<(BTreeMap<NodeId, String>, Option<String>), Failure> {
        let listed = BTreeMap::from_iter(cluster.nodes().chain(cluster.observers()));

        let mut nodes = self.roles.clone();
        match self.id {
            _ if !nodes.is_empty() => {}
            Some(id) => {
                nodes = vec![AcceptorId(id).into(), ProposerId(id).into(), LearnerId(id).into()];
                if nodes.iter().any(|node| listed.contains_key(node)) {
                    nodes.retain(|node| listed.contains_key(node));
                }
            }
            None => nodes.extend(listed.iter().filter(|(_, address)| is_own(address)).map(|(node, _)| *node)),
        }

        let addresses = BTreeSet::from_iter(nodes.iter().filter_map(|node| listed.get(node).copied()));
        if self.listen.is_some() && addresses.len() > 1 {
            let all = Vec::from_iter(addresses).join(", ");
            return Err(Failure::configuration(format!(
                "cannot use --listen, because the selected roles don't share one address in the cluster file: {all}"
            )));
        }

        let mut roles = BTreeMap::new();
        for node in nodes {
            let address = self.listen().or(listed.get(&node).copied()).ok_or_else(|| {
                Failure::configuration(format!("the cluster file has no {node}\nhint: correct --id or --roles, or pass --listen if this is a new member"))
            })?;
            roles.insert(node, address.to_string());
        }

        let listed_gateway = || listed_gateway(cluster, &roles, &is_own).unwrap_or(NONE);
        let gateway =
            self.gateway_or(if self.gateway.is_none() { listed_gateway() } else { NONE }).map(String::from);

        if roles.is_empty() && (gateway.is_none() || self.gateway.is_some()) {
            // A name may resolve later, so a restart may help. These errors therefore don't use
            // `Failure::configuration`, whose exit code means that restarting is useless.
            if let Some(fact) = unresolved(listed.values().copied(), resolves) {
                return Err(Failure::fatal(format!(
                    "{fact}, and no other address in the cluster file belongs to this host\nhint: check DNS and /etc/hosts"
                )));
            }
            return Err(Failure::fatal(
                "no address in the cluster file belongs to this host\nhint: select this host's roles with --id or --roles",
            ));
        }
        Ok((roles, gateway))
    }
}

/// Returns a message that lists the host names in `addresses` that don't resolve, or `None` if all
/// resolve.
pub(crate) fn unresolved<'a>(
    addresses: impl Iterator<Item = &'a str>,
    resolves: impl Fn(&str) -> bool,
) -> Option<String> {
    // Several addresses may share a host name. Check and list each name only once.
    let mut by_name = BTreeMap::from_iter(addresses.map(|address| (host(address), address)));
    by_name.retain(|_, address| !resolves(address));

    match Vec::from_iter(by_name.into_keys()).as_slice() {
        [] => None,
        [name] => Some(format!("the name {name} doesn't resolve")),
        names => Some(format!("the names {} don't resolve", names.join(", "))),
    }
}

/// This server's entry of `gateways` in the cluster file. If several servers share a host, the
/// host's first entry goes to the server with the host's first learner, and so on.
fn listed_gateway<'a>(
    cluster: &'a Cluster,
    roles: &BTreeMap<NodeId, String>,
    is_own: impl Fn(&str) -> bool,
) -> Option<&'a str> {
    let hosts = BTreeSet::from_iter(roles.keys().filter_map(|node| cluster.address(*node)).map(host));
    let gateways = || cluster.gateways.iter().map(String::as_str);
    let learners =
        || cluster.nodes().chain(cluster.observers()).filter(|(node, _)| matches!(node, NodeId::Learner(_)));
    let neighbours = Vec::from_iter(learners().filter(|(_, address)| hosts.contains(host(address))));
    let rank = neighbours.iter().position(|(node, _)| roles.contains_key(node));

    // Prefer an entry with the same host name as one of this server's roles.
    let mut named = gateways().filter(|address| hosts.contains(host(address))).peekable();
    if named.peek().is_some() {
        return named.nth(if neighbours.is_empty() { 0 } else { rank? });
    }

    // Otherwise, use an entry that resolves to this host, unless it has the host name of a member.
    // An address such as 0.0.0.0 or 127.0.0.1 resolves to every host, and so singles out none. Such
    // an entry is used only by servers that run a learner.
    let is_on_every_host = |address: &str| {
        synod_protocol::cluster::is_loopback(address) || ["0.0.0.0", "::"].contains(&host(address))
    };
    let has_member_host = |address: &str| cluster.nodes().any(|(_, other)| host(other) == host(address));
    gateways()
        .filter(|it| !has_member_host(it) && (rank.is_some() || !is_on_every_host(it)) && is_own(it))
        .nth(rank.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    /// What a server on this host runs. Host 3 is a witness. A name with `?` doesn't resolve.
    fn select(gateways: &str, own_host: &str, flags: &str) -> String {
        let table = |count| {
            Vec::from_iter((1..=count).map(|id| format!("{{ id = {id}, address = 's{id}:1' }}"))).join(",")
        };
        let text = format!(
            "name = 'x'\ngateways = [{gateways}]\nacceptors = [{}]\nproposers = [{1}]\nlearners = [{1}]",
            table(3),
            table(2)
        );
        let selection = Selection::parse_from(format!("server {flags}").split_whitespace());
        let is_own = |address: &str| [own_host, "0.0.0.0"].contains(&host(address));
        let resolves = |address: &str| own_host.strip_suffix('?') != Some(host(address));
        match selection.select(&Cluster::parse(&text, &[]).unwrap(), is_own, resolves) {
            Ok((roles, gateway)) => {
                Vec::from_iter(roles.iter().map(|(node, at)| format!("{node}@{at}")).chain(gateway)).join(" ")
            }
            Err(failure) => format!("{}: {failure}", failure.exit_code()),
        }
    }

    #[test]
    fn a_name_that_does_not_resolve_is_not_blamed_on_the_flags() {
        let error = select("", "s2?", "");
        assert!(error.starts_with("1: the name s2 doesn't resolve") && !error.contains("--"), "{error}");
    }

    #[test]
    fn a_host_runs_what_the_file_gives_it() {
        let each = "'s1:9', 's2:9', 'front:9'";
        assert_eq!(select(each, "s2", ""), "a2@s2:1 p2@s2:1 l2@s2:1 s2:9");
        assert_eq!(select(each, "s3", ""), "a3@s3:1");
        assert_eq!(select(each, "front", ""), "front:9");
        assert_eq!(select("'0.0.0.0:9'", "s3", "--id 3"), "a3@s3:1");
        assert_eq!(select("'0.0.0.0:9'", "other", "--id 1 --listen h:2"), "a1@h:2 p1@h:2 l1@h:2 0.0.0.0:9");
        assert_eq!(select(each, "s1", "--roles a1,l1 --gateway none"), "a1@s1:1 l1@s1:1");
        assert_eq!(select(each, "s4", "--id 4 --listen s4:1 --gateway s4:9"), "a4@s4:1 p4@s4:1 l4@s4:1 s4:9");
        assert!(select("'0.0.0.0:9'", "other", "").starts_with("1: no address"));
        assert!(select(each, "s1", "--id 4").starts_with("2: the cluster file has no a4"));
        assert!(select(each, "s1", "--roles a1,a2 --listen h:2").contains("share one address"));
    }
}
