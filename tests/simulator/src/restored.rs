//! An acceptor's disk comes back as it was earlier, from a copy (S12).
//!
//! The roles promise to notice that if the disk lost more than a step of positions, and if nobody
//! remembers what it said but the other disks. So all servers crash, and only then, and only while
//! all other members know that the disk had come further, the copy is put in. From then on, the
//! disk must not be counted, and the acceptor must end itself once a leader reaches it. The copy
//! must know the members in force: otherwise, it and a removed acceptor that never learned of its
//! removal could be a quorum of the members before.

use synod_acceptor::Durable;
use synod_journal::memory::MemoryDisk;
use synod_protocol::membership::disk_positions::DiskPosition;
use synod_protocol::{AcceptorId, NodeId};

use crate::coverage::Happening;
use crate::plan::Us;
use crate::story::Tracer;
use crate::world::{Event, World};

/// Records that the disk may get before it reports its position: they could hide what it has lost.
const FRESH: u64 = 20;
/// Time between two checks whether the copy is old enough.
const POLL_INTERVAL_US: Us = 50_000;
/// Longest time until a server starts again.
const MAX_DOWN_US: Us = 300_000;

/// A copy of an acceptor's disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskCopy {
    disk: MemoryDisk,
    /// What is on it.
    durable: Durable,
}

impl<T: Tracer> World<T> {
    /// Copies an acceptor's disk, and puts the copy in its place later.
    pub(crate) fn copy_disk(&mut self, acceptor: AcceptorId) {
        let node = &self.nodes[self.index_of(acceptor.into())];
        let (Some(disk), Some(durable)) = (&node.disk, self.ledger.durable(acceptor)) else { return };
        if node.is_rotten && self.plan.corrupts_journals() {
            return;
        }
        let copy = DiskCopy { disk: disk.after_power_loss(|| false), durable: durable.clone() };
        self.after(POLL_INTERVAL_US, Event::Restore { acceptor, copy: Box::new(copy) });
    }

    /// Puts the copy in, once it is old enough.
    pub(crate) fn restore_disk(&mut self, acceptor: AcceptorId, copy: Box<DiskCopy>) {
        let is_same = self.ledger.disk_of(acceptor) == copy.durable.head().formation.disk();
        let knows_members = copy.durable.head().rosters.now.number == self.ledger.newest().now.number;
        if self.is_calm || !is_same || !knows_members || !self.weather.ordered {
            return;
        }
        if !self.is_known_to_be_old(acceptor, &copy.durable) {
            self.after(POLL_INTERVAL_US, Event::Restore { acceptor, copy });
            return;
        }
        self.story
            .note(self.now, || format!("all servers crash, and {acceptor} gets an old copy of its disk"));
        self.see(Happening::DiskWentBack);
        for server in self.nodes.iter().map(|node| node.id).collect::<Vec<_>>() {
            if !matches!(server, NodeId::Client(_)) {
                let down_us = self.random.disks.between(0, MAX_DOWN_US);
                self.crash(server, true, down_us, None);
            }
        }
        let node_at = self.index_of(acceptor.into());
        let node = &mut self.nodes[node_at];
        (node.disk, node.went_back, node.is_failing) = (Some(copy.disk), true, false);
        node.free_space();
        self.ledger.on_disk_restored(acceptor, copy.durable);
    }

    /// Whether all other members know that the disk has come further, and no other disk is lost.
    fn is_known_to_be_old(&self, acceptor: AcceptorId, copy: &Durable) -> bool {
        let Some(disk) = copy.head().formation.disk() else { return false };
        let knows = |id: AcceptorId| {
            let known = self.ledger.durable(id).map(|durable| &durable.head().positions);
            let is_later = |reported: DiskPosition| {
                reported.id == disk && reported.position > copy.head().position + FRESH
            };
            known.is_some_and(|positions| positions.all().any(is_later))
        };
        let mut others = self.ledger.newest().now.quorums.acceptors().filter(|id| *id != acceptor);
        let is_quiet = self.edit.is_none() && !self.nodes.iter().any(|node| node.has_old_disk);
        is_quiet && self.spare_disks() > 0 && self.lost_disks() == 0 && others.all(knows)
    }
}
