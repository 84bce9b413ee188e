//! Reconfiguration, on the acceptor's side: its vote for the next roster, and its knowledge of the
//! roster in force. The leader's `reconfig.rs` describes the whole protocol.
//!
//! Upholds M2: this vote follows the rules of any vote. It is refused below the promise, and raises
//! the promise. So a leader at a higher ballot either finds the next roster in its Phase 1, or has
//! made sure that it never comes in force. The acceptor doesn't judge the roster, or which votes
//! count: it votes for whatever the leader of the ballot proposes.

use synod_protocol::Rosters;
use synod_protocol::message::Formation;

use super::Head;

impl Head {
    /// Applies a vote for a next roster, or a newer roster in force.
    pub(super) fn apply_rosters(&mut self, rosters: &Rosters) {
        if let Some((ballot, _)) = &rosters.heir {
            assert!(
                *ballot >= self.promised,
                "M2: votes for a next roster at {ballot:?} after promise {:?}",
                self.promised
            );
            self.promised = self.promised.max(*ballot);
        }
        assert!(
            rosters.version() > self.rosters.version(),
            "M2: knows {:?} after {:?}",
            rosters.version(),
            self.rosters.version()
        );
        // A disk that has never been a member isn't removed by another reconfiguration: it still
        // waits for its own, which may be under way already.
        let is_outside =
            |rosters: &Rosters| rosters.now.disks.get(&self.acceptor).copied() != self.formation.disk();
        if rosters.now.number == self.joined + 1 && is_outside(&self.rosters) && is_outside(rosters) {
            self.joined = rosters.now.number;
        }
        // An announced one waits through any number of them.
        if is_outside(&self.rosters) && rosters.now.announces(self.acceptor) {
            self.joined = rosters.now.number;
        }
        // So does one that votes for its own admission, however many rosters it has missed.
        let is_proposed = rosters
            .heir
            .as_ref()
            .zip(self.formation.disk())
            .is_some_and(|((_, next), disk)| next.is_member((self.acceptor, disk)));
        if is_outside(rosters) && is_proposed {
            self.joined = rosters.now.number;
        }
        self.rosters = rosters.clone();
        self.positions.retain_members(rosters);
    }

    /// Whether a roster is in force that has left out this disk.
    pub(crate) fn is_removed(&self) -> bool {
        let Formation::Open { disk, .. } = self.formation else { return false };
        let now = &self.rosters.now;
        now.number > self.joined && !now.is_member((self.acceptor, disk))
    }
}
