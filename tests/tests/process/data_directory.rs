//! A data directory is readable for its owner alone, and its process stops if it disappears.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use synod_protocol::{AcceptorId, LearnerId, NodeId};
use synod_tests::Daemons;

/// Checks that only the owner can use the directory and everything in it.
fn is_private(path: &Path) {
    let mode = fs::metadata(path).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "{}: {mode:o}", path.display());
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|entry| is_private(&entry.unwrap().path()));
    }
}

#[tokio::test]
async fn data_is_for_its_process_alone_and_missed_when_it_goes() {
    let mut daemons = Daemons::prepare("data-directory", (3, 1, 2), "");
    let a1 = daemons.data_dir(AcceptorId(1));
    fs::create_dir(&a1).unwrap();
    fs::set_permissions(&a1, Permissions::from_mode(0o755)).unwrap();
    daemons.bring_up().await;
    let nodes: [NodeId; 2] = [AcceptorId(1).into(), LearnerId(2).into()];
    for node in nodes {
        is_private(&daemons.data_dir(node));
    }
    // After the formation, a1 recycles its first segment. If the directory went meanwhile, a1 would
    // end with the error of that file instead. An acceptor that keeps the segment has no such race.
    for _ in 0..300 {
        if !a1.join("segment-0000000000000001").exists() {
            break;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    for node in nodes {
        fs::remove_dir_all(daemons.data_dir(node)).unwrap();
        let (code, log) = daemons.ended(node).await;
        assert_eq!(code, Some(1), "it may come back: {log}");
        assert!(log.contains("Check that the disk is mounted"), "{log}");
        assert!(log.contains("was removed, renamed or replaced") && log.contains("synod status"), "{log}");
    }
}
