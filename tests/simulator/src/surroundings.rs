//! Faults around the roles: new addresses, a restart of everybody, a certificate that doesn't work
//! for a while, and a second process with a member's id.

use synod_process::ConnectionId;
use synod_protocol::transport::handshake::{Greeting, Hello, StopOrder};
use synod_protocol::{Cluster, NodeId};

use crate::coverage::Happening;
use crate::fault::Addresses;
use crate::node::Input;
use crate::plan::Us;
use crate::story::Tracer;
use crate::violation::Check;
use crate::world::World;

impl<T: Tracer> World<T> {
    /// Stops all servers. Each starts again within `down_us`, and reads the cluster file anew.
    pub(crate) fn restart_all(&mut self, addresses: Addresses, down_us: Us) -> Check {
        let listed = self.file.nodes().chain(self.file.observers());
        let listed: Vec<(NodeId, String)> = listed.map(|(node, address)| (node, address.into())).collect();
        for ((node, _), (_, next)) in listed.iter().zip(listed.iter().cycle().skip(1)) {
            let us = self.random.nodes.between(0, down_us);
            self.stop(*node, us)?;
            match addresses {
                Addresses::Same => {}
                Addresses::New => self.give_address(*node, address_of(*node, self.now)),
                Addresses::Exchanged => self.give_address(*node, next.clone()),
            }
        }
        self.see(if addresses == Addresses::Same { Happening::AllRestarted } else { Happening::AllMoved });
        Ok(())
    }

    /// A server listens at another address, and the cluster file says so. At the old one, calls are
    /// either refused or never answered.
    pub(crate) fn give_address(&mut self, node: NodeId, address: String) {
        let Cluster { acceptors, proposers, learners, observers, .. } = &mut self.file;
        let entry = match node {
            NodeId::Acceptor(id) => acceptors.get_mut(&id),
            NodeId::Proposer(id) => proposers.get_mut(&id),
            NodeId::Learner(id) => learners.get_mut(&id).or(observers.get_mut(&id)),
            NodeId::Client(_) => None,
        };
        entry.into_iter().for_each(|entry| entry.clone_from(&address));
        let old = std::mem::replace(&mut self.nodes[self.node_indexes.index_of(node)].address, address);
        self.silent_addresses.extend(self.random.network.happens(500).then_some(old));
    }

    /// A server's connections break, and no new one with another server works for a while.
    pub(crate) fn replace_certificate(&mut self, node: NodeId, us: Us) {
        let index = self.index_of(node);
        self.nodes[index].uncertified_until = (self.now + us).min(self.plan.faulty_us);
        (0..self.nodes.len()).for_each(|peer| self.reset(index, peer));
    }

    /// A process at an unknown address says hello to every server with a member's id, and orders
    /// acceptors to stop. It knows all but the numbers of the member's calls.
    pub(crate) fn call_as(&mut self, name: NodeId) {
        for index in 0..self.nodes.len() {
            let Some(network) = self.nodes[index].network() else { continue };
            let (standing, call) = (network.identity(), self.random.network.bits());
            let hello = Hello { standing, call, ..Hello::new(name, network.node, &self.file) };
            let stop = |(cluster, disk)| {
                Greeting::Stop(hello.clone(), StopOrder { cluster, disk, known: 9, told: 1 })
            };
            for greeting in
                standing.cluster.zip(standing.disk).map(stop).into_iter().chain([Greeting::Hello(hello)])
            {
                let connection = ConnectionId::inbound(self.network.next_connection());
                self.namesakes.insert(connection);
                self.put_in(index, Input::Called { connection, greeting: greeting.into() });
            }
        }
    }
}

/// The address that a server gets at this moment.
pub(crate) fn address_of(node: impl Into<NodeId>, now: Us) -> String {
    format!("{}:{now}", node.into())
}
