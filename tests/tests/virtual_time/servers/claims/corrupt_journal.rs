//! A running acceptor finds and repairs a corrupt journal, and `synod status` says when it has.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use synod_admin::scrub;

use super::*;

const MARK: &[u8] = b"a value to corrupt";

/// The segment under `path` that contains the mark, and the mark's offset.
fn find_vote(path: &Path) -> Option<(PathBuf, u64)> {
    if path.is_dir() {
        return path.read_dir().unwrap().find_map(|entry| find_vote(&entry.unwrap().path()));
    }
    path.file_name()?.to_str()?.strip_prefix("segment-")?;
    let offset = std::fs::read(path).unwrap().windows(MARK.len()).position(|bytes| bytes == MARK)?;
    Some((path.into(), offset as u64))
}

/// A healthy cluster with a marked vote, in the active segment or in an older one.
async fn marked_fleet(layout: Layout, count: u16) -> Fleet {
    let fleet = Fleet::form(layout, count).await;
    let client = fleet.client();
    client.put("marked", MARK.to_vec()).await.unwrap();
    for _ in 0..below(2) * 3 {
        client.put("filler", vec![0; SEGMENT_BYTES / 2]).await.unwrap();
    }
    sleep(Duration::from_secs(2)).await;
    fleet
}

fn corrupt(fleet: &Fleet, index: usize) {
    let (path, offset) = find_vote(&fleet.directory(index)).expect("the journal has the vote");
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    match each_of("DAMAGE", &["vote", "head", "length", "file"]) {
        "vote" => file.write_all_at(b"A", offset).unwrap(),
        "head" => file.write_all_at(b"A", 8).unwrap(),
        "length" => file.set_len(offset).unwrap(),
        _ => std::fs::remove_file(path).unwrap(),
    }
}

#[test]
fn i12_a_sole_server_repairs_its_journal_without_a_command() {
    for_seeds(async || {
        let mut fleet = marked_fleet(Layout::Servers, 1).await;
        corrupt(&fleet, 0);
        sleep(RECOVERY).await;
        let seen = overview(&fleet.file).await;
        assert!(seen.to_string().contains("a1: repaired") && seen.defects().is_empty(), "{seen}");

        fleet.restart(0);
        assert_eq!(fleet.client().get("marked").await.unwrap().value.unwrap(), MARK);
    });
}

#[test]
fn i12_a_corrupt_journal_is_kept_and_reported_until_all_learners_have_checkpoints() {
    for_seeds(async || {
        let mut fleet = marked_fleet(Layout::Daemons, 3).await;
        let scrubbed = scrub(&fleet.file, &[], |_| {}).await.unwrap();
        assert_eq!(scrubbed.to_string().matches("intact").count(), 6, "{scrubbed}");

        let learner = running(&fleet, "l3")[0];
        fleet.kill(learner);
        corrupt(&fleet, 0);
        let scrubbed = scrub(&fleet.file, &[AcceptorId(1).into()], |_| {}).await.unwrap();
        assert!(!scrubbed.is_clean() && scrubbed.to_string().contains("can't restart"), "{scrubbed}");
        assert_eq!(overview(&fleet.file).await.assessment.spare.acceptors, 0);
        assert!(fleet.is_healthy(0).await, "an acceptor that votes isn't ready");

        fleet.restart(learner);
        sleep(SETTLING).await;
        assert_eq!(overview(&fleet.file).await.assessment.spare.acceptors, 1);
        fleet.restart(0);
        let other = running(&fleet, "a2");
        act_on(&mut fleet, "a1 is repaired", &other, true).await;
    });
}

#[test]
fn i12_a_sole_server_repairs_its_journal_before_it_stops() {
    for_seeds(async || {
        let mut fleet = marked_fleet(Layout::Etcd, 1).await;
        corrupt(&fleet, 0);
        fleet.etcd(1).terminate().await;
        assert!(fleet.etcd(1).log().contains("delaying shutdown until it is repaired"));

        fleet.restart(0);
        assert_eq!(fleet.client().get("marked").await.unwrap().value.unwrap(), MARK);
    });
}
