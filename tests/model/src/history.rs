//! The ghost: it remembers what was ever voted for, asked for and chosen, and what clients have
//! seen. No role knows it. It checks the invariants about more than one node, at every step that
//! adds to it.

use std::collections::BTreeMap;

use synod_protocol::cluster::Limits;
use synod_protocol::{Ballot, NodeId, Roster, Rosters, Slot, Value};
use synod_store::{MemoryStorage, StateMachine};

use crate::step::{Fact, Failure, Goal, Rule};
use crate::symmetry::Renaming;
use crate::world::{Config, KEY, describe_value, origin_of};

/// Everything ever durable or sent that the invariants need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct History {
    /// For each slot and ballot: the value voted for, and a bit for each acceptor that ever had the
    /// vote on its disk.
    votes: BTreeMap<(Slot, Ballot), (Value, u8)>,
    /// For each slot and ballot: the value that the leader asked votes for.
    asked: BTreeMap<(Slot, Ballot), Value>,
    /// For each slot: the chosen value, and the lowest ballot at which it was chosen. Votes and
    /// requests at that ballot or above are compared with it, and not kept.
    chosen: BTreeMap<Slot, (Ballot, Value)>,
    /// In which rosters the leader of each ballot counts votes, if not only in the first ones.
    counted: BTreeMap<Ballot, Rosters>,
    /// Enough learners have synced all slots up to here.
    synced: Slot,
    /// The highest slot whose effect some client has seen.
    seen: Slot,
    /// Reads under way, each with the highest slot seen when it began.
    reads: BTreeMap<u64, Slot>,
}

/// A history with new facts.
#[derive(Clone, Debug)]
pub(crate) struct Extended {
    pub(crate) history: History,
    pub(crate) failure: Option<Failure>,
    pub(crate) goals: u32,
}

impl Extended {
    fn fail(&mut self, rule: Rule, text: impl FnOnce() -> String) {
        self.failure.get_or_insert_with(|| Failure { rule, text: text() });
    }

    fn reach(&mut self, goal: Goal) {
        self.goals |= goal.bit();
    }
}

impl History {
    /// The value chosen for each slot.
    pub(crate) fn chosen(&self) -> impl Iterator<Item = (Slot, &Value)> {
        self.chosen.iter().map(|(slot, (_, value))| (*slot, value))
    }

    /// The same history with the acceptors renamed.
    pub(crate) fn renamed(mut self, renaming: &Renaming) -> History {
        for (_, who) in self.votes.values_mut() {
            let old = *who;
            *who = (0..u8::BITS as usize)
                .filter(|index| old & (1 << index) != 0)
                .fold(0, |new, index| new | 1 << renaming[index]);
        }
        self
    }

    /// Removes votes that can't become part of a quorum any more, and requests that every acceptor
    /// refuses.
    pub(crate) fn pruned(mut self, promises: &[(usize, Ballot)], phase2: usize) -> History {
        self.votes.retain(|(_, ballot), (_, who)| {
            let may = |(index, promised): &&(usize, Ballot)| promised <= ballot || *who & (1 << index) != 0;
            promises.iter().filter(may).count() >= phase2
        });
        self.asked.retain(|(_, ballot), _| promises.iter().any(|(_, promised)| promised <= ballot));
        self
    }

    /// Whether these votes come from a Phase-2 quorum (S6) of each roster in which their leader
    /// counts (M4). Planted bugs in the roles' own count don't change this one.
    fn is_quorum(&self, ballot: Ballot, who: u8, config: &Config) -> bool {
        match self.counted.get(&ballot) {
            None => (who & members(config)).count_ones() as usize >= config.phase2,
            Some(rosters) => {
                rosters.all().all(|roster| counted(roster, who, config) >= roster.quorums.phase2())
            }
        }
    }

    /// The newest roster in force, if it isn't the first one.
    fn successor(&self) -> Option<&Roster> {
        let newest = self.counted.values().map(|rosters| &*rosters.now).max_by_key(|now| now.number);
        newest.filter(|now| now.number > 1)
    }

