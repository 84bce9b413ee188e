//! Reads the votes in a stopped acceptor's journal.
//!
//! This recovers more than the acceptor itself would. It includes votes below the floor whose
//! segments still exist. From a corrupt journal, it reads the part before the corruption, which is
//! equivalent to the disk at an earlier time.

use std::collections::BTreeMap;

use synod_acceptor::inspect::{JournalItem, inspect};
use synod_acceptor::{Head, Record};
use synod_journal::{Disk, Error};
use synod_protocol::{DiskPosition, Slot};

use crate::votes::{AcceptorVotes, Vote};

/// Reads the votes for slots above `after` from the journal on `disk`. Returns `None` unless the
/// readable part of the journal shows that its acceptor was a member of a formed cluster.
pub fn read_journal<D: Disk>(disk: D, after: Slot) -> Option<AcceptorVotes> {
    read(disk, after).0.map(|(_, votes)| votes)
}

/// Like [`read_journal`], but also returns the rest of the acceptor's state, and the error that
/// stopped the reading, if any.
pub(crate) fn read<D: Disk>(disk: D, after: Slot) -> (Option<(Head, AcceptorVotes)>, Option<Error>) {
    let mut last_head = None;
    let mut held = Slot::ZERO;
    let mut votes = BTreeMap::<Slot, Vote>::new();
    let inspected = inspect(disk, |item| match item {
        JournalItem::Segment { head, .. } => {
            if last_head.replace(head.clone()).is_none() {
                held = head.held;
            }
        }
        JournalItem::Record { record: Record::Voted { ballot, held: now_held, entries }, .. } => {
            for entry in entries.iter().filter(|entry| entry.slot > after) {
                let is_held =
                    votes.get(&entry.slot).is_some_and(|old| old.is_held && old.value == entry.value);
                votes.insert(entry.slot, Vote { ballot: *ballot, value: entry.value.clone(), is_held });
            }
            if *now_held > held {
                votes.range_mut(held.next()..=*now_held).for_each(|(_, vote)| vote.is_held = true);
                held = *now_held;
            }
        }
        // Truncation raises the held prefix, but the votes that it passes may be for values that
        // weren't chosen. They are therefore not marked as held.
        JournalItem::Record { record: Record::Truncated { floor }, .. } => held = held.max(floor.previous()),
        // The first segment's head was written before the acceptor joined its cluster.
        JournalItem::Record { record: record @ Record::Joined { .. }, .. } => {
            last_head
                .iter_mut()
                .filter(|head| head.formation.cluster().is_none())
                .for_each(|head| head.apply(record));
        }
        JournalItem::Record { .. } => {}
    });

    let (head, error) = match inspected {
        Ok(found) => (found.map(|(durable, _)| durable.head().clone()), None),
        Err(error) => (last_head, Some(error)),
    };
    let Some((id, head)) =
        head.and_then(|head| Some((head.formation.cluster().and(head.formation.disk())?, head)))
    else {
        return (None, error);
    };

    // Only an intact journal proves that the votes between its floor and its held prefix are for
    // the chosen values.
    if error.is_none() {
        let kept = votes.range_mut(head.floor..).take_while(|(slot, _)| **slot <= head.held);
        kept.for_each(|(_, vote)| vote.is_held = true);
    }

    let votes = AcceptorVotes {
        acceptor: head.acceptor,
        disk: DiskPosition { id, position: head.position },
        positions: head.positions.clone(),
        rosters: head.rosters.clone(),
        held: held.max(head.held),
        is_whole: error.is_none(),
        votes,
    };
    (Some((head, votes)), error)
}
