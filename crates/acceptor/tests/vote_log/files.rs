//! Tests the vote log on real files: synced records survive a restart, and a directory is refused
//! if it belongs to another acceptor, was formed with other limits, or is in use.

use std::path::PathBuf;

use synod_acceptor::durable::Durable;
use synod_acceptor::{ForeignJournal, VoteLog, VoteLogError};
use synod_journal::Options;
use synod_journal::directory::Directory;
use synod_protocol::role::Persist;
use synod_protocol::{AcceptorId, Slot};

use crate::scenarios::{formed, limits, voted};

/// A temporary directory on a real disk; removed if the test passes.
pub(crate) struct TestDir(pub(crate) PathBuf);

impl TestDir {
    pub(crate) fn new(name: &str) -> TestDir {
        let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("vote-log-{name}-{}", std::process::id()));
        TestDir(path)
    }

    pub(crate) fn open(&self, id: u16, limits: u64) -> Result<(VoteLog<Directory>, Durable), VoteLogError> {
        let options = Options { segment_bytes: 64 << 10, prepare_step_bytes: 16 << 10, ..Options::default() };
        VoteLog::open(Directory::open(&self.0)?, options, AcceptorId(id), limits, u64::MAX)
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}

#[test]
fn s2_all_that_was_persisted_is_there_again_across_segments() {
    let dir = TestDir::new("again");
    let mut expected = Durable::empty(AcceptorId(1));
    for incarnation in 0..4u64 {
        let (mut vote_log, durable) = dir.open(1, limits()).unwrap();
        assert_eq!(durable, expected, "incarnation {incarnation}");
        let votes = (incarnation * 40).saturating_sub(39)..=incarnation * 40;
        let records =
            if incarnation == 0 { formed() } else { votes.map(|slot| voted(1, slot, slot, 3_000)).collect() };
        for record in records {
            expected.apply(&record);
            vote_log.persist(vec![record]).unwrap();
            vote_log.after_batch().unwrap();
        }
        if incarnation % 2 == 0 {
            while vote_log.idle().unwrap() {}
        }
    }
    let (_vote_log, durable) = dir.open(1, limits()).unwrap();
    assert_eq!(durable, expected);
    assert_eq!(durable.head().highest, Slot(120));
    let segments = std::fs::read_dir(&dir.0)
        .unwrap()
        .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().starts_with("segment-"));
    assert!(segments.count() > 3, "the votes span several segments");
}

#[test]
fn s12_a_directory_of_another_acceptor_or_formation_is_refused() {
    let dir = TestDir::new("foreign");
    let (mut vote_log, _) = dir.open(1, limits()).unwrap();
    vote_log.persist(formed()).unwrap();
    drop(vote_log);
    let Err(VoteLogError::Journal(other)) = dir.open(2, limits()) else {
        panic!("another acceptor's directory")
    };
    assert!(other.to_string().contains("a1") && other.to_string().contains("a2"), "{other}");
    let changed = dir.open(1, limits() + 1);
    assert!(matches!(changed, Err(VoteLogError::Foreign(ForeignJournal::OtherLimits))));
    assert!(dir.open(1, limits()).is_ok(), "refusing changed nothing");
}

#[test]
fn a_directory_in_use_is_refused() {
    let dir = TestDir::new("in-use");
    let _vote_log = dir.open(1, limits()).unwrap();
    let Err(error) = dir.open(1, limits()) else { panic!("a second process got the directory") };
    assert!(error.to_string().contains(&std::process::id().to_string()), "{error}");
}
