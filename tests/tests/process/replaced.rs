//! A lost disk is replaced by an empty one, and never counts again. A disk that was restored from a
//! copy is noticed (S12).

use std::path::{Path, PathBuf};
use std::process::Output;

use synod_protocol::membership::disk_positions::POSITION_STEP;
use synod_protocol::message::{Formation, Status};
use synod_protocol::{AcceptorId, NodeId};
use synod_tests::{Daemons, connect};

use crate::backups::synod;

const A1: AcceptorId = AcceptorId(1);
const A2: AcceptorId = AcceptorId(2);
const A3: AcceptorId = AcceptorId(3);

#[track_caller]
fn is_ok(output: &Output) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}\n{}", text(&output.stdout), text(&output.stderr));
    text(&output.stdout) + &text(&output.stderr)
}

async fn put(daemons: &Daemons, key: &str, value: &str) {
    is_ok(&synod(daemons, &["put", key, value]).await);
}

async fn get(daemons: &Daemons, key: &str) -> String {
    is_ok(&synod(daemons, &["get", key]).await).trim().to_string()
}

async fn formation(daemons: &Daemons, acceptor: AcceptorId) -> Option<Formation> {
    match daemons.status(acceptor).await {
        Some(Status::Acceptor(acceptor)) => Some(acceptor.formation),
        _ => None,
    }
}

/// Waits until `acceptor` holds everything that the leader calls chosen.
async fn until_caught_up(daemons: &Daemons, acceptor: AcceptorId, slot: u64) {
    daemons
        .wait_for("the acceptor to catch up", async |daemons| match daemons.status(acceptor).await {
            Some(Status::Acceptor(status)) => (status.held.0 >= slot).then_some(()),
            _ => None,
        })
        .await;
}

#[tokio::test]
async fn m1_an_acceptor_gets_an_empty_disk_and_two_others_may_then_be_killed() {
    let mut daemons = Daemons::formed("replaced", (5, 2, 1)).await;
    for number in 0..5 {
        put(&daemons, &format!("before{number}"), "1").await;
    }
    let refused = synod(&daemons, &["admin", "change", "--replace", "a9"]).await;
    assert!(!refused.status.success(), "there is no a9");
    let idle = is_ok(&synod(&daemons, &["admin", "change", "--replace", "a2"]).await);
    assert!(idle.contains("nothing to do: membership version 1"), "a2 is well: {idle}");

    // a2's directory is lost. a2 doesn't vote and says what to do, and the cluster goes on.
    daemons.kill(A2);
    let kept: PathBuf = daemons.folder.join("old-a2");
    std::fs::rename(daemons.data_dir(A2), &kept).unwrap();
    let logged_before = daemons.log(A2).len();
    daemons.start(A2);
    daemons
        .wait_for("a2 to say what to do", async |daemons| {
            daemons.log(A2)[logged_before..].contains("change --replace a2").then_some(())
        })
        .await;
    put(&daemons, "meanwhile", "2").await;
    assert_eq!(formation(&daemons, A2).await, Some(Formation::Empty));

    let done = is_ok(&synod(&daemons, &["admin", "change", "--replace", "a2"]).await);
    assert!(
        done.contains("a2 gets a new disk") && done.contains("membership version 2 is in effect"),
        "{done}"
    );
    assert!(matches!(formation(&daemons, A2).await, Some(Formation::Open { .. })));
    until_caught_up(&daemons, A2, 6).await;

    // Two others of the five may fail.
    daemons.kill(A1);
    daemons.kill(A3);
    put(&daemons, "after", "3").await;
    for number in 0..5 {
        assert_eq!(get(&daemons, &format!("before{number}")).await, "1");
    }
    assert_eq!(get(&daemons, "meanwhile").await, "2");
    assert_eq!(get(&daemons, "after").await, "3");

    // The old disk comes back in place of the new one. A process that knows the new roster orders
    // it to stop.
    daemons.start(A1);
    daemons.start(A3);
    daemons.kill(A2);
    let new: PathBuf = daemons.folder.join("new-a2");
    std::fs::rename(daemons.data_dir(A2), &new).unwrap();
    std::fs::rename(&kept, daemons.data_dir(A2)).unwrap();
    daemons.start(A2);
    let (code, log) = daemons.ended(A2).await;
    assert_eq!(code, Some(3), "{log}");
    assert!(log.contains("M10: this disk of a2 was removed") && log.contains("may be deleted"), "{log}");
    std::fs::rename(daemons.data_dir(A2), &kept).unwrap();
    std::fs::rename(&new, daemons.data_dir(A2)).unwrap();
    daemons.start(A2);
    put(&daemons, "last", "4").await;
    daemons.wait_for("a2 to take part", async |daemons| daemons.status(NodeId::from(A2)).await).await;
}

/// Copies a directory of files.
fn copy(from: &Path, to: &Path) {
    std::fs::create_dir(to).unwrap();
    for file in std::fs::read_dir(from).unwrap() {
        let file = file.unwrap();
        std::fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

/// The number of records that an acceptor's disk has had.
async fn records(daemons: &Daemons, acceptor: AcceptorId) -> u64 {
    connect(&daemons.cluster, acceptor.into()).await.map_or(0, |link| link.hello.standing.position)
}

#[tokio::test]
async fn s12_a_disk_restored_from_a_copy_is_refused_though_every_process_has_restarted() {
    let mut daemons = Daemons::formed("rolled-back", (3, 2, 1)).await;
    put(&daemons, "before", "1").await;
    daemons.kill(A3);
    let kept: PathBuf = daemons.folder.join("old-a3");
    copy(&daemons.data_dir(A3), &kept);
    daemons.start(A3);
    // Enough records for the other acceptors to learn of its position.
    let load = crate::steady::Steady::start(&daemons).await;
    daemons
        .wait_for("enough records", async |daemons| {
            (records(daemons, A3).await > 3 * POSITION_STEP).then_some(())
        })
        .await;
    load.finish_well().await;
    // A position is recorded within a heartbeat after it is reported. These puts come after that.
    for number in 0..5 {
        put(&daemons, &format!("later{number}"), "2").await;
    }
    daemons.kill_all();
    std::fs::remove_dir_all(daemons.data_dir(A3)).unwrap();
    std::fs::rename(&kept, daemons.data_dir(A3)).unwrap();

    daemons.start_all();
    let (code, log) = daemons.ended(A3).await;
    assert_eq!(code, Some(3), "{log}");
    assert!(log.contains("S12") && log.contains("change --replace"), "{log}");
    daemons.wait_until_serving().await;
    assert_eq!(get(&daemons, "later4").await, "2");
    put(&daemons, "without a3", "3").await;

    // It can't come back with this disk, only with an empty one.
    daemons.start(A3);
    assert_eq!(daemons.ended(A3).await.0, Some(3));
    std::fs::remove_dir_all(daemons.data_dir(A3)).unwrap();
    daemons.start(A3);
    daemons.wait_for("a3 to answer", async |daemons| daemons.status(A3).await).await;
    let done = is_ok(&synod(&daemons, &["admin", "change", "--replace", "a3"]).await);
    assert!(done.contains("a3 gets a new disk"), "{done}");
    daemons.kill(A1);
    put(&daemons, "with a3", "4").await;
    assert_eq!(get(&daemons, "without a3").await, "3");
}