    /// Adds facts, and checks them.
    pub(crate) fn extended(&self, facts: &[Fact], config: &Config) -> Extended {
        let mut extended = Extended { history: self.clone(), failure: None, goals: 0 };
        for fact in facts {
            match fact {
                Fact::Voted { acceptor, slot, ballot, value } => {
                    extended.voted(*acceptor, *slot, *ballot, value, config);
                }
                Fact::Asked { slot, ballot, value } => extended.asked(*slot, *ballot, value),
                Fact::Counts { ballot, rosters } => {
                    if rosters.next.is_some() {
                        extended.reach(Goal::CountedInBoth);
                    }
                    if rosters.now.number > 1 {
                        extended.reach(Goal::NextRosterInForce);
                    }
                    extended.history.counted.insert(*ballot, rosters.clone());
                }
                Fact::CalledChosen { .. }
                | Fact::CalledPrefix { .. }
                | Fact::Synced { .. }
                | Fact::Dropped { .. }
                | Fact::Applied { .. }
                | Fact::Replied { .. }
                | Fact::ReadBegan { .. }
                | Fact::ReadAnswered { .. } => {}
            }
        }
        extended.choose(config);
        facts.iter().for_each(|fact| extended.claimed(fact));
        extended
    }
}

impl Extended {
    fn voted(&mut self, acceptor: u8, slot: Slot, ballot: Ballot, value: &Value, config: &Config) {
        if self.history.successor().is_some_and(|now| counted(now, 1 << acceptor, config) == 0) {
            self.reach(Goal::OldDiskVotesOn);
        }
        let vote = self.history.votes.entry((slot, ballot)).or_insert_with(|| (value.clone(), 0));
        vote.1 |= 1 << acceptor;
        let known = vote.0.clone();
        if known != *value {
            self.fail(Rule::I2, || two(slot, ballot, &known, value));
        }
    }

    fn asked(&mut self, slot: Slot, ballot: Ballot, value: &Value) {
        let known = self.history.asked.entry((slot, ballot)).or_insert_with(|| value.clone()).clone();
        if known != *value {
            self.fail(Rule::I2, || two(slot, ballot, &known, value));
        }
        if origin_of(value).is_none() && !value.is_noop() {
            self.fail(Rule::I5, || {
                format!("{ballot} asks votes for {value:?} in slot {slot}, which nobody offered")
            });
        }
    }

    /// A value with votes of a quorum is chosen. I1 in its inductive form: once a ballot has chosen
    /// a value, higher ballots ask and vote only for it, and lower ones choose only it.
    fn choose(&mut self, config: &Config) {
        let found: Vec<(Slot, Ballot, Value, u8)> = self
            .history
            .votes
            .iter()
            .filter(|((_, ballot), (_, who))| self.history.is_quorum(*ballot, *who, config))
            .map(|((slot, ballot), (value, who))| (*slot, *ballot, value.clone(), *who))
            .collect();
        for (slot, ballot, value, who) in found {
            if !self.history.is_quorum(ballot, who & members(config), config) {
                self.reach(Goal::NewDiskCounts);
            }
            self.reach(if value.is_noop() { Goal::NoopChosen } else { Goal::Chosen });
            if origin_of(&value).is_some_and(|origin| origin.proposer != ballot.proposer.0) {
                self.reach(Goal::ChosenAfterLeaderChange);
            }
            let chosen = self.history.chosen.entry(slot).or_insert_with(|| (ballot, value.clone()));
            chosen.0 = ballot.min(chosen.0);
            let chosen = chosen.1.clone();
            if chosen != value {
                self.fail(Rule::I1, || {
                    let (chosen, value) = (describe_value(&chosen), describe_value(&value));
                    format!("slot {slot}: {chosen} was chosen, and so is {value} at {ballot}")
                });
            }
        }
        let chosen = self.history.chosen.clone();
        for (slot, (ballot, value)) in &chosen {
            let range = (*slot, *ballot)..(slot.next(), Ballot::NONE);
            let votes = self.history.votes.range(range.clone()).map(|(key, (value, _))| (key, value));
            let asked = self.history.asked.range(range);
            let other =
                votes.chain(asked).find(|(_, other)| *other != value).map(|(key, other)| (key.1, other));
            let other = other.map(|(later, other)| (later, other.clone()));
            if let Some((later, other)) = other {
                self.fail(Rule::I1, || {
                    let (value, other) = (describe_value(value), describe_value(&other));
                    format!("slot {slot}: {value} was chosen at {ballot}, but {later} goes for {other}")
                });
            }
        }
        let kept =
            |(slot, ballot): &(Slot, Ballot)| chosen.get(slot).is_none_or(|(lowest, _)| ballot < lowest);
        self.history.votes.retain(|key, _| kept(key));
        self.history.asked.retain(|key, _| kept(key));
    }

