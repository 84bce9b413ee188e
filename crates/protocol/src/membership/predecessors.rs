//! A cluster's predecessors: the clusters that it has replaced through a chain of restores and
//! recoveries. A member of any predecessor must stop when it contacts the new cluster, however many
//! of those it has missed. Otherwise the old cluster could keep answering clients.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, DiskId};

/// How many recoveries are remembered.
const MAX_PREDECESSORS: usize = 32;

/// The predecessors, with the most recent last. Each is represented by the id of a disk in the
/// cluster that replaced it. Such an id contains a checksum of the predecessor's cluster ID, which
/// [succeeds](DiskId::succeeds) tests for. The list can't have the cluster IDs themselves, because
/// earlier releases recorded only these disk ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessors(Vec<DiskId>);

impl Predecessors {
    /// Parses the text that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Predecessors {
        let mut all = Predecessors::default();
        text.split(' ').filter_map(|id| u64::from_str_radix(id, 16).ok()).for_each(|id| all.push(DiskId(id)));
        all
    }

    /// Adds the predecessor whose ID is hashed into this disk id.
    pub fn push(&mut self, disk: DiskId) {
        if !self.0.contains(&disk) {
            self.0.push(disk);
            self.0.drain(..self.0.len().saturating_sub(MAX_PREDECESSORS));
        }
    }

    /// Whether no predecessor is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `cluster` is a predecessor.
    pub fn contains(&self, cluster: ClusterId) -> bool {
        self.0.iter().any(|disk| disk.succeeds(cluster))
    }
}

impl fmt::Display for Predecessors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(DiskId::to_string)).join(" "))
    }
}
