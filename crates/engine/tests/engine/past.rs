//! The files of the past: their budget, what archives hold, and errors that pass.

use std::collections::BTreeSet;
use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;

use synod_engine::past::{PAST, PastFiles};
use synod_journal::Directory;
use synod_journal::directory::folder::Folder;
use synod_protocol::command::{Heading, Rules};
use synod_protocol::{Revision, Slot};
use synod_store::past::{Head, Past, Point, Unread};
use synod_store::{Change, Entry, RecordRef, Stamp};

const BUDGET: u64 = 100_000;
const CHAIN: u64 = 7;

/// A past in which each slot has one change of 1,000 bytes.
struct Life(Past, Arc<PastFiles<Folder>>);

impl Life {
    fn begin(folder: &Path, slot: u64, chain: u64) -> Life {
        let (files, bookmark) =
            PastFiles::open(Folder(folder.into()), (Slot(slot), chain), BUDGET, || {}).expect("it opens");
        let (mut past, files) =
            (Past::new(Point::behind(Slot(slot), Revision(slot)), BUDGET), Arc::new(files));
        past.keep_on(files.clone(), bookmark);
        Life(past, files)
    }

    /// Applies slots, and begins a checkpoint.
    fn apply(&mut self, slots: u64, now_s: u64) -> std::io::Result<()> {
        for _ in 0..slots {
            let revision = self.0.present().revision.next();
            let after = Some(RecordRef {
                stamp: Stamp { created: revision, modified: revision, version: 1 },
                value: &[7; 973],
            });
            self.0.note(Entry::Change(Change {
                revision,
                key: b"k",
                before: None,
                after,
                leases: [None; 2],
            }));
            self.0.end();
        }
        self.0.close_page(CHAIN);
        self.1.sync(now_s)
    }

    fn read(&self, after: u64) -> Result<u64, Unread> {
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
fn i22_the_past_keeps_its_budget_but_for_an_archive_and_outlives_errors() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("past-{}", std::process::id()));
    let (_locked, folder, aside) = (Directory::open(&path).unwrap(), path.join(PAST), path.join("aside"));
    let bytes =
        || folder.read_dir().unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum::<u64>();
    let mut life = Life::begin(&folder, 0, 0);
    (0..10).for_each(|_| life.apply(30, 0).unwrap());
    assert!((BUDGET / 2..=BUDGET).contains(&bytes()), "{}", bytes());
    life.0.hold(1, Slot(251));
    life.apply(30, 0).unwrap();

    // The last checkpoint was never finished.
    life = Life::begin(&folder, 300, CHAIN);
    life.apply(200, 3_600).unwrap();
    assert_eq!(
        (life.read(100), life.read(250)),
        (Err(Unread::Forgotten), Ok(500)),
        "I23: held for an archive"
    );

    fs::rename(&folder, &aside).unwrap();
    fs::write(&folder, "no folder").unwrap();
    assert!(life.apply(200, 3_600).is_err());
    assert_eq!(
        (life.read(250), life.read(500)),
        (Err(Unread::Failed), Ok(700)),
        "a failed read is no damage"
    );
    fs::remove_file(&folder).unwrap();
    fs::rename(&aside, &folder).unwrap();
    life.apply(0, 3_600).unwrap();
    life = Life::begin(&folder, 700, CHAIN);
    assert_eq!(life.read(250), Ok(700));

    life.apply(100, 25 * 3_600).unwrap();
    assert!(bytes() <= BUDGET, "the archive was silent for a day");
    assert_eq!(
        Life::begin(&folder, 800, CHAIN + 1).read(799),
        Err(Unread::Forgotten),
        "another state's past"
    );
    fs::remove_dir_all(&path).unwrap();
}

#[test]
fn i22_a_short_lived_past_reuses_its_files_and_never_tells_their_old_pages() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("reused-{}", std::process::id()));
    let (_locked, folder) = (Directory::open(&path).unwrap(), path.join(PAST));
    let files = || folder.read_dir().unwrap().map(|file| file.unwrap().path()).collect::<BTreeSet<_>>();
    let mut life = Life::begin(&folder, 0, 0);
    life.0.begin(Heading { time_us: 1, rules: Rules::NEWEST }.before(&[], &mut Default::default()).bytes());
    (0..300).for_each(|_| life.apply(1, 0).unwrap());
    let early = fs::File::open(files().last().unwrap()).unwrap();
    let old = fs::read(files().iter().nth(3).unwrap()).unwrap();
    (0..150).for_each(|_| life.apply(1, 10).unwrap());
    assert_eq!(early.metadata().unwrap().nlink(), 1, "the file is still in use");
    (0..155).for_each(|_| life.apply(1, 20).unwrap());
    assert_eq!(early.metadata().unwrap().nlink(), 0, "it is removed before the kernel writes it out");
    assert!(files().len() <= 10, "{:?}", files());
    assert_eq!(Life::begin(&folder, 605, CHAIN).read(540), Ok(605));

    // After a power loss, any page may be the one that lay there before. All have one length.
    let (file, bytes) = (files().into_iter().nth(4).unwrap(), Head::read(&old).unwrap().bytes as usize);
    let mut mixed = fs::read(&file).unwrap();
    let first = Head::read(&mixed).unwrap().from.revision.0;
    mixed[bytes..2 * bytes].copy_from_slice(&old[bytes..2 * bytes]);
    fs::write(&file, mixed).unwrap();
    life = Life::begin(&folder, 605, CHAIN);
    assert_eq!((life.read(first), life.read(first + 15)), (Err(Unread::Forgotten), Ok(605)));
    fs::remove_dir_all(&path).unwrap();
}

#[test]
fn a_page_is_found_without_reading_all_before_it_in_its_file() {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("marks-{}", std::process::id()));
    let (_locked, folder) = (Directory::open(&path).unwrap(), path.join(PAST));
    let mut life = Life::begin(&folder, 0, 0);
    life.0.hold(1, Slot(1));
    life.apply(6_000, 0).unwrap();
    let first = fs::File::options().write(true).open(folder.join("pages-000000000001")).unwrap();
    assert!(first.metadata().unwrap().len() > 700_000);
    first.write_all_at(&[0; Head::BYTES], 0).unwrap();
    assert_eq!([600, 900, 9].map(|after| life.read(after)), [Ok(6_000), Ok(6_000), Err(Unread::Forgotten)]);
    fs::remove_dir_all(&path).unwrap();
}