    /// What somebody claims about chosen slots must be true.
    fn claimed(&mut self, fact: &Fact) {
        match fact {
            Fact::CalledChosen { who, slot, value } => {
                let chosen = self.history.chosen.get(slot).map(|(_, value)| value.clone());
                if chosen.as_ref() != Some(value) {
                    self.fail(Rule::I6, || {
                        let (value, chosen) = (describe_value(value), chosen.as_ref().map(describe_value));
                        format!("{who} calls {value} chosen for slot {slot}, chosen is {chosen:?}")
                    });
                }
            }
            Fact::CalledPrefix { who, slot } => {
                if let Some(gap) = self.gap(*slot) {
                    self.fail(Rule::I6, || format!("{who} calls slots up to {slot} chosen, {gap} isn't"));
                }
            }
            Fact::Synced { slot } => self.history.synced = self.history.synced.max(*slot),
            Fact::Dropped { who, floor } => {
                let synced = self.history.synced;
                if *floor > synced.next() {
                    self.fail(Rule::I11, || {
                        format!("{who} drops what lies below {floor}, synced is {synced}")
                    });
                }
            }
            Fact::Applied { who, slot, chain } => self.applied(*who, *slot, *chain),
            Fact::Replied { slot } => self.history.seen = self.history.seen.max(*slot),
            Fact::ReadBegan { id } => drop(self.history.reads.insert(*id, self.history.seen)),
            Fact::ReadAnswered { id, slot, value } => self.read(*id, *slot, value.as_deref()),
            Fact::Voted { .. } | Fact::Asked { .. } | Fact::Counts { .. } => {}
        }
    }

    fn gap(&self, upto: Slot) -> Option<Slot> {
        (1..=upto.0).map(Slot).find(|slot| !self.history.chosen.contains_key(slot))
    }

    /// The state after all chosen slots up to `slot`.
    fn state_at(&self, slot: Slot) -> Option<StateMachine<MemoryStorage>> {
        let mut machine = StateMachine::new(Limits::default(), MemoryStorage::default());
        for slot in (1..=slot.0).map(Slot) {
            machine.apply(slot, &self.history.chosen.get(&slot)?.1);
        }
        Some(machine)
    }

    fn applied(&mut self, who: NodeId, slot: Slot, chain: u64) {
        let expected = self.state_at(slot).map(|machine| machine.state_hash());
        if expected != Some(chain) {
            let gap = self.gap(slot);
            self.fail(Rule::I6, || {
                format!("{who} has applied up to slot {slot} with another state than what is chosen (first unchosen: {gap:?})")
            });
        }
    }

    /// I13: a read sees all that clients had seen when it began, and nothing unchosen.
    fn read(&mut self, id: u64, slot: Slot, value: Option<&[u8]>) {
        let floor = self.history.reads.remove(&id).unwrap_or_default();
        if slot < floor {
            self.fail(Rule::I13, || {
                format!("read {id} began after slot {floor} was seen, and saw slot {slot}")
            });
        }
        let expected = self.state_at(slot).map(|machine| machine.get(KEY).map(|record| record.value));
        if expected.as_ref().map(Option::as_deref) != Some(value) {
            self.fail(Rule::I13, || {
                format!("read {id} at slot {slot} saw {value:?}, the chosen state is {expected:?}")
            });
        }
        if slot > Slot::ZERO && value.is_some() && slot >= floor {
            self.reach(Goal::ReadOfNewValue);
        }
        self.history.seen = self.history.seen.max(slot);
    }
}

fn two(slot: Slot, ballot: Ballot, one: &Value, other: &Value) -> String {
    format!("slot {slot} has {} and {} at {ballot:?}", describe_value(one), describe_value(other))
}

/// The node indexes of the first members, as bits.
fn members(config: &Config) -> u8 {
    (1 << config.acceptors) - 1
}

/// How many of these nodes have a disk that is a member.
fn counted(roster: &Roster, who: u8, config: &Config) -> usize {
    let voters = (0..u8::BITS as u8)
        .filter(|index| who & (1 << index) != 0)
        .filter_map(|index| config.voter_at(index));
    voters.filter(|(id, disk)| roster.disks.get(id) == Some(disk)).count()
}
