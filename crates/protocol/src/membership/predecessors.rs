//! The clusters from which one was made by a chain of recoveries. Their members must all stop when
//! they meet it, however many recoveries they have missed (S13).

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, DiskId};

/// How many recoveries are remembered.
const MAX_PREDECESSORS: usize = 32;

/// For each recovery a disk id that [succeeds](DiskId::succeeds) the cluster before it, the latest
/// last. That is all that earlier releases have recorded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessors(Vec<DiskId>);

impl Predecessors {
    /// Reads what [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Predecessors {
        let mut all = Predecessors::default();
        text.split(' ').filter_map(|id| u64::from_str_radix(id, 16).ok()).for_each(|id| all.push(DiskId(id)));
        all
    }

    /// Adds the cluster that this disk succeeds.
    pub fn push(&mut self, disk: DiskId) {
        if !self.0.contains(&disk) {
            self.0.push(disk);
            self.0.drain(..self.0.len().saturating_sub(MAX_PREDECESSORS));
        }
    }

    /// Whether none is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether this cluster is one of them.
    pub fn contains(&self, cluster: ClusterId) -> bool {
        self.0.iter().any(|disk| disk.succeeds(cluster))
    }
}

impl fmt::Display for Predecessors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(DiskId::to_string)).join(" "))
    }
}
