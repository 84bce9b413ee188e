//! Flips bits in the journals of running acceptors, and scrubs them as a daemon would.
//!
//! A random bit is seldom read again. So most flips hit a vote that the next message asks for.

use synod_acceptor::Acceptor;
use synod_process::Maintenance;
use synod_protocol::Slot;
use synod_protocol::message::{Message, ToAcceptor};

use crate::coverage::Repair;
use crate::node::{Input, Votes};
use crate::story::Tracer;
use crate::violation::{Violation, check};
use crate::world::World;

/// Every batch has this many bytes under a checksum: its header, and the start of its first record.
const CHECKED_BYTES: u64 = 72;

impl<T: Tracer> World<T> {
    /// Runs before an acceptor handles `inputs`. Returns whether it is still running.
    pub(crate) fn corrupt_and_scrub(
        &mut self,
        index: usize,
        role: &mut Acceptor,
        votes: &mut Votes,
        inputs: &[Input],
    ) -> Result<bool, Violation> {
        let node = &self.nodes[index];
        let is_ordinary =
            !node.is_disk_lost() && !node.is_failing && !node.has_old_disk && self.is_member(node.id);
        let is_tolerable = !self.is_calm && self.edit.is_none() && self.lost_disks() < self.spare_disks();

        if is_ordinary
            && is_tolerable
            && let Some(slot) = self.pick_vote(role, inputs)
            && let Some(location) = votes.location(slot)
        {
            // Until its seal, a corrupt batch can't be told from a torn one.
            if let Err(error) = votes.seal() {
                return self.end_by_disk(index, &error.to_string()).map(|()| false);
            }

            let bit = 8 * location.offset() + self.random.disks.between(0, 8 * CHECKED_BYTES - 1);
            let node = &mut self.nodes[index];
            node.disk
                .iter()
                .for_each(|disk| disk.flip_bit(&format!("segment-{:016x}", location.segment()), bit));
            node.is_rotten = true;
            self.story.note(self.now, || format!("a bit flips in the vote of {} for slot {slot}", node.id));
            return Ok(true);
        }

        if self.random.disks.happens(20) { self.scrub(index, role, votes) } else { Ok(true) }
    }

    fn pick_vote(&mut self, role: &Acceptor, inputs: &[Input]) -> Option<Slot> {
        let head = role.durable().head();
        let wanted = inputs.iter().find_map(|input| match input {
            Input::Message { message: Message::Acceptor(ToAcceptor::Prepare { .. }), .. } => {
                Some(head.highest)
            }
            Input::Message { message: Message::Acceptor(ToAcceptor::Fetch(fetch)), .. } => {
                Some(fetch.first.next())
            }
            _ => None,
        });
        let slot = wanted.unwrap_or(head.floor);

        self.random.disks.happens(if wanted.is_some() { 200 } else { 2 }).then_some(slot)
    }

    fn scrub(&mut self, index: usize, role: &mut Acceptor, votes: &mut Votes) -> Result<bool, Violation> {
        let Some(disk) = self.nodes[index].disk.clone() else { return Ok(true) };
        let id = self.nodes[index].id;
        for target in votes.scrub_targets(role) {
            let content = disk.content(&target.name);
            let Err(why) = (target.verify)(&mut content.as_slice(), content.len() as u64) else { continue };
            check(self.nodes[index].is_rotten, "I12", || {
                format!("a scrub rejects the intact journal of {id}: {why}")
            })?;

            return match votes.on_corrupt_file(role, &target.name) {
                Ok(_) => Ok(true),
                Err(error) => self.end_by_disk(index, &error.to_string()).map(|()| false),
            };
        }

        // From here on, audits and restarts must be able to read the journal again.
        if self.nodes[index].is_rotten && !self.nodes[index].has_old_disk && votes.unrepaired(role).is_empty()
        {
            self.nodes[index].is_rotten = false;
            self.coverage.note_repair(Repair::Completed);
            self.story.note(self.now, || format!("the journal of {id} is intact again"));
        }
        Ok(true)
    }
}
