//! Reads the votes in a stopped acceptor's journal (its write-ahead log), for a disaster recovery.
//!
//! This reads more than the acceptor itself would after a restart. It includes votes below the
//! floor, if their segment files still exist. It also accepts a corrupt journal, and reads the part
//! before the corruption. That part is simply the acceptor's state at an earlier time.
//!
//! A vote is marked as *held* if the journal shows that its value was chosen.

use std::collections::BTreeMap;

use synod_acceptor::inspect::{JournalItem, inspect};
use synod_acceptor::{Head, Record};
use synod_journal::{Disk, Error};
use synod_protocol::{DiskPosition, Slot};

use crate::recovery::votes::{AcceptorVotes, Vote};

/// Reads the votes for slots above `after` from the journal on `disk`. Returns `None` unless the
/// readable part of the journal shows that its acceptor was a member of a formed cluster.
pub fn read_journal<D: Disk>(disk: D, after: Slot) -> Option<AcceptorVotes> {
    read(disk, after).0.map(|(_, votes)| votes)
}

/// Like [`read_journal`], but also returns the acceptor's `Head`, which is its state apart from the
/// votes. If an error has stopped the reading, that error is returned too.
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
        // Truncation raises the held prefix to just below the new floor. Don't mark the votes for
        // those slots as held: the slots were chosen, but possibly with other values than this
        // acceptor voted for.
        JournalItem::Record { record: Record::Truncated { floor }, .. } => held = held.max(floor.previous()),
        // Each segment begins with a copy of the `Head`, and `last_head` is the latest such copy. A
        // copy from before the acceptor joined its cluster doesn't name that cluster. So apply this
        // record to it, because a corrupt journal may have no later copy.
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

    // Mark the votes between the floor and the held prefix as held. This requires an intact
    // journal, because a corrupt one doesn't prove that these votes are for the chosen values.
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
