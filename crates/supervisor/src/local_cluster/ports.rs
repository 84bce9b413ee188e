//! Port allocation for clusters that share a host.
//!
//! Another cluster could take a free port before the daemon listens on it, or while the daemon is
//! down. To prevent that, each TCP port is *claimed* by binding the UDP port with the same number.
//! This is an advisory lock: it is atomic, it works across processes, and the kernel releases it
//! when its holder exits.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;

use anyhow::{Context, Result, bail};
use rand::RngExt;
use synod_protocol::cluster::tables;
use synod_protocol::{Cluster, NodeId};

/// The range from which ports are allocated. It is below Linux's ephemeral ports, from which the
/// kernel picks source ports. Suppose that a daemon has the ephemeral port 40000 and is down. A
/// peer that dials it could be given 40000 as its source port, and would then connect to itself.
const PORT_RANGE: Range<u16> = 12_000..32_000;
/// How many random ranges are tried before a claim fails.
const MAX_ATTEMPTS: usize = 100;

/// The ports that one cluster has claimed. Dropping this releases them.
#[derive(Debug, Default)]
pub struct Ports {
    locks: Vec<UdpSocket>,
    /// The addresses that `relocate` has assigned. Each takes precedence over the node's address in
    /// the cluster file, if the file lists the node.
    relocated: BTreeMap<NodeId, String>,
}

impl Ports {
    /// Claims `count` consecutive free ports on the loopback interface, and returns them.
    ///
    /// # Errors
    /// If no such range is found.
    pub fn claim(&mut self, count: usize) -> Result<Range<u16>> {
        let count = u16::try_from(count).ok().filter(|count| *count < PORT_RANGE.end - PORT_RANGE.start);
        let count = count.context("the cluster has more processes than there are ports to allocate")?;

        let is_free = |port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
        for _ in 0..MAX_ATTEMPTS {
            let first = rand::rng().random_range(PORT_RANGE.start..PORT_RANGE.end - count);
            let ports = first..first + count;
            // Claim the ports before testing them. The test briefly listens on each port. If
            // another cluster owned the port, its daemon could fail to bind at that moment.
            if let Some(locks) = lock_all(ports.clone())
                && ports.clone().all(is_free)
            {
                self.locks.extend(locks);
                return Ok(ports);
            }
        }
        bail!(
            "cannot find {count} consecutive free ports; nothing was started\n\
             hint: stop other local clusters or programs that use many ports"
        )
    }

    /// Claims `count` free ports, and returns their addresses.
    ///
    /// # Errors
    /// As for [`Ports::claim`].
    pub fn claim_addresses(&mut self, count: usize) -> Result<Vec<String>> {
        Ok(self.claim(count)?.map(loopback_address).collect())
    }

    /// Claims one free port, and returns its address.
    ///
    /// # Errors
    /// As for [`Ports::claim`].
    pub fn claim_address(&mut self) -> Result<String> {
        Ok(loopback_address(self.claim(1)?.start))
    }

    /// Claims the ports of a cluster's daemons and gateways, all or none. Returns false if another
    /// cluster has claimed one of them. Doesn't check whether any process listens on them.
    pub(crate) fn try_claim_cluster(&mut self, cluster: &Cluster) -> bool {
        let addresses = cluster.nodes().map(|(_, address)| address);
        let addresses = addresses.chain(cluster.gateways.iter().map(String::as_str));
        // Lock the ports in ascending order. If two processes compete for the same ports, one then
        // gets them all, instead of both getting some and failing.
        let ports: BTreeSet<u16> =
            addresses.filter_map(|address| address.rsplit_once(':')?.1.parse().ok()).collect();
        lock_all(ports).map(|locks| self.locks.extend(locks)).is_some()
    }

    /// Returns the TOML tables that list the members in a cluster file. Each member gets a newly
    /// claimed port. `sizes` gives the numbers of acceptors, proposers and learners.
    ///
    /// # Errors
    /// As for [`Ports::claim`].
    pub fn member_tables(&mut self, sizes: (u16, u16, u16)) -> Result<String> {
        let count = [sizes.0, sizes.1, sizes.2].map(usize::from).iter().sum();
        let mut addresses = self.claim_addresses(count)?.into_iter();
        Ok(tables(sizes, |_| addresses.next().expect("one address was claimed for each member")))
    }

    /// Assigns a newly claimed address to `node`, and returns it. From its next start on, the node
    /// listens there instead of at its address in the cluster file.
    ///
    /// # Errors
    /// As for [`Ports::claim`].
    pub fn relocate(&mut self, node: NodeId) -> Result<String> {
        let address = self.claim_address()?;
        self.relocated.insert(node, address.clone());
        Ok(address)
    }

    /// The address that [`Ports::relocate`] has given to `node`, if any.
    pub(super) fn relocated(&self, node: NodeId) -> Option<&str> {
        self.relocated.get(&node).map(String::as_str)
    }

    /// Keeps the claims until this process exits.
    pub(crate) fn keep_until_exit(self) {
        std::mem::forget(self.locks);
    }
}

fn lock_all(ports: impl IntoIterator<Item = u16>) -> Option<Vec<UdpSocket>> {
    ports.into_iter().map(|port| UdpSocket::bind((Ipv4Addr::LOCALHOST, port)).ok()).collect()
}

pub(super) fn loopback_address(port: u16) -> String {
    format!("127.0.0.1:{port}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_claims_never_share_a_port() {
        // Without locks, so many random ranges would almost certainly overlap.
        let mut owners: Vec<_> = (0..120).map(|_| Ports::default()).collect();
        let all: Vec<_> = owners.iter_mut().flat_map(|ports| ports.claim(4).unwrap()).collect();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 120 * 4);
    }

    #[test]
    fn a_cluster_is_claimed_once_though_nothing_listens_yet() {
        let mut owner = Ports::default();
        let text = format!("name = \"t\"\n{}", owner.member_tables((3, 1, 1)).unwrap());
        let cluster = Cluster::parse(&text, &[]).unwrap();
        assert!(!Ports::default().try_claim_cluster(&cluster));
        drop(owner);
        let mut next_owner = Ports::default();
        assert!(next_owner.try_claim_cluster(&cluster));
        assert!(!Ports::default().try_claim_cluster(&cluster));
    }
}
