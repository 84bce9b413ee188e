//! Writes the processes of a cluster file, for programs and tests that make a cluster.

use super::Cluster;
use crate::ids::{AcceptorId, LearnerId, NodeId, ProposerId};

/// The tables of so many acceptors, proposers and learners, with ids from 1.
pub fn tables(
    (acceptors, proposers, learners): (u16, u16, u16),
    mut address: impl FnMut(NodeId) -> String,
) -> String {
    let acceptors = (1..=acceptors).map(|id| ("acceptors", id, AcceptorId(id).into()));
    let proposers = (1..=proposers).map(|id| ("proposers", id, ProposerId(id).into()));
    let learners = (1..=learners).map(|id| ("learners", id, LearnerId(id).into()));
    let table = |(table, id, node)| format!("[[{table}]]\nid = {id}\naddress = \"{}\"\n", address(node));
    acceptors.chain(proposers).chain(learners).map(table).collect()
}

impl Cluster {
    /// A cluster of so many acceptors, proposers and learners, at the addresses that
    /// `deploy/local.toml` gives them. `settings` are further lines of its file.
    ///
    /// # Panics
    /// If that file would be refused.
    pub fn example(sizes: (u16, u16, u16), settings: &str) -> Cluster {
        let tables = tables(sizes, |node| match node {
            NodeId::Acceptor(id) => format!("127.0.0.1:{}", 7100 + id.0),
            NodeId::Proposer(id) => format!("127.0.0.1:{}", 7200 + id.0),
            NodeId::Learner(id) => format!("127.0.0.1:{}", 7300 + id.0),
            NodeId::Client(_) => unreachable!("a cluster file names no clients"),
        });
        Cluster::parse(&format!("name = \"test\"\n{settings}\n{tables}"), &[]).expect("an example is right")
    }
}
