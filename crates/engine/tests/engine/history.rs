//! The history's segment files: their budget, retention for archives, and transient errors.

use std::collections::BTreeSet;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use synod_engine::history::{HISTORY_DIR, HistoryFiles};
use synod_journal::Directory;
use synod_journal::directory::folder::Folder;
use synod_protocol::command::{BatchHeader, BatchVersion, KeyMetadata};
use synod_protocol::{Revision, Slot};
use synod_store::history::{History, HistoryPosition, HistoryReadError, PageHeader};
use synod_store::{Change, HistoryEntry, RecordRef};

const BUDGET: u64 = 100_000;
const CHAIN: u64 = 7;

/// A history in which each slot has one change of 1,000 bytes.
struct Incarnation(History, Arc<HistoryFiles<Folder>>);

impl Incarnation {
    fn begin(folder: &Path, slot: u64, chain: u64) -> Incarnation {
        let (files, resume) =
            HistoryFiles::open(Folder(folder.into()), (Slot(slot), chain), BUDGET, || {}).expect("it opens");
        let (mut history, files) =
            (History::new(HistoryPosition::after_slot(Slot(slot), Revision(slot)), BUDGET), Arc::new(files));
        history.attach_store(files.clone(), resume);
        Incarnation(history, files)
    }

    /// Applies slots, and begins a checkpoint.
    fn apply(&mut self, slots: u64, now_s: u64) -> std::io::Result<()> {
        for _ in 0..slots {
            let revision = self.0.end_position().revision.next();
            let after = Some(RecordRef {
                stamp: KeyMetadata { created: revision, modified: revision, version: 1 },
                value: &[7; 973],
            });
            self.0.append(HistoryEntry::Change(Change {
                revision,
                key: b"k",
                before: None,
                after,
                leases: [None; 2],
            }));
            self.0.end_slot();
        }
        self.0.close_page(CHAIN);
        self.1.sync(now_s)
    }

    fn read(&self, after: u64) -> Result<u64, HistoryReadError> {
        let mut last = after;
        self.0.changes(Revision(after), u64::MAX, &mut |_, change| {
            last += 1;
            assert_eq!(change.revision.0, last);
            ControlFlow::Continue(())
        })?;
        Ok(last)
    }
}

#[test]
fn i22_the_history_keeps_its_budget_but_for_an_archive_and_outlives_errors() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("past-{}", std::process::id()));
    let (_locked, folder, aside) =
        (Directory::open(&path).unwrap(), path.join(HISTORY_DIR), path.join("aside"));
    let bytes =
        || folder.read_dir().unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>();
    let mut incarnation = Incarnation::begin(&folder, 0, 0);
    (0..10).for_each(|_| incarnation.apply(30, 0).unwrap());
    assert!((BUDGET / 2..=BUDGET).contains(&bytes()), "{}", bytes());
    incarnation.0.retain_for_archive(1, Slot(251));
    incarnation.apply(30, 0).unwrap();

    // The last checkpoint was never finished.
    incarnation = Incarnation::begin(&folder, 300, CHAIN);
    incarnation.apply(200, 3_600).unwrap();
    assert_eq!(
        (incarnation.read(100), incarnation.read(250)),
        (Err(HistoryReadError::Forgotten), Ok(500)),
        "I23: held for an archive"
    );

    fs::rename(&folder, &aside).unwrap();
    fs::write(&folder, "no folder").unwrap();
    assert!(incarnation.apply(200, 3_600).is_err());
    assert_eq!(
        (incarnation.read(250), incarnation.read(500)),
        (Err(HistoryReadError::Failed), Ok(700)),
        "a failed read is no damage"
    );
    fs::remove_file(&folder).unwrap();
    fs::rename(&aside, &folder).unwrap();
    incarnation.apply(0, 3_600).unwrap();
    incarnation = Incarnation::begin(&folder, 700, CHAIN);
    assert_eq!(incarnation.read(250), Ok(700));

    incarnation.apply(100, 25 * 3_600).unwrap();
    assert!(bytes() <= BUDGET, "the archive was silent for a day");
    assert_eq!(
        Incarnation::begin(&folder, 800, CHAIN + 1).read(799),
        Err(HistoryReadError::Forgotten),
        "another state's history"
    );
    fs::remove_dir_all(&path).unwrap();
}

#[test]
fn i22_a_short_lived_history_reuses_its_files_and_never_returns_their_old_pages() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("reused-{}", std::process::id()));
    let (_locked, folder) = (Directory::open(&path).unwrap(), path.join(HISTORY_DIR));
    let files = || folder.read_dir().unwrap().map(|file| file.unwrap().path()).collect::<BTreeSet<_>>();
    let mut incarnation = Incarnation::begin(&folder, 0, 0);
    incarnation.0.begin_slot(
        BatchHeader { time_us: 1, rules: BatchVersion::NEWEST }
            .prepend_to(&[], &mut Default::default())
            .bytes(),
    );
    (0..300).for_each(|_| incarnation.apply(1, 0).unwrap());
    let early = fs::File::open(files().last().unwrap()).unwrap();
    let old = fs::read(files().iter().nth(3).unwrap()).unwrap();
    (0..150).for_each(|_| incarnation.apply(1, 10).unwrap());
    assert_eq!(early.metadata().unwrap().nlink(), 1, "the file is still in use");
    (0..155).for_each(|_| incarnation.apply(1, 20).unwrap());
    assert_eq!(early.metadata().unwrap().nlink(), 0, "it is removed before the kernel writes it out");
    assert!(files().len() <= 10, "{:?}", files());
    assert_eq!(Incarnation::begin(&folder, 605, CHAIN).read(540), Ok(605));

    // After a power loss, any page may be the one that lay there before. All have one length.
    let (file, bytes) = (files().into_iter().nth(4).unwrap(), PageHeader::read(&old).unwrap().bytes as usize);
    let mut mixed = fs::read(&file).unwrap();
    let first = PageHeader::read(&mixed).unwrap().from.revision.0;
    mixed[bytes..2 * bytes].copy_from_slice(&old[bytes..2 * bytes]);
    fs::write(&file, mixed).unwrap();
    incarnation = Incarnation::begin(&folder, 605, CHAIN);
    assert_eq!(
        (incarnation.read(first), incarnation.read(first + 15)),
        (Err(HistoryReadError::Forgotten), Ok(605))
    );
    fs::remove_dir_all(&path).unwrap();
}

#[test]
fn a_page_is_found_without_reading_all_before_it_in_its_file() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("marks-{}", std::process::id()));
    let (_locked, folder) = (Directory::open(&path).unwrap(), path.join(HISTORY_DIR));
    let mut incarnation = Incarnation::begin(&folder, 0, 0);
    incarnation.0.retain_for_archive(1, Slot(1));
    incarnation.apply(6_000, 0).unwrap();
    let first = fs::File::options().write(true).open(folder.join("pages-000000000001")).unwrap();
    assert!(first.metadata().unwrap().len() > 700_000);
    first.write_all_at(&[0; PageHeader::BYTES], 0).unwrap();
    assert_eq!(
        [600, 900, 9].map(|after| incarnation.read(after)),
        [Ok(6_000), Ok(6_000), Err(HistoryReadError::Forgotten)]
    );
    fs::remove_dir_all(&path).unwrap();
}
