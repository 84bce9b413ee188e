//! `synod-acceptor journal inspect|verify` over real files.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};

use synod_protocol::Slot;
use synod_protocol::role::Persist;

use crate::files::TestDir;
use crate::scenarios::{formed, limits, truncated, voted};

fn run(dir: &TestDir, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod-acceptor"));
    command.arg("journal").arg(arguments[0]).arg(&dir.0).args(&arguments[1..]);
    command.output().unwrap()
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn content(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    entries
        .map(|entry| (entry.file_name().into_string().unwrap(), std::fs::read(entry.path()).unwrap()))
        .collect()
}

#[test]
fn i12_a_journal_is_shown_and_verified_and_never_changed() {
    let dir = TestDir::new("tools");
    let (mut vote_log, _) = dir.open(1, limits()).unwrap();
    vote_log.persist(formed()).unwrap();
    for slot in 1..=30 {
        vote_log.persist(vec![voted(1, slot, slot, 4_000)]).unwrap();
        vote_log.after_batch().unwrap();
    }
    vote_log.persist(vec![truncated(2)]).unwrap();
    vote_log.seal().unwrap();

    let used = run(&dir, &["verify"]);
    assert_eq!(used.status.code(), Some(2), "{used:?}");
    assert!(text(&used).contains(&format!("in use by process {}", std::process::id())), "{used:?}");
    drop(vote_log);

    let before = content(&dir.0);
    let sound = run(&dir, &["verify"]);
    assert_eq!(sound.status.code(), Some(0), "{sound:?}");
    assert!(
        text(&sound).contains("sound: a1") && text(&sound).contains("29 votes from floor 2 to 30"),
        "{sound:?}"
    );
    let shown = text(&run(&dir, &["inspect", "--records"]));
    for part in ["prepared under formation 5", "voted at 1.p1 for slots [7] (4000 bytes), held 7", "floor 2"]
    {
        assert!(shown.contains(part), "{part}: {shown}");
    }
    let shown = text(&run(&dir, &["inspect", "--records", "--json"]));
    let last: serde_json::Value = serde_json::from_str(shown.lines().last().unwrap()).unwrap();
    assert_eq!((&last["sound"], &last["state"]["floor"]), (&true.into(), &2.into()));
    assert_eq!(shown.lines().filter(|line| line.contains("\"kind\":\"voted\"")).count(), 30);
    assert_eq!(content(&dir.0), before, "nothing was changed");

    // Damages one byte in the middle of a batch that others follow.
    let name = before.keys().find(|name| name.starts_with("segment-")).unwrap();
    let mut damaged = before[name].clone();
    damaged[20_000] ^= 1;
    std::fs::write(dir.0.join(name), &damaged).unwrap();
    for command in ["verify", "inspect"] {
        let refused = run(&dir, &[command]);
        assert_eq!(refused.status.code(), Some(1), "{refused:?}");
        assert!(text(&refused).contains(&format!("{name} at offset")), "{refused:?}");
    }
    let error = dir.open(1, limits()).err().unwrap().to_string();
    assert!(error.contains(&format!("{name} at offset")), "the acceptor refuses as well: {error}");
}

#[test]
fn a_directory_without_a_journal_is_reported_and_left_alone() {
    let dir = TestDir::new("no-tools");
    assert_eq!(run(&dir, &["verify"]).status.code(), Some(2), "there is no directory");
    assert!(!dir.0.exists());
    std::fs::create_dir(&dir.0).unwrap();
    let empty = run(&dir, &["verify"]);
    assert_eq!((empty.status.code(), content(&dir.0).len()), (Some(2), 0), "{empty:?}");
    assert!(text(&empty).contains("no journal here"));
}

/// A daemon's life: after a restart, old votes are on disk only, and read from real files.
#[test]
fn i12_damage_that_is_found_when_a_value_is_read_back_is_an_error() {
    let dir = TestDir::new("read-back");
    let (mut vote_log, _) = dir.open(1, limits()).unwrap();
    vote_log.persist(formed()).unwrap();
    for slot in 1..=20 {
        // Slot 9 isn't known to be chosen, so its corruption can't be tolerated.
        vote_log.persist(vec![voted(1, slot, slot.min(8), 4_000)]).unwrap();
    }
    assert_eq!(vote_log.load(Slot(7)).unwrap().bytes()[..], [7; 4_000][..]);
    // The byte changes on disk while the process runs.
    let find = |bytes: &[u8]| bytes.windows(100).position(|window| window == [9; 100]);
    let files = content(&dir.0);
    let (name, bytes, at) = files.iter().find_map(|(name, bytes)| Some((name, bytes, find(bytes)?))).unwrap();
    let mut bytes = bytes.clone();
    bytes[at] ^= 1;
    std::fs::write(dir.0.join(name), &bytes).unwrap();
    let error = vote_log.load(Slot(9)).err().unwrap().to_string();
    assert!(error.contains(&format!("{name} at offset")), "{error}");
    assert!(vote_log.persist(vec![voted(1, 21, 21, 10)]).is_err(), "the process has to end");
}
