//! Replaces all roles of a lost host in one reconfiguration, for
//! `synod admin change --replace-host`.
//!
//! The roles keep their names, such as `a3`, and therefore their certificates, sites and
//! priorities. The roster identifies an acceptor by its disk, so the new host's acceptors are
//! admitted with their new disks. Its learners fetch the state from their peers.
//!
//! An interrupted replacement can be run again, because each step is derived from the roster that
//! is in effect.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::Duration;

use synod_protocol::cluster::{Protection, is_loopback, port_of};
use synod_protocol::{AcceptorId, Cluster, NodeId, Roster, Rosters};
use tokio::time::{Instant, sleep};

use super::gateways::{gateway_address, host_of, listens, on_host};
use super::reconfiguration::{keep_member_list, reconfigure_and_move, rpc_timeout};
use super::{Edit, ReconfigurationError, SHORT_TIMEOUT, discover};
use crate::rpc::STATUS_TIMEOUT;
use crate::scoped_cluster::ScopedCluster;

/// Time between two attempts to reach the new host.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A lost host and the host that replaces it. Each is written as `HOST`, or as `HOST:PORT` to
/// select one of several servers on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostReplacement {
    old: String,
    new: String,
}

/// Why a host wasn't replaced.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum HostError {
    /// The reconfiguration has failed.
    #[error(transparent)]
    Reconfiguration(#[from] ReconfigurationError),
    /// No member runs on the given host. The fields are that host, and the members' addresses.
    #[error("no member is at {0}; nothing was changed\nhint: the members are at {1}")]
    Unknown(String, String),
    /// The new host already has a member.
    #[error(
        "{0} already has the member {1}, so losing that host would count as two failures; nothing was \
         changed\n\
         hint: choose another host"
    )]
    Occupied(String, NodeId),
    /// A role on the old host still answers.
    #[error(
        "cannot replace the host, because {0} is still running at {1}; nothing was changed\nhint: stop the old host's processes first"
    )]
    NotLost(NodeId, String),
    /// Roles of the new host don't answer.
    #[error(
        "{0}; nothing was changed\nhint: start the new host with empty data directories and a cluster file that lists it"
    )]
    NotStarted(String),
}

impl FromStr for HostReplacement {
    type Err = String;

    fn from_str(text: &str) -> Result<HostReplacement, String> {
        let (old, new) = text.split_once('=').unwrap_or((text, text));
        for place in [old, new] {
            let address = if has_port(place) { place.into() } else { format!("{place}:1") };
            if place.contains([',', '=', '@']) || !port_of(&address).is_ok_and(|port| port > 0) {
                return Err(format!(
                    "`{place}` is not a single host, such as s3.example, 10.0.0.3, [fd00::3] or s3.example:7101"
                ));
            }
        }

        if has_port(old) != has_port(new) {
            return Err("give both hosts a port, or neither".into());
        }
        Ok(HostReplacement { old: old.into(), new: new.into() })
    }
}

impl Display for HostReplacement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.old, self.new)
    }
}

fn has_port(place: &str) -> bool {
    place.contains(':') && !place.ends_with(']')
}

fn is_at(address: &str, place: &str) -> bool {
    place.eq_ignore_ascii_case(address) || place.eq_ignore_ascii_case(host_of(address))
}

impl HostReplacement {
    /// The replacement that admits `node` where it was found, if that isn't its address in the
    /// roster. It names whole hosts if all of the old host's roles have moved together.
    pub(crate) fn of_moved(node: NodeId, roster: &Roster, found: &Cluster) -> Option<HostReplacement> {
        let old = roster.addresses.get(&node)?;
        let new = found.address(node).filter(|new| new != old)?;

        let hosts = HostReplacement { old: host_of(old).into(), new: host_of(new).into() };
        let have_moved = |roles: BTreeMap<NodeId, String>| {
            roles.iter().all(|(node, address)| found.address(*node) == Some(address))
        };
        if hosts.roles(roster).is_ok_and(have_moved) {
            return Some(hosts);
        }
        Some(HostReplacement { old: old.clone(), new: new.into() })
    }

