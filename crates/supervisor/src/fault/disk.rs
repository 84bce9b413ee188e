//! Disk faults: a disk becomes full or slow.
//!
//! Only builds with debug assertions have the journal's fault-injecting disk, and a process uses it
//! only if its disk was marked before it started. When that process is killed, the disk also loses
//! all writes that weren't synced.

use std::fmt;

use futures::future::{FutureExt, LocalBoxFuture};
use synod_protocol::NodeId;

use super::{Fault, names};
use crate::local_cluster::LocalCluster;

/// Changes how the disks of some nodes behave.
#[derive(Debug)]
pub struct Disks {
    local: LocalCluster,
    nodes: Vec<NodeId>,
    faults: String,
}

impl Disks {
    /// `faults` is in the journal's syntax: `full`, or `slow=20` for 20 ms more per sync.
    pub fn new(local: &LocalCluster, nodes: Vec<NodeId>, faults: impl Into<String>) -> Disks {
        Disks { local: local.clone(), nodes, faults: faults.into() }
    }

    fn set(&self, faults: &str) {
        for node in &self.nodes {
            if let Err(error) = self.local.set_disk_faults(*node, faults) {
                tracing::error!(%node, %error, "failed to inject a disk fault");
            }
        }
    }
}

impl fmt::Display for Disks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Disks { nodes, faults, .. } = self;
        let plural = if nodes.len() == 1 { "" } else { "s" };
        write!(f, "the disk{plural} of {}: {faults}", names(nodes))
    }
}

impl Fault for Disks {
    fn begin(&mut self) -> LocalBoxFuture<'_, ()> {
        async { self.set(&self.faults) }.boxed_local()
    }

    fn end(&mut self) -> LocalBoxFuture<'_, ()> {
        async { self.set("") }.boxed_local()
    }
}
