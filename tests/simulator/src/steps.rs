//! Checks that each step of the protocol has its reason: a leader has a quorum of promises, a slot
//! that is called chosen has a quorum of votes, and so on.
//!
//! The ledger waits for harm, and a step without its reason does harm only if several faults follow
//! at the right moments. Here it is a violation at once. Like the ledger, this counts by itself.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use synod_acceptor::{Durable, Record};
use synod_protocol::membership::roster::RosterVersion;
use synod_protocol::message::{Accept, Message, ToAcceptor, ToLearner, ToProposer};
use synod_protocol::transport::timeouts::{RoundTrips, Timeouts};
use synod_protocol::tuning::Tuning;
use synod_protocol::{AcceptorId, Ballot, LearnerId, NodeId, Roster, Rosters, Slot, Voter};

use crate::ledger::{Ledger, is_quorum};
use crate::node::Node;
use crate::violation::{Check, check};

/// What the proposer of one ballot has received and sent.
#[derive(Default)]
struct Lead {
    /// The incarnation of the proposer that has prepared the ballot.
    incarnation: u64,
    /// The acceptors whose promises are complete, and the newest rosters in any promise.
    promised: BTreeSet<Voter>,
    reported: Option<Rosters>,
    /// The rosters in which it counts votes, once it leads.
    rosters: Option<Rosters>,
    /// The acceptors that have reported a vote for the successor of the roster with this number.
    for_next_roster: BTreeSet<(u64, Voter)>,
    /// The last slot that it has proposed or called chosen; the same when the next roster began to
    /// count.
    opened: Slot,
    mark: Slot,
    /// Proposed slots that lack a quorum, each with the votes that it has heard.
    open: BTreeMap<Slot, Vec<Voter>>,
    /// For each acceptor that owes a vote on the first of those: heartbeats since it was asked.
    unasked: BTreeMap<AcceptorId, (Slot, u64)>,
}

/// What all processes have received and sent.
pub(crate) struct Steps {
    leads: BTreeMap<Ballot, Lead>,
    /// The newest members in force.
    in_force: Arc<Roster>,
    /// The highest held prefix that each disk has reported, and the highest synced slot of each
    /// learner.
    held: BTreeMap<Voter, Slot>,
    synced: BTreeMap<LearnerId, Slot>,
    /// The highest floor that each acceptor has heard in a ballot that it could accept.
    floors: BTreeMap<AcceptorId, Slot>,
    /// For each round of quorum reads: its learner's incarnation, and the rosters that the learner
    /// knew.
    rounds: HashMap<(NodeId, u64), (u64, RosterVersion)>,
}

impl Steps {
    pub(crate) fn new(first: Roster) -> Steps {
        let (leads, held, synced, floors, rounds) = Default::default();
        Steps { leads, in_force: first.into(), held, synced, floors, rounds }
    }

    /// A role is about to handle a message.
    pub(crate) fn on_heard(&mut self, own: NodeId, from: NodeId, message: &Message, ledger: &Ledger) {
        match (own, from, message) {
            (_, NodeId::Acceptor(id), Message::Proposer(ToProposer::Promise(promise))) => {
                let lead = self.leads.entry(promise.ballot).or_default();
                lead.promised.extend(promise.complete.then_some((id, promise.disk.id)));
                if lead
                    .reported
                    .as_ref()
                    .is_none_or(|reported| reported.version() < promise.rosters.version())
                {
                    lead.reported = Some((*promise.rosters).clone());
                }
            }
            (_, NodeId::Acceptor(id), Message::Proposer(ToProposer::Accepted(accepted))) => {
                let (lead, voter) = (self.leads.entry(accepted.ballot).or_default(), (id, accepted.disk.id));
                raise(self.held.entry(voter).or_default(), accepted.held);
                lead.for_next_roster
                    .extend((accepted.known.1 == accepted.ballot).then_some((accepted.known.0, voter)));
                for range in &accepted.slots {
                    for (_, voters) in lead.open.range_mut(range.first..=range.last) {
                        voters.extend((!voters.contains(&voter)).then_some(voter));
                    }
                }
                lead.count();
            }
            (_, NodeId::Learner(id), Message::Proposer(ToProposer::Subscribe(subscribe))) => {
                raise(self.synced.entry(id).or_default(), subscribe.synced);
            }
            (NodeId::Acceptor(id), _, Message::Acceptor(ToAcceptor::Accept(accept)))
                if accept.ballot >= promised(id, ledger) =>
            {
                raise(self.floors.entry(id).or_default(), accept.floor);
            }
            _ => {}
        }
    }

