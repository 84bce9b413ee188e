//! How far other acceptors' disks have come, and whether this acceptor's own disk went back (S12).
//!
//! A disk that is restored from an old copy has forgotten votes. To notice that, each acceptor
//! tells its disk's position, rounded down, with its answers. The leader passes the highest
//! positions on. The other acceptors keep them in their journals and segment heads, and tell them
//! to candidates and readers. A sound disk is never taken for one that went back, even when
//! messages are late. An acceptor tells a leader its position only while it has promised no higher
//! ballot, and others record that position only at exactly that promise. So a candidate's Phase 1
//! finds only positions that the disk had reached before it promised the candidate's ballot. Absent
//! on purpose: judging other disks. Whoever counts their answers does that.

use synod_protocol::hello::NEW_DISK;
use synod_protocol::{Ballot, DiskAt, Positions, ProposerId};
use tracing::{debug, error};

use crate::durable::Head;
use crate::{Acceptor, Out, Record};

impl Acceptor {
    pub(crate) fn on_reached(
        &mut self,
        from: ProposerId,
        ballot: Ballot,
        told: Positions,
        effects: &mut Out,
    ) {
        let Head { promised, position, positions, .. } = self.durable.head();
        let own = DiskAt { id: self.disk().id, position: *position };
        if let Some(known) = told.went_back(own) {
            let why = format!(
                "S12: {from} knows that this acceptor's disk {} has had {known} records, and it has {position}: it was restored from a copy, or \
                 has lost what it had synced, so it has forgotten votes and takes part no more; {NEW_DISK}",
                own.id
            );
            error!(%from, %known, %position, "S12: this disk went back; stops");
            return effects.halt(why);
        }
        if ballot != *promised {
            return debug!(%ballot, %promised, %from, "ignored positions of another ballot");
        }
        let positions = positions.raised_by(&told.without(own.id));
        // The last room on a full disk is for promises and floors.
        if !positions.is_empty() && !self.room.is_disk_full() {
            self.record(Record::Positions { positions }, effects);
        }
    }
}
