//! Tracks the clients that `synod-supervisor exec` has placed on a member's side of a partition. A
//! partition treats the connections of such a client (a *guest*) as if that member had opened them.
//!
//! A separate cluster file for each side wouldn't work, because a client learns the other members'
//! addresses from the roster. So the relays recognize a client by its process, as they do a daemon.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use synod_protocol::NodeId;

use crate::local_cluster::ProcessStat;

/// The placed processes, each with its member. Clones share one list.
#[derive(Clone, Default)]
pub(crate) struct Guests(Arc<Mutex<Vec<(ProcessStat, NodeId)>>>);

impl Guests {
    pub(crate) fn place(&self, process: ProcessStat, beside: NodeId) {
        self.lock_and_prune().push((process, beside));
    }

    /// Maps the id of each placed process, and of each of its descendants, to the member with which
    /// it was placed.
    pub(super) fn members(&self) -> BTreeMap<u32, NodeId> {
        let mut members =
            BTreeMap::from_iter(self.lock_and_prune().iter().map(|(process, node)| (process.pid, *node)));
        if members.is_empty() {
            return members;
        }

        // Descendants inherit their parent's member, unless they were placed themselves.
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
        let mut guests = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        guests.retain(|(process, _)| process.is_alive());
        guests
    }
}