    /// Admits the new host, or finishes an interrupted replacement. Returns the resulting rosters,
    /// and whether anything had to be done. The acceptors in `without` need not answer.
    pub async fn admit(
        &self,
        file: &Cluster,
        without: BTreeSet<AcceptorId>,
        timeout: Duration,
        mut report: impl FnMut(&str),
    ) -> Result<(Rosters, bool), HostError> {
        let file = &ScopedCluster::of(file).affiliated();
        let rosters = discover(file, rpc_timeout(timeout)).await?.rosters;
        let roles = self.roles(&rosters.now)?;
        let acceptors = rosters.now.disks.keys().filter(|id| roles.contains_key(&NodeId::from(**id)));
        let edit = Edit { replace: acceptors.map(|id| (*id, None)).collect(), without, ..Edit::default() };

        keep_member_list(&rosters.now, &edit).map_err(ReconfigurationError::from)?;
        if file.protection == Protection::OwnHost && !roles.values().all(|address| is_loopback(address)) {
            return Err(ReconfigurationError::OtherHost(self.new.clone()).into());
        }

        if !rosters.now.nodes().any(|(_, address)| is_at(address, &self.old)) {
            // No member is on the old host. Either an earlier run has already finished, or the
            // operator has mistyped the old host's name. After a finished run, the acceptors on the
            // other hosts should all answer. If one doesn't, its host is probably the lost one, so
            // assume a typo and fail.
            let others = rosters
                .now
                .disks
                .keys()
                .copied()
                .filter(|id| !edit.without.contains(id) && !roles.contains_key(&NodeId::from(*id)));
            let current = file.with_rosters(&rosters.in_force(), None);
            let replies =
                current.poller(Vec::from_iter(others), STATUS_TIMEOUT).once(|_| async { Ok(()) }).await;
            if replies.iter().any(|(_, reply)| reply.is_err()) {
                return Err(self.unknown(&rosters.now));
            }

            report(&format!(
                "the old host {} has no members, and the new host {} is already in the cluster",
                self.old, self.new
            ));
        }

        refuse_running_roles(&file.with_rosters(&rosters.in_force(), None), &roles).await?;

        let mut moved = (*rosters.now).clone();
        moved.addresses.extend(roles.clone());
        let moved = file.with_rosters(&Rosters::formed(moved), None);
        wait_until_started(&moved, &roles, timeout, &mut report).await?;

        Ok(reconfigure_and_move(file, &edit, &roles, timeout, report).await?)
    }

    /// The roles of the lost host, with their new addresses.
    pub fn roles(&self, roster: &Roster) -> Result<BTreeMap<NodeId, String>, HostError> {
        let roles_at = |place: &str| {
            let roles = roster.nodes().filter(|(_, address)| is_at(address, place));
            BTreeMap::from_iter(roles.map(|(node, address)| (*node, address.clone())))
        };
        let mut old = roles_at(&self.old);
        let new = roles_at(&self.new);

        match new.keys().next().copied() {
            // Either the address doesn't change, or an earlier run has already changed it.
            Some(_) if old == new || old.is_empty() => Ok(new),
            Some(node) => Err(HostError::Occupied(self.new.clone(), node)),
            None if old.is_empty() => Err(self.unknown(roster)),
            None => {
                for address in old.values_mut() {
                    *address =
                        if has_port(&self.new) { self.new.clone() } else { on_host(address, &self.new) };
                }
                Ok(old)
            }
        }
    }

    fn unknown(&self, roster: &Roster) -> HostError {
        let addresses = BTreeSet::from_iter(roster.nodes().map(|(_, address)| address.as_str()));
        HostError::Unknown(self.old.clone(), Vec::from_iter(addresses).join(", "))
    }

