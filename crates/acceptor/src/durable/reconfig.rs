//! The acceptor's part of a membership change: it stores its vote for the next roster, and the
//! roster that is in effect. The leader's `reconfig.rs` describes the whole protocol.
//!
//! A vote for the next roster follows the same rules as a vote for a value (membership rule M2). It
//! is refused below the promised ballot, and it raises the promise. So if a quorum votes for a next
//! roster, every leader with a higher ballot finds that roster in its Phase 1. If that Phase 1
//! finds no vote, the lower ballot can never get a quorum, because too many acceptors have promised
//! to refuse it.
//!
//! The acceptor votes for whichever roster the leader proposes. It doesn't validate the roster, and
//! it doesn't determine whose votes count.

use synod_protocol::Rosters;
use synod_protocol::message::Formation;

use super::Head;

impl Head {
    /// Applies a vote for a next roster, or records that a newer roster has taken effect.
    pub(super) fn apply_rosters(&mut self, rosters: &Rosters) {
        if let Some((ballot, _)) = &rosters.next {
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

        // A disk regards itself as removed if a roster with a number above `joined` leaves it out.
        // Initially, `joined` is the number of the first roster that the disk knew. But a new disk
        // that is waiting to be admitted must not stop because of an unrelated membership change
        // (rule M10). So `joined` is raised to the new roster's number in three cases.
        //
        // First, the new roster directly follows roster `joined`, and this disk is in neither of
        // them. For example, a4 starts to join under roster 3, and an unrelated change creates
        // roster 4. a4 keeps waiting, because roster 5 may admit it.
        let is_outside =
            |rosters: &Rosters| rosters.now.disks.get(&self.acceptor).copied() != self.formation.disk();
        if rosters.now.number == self.joined + 1 && is_outside(&self.rosters) && is_outside(rosters) {
            self.joined = rosters.now.number;
        }

        // Second, the new roster lists this acceptor as a future member, for example after
        // `etcdctl member add`.
        if is_outside(&self.rosters) && rosters.now.announces(self.acceptor) {
            self.joined = rosters.now.number;
        }

        // Third, the proposed next roster admits this disk. The disk then keeps waiting, however
        // many rosters it has missed.
        let is_proposed = rosters
            .next
            .as_ref()
            .zip(self.formation.disk())
            .is_some_and(|((_, next), disk)| next.is_member((self.acceptor, disk)));
        if is_outside(rosters) && is_proposed {
            self.joined = rosters.now.number;
        }

        self.rosters = rosters.clone();
        self.positions.retain_members(rosters);
    }

    /// Whether this disk was removed: a roster that doesn't include it has taken effect since it
    /// joined.
    pub(crate) fn is_removed(&self) -> bool {
        let Formation::Open { disk, .. } = self.formation else { return false };
        let now = &self.rosters.now;
        now.number > self.joined && !now.is_member((self.acceptor, disk))
    }
}
