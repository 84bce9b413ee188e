//! The budget of the history, and where its reads begin.

use synod_protocol::command::KeyMetadata;

use super::*;

#[test]
fn d9_the_history_keeps_within_its_budget() {
    let mut history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 100_000);
    for revision in (1..10_000).map(Revision) {
        let after = Some(RecordRef {
            stamp: KeyMetadata { created: revision, modified: revision, version: 1 },
            value: &[7; 200],
        });
        history.append(HistoryEntry::Change(Change {
            revision,
            key: b"k",
            before: None,
            after,
            leases: [None; 2],
        }));
        assert!(history.pages.iter().map(|it| it.page.body.len()).sum::<usize>() <= 100_000);
    }
    assert!(
        history.oldest_readable() > Revision(9_500) && history.oldest_readable() < Revision(9_600),
        "{}",
        history.oldest_readable()
    );
}

#[test]
fn d18_a_read_skips_most_of_its_first_page_and_no_entry_that_it_wants() {
    let mut history = History::new(HistoryPosition::after_slot(Slot::ZERO, Revision::ZERO), 1 << 20);
    for number in 0..700_u64 {
        let (revision, key) = (Revision(1 + number / 3), &[7; 300]);
        history.append(HistoryEntry::Change(Change {
            revision,
            key,
            before: None,
            after: None,
            leases: [None; 2],
        }));
        if number % 9 == 8 {
            history.end_slot();
        }
    }
    let positions_from = |start| {
        let mut positions = Vec::new();
        let visit = |(position, _): (HistoryPosition, HistoryEntry<'_>)| {
            positions.push(position);
            ControlFlow::Continue(())
        };
        history.read(start, |_| false, visit).unwrap();
        positions
    };
    let all = positions_from(SeekTarget::After(Revision::ZERO));
    assert_eq!(all.len(), 700);
    for (index, position) in all.iter().enumerate() {
        let after = SeekTarget::After(Revision(index as u64 / 3));
        for (start, first) in [(SeekTarget::At(position.spot), index), (after, index / 3 * 3)] {
            let read = positions_from(start);
            assert!(all.ends_with(&read) && (700 - first..710 - first).contains(&read.len()), "{start:?}");
        }
    }
}
