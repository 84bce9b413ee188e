//! `synod-learner store verify` as a process: its output and exit code for each kind of directory.
//! It must change nothing.

#![allow(clippy::unwrap_used, reason = "helpers of tests fail as tests do")]

#[path = "../../../engine/tests/engine/checkpoint_files/scenarios.rs"]
#[allow(dead_code, reason = "a learner's life alone is needed here")]
mod scenarios;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};

use synod_engine::checkpoint_files::CheckpointFiles;
use synod_journal::directory::Directory;

use scenarios::{Incarnation, LIMITS, OPTIONS};

/// One test at a time: a process that is being started holds for a moment all directory locks of
/// this one.
static ALONE: Mutex<()> = Mutex::new(());

/// A directory that is removed at the end, and a cluster file with its limits.
struct TestDir(PathBuf, #[allow(dead_code, reason = "held until the site goes")] MutexGuard<'static, ()>);

impl TestDir {
    fn new(name: &str) -> TestDir {
        let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("{name}-{}", std::process::id()));
        let dir = TestDir(path, ALONE.lock().unwrap_or_else(PoisonError::into_inner));
        std::fs::create_dir_all(dir.data()).unwrap();
        let mut text = String::from("name = \"test\"\n");
        let mut ports = 1..;
        text +=
            &synod_protocol::cluster::tables((1, 1, 1), |_| format!("127.0.0.1:{}", ports.next().unwrap()));
        let (key, value) = (LIMITS.key_bytes, LIMITS.value_bytes);
        let (window, sessions) = (LIMITS.session_window, LIMITS.sessions);
        text += &format!(
            "[limits]\nkey_bytes = {key}\nvalue_bytes = {value}\nsession_window = {window}\nsessions = {sessions}\n"
        );
        std::fs::write(dir.cluster(), text).unwrap();
        dir
    }

    /// With a learner's files: a whole checkpoint, and one with changes.
    fn used(name: &str) -> TestDir {
        let dir = TestDir::new(name);
        let mut keeper = CheckpointFiles::open(Directory::open(dir.data()).unwrap(), OPTIONS).unwrap().0;
        Incarnation::new().rounds(&mut keeper).unwrap();
        dir
    }

    fn data(&self) -> PathBuf {
        self.0.join("l2")
    }

    fn cluster(&self) -> PathBuf {
        self.0.join("cluster.toml")
    }

    fn content(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let entries = std::fs::read_dir(self.data()).unwrap().map(|entry| entry.unwrap().path());
        entries.map(|path| (path.clone(), std::fs::read(path).unwrap())).collect()
    }

    fn checkpoints(&self) -> Vec<PathBuf> {
        let names = self.content().into_keys();
        names.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("checkpoint-")).collect()
    }

    /// Runs the command. Returns the exit code and the output. Fails if it changed a file.
    #[track_caller]
    fn verify(&self) -> (i32, String) {
        let before = self.content();
        let ended = verify(&self.data(), Some(&self.cluster()));
        assert_eq!(self.content(), before, "it only looks");
        ended
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        let _left = std::fs::remove_dir_all(&self.0);
    }
}

fn verify(directory: &Path, cluster: Option<&Path>) -> (i32, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_synod-learner"));
    command.args(["store", "verify"]).arg(directory).env_remove("SYNOD_CLUSTER");
    if let Some(cluster) = cluster {
        command.arg("--cluster").arg(cluster);
    }
    let output = command.output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code().unwrap(), text)
}

#[test]
fn a_sound_directory_passes_and_one_in_use_or_with_other_limits_is_not_read() {
    let dir = TestDir::used("verify-sound");
    let (code, text) = dir.verify();
    assert!(code == 0 && text.contains("sound") && text.contains("l2 of cluster"), "{text}");
    assert_eq!(text.lines().count(), dir.checkpoints().len() + 1, "{text}");
    let (code, text) = verify(&dir.data(), None);
    assert!(code == 2 && text.contains("name the cluster file with --cluster"), "{text}");
    let running = Directory::open(dir.data()).unwrap();
    let (code, text) = dir.verify();
    assert!(code == 2 && text.contains("in use"), "{text}");
    drop(running);
    assert_eq!(dir.verify().0, 0);
}

#[test]
fn an_empty_missing_or_foreign_directory_is_not_called_sound() {
    let dir = TestDir::new("verify-empty");
    let (code, text) = dir.verify();
    assert!(code == 2 && text.contains("nothing was verified"), "{text}");
    std::fs::write(dir.data().join("segment-0000000000000001"), "an acceptor's").unwrap();
    let (code, text) = dir.verify();
    assert!(code == 2 && text.contains("segment-0000000000000001"), "{text}");
    let (code, text) = verify(&dir.data().join("nowhere"), None);
    assert!(code == 2 && text.contains("no such directory"), "{text}");
}

#[test]
fn i12_every_kind_of_damage_is_reported_with_its_file_and_offset() {
    type Damage = fn(&Path);
    let kinds: [(&str, Damage, &str); 6] = [
        ("a changed bit", |file| change(file, |bytes| bytes[70] ^= 4), "is corrupt at offset"),
        ("a changed head", |file| change(file, |bytes| bytes[20] ^= 1), "is corrupt at offset"),
        ("a cut", |file| change(file, |bytes| bytes.truncate(bytes.len() - 9)), "offset"),
        ("bytes behind its end", |file| change(file, |bytes| bytes.push(0)), "offset"),
        ("zeros", |file| change(file, |bytes| bytes.fill(0)), "offset"),
        ("nothing in it", |file| change(file, Vec::clear), "offset"),
    ];
    for (number, (kind, damage, expected)) in kinds.into_iter().enumerate() {
        let dir = TestDir::used(&format!("verify-damage-{number}"));
        for file in dir.checkpoints() {
            let whole = std::fs::read(&file).unwrap();
            damage(&file);
            let (code, text) = dir.verify();
            let name = file.file_name().unwrap().to_string_lossy().into_owned();
            let line = text.lines().find(|line| line.starts_with(&name) && line.contains(expected));
            assert!(code == 1 && line.is_some(), "{kind} of {name} ended with {code}:\n{text}");
            std::fs::write(&file, whole).unwrap();
        }
        assert_eq!(dir.verify().0, 0, "{kind} was undone");
    }
}

fn change(file: &Path, damage: impl FnOnce(&mut Vec<u8>)) {
    let mut content = std::fs::read(file).unwrap();
    damage(&mut content);
    std::fs::write(file, content).unwrap();
}

#[test]
fn i12_a_missing_or_renamed_file_is_reported() {
    let dir = TestDir::used("verify-missing");
    let files = dir.checkpoints();
    assert!(files.len() > 1, "a whole checkpoint and changes: {files:?}");
    let whole = std::fs::read(&files[0]).unwrap();
    std::fs::remove_file(&files[0]).unwrap();
    let (code, text) = dir.verify();
    assert!(code == 1 && text.contains("the checkpoint before it is missing"), "{text}");
    std::fs::copy(&files[1], &files[0]).unwrap();
    let (code, text) = dir.verify();
    assert!(code == 1 && text.contains("its header doesn't match its file name"), "{text}");
    std::fs::write(&files[0], whole).unwrap();
    assert_eq!(dir.verify().0, 0);
}
