//! Counts at an older revision, which the disk engine makes in several pages.

mod costs;

use bytes::Bytes;
use synod_engine::{Options, open};
use synod_protocol::cluster::Limits;
use synod_protocol::command::{BatchBuilder, Call, Command, KeyMetadata, Operation, SessionId};
use synod_protocol::message::{Consistency, KeyRange, QueryKind, RangeQuery};
use synod_protocol::{Revision, Slot};
use synod_store::RecordRef;

use crate::read::page::{Keys, OldRecords, build_page};

#[test]
fn d14_a_count_on_disk_undoes_each_change_in_one_page() {
    let folder = std::env::current_exe().unwrap().with_file_name(format!("old-count-{}", std::process::id()));
    let mut machine = open(&folder, Limits::default(), Options::default()).unwrap();
    let key = |number: u64| Bytes::copy_from_slice(&number.to_be_bytes());
    let mut apply = |command: Command<'_>| {
        let mut batch = BatchBuilder::default();
        batch.push(&command);
        machine.apply(machine.applied().next(), &batch.finish().0);
    };
    apply(Command::Open { nonce: 1 });
    let session = SessionId { slot: Slot(1), position: 0 };
    for sequence in 1..=2_000 {
        let key = key(2 * sequence);
        let operation = Operation::Put { key: &key[..], value: &[][..] };
        apply(Command::Call(Call { session, sequence, lowest: sequence, operation }));
    }

    // Since then, three keys were deleted, one was created, one changed, and one came and went.
    let existed = [(1, true), (2_001, true), (5_001, true), (10, false), (3_000, true), (3_001, false)];
    let stamp = KeyMetadata { created: Revision(1), modified: Revision(1), version: 1 };
    let record = RecordRef { stamp, value: b"" };
    let mut old_records =
        OldRecords::from(existed.map(|(number, did)| (key(number), did.then(|| record.to_record()))));

    let mut query = RangeQuery {
        id: 0,
        consistency: Consistency::Stale,
        revision: None,
        keys: KeyRange::all(),
        limit: u64::MAX,
        want: QueryKind::Count,
    };
    let mut counts = Vec::new();
    loop {
        old_records.retain(|key, _| query.keys.contains(key));
        let page = build_page(&query, Revision(1), Keys::Current(&machine), old_records.clone(), 50_000);
        counts.push(page.count);
        if !query.next_page(&page) {
            break;
        }
    }
    assert!(counts.len() > 1 && counts.iter().sum::<u64>() == 2_002, "D14: the pages count {counts:?}");
    std::fs::remove_dir_all(&folder).unwrap();
}