    /// An acceptor has synced these records, which the ledger doesn't know yet.
    pub(crate) fn on_persisted(
        &self,
        id: AcceptorId,
        records: &[Record],
        ledger: &Ledger,
        after: &Durable,
    ) -> Check {
        let mut highest = promised(id, ledger);
        for record in records {
            match record {
                Record::Promised { ballot }
                | Record::Voted { ballot, .. }
                | Record::Rosters { rosters: Rosters { next: Some((ballot, _)), .. } } => {
                    check(*ballot >= highest, "S1", || format!("{id} answers {ballot:?} after {highest:?}"))?;
                    highest = *ballot;
                }
                Record::Truncated { floor } => check(self.floors.get(&id) >= Some(floor), "S11", || {
                    format!("{id} drops the slots below {floor}, and no leader of its own has said so")
                })?,
                _ => {}
            }
        }
        check(after.head().promised >= highest, "S1", || {
            format!("{id} votes at {highest:?}, and promises less")
        })
    }

    /// The leader of `ballot` counts in these rosters.
    pub(crate) fn on_leads(&mut self, ballot: Ballot, rosters: &Rosters) -> Check {
        let lead = self.leads.entry(ballot).or_default();
        match &lead.rosters {
            Some(before) if before == rosters => return Ok(()),
            Some(_) => {}
            None => lead.may_begin(ballot, rosters)?,
        }
        if rosters.now.number > self.in_force.number {
            let old = std::mem::replace(&mut self.in_force, Arc::clone(&rosters.now));
            let votes = members(&old, |voter| lead.for_next_roster.contains(&(old.number, voter)));
            check(votes >= old.quorums.phase2(), "M2", || {
                format!("{ballot:?} puts other members in force with {votes} votes")
            })?;
        }
        (lead.rosters, lead.mark) = (Some(rosters.clone()), lead.opened);
        lead.unasked.clear();
        lead.count();
        Ok(())
    }

    /// A message is about to join a transfer. A leader needn't repeat what may still be under way.
    pub(crate) fn on_transfer(&mut self, to: NodeId, message: &Message) {
        if let (NodeId::Acceptor(to), Message::Acceptor(ToAcceptor::Accept(accept))) = (to, message) {
            self.leads.entry(accept.ballot).or_default().unasked.remove(&to);
        }
    }

    /// A message leaves its sender.
    pub(crate) fn on_sent(&mut self, from: &Node, to: NodeId, message: &Message, tuning: &Tuning) -> Check {
        match (to, message) {
            (_, Message::Acceptor(ToAcceptor::Prepare { ballot, .. })) => {
                let lead = self
                    .leads
                    .entry(*ballot)
                    .or_insert(Lead { incarnation: from.incarnation, ..Lead::default() });
                check(lead.incarnation == from.incarnation && lead.rosters.is_none(), "S5", || {
                    format!("{ballot:?} is prepared for a second leadership")
                })
            }
            (NodeId::Acceptor(to), Message::Acceptor(ToAcceptor::Accept(accept))) => {
                let lead = self.leads.entry(accept.ballot).or_default();
                lead.may_call_chosen(accept.ballot, accept.chosen)?;
                let Some((slot, beats)) = lead.on_accept(to, accept) else { return Ok(()) };
                let trips = RoundTrips { quorum_ms: from.longest_trip_ms, farthest_ms: 0 };
                let Timeouts { resend_ms, heartbeat_ms, .. } =
                    Timeouts::new(tuning.election_timeout_ms, trips);
                let resend_ms = resend_ms + from.longest_disk_delay_ms;
                // Two rounds of resending. Each may send one more empty Accept, as may a change.
                check(beats <= 2 * resend_ms.div_ceil(heartbeat_ms) + 4, "I15", || {
                    format!(
                        "{:?} lacks the vote of {to} on slot {slot}, and doesn't ask again",
                        accept.ballot
                    )
                })
            }
            (_, Message::Learner(ToLearner::Chosen(chosen))) => {
                self.leads.entry(chosen.ballot).or_default().may_call_chosen(chosen.ballot, chosen.prefix)
            }
            (_, Message::Acceptor(ToAcceptor::Rosters(rosters))) => self.may_ask_for(rosters),
            (_, Message::Acceptor(ToAcceptor::QuorumRead { round, known })) => {
                let first = *self.rounds.entry((from.id, *round)).or_insert((from.incarnation, *known));
                check(first == (from.incarnation, *known), "S10", || {
                    format!("{} goes on with round {round} after a restart, or with other members", from.id)
                })
            }
            _ => Ok(()),
        }
    }

