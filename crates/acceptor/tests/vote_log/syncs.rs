//! On a slow disk, the number of syncs decides for how long an acceptor answers nobody.

use synod_acceptor::VoteLog;
use synod_journal::Options;
use synod_journal::memory::MemoryDisk;
use synod_protocol::AcceptorId;
use synod_protocol::role::Persist;

use crate::scenarios::{formed, limits, voted};

#[test]
fn i27_a_start_and_a_large_batch_take_few_syncs() {
    let disk = MemoryDisk::new();
    let options = Options { segment_bytes: 1 << 20, prepare_step_bytes: 16 << 10, ..Options::default() };
    let (mut vote_log, _) = VoteLog::open(disk.clone(), options, AcceptorId(1), limits(), 0).unwrap();
    let syncs = disk.take_cost().syncs;
    assert!(syncs <= 5, "I27: a start takes {syncs} syncs");

    vote_log.persist(formed()).unwrap();
    vote_log.persist(vec![voted(1, 1, 1, 256 << 10)]).unwrap();
    disk.take_cost();
    vote_log.after_batch().unwrap();
    let syncs = disk.take_cost().syncs;
    assert!((1..=4).contains(&syncs), "I27: {syncs} syncs follow a batch");
}
