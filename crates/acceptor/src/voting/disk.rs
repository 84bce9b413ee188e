//! The changes to an acceptor's state that concern its disk, rather than its promise or its votes.
//!
//! An acceptor records the cluster that its disk belongs to, and the positions that the other
//! acceptors' disks have reached. With these records, the cluster can recognize a disk that was
//! emptied or rolled back, and ignore it (rule S12 of the specification). `formation.rs` and
//! `disk_positions.rs` decide what to record.

use synod_protocol::membership::disk_positions::DiskPositions;
use synod_protocol::message::FormStep;
use synod_protocol::role::Effects;
use synod_protocol::{Ballot, ClusterVersion, HaltCause};

use super::Voting;
use crate::config::Config;
use crate::record::Record;
use crate::{disk_positions, formation};

impl Voting {
    /// Takes one step of forming or joining a cluster, or returns why that step is refused.
    pub(crate) fn on_form_step<T>(
        &mut self,
        step: FormStep,
        config: &Config,
        effects: &mut Effects<Record, T>,
    ) -> Result<(), String> {
        if let Some(record) = formation::step(self.durable.head(), config, step)? {
            self.record(record, effects);
        }
        Ok(())
    }

    /// Records the disk positions that the proposer of `ballot` has sent. Stops the process if they
    /// show that this acceptor's disk was rolled back.
    pub(crate) fn on_positions<T>(
        &mut self,
        ballot: Ballot,
        reported: &DiskPositions,
        is_disk_full: bool,
        effects: &mut Effects<Record, T>,
    ) {
        let head = self.durable.head();
        self.position.on_reported(reported, head);
        let own = self.position.for_check(head);

        let positions = match disk_positions::check(head, own, ballot.proposer, ballot, reported) {
            Ok(advanced) => advanced,
            Err(why) => {
                effects.halt(HaltCause::LostVotes.because(why));
                self.position.evidence(head, reported)
            }
        };

        // Don't record the positions on a full disk, because its last space is reserved for
        // promises and floors.
        if let Some(positions) = positions
            && !is_disk_full
        {
            self.record(Record::Positions { positions }, effects);
        }
    }

    /// Handles a new cluster version. Below version 3, the acceptor rounds down the disk position
    /// that it reports. From version 3 on, it never reports less than the position of its last
    /// vote.
    pub(crate) fn on_cluster_version(&mut self, version: ClusterVersion) {
        self.position.on_cluster_version(version, self.durable.head());
    }

    /// Evicts the values of votes from memory until at most `max_bytes` are left. Call this only
    /// when all records are on disk, because evicted values are read back from there.
    pub(crate) fn evict(&mut self, max_bytes: u64) {
        self.durable.evict(max_bytes);
    }
}