    /// M3, M9: the next roster is voted on only when its members have all that was chosen without
    /// them.
    fn may_ask_for(&self, rosters: &Rosters) -> Check {
        let Some((ballot, next_roster)) = &rosters.next else { return Ok(()) };
        let mark = self.leads[ballot].mark;
        let holders =
            members(next_roster, |voter| self.held.get(&voter).copied().unwrap_or_default() >= mark);
        check(holders >= next_roster.quorums.phase2(), "M3", || {
            format!("{ballot:?} asks for a next roster of which {holders} acceptors hold slot {mark}")
        })?;
        let synced = next_roster
            .learners()
            .filter(|id| self.synced.get(id).copied().unwrap_or_default() >= mark)
            .count();
        check(
            next_roster.learners().eq(rosters.now.learners()) || 2 * synced >= next_roster.learners().count(),
            "M9",
            || {
                format!(
                    "{ballot:?} asks for a next roster of which {synced} learners have synced slot {mark}"
                )
            },
        )
    }
}

impl Lead {
    /// S4, M5 to M7: a leader counts in the newest rosters that were reported, and their quorums
    /// have promised.
    fn may_begin(&self, ballot: Ballot, rosters: &Rosters) -> Check {
        let has_promised = |roster: &Arc<Roster>| {
            members(roster, |voter| self.promised.contains(&voter)) >= roster.quorums.phase1()
        };
        check(rosters.all().all(has_promised), "S4", || {
            format!("{ballot:?} leads in {rosters:?} with the promises of {:?}", self.promised)
        })?;
        let is_heeded =
            |reported: &Rosters| reported.now.number < rosters.now.number || reported.all().eq(rosters.all());
        check(self.reported.as_ref().is_some_and(is_heeded), "M5", || {
            format!("{ballot:?} leads in {rosters:?}, and has received {:?}", self.reported)
        })?;
        check(rosters.since <= ballot, "M7", || format!("{ballot:?} leads in members of {:?}", rosters.since))
    }

    /// Forgets the first slots as far as each has its quorum.
    fn count(&mut self) {
        let Some(rosters) = &self.rosters else { return };
        while let Some(first) = self.open.first_entry().filter(|first| is_quorum(rosters, first.get())) {
            first.remove();
        }
    }

    fn may_call_chosen(&self, ballot: Ballot, prefix: Slot) -> Check {
        let lacking = self.open.first_key_value().filter(|(slot, _)| **slot <= prefix);
        check(lacking.is_none(), "S6", || {
            format!("{ballot:?} calls a slot chosen with these votes: {lacking:?}")
        })
    }

    /// Notes new slots. If `to` owes a vote: on which slot, and the heartbeats since it was asked.
    fn on_accept(&mut self, to: AcceptorId, accept: &Accept) -> Option<(Slot, u64)> {
        raise(&mut self.opened, accept.chosen);
        for entry in &accept.entries {
            if entry.slot > self.opened {
                self.opened = entry.slot;
                self.open.insert(entry.slot, Vec::new());
            }
        }
        let (slot, voters) = self.open.first_key_value()?;
        let mut disks = self.rosters.as_ref()?.all().filter_map(|roster| roster.disks.get(&to));
        disks.find(|disk| !voters.contains(&(to, **disk)))?;
        let unasked = self.unasked.entry(to).or_default();
        if unasked.0 != *slot || accept.entries.iter().any(|entry| entry.slot == *slot) {
            *unasked = (*slot, 0);
        }
        unasked.1 += u64::from(accept.entries.is_empty());
        Some(*unasked)
    }
}

/// How many of a roster's disks count.
fn members(roster: &Roster, counts: impl Fn(Voter) -> bool) -> usize {
    roster.disks.iter().filter(|(id, disk)| counts((**id, **disk))).count()
}

fn promised(id: AcceptorId, ledger: &Ledger) -> Ballot {
    ledger.durable(id).map_or(Ballot::NONE, |durable| durable.head().promised)
}

fn raise(known: &mut Slot, reported: Slot) {
    *known = reported.max(*known);
}
