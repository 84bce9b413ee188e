//! What learners' MVCC histories must hold (I22), and a cluster that is restored from an archive
//! (I23).

use bytes::{Bytes, BytesMut};
use synod_protocol::command::{
    BatchBuilder, BatchHeader, BatchVersion, Call, Command, Operation, Record, SessionId,
};
use synod_protocol::message::{KeyRange, WatchCursor};
use synod_protocol::{Revision, Slot};
use synod_store::history::{HistoryEntry, HistoryPosition, Page, RecoveryTarget, Replay};
use synod_store::{Cursor, MemoryStorage, SnapshotReader, StateMachine};

use super::Ledger;
use crate::coverage::{Coverage, Happening};
use crate::random::Random;
use crate::violation::{Check, check};

type Machine = StateMachine<MemoryStorage>;

impl Ledger {
    fn time_us(&self, slot: Slot) -> u64 {
        BatchHeader::parse(self.chosen[&slot].1.bytes()).unwrap_or_default().time_us
    }

    /// I22: a page has the changes that its slots made, with their times.
    pub(crate) fn is_page(&self, page: &Page) -> Check {
        for (point, entry) in page.entries() {
            let HistoryEntry::Change(change) = entry else { continue };
            let (event, slot) = (change.to_event(), point.spot.0);
            let [after, upto] =
                [slot.previous(), slot].map(|slot| WatchCursor { revision: self.revision_at(slot), more: 0 });
            let all = KeyRange::all();
            let is_made = self.records.between(&all, after, upto).any(|made| {
                (made.revision, &made.key, &made.after) == (event.revision, &event.key, &event.after)
            });
            check(is_made && point.time_us == self.time_us(slot), "I22", || {
                format!("a learner's history has {event:?} at {point:?}")
            })?;
        }
        Ok(())
    }

    /// I23: a base and the pages up to slot `last` bring back any moment between the two.
    pub(crate) fn restore(
        &self,
        base: Slot,
        last: Slot,
        pages: &[Page],
        random: &mut Random,
        seen: &mut Coverage,
    ) -> Check {
        let slot = Slot(random.between(base.0, last.0));
        let revision = Revision(random.between(self.revision_at(base).0, self.revision_at(last).0));
        // Slots of one event-loop step have one time, and an old leader's slot may follow a new
        // one's.
        let time_us = (base.0 + 1..=slot.0).map(|slot| self.time_us(Slot(slot))).max().unwrap_or(0);
        let is_last_then =
            (slot.0 + 1..=last.0).all(|later| !(1..=time_us).contains(&self.time_us(Slot(later))));
        let (until, slot) = match random.below(3) {
            0 if is_last_then => (RecoveryTarget::Time(time_us), Some(slot)),
            1 => (RecoveryTarget::Latest, Some(last)),
            _ => (RecoveryTarget::Revision(revision), None),
        };
        let revision = slot.map_or(revision, |slot| self.revision_at(slot));
        let (old, contents) = backed_up(self.stores.state(base));
        let mut replay = Replay::new(
            HistoryPosition::after_slot(base, self.revision_at(base)),
            contents.leases(),
            contents.rights().clone(),
            until,
        );
        let taken = pages.iter().try_for_each(|page| replay.push_page(page.clone()).map(drop));
        let raised = contents.raised_value_bytes().max(replay.raised_value_bytes());
        let limits = self.reference.limits().raised_to(raised);
        check(slot.is_none_or(|slot| limits.value_bytes == self.value_limit.at(slot)), "I23", || {
            format!("{until:?} is restored from slot {base} with values of {} bytes", limits.value_bytes)
        })?;
        let new = restored(Machine::new(limits, MemoryStorage::default()), old, &mut replay);
        let (records, contents) = backed_up(&new);
        let right: Vec<_> = self
            .records
            .range(&KeyRange::all(), revision)
            .into_iter()
            .map(|it| (it.key, it.record))
            .collect();
        check(taken.is_ok() && new.revision() == revision && records == right, "I23", || {
            format!("{until:?} is restored from slot {base} ({taken:?}) as {records:?}, there was {right:?}")
        })?;
        seen.see(Happening::Restored);
        seen.add(Happening::RestoredWithLease, u64::from(records.iter().any(|(_, it)| it.lease.is_some())));
        let then = slot.map(|slot| backed_up(self.stores.state(slot)).1);
        let is_same =
            then.is_none_or(|then| then.leases() == contents.leases() && *then.rights() == replay.rights);
        check(is_same, "I23", || format!("{until:?} is restored with other leases or users"))
    }
}

/// What a backup of this state has.
fn backed_up(machine: &Machine) -> (Vec<(Bytes, Record)>, SnapshotReader) {
    let mut contents = SnapshotReader::new();
    let records = contents.read_chunk(&machine.snapshot().chunk(&Cursor::start(), u64::MAX).bytes);
    (records.expect("I10: a state has an image"), contents)
}

/// A new cluster's state after the calls of `synod restore`.
fn restored(mut machine: Machine, old: Vec<(Bytes, Record)>, replay: &mut Replay) -> Machine {
    let records: Vec<_> = [replay.merge_records(Some(old)), replay.merge_records(None)]
        .into_iter()
        .flatten()
        .flatten()
        .collect();
    let (session, backup) = (SessionId { slot: Slot::FIRST, position: 1 }, 7);
    let mut calls: Vec<Operation<&[u8]>> = replay
        .leases
        .iter()
        .map(|(&lease, &ttl_ms)| Operation::RestoreLease { lease, ttl_ms, backup })
        .collect();
    for (key, Record { stamp: metadata, value, lease }) in &records {
        calls.push(Operation::Restore { key, value, stamp: *metadata, backup });
        calls.extend(lease.map(|lease| Operation::RestoreAttached { key: &key[..], lease, backup }));
    }
    calls.push(Operation::RestoreEnd { revision: replay.reached.revision, backup });
    let mut batch = BatchBuilder::default();
    batch.push(&Command::Open { nonce: 1 });
    for (sequence, operation) in (1..).zip(calls) {
        batch.push(&Command::Call(Call { session, sequence, lowest: sequence, operation }));
    }
    let header = BatchHeader { time_us: 1, rules: BatchVersion::NEWEST };
    machine.apply(Slot::FIRST, &header.prepend_to(&[batch.finish().0], &mut BytesMut::new()));
    machine
}
