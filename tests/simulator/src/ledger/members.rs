//! Which members are in force, and in which of them the leader of a ballot counts.

use synod_protocol::{Ballot, Rosters, Slot, Voter};

use super::Ledger;
use crate::coverage::{Coverage, Happening};
use crate::violation::{Check, check};

impl Ledger {
    /// The newest roster in force.
    pub(crate) fn newest(&self) -> &Rosters {
        self.in_force.last().expect("the first one is always there")
    }

    /// The leader of `ballot` counts in these rosters from here on.
    pub(crate) fn on_leads(&mut self, ballot: Ballot, rosters: &Rosters, seen: &mut Coverage) -> Check {
        if self.counted.get(&ballot) == Some(rosters) {
            return Ok(());
        }
        if rosters.now.number > self.newest().now.number {
            seen.see(Happening::MembersChanged);
            self.in_force.push(rosters.in_force());
            self.stores.regroup(rosters.now.learners());
            self.pins.regroup(&rosters.now);
            // M9: the members that count from here on have the slots that were dropped.
            self.on_floor("the cluster before it changed its members", self.stores.floor())?;
        }
        let same = self.in_force.iter().find(|known| known.now.number == rosters.now.number);
        check(same.is_none_or(|known| known.now == rosters.now), "M2", || {
            format!("{:?} counts in {:?}, and {same:?} came in force", ballot, rosters.now)
        })?;
        seen.add(Happening::CountedInBoth, u64::from(rosters.next.is_some()));
        self.counted.insert(ballot, rosters.clone());
        let voted: Vec<Slot> = self
            .votes
            .iter()
            .filter(|(_, ballots)| ballots.contains_key(&ballot))
            .map(|(slot, _)| *slot)
            .collect();
        for slot in voted {
            let votes = &self.votes[&slot][&ballot];
            let value = votes.value.clone();
            if is_quorum(rosters, &votes.voters) {
                self.note_chosen(slot, ballot, &value, seen)?;
            }
        }
        Ok(())
    }
}

/// Whether a Phase-2 quorum of each roster has voted. Counted here, and not by the protocol's own
/// code, in which a bug may be planted.
pub(crate) fn is_quorum(rosters: &Rosters, voters: &[Voter]) -> bool {
    rosters.all().all(|roster| {
        let members = voters.iter().filter(|(id, disk)| roster.disks.get(id) == Some(disk));
        members.count() >= roster.quorums.phase2()
    })
}
