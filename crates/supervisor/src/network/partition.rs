//! The simulated network partition of a supervised cluster. Each `synod-supervisor cut` command
//! adds to it, and `heal` clears it.

use std::collections::BTreeSet;

use synod_protocol::NodeId;

/// A set of cuts, each of which separates some members from all others. For example, `cut a1,a2`
/// followed by `cut a2` leaves three sides: a1, a2, and the rest. The default has no cuts.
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

    /// Whether `node` was named in a `cut` command.
    pub(crate) fn names(&self, node: NodeId) -> bool {
        self.0.iter().any(|side| side.contains(&node))
    }
}
