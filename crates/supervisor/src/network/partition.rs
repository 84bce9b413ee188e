//! A partition of the network, as the sum of the user's cuts.

use std::collections::BTreeSet;

use synod_protocol::NodeId;

/// Each cut separates a set of members from all others. The default is a whole network.
#[derive(Clone, Debug, Default)]
pub(crate) struct Partition(BTreeSet<BTreeSet<NodeId>>);

impl Partition {
    pub(crate) fn cut(&mut self, nodes: &[NodeId]) {
        self.0.insert(nodes.iter().copied().collect());
    }

    pub(crate) fn is_whole(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn separates(&self, one: NodeId, other: NodeId) -> bool {
        self.0.iter().any(|side| side.contains(&one) != side.contains(&other))
    }

    /// The groups of `nodes` that still reach each other.
    pub(crate) fn sides(&self, nodes: &[NodeId]) -> BTreeSet<Vec<NodeId>> {
        let side_of =
            |one: &NodeId| nodes.iter().copied().filter(|other| !self.separates(*one, *other)).collect();
        nodes.iter().map(side_of).collect()
    }

    /// Whether a cut has named `node`.
    pub(crate) fn names(&self, node: NodeId) -> bool {
        self.0.iter().any(|side| side.contains(&node))
    }
}
