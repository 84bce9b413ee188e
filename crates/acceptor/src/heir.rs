//! Members that change: the acceptor's side. It votes for the heir of the roster in force, and
//! learns which roster is in force.
//!
//! Upholds M2: the vote follows the rules of a vote. It is refused below the promise, and raises
//! the promise. So a leader at a higher ballot either finds the heir in its Phase 1, or has made
//! its coming impossible. Absent on purpose: which votes count, and whom the heir has. An acceptor
//! votes for whoever has the ballot.

use synod_protocol::message::Formation;
use synod_protocol::role::Misdirected;
use synod_protocol::{ProposerId, Rosters};
use tracing::{debug, error, info};

use crate::durable::Head;
use crate::{Acceptor, Out, Record, own_ballot};

impl Acceptor {
    pub(crate) fn on_rosters(
        &mut self,
        from: ProposerId,
        told: &Rosters,
        effects: &mut Out,
    ) -> Result<(), Misdirected> {
        if let Some((ballot, heir)) = &told.heir {
            own_ballot(from, *ballot)?;
            let Head { promised, rosters, .. } = self.durable.head();
            if ballot < promised {
                self.refuse(from, *ballot, effects);
                return Ok(());
            }
            if rosters.known() == told.known() && rosters.heir != told.heir {
                error!(%ballot, number = heir.number, "M2: refused to vote for a second heir at one ballot");
                return Ok(());
            }
            self.heard_leader(effects);
        }
        self.learn(told, effects);
        Ok(())
    }

    /// Records newer rosters. An acceptor that is no member any more ends itself.
    pub(crate) fn learn(&mut self, told: &Rosters, effects: &mut Out) {
        let mut rosters = self.durable.head().rosters.clone();
        if !rosters.learn(told) {
            return debug!(known = ?rosters.known(), told = ?told.known(), "ignores rosters that it knows");
        }
        match &rosters.heir {
            Some((ballot, heir)) => info!(%ballot, number = heir.number, "votes for these members"),
            None => info!(number = rosters.now.number, "these members are in force"),
        }
        self.flush_answer(effects);
        self.record(Record::Rosters { rosters }, effects);
        self.leave(effects);
    }

    /// Ends the process if its disk is no member any more.
    pub(crate) fn leave(&self, effects: &mut Out) {
        if self.durable.head().is_removed() {
            let (id, number) = (self.config.id, self.durable.head().rosters.now.number);
            effects.halt(format!(
                "M10: this disk of {id} was removed from the cluster (members number {number}), and isn't needed any more; don't start it \
                 again; its data directory may be deleted"
            ));
        }
    }
}

impl Head {
    pub(crate) fn succeed(&mut self, rosters: &Rosters) {
        if let Some((ballot, _)) = &rosters.heir {
            assert!(
                *ballot >= self.promised,
                "M2: votes for an heir at {ballot:?} after promise {:?}",
                self.promised
            );
            self.promised = self.promised.max(*ballot);
        }
        assert!(
            rosters.known() > self.rosters.known(),
            "M2: knows {:?} after {:?}",
            rosters.known(),
            self.rosters.known()
        );
        // A disk that has never been a member isn't removed by another change: it still waits for
        // its own, which may be under way already.
        let is_outside =
            |rosters: &Rosters| rosters.now.disks.get(&self.acceptor).copied() != self.formation.disk();
        if rosters.now.number == self.joined + 1 && is_outside(&self.rosters) && is_outside(rosters) {
            self.joined = rosters.now.number;
        }
        self.rosters = rosters.clone();
        self.positions.keep_members(rosters);
    }

    /// Whether a roster is in force that has left out this disk.
    fn is_removed(&self) -> bool {
        let Formation::Open { disk, .. } = self.formation else { return false };
        let now = &self.rosters.now;
        now.number > self.joined && !now.is_member((self.acceptor, disk))
    }
}
