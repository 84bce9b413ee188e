//! The budget of the past.

use synod_protocol::command::Stamp;

use super::*;

#[test]
fn d9_the_past_keeps_within_its_budget() {
    let mut past = Past::new(Point::behind(Slot::ZERO, Revision::ZERO), 100_000);
    for revision in (1..10_000).map(Revision) {
        let after = Some(RecordRef {
            stamp: Stamp { created: revision, modified: revision, version: 1 },
            value: &[7; 200],
        });
        past.note(Entry::Change(Change { revision, key: b"k", before: None, after, leases: [None; 2] }));
        assert!(past.pages.iter().map(|page| page.body.len()).sum::<usize>() <= 100_000);
    }
    assert!(past.first() > Revision(9_500) && past.first() < Revision(9_600), "{}", past.first());
}