    /// Waits briefly for the new host's gateway, and returns a warning if something is wrong with
    /// it. It is only a warning, because the machine that runs this command may have no access to
    /// the gateway's port.
    pub async fn check_gateway(&self, file: &Cluster, current: &Cluster) -> Option<String> {
        let host = if has_port(&self.new) { host_of(&self.new) } else { &self.new };
        let all =
            Vec::from_iter(file.gateways.iter().filter_map(|entry| gateway_address(file, current, entry)));
        let own = Vec::from_iter(all.iter().filter(|address| is_at(address, host)));

        let has_host_without_members = |entry: &&String| {
            let host = host_of(entry);
            !["0.0.0.0", "[::]"].contains(&host) && !current.nodes().any(|(_, address)| is_at(address, host))
        };
        if own.is_empty() && self.old != self.new {
            return all.iter().find(has_host_without_members).map(|entry| {
                format!(
                    "gateways such as {entry} don't use a member's host name, so they were not moved. If {} ran a \
                     gateway, correct `gateways` in all cluster files, and restart the gateways",
                    self.old
                )
            });
        }

        let began = Instant::now();
        for address in own {
            while !listens(address).await {
                if began.elapsed() > STATUS_TIMEOUT {
                    return Some(format!(
                        "the member list advertises a gateway at {address} to etcd clients, but none answers there"
                    ));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        None
    }
}

/// Fails if a role that is about to move still answers at its old address.
async fn refuse_running_roles(
    cluster: &ScopedCluster,
    roles: &BTreeMap<NodeId, String>,
) -> Result<(), HostError> {
    let moving = roles.keys().copied().filter(|node| cluster.address(*node) != Some(roles[node].as_str()));
    let poller = cluster.poller(moving, SHORT_TIMEOUT);
    let replies = poller.once(|_| async { Ok(()) }).await;

    match replies.into_iter().find(|(_, reply)| reply.is_ok()) {
        Some((node, _)) => Err(HostError::NotLost(node, cluster.address(node).unwrap_or_default().into())),
        None => Ok(()),
    }
}

/// Waits until all roles answer, so that no mistyped address gets into the roster.
async fn wait_until_started(
    cluster: &ScopedCluster,
    roles: &BTreeMap<NodeId, String>,
    timeout: Duration,
    report: &mut impl FnMut(&str),
) -> Result<(), HostError> {
    let poller = cluster.poller(roles.keys().copied(), STATUS_TIMEOUT);
    let began = Instant::now();
    let mut reported = BTreeSet::new();
    loop {
        let replies = poller.once(|_| async { Ok(()) }).await;
        let Some((node, error)) = replies.into_iter().find_map(|(node, reply)| Some((node, reply.err()?)))
        else {
            return Ok(());
        };

        let fact = format!("{node} doesn't answer at {} ({error})", roles[&node]);
        if error.is_mismatch() || began.elapsed() > timeout {
            return Err(HostError::NotStarted(fact));
        }
        if reported.insert(node) {
            report(&format!("{fact}; waiting for it"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_acceptor_is_admitted_with_its_host_or_its_address() {
        let cluster = |[a1, p1, l1]: [&str; 3]| {
            let mut addresses = [a1, p1, l1].into_iter();
            let tables = synod_protocol::cluster::tables((1, 1, 1), |_| addresses.next().unwrap().into());
            Cluster::parse(&format!("name = 'x'\n{tables}"), &[]).unwrap()
        };
        let old = cluster(["old:1", "old:2", "other:3"]);
        let mut roster = (*Rosters::default().now).clone();
        roster.addresses = old.nodes().map(|(node, address)| (node, address.into())).collect();

        for (found, expected) in [
            (["old:1", "old:2", "other:3"], None),
            (["new:1", "new:2", "other:3"], Some("old=new")),
            (["new:1", "old:2", "other:3"], Some("old:1=new:1")),
            (["old:9", "old:2", "other:3"], Some("old:1=old:9")),
            (["other:1", "other:2", "other:3"], Some("old:1=other:1")),
        ] {
            let replacement = HostReplacement::of_moved(AcceptorId(1).into(), &roster, &cluster(found));
            assert_eq!(replacement.map(|it| it.to_string()).as_deref(), expected, "{found:?}");
        }
    }

    #[test]
    fn a_replacement_names_one_host_or_two() {
        for text in ["a", "a=b", "a:1=b:2", "[::1]=10.0.0.1", "[::1]:7"] {
            assert!(text.parse::<HostReplacement>().is_ok(), "{text}");
        }
        for text in ["", "a=", "=b", "a=b=c", "a,b", "a=b:1", "a:0", "a:x", "a3=a4@b", "http://a"] {
            assert!(text.parse::<HostReplacement>().is_err(), "{text}");
        }
    }
}
