//! The acceptor's rules for reconfiguration and log truncation, which extend those of `voting.rs`.
//!
//! An acceptor votes for the next roster in the same way as for a value (rule M2 of the
//! specification). It refuses a ballot below its promise. In one ballot, it votes for only one
//! successor of a given roster. The proposer's `reconfig.rs` and `truncation.rs` describe both
//! protocols in full.

use synod_protocol::role::Effects;
use synod_protocol::{Ballot, Rosters, Slot};
use tracing::{debug, error, info};

use super::Voting;
use crate::durable::Head;
use crate::record::Record;

/// What an acceptor did with the rosters that it received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RosterOutcome {
    /// The acceptor refused to vote for the next roster.
    Refused,
    /// The acceptor already knew these rosters, or newer ones.
    Known,
    /// The acceptor recorded the rosters.
    Recorded,
}

impl Voting {
    /// Records `received` if these rosters are newer than the known ones. If they include a next
    /// roster, recording them is this acceptor's vote for that roster.
    pub(crate) fn on_rosters<T>(
        &mut self,
        received: &Rosters,
        effects: &mut Effects<Record, T>,
    ) -> RosterOutcome {
        if let Some((ballot, next)) = &received.next
            && !self.may_vote_for_roster(*ballot, next.number, received, effects)
        {
            return RosterOutcome::Refused;
        }

        let mut rosters = self.durable.head().rosters.clone();
        if !rosters.merge(received) {
            debug!(known = ?rosters.version(), received = ?received.version(), "ignored a membership that is already known");
            return RosterOutcome::Known;
        }

        match &rosters.next {
            Some((ballot, next)) => info!(%ballot, number = next.number, "voted for a membership change"),
            None => info!(number = rosters.now.number, "a new membership is in effect"),
        }
        self.record(Record::Rosters { rosters }, effects);
        RosterOutcome::Recorded
    }

    fn may_vote_for_roster<T>(
        &self,
        ballot: Ballot,
        number: u64,
        received: &Rosters,
        effects: &mut Effects<Record, T>,
    ) -> bool {
        let Head { promised, ref rosters, .. } = *self.durable.head();
        if ballot < promised {
            self.refuse(ballot, effects);
            return false;
        }

        if rosters.version() == received.version() && rosters.next != received.next {
            error!(%ballot, number, "M2: refused to vote for a second membership change in one ballot");
            return false;
        }
        true
    }

    /// Adopts the `floor` of an Accept that wasn't refused, and discards the votes below it. This
    /// is safe because the leader truncates only slots that enough learners have synced (rule S11).
    pub(super) fn raise_floor<T>(&mut self, floor: Slot, effects: &mut Effects<Record, T>) {
        if floor > self.durable.head().floor {
            debug!(%floor, "truncating the log below the floor");
            self.record(Record::Truncated { floor }, effects);
        }
    }
}
