//! I25: a recovery is certain only of what was chosen, applies the later votes up to the first gap,
//! reports the rest, and calls nothing complete that lacks a chosen slot. No other surviving state
//! would have been a better base, and none is taken for one of another history.

use std::collections::BTreeMap;

use synod_backup::recovery::{AcceptorVotes, Ancestry, Base, Choice, compare_states};
use synod_protocol::command::Record;
use synod_protocol::{AcceptorId, Ballot, Slot, Value};
use synod_store::{ArchiveLoader, AssumedSessions, Cursor, MemoryStorage, SnapshotReader, StateMachine};

use super::Ledger;
use crate::violation::{Check, check};

/// An acceptor that has survived a disaster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Survivor {
    pub(crate) id: AcceptorId,
    /// Whether its disk has all that it has acknowledged.
    pub(crate) is_sound: bool,
}

/// A state that has survived a disaster.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SurvivingState {
    /// A learner's, or a backup.
    Exact(Slot),
    /// The end of an archive.
    Archive(Slot),
    /// The result of an earlier recovery.
    Rescued { slot: Slot, certain: Slot },
}

impl SurvivingState {
    pub(crate) fn slot(self) -> Slot {
        let (Self::Exact(slot) | Self::Archive(slot) | Self::Rescued { slot, .. }) = self;
        slot
    }

    pub(crate) fn as_base(self) -> Base {
        match self {
            Self::Exact(slot) => Base::exact(slot),
            Self::Archive(slot) => Base::inexact(slot, slot),
            Self::Rescued { slot, certain } => Base::inexact(slot, certain),
        }
    }

    /// Up to where a recovery from it is certain, if the votes after it are up to `voted`.
    fn certain(self, voted: Slot) -> Slot {
        match self {
            Self::Exact(slot) => slot.max(voted),
            Self::Archive(certain) | Self::Rescued { certain, .. } => certain,
        }
    }
}

impl Ledger {
    /// With any other of `states`, and the held prefix of any acceptor that reaches back to it,
    /// no more would be certain; and if as much, then that state is no newer than the result.
    pub(crate) fn is_best_base(
        &self,
        base: SurvivingState,
        states: &[SurvivingState],
        survivors: &[Survivor],
        choice: &Choice,
    ) -> Check {
        let result = (base.certain(choice.certain), base.slot().plus(choice.values.len() as u64));
        states.iter().try_for_each(|other| {
            let sound = survivors.iter().filter(|it| it.is_sound).filter_map(|it| self.durable(it.id));
            let heads = sound.map(|durable| durable.head()).filter(|head| head.floor <= other.slot().next());
            let held = heads.map(|head| head.held).max().unwrap_or_default();
            let possible = (other.certain(held), other.slot().max(held));
            check(result >= possible, "I25", || {
                format!("a recovery from {base:?} is certain and ends at {result:?}, but from {other:?} at {possible:?}")
            })
        })
    }

    /// The older states are not taken for those of another history.
    pub(crate) fn is_one_history(
        &self,
        base: SurvivingState,
        states: &[SurvivingState],
        votes: &[AcceptorVotes],
    ) -> Check {
        let (newer, slots) = (base.slot(), states.iter().map(|state| state.slot()));
        slots.filter(|slot| (Slot::FIRST..newer).contains(slot)).try_for_each(|older| {
            let ancestry = compare_states(self.stores.state(older).clone(), self.stores.state(newer), votes);
            check(ancestry != Ancestry::Refuted, "I25", || {
                format!("a recovery takes the states of slots {older} and {newer} for two histories")
            })
        })
    }

    pub(crate) fn on_failed_batch(&mut self, id: AcceptorId, records: Vec<super::Record>) {
        self.failed_batches.insert(id, records);
    }

    /// Whether a survivor has ended while it wrote a vote for this value, above the ballot `lower`.
    fn was_voting(&self, survivors: &[Survivor], slot: Slot, lower: Ballot, value: &Value) -> bool {
        survivors.iter().filter_map(|it| self.failed_batches.get(&it.id)).flatten().any(|record| {
            let super::Record::Voted { ballot, entries, .. } = record else { return false };
            *ballot > lower && entries.iter().any(|entry| entry.slot == slot && entry.value == *value)
        })
    }

