//! The journal over a real directory on a real disk, under the build directory; removed when the
//! test passes.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use synod_journal::directory::Directory;
use synod_journal::{Error, Journal, Options, Preparation, Recovery, Replayed, Summary};

struct TestDir(PathBuf);

impl TestDir {
    fn new(test: &str) -> TestDir {
        let path =
            Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("journal-{test}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        TestDir(path)
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

fn small() -> Options {
    Options { segment_bytes: 1 << 20, ..Options::default() }
}

fn open(path: &Path) -> (Vec<Bytes>, Summary, Journal<Directory>) {
    let mut records = Vec::new();
    let recovery = Recovery::read(Directory::open(path).unwrap(), small(), |item| {
        if let Replayed::Record { record, .. } = item {
            records.push(record);
        }
        Ok(())
    });
    let recovery = recovery.unwrap();
    let summary = recovery.summary().clone();
    (records, summary, recovery.start(b"head").unwrap())
}

#[test]
fn a_second_process_is_refused_by_the_lock() {
    let dir = TestDir::new("lock");
    let path = dir.0.join("a/b");
    let first = Directory::open(&path).unwrap();
    let error = Directory::open(&path).unwrap_err();
    let Error::Locked { directory, pid } = &error else { panic!("{error}") };
    assert_eq!((directory, pid), (&path, &std::process::id().to_string()));
    assert!(error.to_string().contains(&format!("{} is in use by process {pid}", path.display())), "{error}");
    fs::remove_file(path.join("LOCK")).unwrap();
    assert!(matches!(Directory::open(&path), Err(Error::Locked { .. })), "also without the file");
    drop(first);
    Directory::open(&path).unwrap();
}

#[test]
fn batches_survive_restarts_sealed_or_not() {
    let dir = TestDir::new("restart");
    let mut expected: Vec<Bytes> = Vec::new();
    for incarnation in 0..4u8 {
        let (records, summary, mut journal) = open(&dir.0);
        assert_eq!(records, expected);
        assert_eq!(summary.rewritten, incarnation % 2 == 0 && incarnation > 0, "life {incarnation}");
        for batch in 0..100u32 {
            for index in 0..batch % 5 + 1 {
                let body = Bytes::from(vec![incarnation ^ index as u8; (batch * 97 % 5000) as usize]);
                journal.append(&batch.to_le_bytes(), [body.clone(), body.slice(body.len() / 2..)]);
                expected.push([&batch.to_le_bytes(), &body[..], &body[body.len() / 2..]].concat().into());
            }
            journal.commit(|| b"head").unwrap();
            if batch % 10 == 0 {
                journal.prepare_step().unwrap();
            }
        }
        if incarnation % 2 == 0 {
            journal.seal().unwrap();
        }
        // Incarnations 1 and 3 end without a seal, as after a kill.
    }
    let (records, ..) = open(&dir.0);
    assert_eq!(records, expected);
}

#[test]
fn segments_are_prepared_dropped_and_recycled() {
    let dir = TestDir::new("recycle");
    let (_, _, mut journal) = open(&dir.0);
    let value = Bytes::from(vec![5; 200 << 10]);
    for batch in 1..=60u64 {
        journal.append(b"value", [value.clone()]);
        assert_eq!(journal.commit(|| b"head").unwrap(), batch);
        journal.release(batch.saturating_sub(3));
        while journal.prepare_step().unwrap() == Preparation::Unfinished {}
    }
    assert!(journal.segment() >= 12);
    let files = fs::read_dir(&dir.0).unwrap().count();
    assert!(files <= 6, "{files} files");
    drop(journal);
    let (records, summary, _) = open(&dir.0);
    assert_eq!(summary.batches, 60);
    assert!((4..30).contains(&records.len()), "{} records", records.len());
}

#[test]
fn damage_in_a_real_file_stops_with_a_remedy() {
    let dir = TestDir::new("damage");
    let (_, _, mut journal) = open(&dir.0);
    for _ in 0..3 {
        journal.append(b"record", []);
        journal.commit(|| b"head").unwrap();
    }
    drop(journal);
    let path = dir.0.join("segment-0000000000000001");
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.write_all_at(b"x", 2 * 4096 + 70).unwrap();
    let error = Recovery::read(Directory::open(&dir.0).unwrap(), small(), |_| Ok(())).unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("segment-0000000000000001 at offset 8192") && text.contains("has to be replaced"),
        "{text}"
    );
}

/// Bytes that this thread has written.
#[cfg(target_os = "linux")]
fn written_bytes() -> u64 {
    let io_stats = fs::read_to_string("/proc/thread-self/io").unwrap();
    io_stats.lines().find_map(|line| line.strip_prefix("wchar: ")).unwrap().parse().unwrap()
}

#[test]
#[cfg(target_os = "linux")]
fn only_a_clean_spare_for_large_batches_is_prepared_without_writing() {
    use synod_journal::{Disk, DiskFile};

    for (case, batch_bytes) in [("large", 100_000), ("small", 40_000), ("idle", 100_000), ("dirty", 100_000)]
    {
        let dir = TestDir::new(case);
        let probe = Directory::open(dir.0.join("probe")).unwrap().create("file").unwrap().allocate(1);
        if !probe || !Path::new("/proc/thread-self/io").exists() {
            return crate::skip::skip("this system allocates no space, or counts no writes");
        }
        let (path, record) = (dir.0.join("journal"), Bytes::from(vec![7; batch_bytes]));
        let mut journal = open(&path).2;
        let commit = |journal: &mut Journal<Directory>| {
            journal.append(&record, []);
            journal.commit(|| b"head").unwrap()
        };
        commit(&mut journal);
        match case {
            "idle" => journal.seal().unwrap(),
            "dirty" => fs::write(path.join("spare"), vec![9; 1 << 20]).unwrap(),
            _ => {}
        }
        let before = written_bytes();
        while journal.prepare_step_of(64 << 10).unwrap() == Preparation::Unfinished {}
        assert_eq!(written_bytes() - before, if case == "large" { 64 << 10 } else { 1 << 20 }, "{case}");
        assert!(fs::read(path.join("spare")).unwrap() == vec![0; 1 << 20], "{case}");
        while commit(&mut journal) < 30 {}
        drop(journal);
        assert!(open(&path).0 == vec![record; 30], "{case}");
    }
}
