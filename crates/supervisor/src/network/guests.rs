//! Tracks the clients that `synod-supervisor exec` has placed on a member's side of a partition. A
//! partition treats the connections of such a client (a *guest*) as if that member had opened them.
//!
//! The relays (the TCP proxies that enforce the partition) recognize a guest by its process id, as
//! they do a daemon. Giving the clients of each side their own cluster file with separate addresses
//! wouldn't work, because a client learns the members' real addresses from the roster.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use synod_protocol::NodeId;

use crate::local_cluster::ProcessStat;

/// The process of each guest, and the member on whose side it is. Clones share one list.
#[derive(Clone, Default)]
pub(crate) struct Guests(Arc<Mutex<Vec<(ProcessStat, NodeId)>>>);

impl Guests {
    pub(crate) fn place(&self, process: ProcessStat, beside: NodeId) {
        self.lock_and_prune().push((process, beside));
    }

    /// Maps the process id of each guest, and of each of its descendants, to the member on whose
    /// side that process is.
    pub(super) fn members(&self) -> BTreeMap<u32, NodeId> {
        let mut members =
            BTreeMap::from_iter(self.lock_and_prune().iter().map(|(process, node)| (process.pid, *node)));
        if members.is_empty() {
            return members;
        }

        // A descendant is on its parent's side, unless it was placed by an `exec` of its own.
        let mut others =
            Vec::from_iter(ProcessStat::all().filter(|process| !members.contains_key(&process.pid)));
        while let Some(index) = others.iter().position(|process| members.contains_key(&process.parent)) {
            let child = others.swap_remove(index);
            members.insert(child.pid, members[&child.parent]);
        }
        members
    }

    /// Locks the list, and removes the processes that have exited.
    fn lock_and_prune(&self) -> MutexGuard<'_, Vec<(ProcessStat, NodeId)>> {
        let mut guests = self.0.lock();
        guests.retain(|(process, _)| process.is_alive());
        guests
    }
}