    pub(crate) fn is_recovery(&self, base: Slot, survivors: &[Survivor], choice: &Choice) -> Check {
        let last = base.plus(choice.values.len() as u64);
        let applied = (base.0 + 1..).map(Slot).zip(&choice.values);
        let reported: BTreeMap<_, _> =
            applied.chain(choice.stranded.iter().map(|(slot, value)| (*slot, value))).collect();
        let is_chosen = |slot: &Slot| {
            self.chosen.get(slot).is_some_and(|(_, chosen)| reported.get(slot) == Some(&chosen))
        };
        let first_wrong = |upto: Slot| (base.0 + 1..=upto.0).map(Slot).find(|slot| !is_chosen(slot));
        check(choice.certain <= last && first_wrong(choice.certain).is_none(), "I25", || {
            format!(
                "a recovery is certain up to slot {}, but wrong at {:?}",
                choice.certain,
                first_wrong(choice.certain)
            )
        })?;
        check(choice.stranded.iter().all(|(slot, _)| *slot > last.next()), "I25", || {
            format!("a recovery stops at slot {last}, though there is no gap")
        })?;
        let sound = survivors.iter().filter(|it| it.is_sound).filter_map(|it| self.durable(it.id));
        for durable in sound {
            let (id, held) = (durable.head().acceptor, durable.head().held);
            let is_reached = durable.head().floor <= base.next();
            check(!is_reached || choice.certain >= held, "I25", || {
                format!(
                    "{id} holds the slots from {base} to {held}, but a recovery is certain up to {}",
                    choice.certain
                )
            })?;
            for (slot, vote) in durable.votes_above(base) {
                // The value is that of this vote, or of one at a higher ballot, or the chosen one.
                let is_as_good = |(ballot, votes): (&Ballot, &super::Ballotted)| {
                    *ballot >= vote.ballot && reported.get(&slot) == Some(&&votes.value)
                };
                let is_right = is_chosen(&slot)
                    || self.votes[&slot].iter().any(is_as_good)
                    || reported
                        .get(&slot)
                        .is_some_and(|value| self.was_voting(survivors, slot, vote.ballot, value));
                check(is_right, "I25", || {
                    format!("a recovery passes over the vote of {id} for slot {slot} at {:?}", vote.ballot)
                })?;
            }
        }
        let is_promised = choice.is_complete && survivors.iter().all(|survivor| survivor.is_sound);
        check(!is_promised || (last >= self.prefix() && first_wrong(self.prefix()).is_none()), "I25", || {
            format!(
                "a recovery calls slot {last} complete, but lacks {:?} of {}",
                first_wrong(self.prefix()),
                self.prefix()
            )
        })
    }

    /// An archive that ends at `end` has no sessions. If the whole log survives, then inferring
    /// them must lead to the keys of slot `last`.
    pub(crate) fn is_recovery_from_archive(&self, end: Slot, last: Slot) -> Check {
        let archived = self.stores.state(end);
        let (records, leases) = contents(archived);
        let mut loader = ArchiveLoader::new(MemoryStorage::default(), &leases);
        records.iter().for_each(|(key, record)| loader.push(key, record));
        let (rights, quota) = (archived.authorizer().rights().clone(), archived.authorizer().quota_usage());
        // An archive also lacks leases' owners, a quota's usage, and which sessions were refused.
        let has_refused = self.first_refusal.is_some_and(|slot| slot <= last);
        if quota.is_some() || !rights.users.is_empty() || has_refused {
            return Ok(());
        }
        let mut machine = loader.finish(*archived.limits(), (end, archived.revision()), rights, None);
        machine.assume_value_limit(archived.raised_value_bytes());
        let mut sessions = AssumedSessions::new(end);
        for (slot, (_, value)) in self.chosen.range(..=last) {
            sessions.infer(&mut machine, *slot, value);
            if *slot > end {
                machine.apply(*slot, value);
            }
        }
        let (found, right) = (contents(&machine), contents(self.stores.state(last)));
        check(found == right, "I25", || {
            let keys = found.0.iter().zip(&right.0).find(|(found, right)| found != right);
            format!(
                "an archive up to slot {end} and the log up to {last} give other keys or leases than the log \
                 alone: {keys:?}, and the leases {:?} instead of {:?}",
                found.1, right.1
            )
        })
    }
}

/// The keys and the leases of a state, as a backup has them.
fn contents(
    machine: &StateMachine<MemoryStorage>,
) -> (Vec<(bytes::Bytes, Record)>, BTreeMap<synod_protocol::LeaseId, u64>) {
    let mut reader = SnapshotReader::new();
    let records = reader.read_chunk(&machine.snapshot().chunk(&Cursor::start(), u64::MAX).bytes);
    (records.expect("a state machine's own snapshot is valid"), reader.leases())
}
