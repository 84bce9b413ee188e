//! Learners whose store is old or damaged: each reaches the state that the others have.

#[path = "../shared/learners.rs"]
mod cluster;

use std::path::{Path, PathBuf};

use synod_protocol::LearnerId;
use synod_tests::{Daemons, command};

pub(crate) use cluster::{L3, formed, learner, put, wait_for_floor, wait_until_level, wait_until_synced};

pub(crate) fn verify(daemons: &Daemons, id: LearnerId) -> (Option<i32>, String) {
    let mut verify = command("synod-learner");
    verify.args(["store", "verify"]).arg(daemons.data_dir(id));
    let output = verify.output().unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

/// The files of a learner's checkpoints.
fn checkpoints(daemons: &Daemons, id: LearnerId) -> Vec<PathBuf> {
    let files = std::fs::read_dir(daemons.data_dir(id)).unwrap().map(|entry| entry.unwrap().path());
    files.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("checkpoint-")).collect()
}

/// Flips one bit in the middle of a file. Returns the file's new content.
pub(crate) fn flip(path: &Path) -> Vec<u8> {
    let mut content = std::fs::read(path).unwrap();
    let at = content.len() / 2;
    content[at] ^= 1;
    std::fs::write(path, &content).unwrap();
    content
}

#[tokio::test]
async fn a_stopped_learner_goes_on_from_its_last_checkpoint() {
    let mut daemons = formed("learner-restarts").await;
    put(&daemons, 1, 30).await;
    let before = wait_until_level(&daemons, L3).await;
    daemons.stop(L3).await;
    let (code, text) = verify(&daemons, L3);
    assert_eq!(code, Some(0), "{text}");
    daemons.start(L3);
    wait_until_level(&daemons, L3).await;
    let log = daemons.log(L3);
    // By then, the end of the session may have been applied.
    let started = log.rsplit_once("started applying the log").unwrap().1.split_once("next=").unwrap().1;
    let started: u64 = started.split_once(' ').unwrap().0.parse().unwrap();
    assert!(
        started > before.applied.0,
        "it had applied {}, and started at {started}:\n{log}",
        before.applied
    );
}

#[tokio::test]
async fn s7_a_damaged_store_is_found_and_the_state_fetched_from_a_peer() {
    let mut daemons = formed("learner-damaged").await;
    let client = put(&daemons, 1, 60).await;
    wait_until_synced(&daemons, L3, 16).await;
    daemons.kill(L3);
    put(&daemons, 2, 60).await;
    wait_for_floor(&daemons, 20).await;
    // Damage all of them. A kill may leave older ones beside the one that replaces them, and with
    // one sound file no other learner is needed.
    let damaged = checkpoints(&daemons, L3).into_iter().map(|path| {
        let content = flip(&path);
        (path, content)
    });
    let damaged: Vec<_> = damaged.collect();
    let (code, text) = verify(&daemons, L3);
    assert!(code == Some(1) && text.contains("is corrupt at offset"), "{text}");
    daemons.start(L3);
    wait_until_level(&daemons, L3).await;
    let log = daemons.log(L3);
    assert!(
        log.contains("set an unusable checkpoint aside") && log.contains("installed a peer's snapshot"),
        "{log}"
    );
    for (path, content) in damaged {
        let aside = path.with_file_name(format!("unusable-{}", path.file_name().unwrap().to_string_lossy()));
        assert_eq!(std::fs::read(aside).unwrap(), content, "what was damaged is kept");
    }
    assert!(!log.contains("restore a backup"), "it gave up before it had tried: {log}");
    assert_eq!(client.get("key-7").await.unwrap().value.as_deref(), Some(&b"value-2"[..]));
    // The other learner's state is soon on disk, and the next start uses it.
    wait_until_synced(&daemons, L3, 20).await;
    daemons.kill(L3);
    let (code, text) = verify(&daemons, L3);
    assert_eq!(code, Some(0), "{text}");
}
