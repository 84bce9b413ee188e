//! The clients that `exec` has placed beside a member. A partition treats them as that member.
//!
//! A cluster file for each side wouldn't do, because a client learns the other addresses from the
//! roster. So the relays recognize a client's process, as they do a daemon's.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use synod_protocol::NodeId;

use crate::local_cluster::ProcessStat;

/// The placed processes. Clones share one list.
#[derive(Clone, Default)]
pub(crate) struct Guests(Arc<Mutex<Vec<(ProcessStat, NodeId)>>>);

impl Guests {
    pub(crate) fn place(&self, process: ProcessStat, beside: NodeId) {
        self.living().push((process, beside));
    }

    /// The member of each placed process and of its descendants, by process id.
    pub(super) fn members(&self) -> BTreeMap<u32, NodeId> {
        let mut members =
            BTreeMap::from_iter(self.living().iter().map(|(process, node)| (process.pid, *node)));
        if members.is_empty() {
            return members;
        }

        // A descendant that was placed itself keeps its own member.
        let mut others =
            Vec::from_iter(ProcessStat::all().filter(|process| !members.contains_key(&process.pid)));
        while let Some(index) = others.iter().position(|process| members.contains_key(&process.parent)) {
            let child = others.swap_remove(index);
            members.insert(child.pid, members[&child.parent]);
        }
        members
    }

    fn living(&self) -> MutexGuard<'_, Vec<(ProcessStat, NodeId)>> {
        let mut guests = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        guests.retain(|(process, _)| process.is_alive());
        guests
    }
}
