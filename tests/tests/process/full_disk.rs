//! Disks that are really full: an acceptor's and a learner's directory each get a small file
//! system.

use std::time::{Duration, Instant};

use futures::future::join_all;
use synod_client::{CallError, Client, Failure, Options};
use synod_protocol::message::{AcceptorStatus, LearnerStatus, Status};
use synod_protocol::{AcceptorId, LearnerId};
use synod_tests::{Daemons, command};

use crate::mounted::Mounted;

const A1: AcceptorId = AcceptorId(1);
/// Size of the file system, in bytes.
const DISK_BYTES: u64 = 64 << 20;
/// Bytes of a file that takes up space until it is removed.
const BALLAST_BYTES: usize = 16 << 20;
const VALUE_BYTES: usize = 64 << 10;
/// Puts at once. So batches are small, and the next segment is prepared in time, or found to have
/// no space.
const AT_ONCE: usize = 2;

async fn a1(daemons: &Daemons) -> Option<AcceptorStatus> {
    match daemons.status(A1).await {
        Some(Status::Acceptor(status)) => Some(status),
        _ => None,
    }
}

#[tokio::test]
async fn an_acceptor_whose_disk_is_full_votes_on_nothing_new_and_goes_on_when_there_is_space() {
    let mut daemons = Daemons::formed("full-disk", (3, 2, 1)).await;
    daemons.kill(A1);
    let directory = daemons.data_dir(A1);
    let mounted = match Mounted::over(&directory, DISK_BYTES) {
        Ok(mounted) => mounted,
        Err(why) => {
            synod_tests::skip(format!("a full disk needs root, mkfs.ext4 and a loop device: {why}"));
            return;
        }
    };
    let ballast = directory.join("ballast");
    std::fs::write(&ballast, vec![7; BALLAST_BYTES]).unwrap();
    daemons.start(A1);
    daemons.wait_for("a1 to answer", a1).await;
    let pid = daemons.pids()[&A1.into()];

    // Write until the disk is full. The other acceptors vote, so no put fails.
    let client = Client::connect(daemons.cluster.clone(), Options { deadline: Duration::from_secs(20) });
    let mut put = 0;
    loop {
        let puts = (put..put + AT_ONCE).map(|number| client.put(format!("k{number}"), vec![1; VALUE_BYTES]));
        let slots = join_all(puts).await.into_iter().map(|ended| ended.unwrap().slot);
        let last = slots.max().unwrap();
        put += AT_ONCE;
        // The cluster doesn't wait for a1, but this test does.
        let status = daemons
            .wait_for("a1 to vote on it, or to be full", async |daemons| {
                a1(daemons).await.filter(|status| status.full || status.highest >= last)
            })
            .await;
        if status.full {
            break;
        }
        assert!((put * VALUE_BYTES) as u64 <= DISK_BYTES, "{put} puts fill no disk of {DISK_BYTES} bytes");
    }
    println!("full after {put} puts of {VALUE_BYTES} bytes");
    let last = client.put("last", vec![1; VALUE_BYTES]).await.unwrap();
    let full = a1(&daemons).await.unwrap();
    assert!(full.full && full.held < last.slot, "it voted on what it has no space for: {full:?}");
    assert!(daemons.log(A1).contains("the disk is full"), "{}", daemons.log(A1));

    // With free space again, a1 catches up by itself.
    std::fs::remove_file(&ballast).unwrap();
    daemons
        .wait_for("a1 to catch up", async |daemons| {
            a1(daemons).await.filter(|status| !status.full && status.held >= last.slot)
        })
        .await;
    assert_eq!(daemons.pids().get(&A1.into()), Some(&pid), "the same process");
    // The daemon must not write after the file system is gone.
    daemons.kill_all();
    drop(mounted);
}

const L2: LearnerId = LearnerId(2);
/// Free bytes on the learner's file system: less than its state needs.
const FREE_BYTES: u64 = 2 << 20;

async fn l2(daemons: &Daemons) -> Option<LearnerStatus> {
    match daemons.status(L2).await {
        Some(Status::Learner(status)) => Some(status),
        _ => None,
    }
}

/// Fills the file system, except for `free` bytes.
fn fill(ballast: &std::path::Path, free: u64) {
    use std::io::Write;
    let mut file = std::fs::File::create(ballast).unwrap();
    let mut bytes = 0_u64;
    let full = loop {
        match file.write_all(&[7; 1 << 16]) {
            Ok(()) => bytes += 1 << 16,
            Err(error) => break error,
        }
    };
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull, "{full}");
    file.set_len(bytes - free).unwrap();
    file.sync_all().unwrap();
}

async fn status_line(daemons: &Daemons, node: &str) -> String {
    let mut synod = command("synod");
    synod.arg("--cluster").arg(&daemons.file).arg("status");
    let output = tokio::task::spawn_blocking(move || synod.output().unwrap()).await.unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    text.lines().find(|line| line.starts_with(node)).unwrap_or_else(|| panic!("{text}")).to_string()
}

#[tokio::test]
async fn a_learner_with_a_full_disk_serves_reads_and_makes_checkpoints_again_when_there_is_space() {
    let tuning = "[tuning]\nsegment_bytes = 1048576\ncheckpoint_bytes = 262144\n";
    let mut daemons = Daemons::prepare("full-learner", (1, 1, 2), tuning);
    daemons.bring_up().await;
    daemons.kill(L2);
    let directory = daemons.data_dir(L2);
    let mounted = match Mounted::over(&directory, DISK_BYTES / 2) {
        Ok(mounted) => mounted,
        Err(why) => {
            synod_tests::skip(format!("a full disk needs root, mkfs.ext4 and a loop device: {why}"));
            return;
        }
    };
    let ballast = directory.join("ballast");
    fill(&ballast, FREE_BYTES);
    daemons.start(L2);
    daemons.wait_for("l2 to answer", l2).await;
    let pid = daemons.pids()[&L2.into()];

    // Twice the disk's free space.
    let client = Client::connect(daemons.cluster.clone(), Options { deadline: Duration::from_secs(20) });
    let keys = 2 * FREE_BYTES / VALUE_BYTES as u64;
    for number in 0..keys {
        client.put(format!("k{number}"), vec![1; VALUE_BYTES]).await.unwrap();
    }
    let full = daemons
        .wait_for("l2 to be full", async |daemons| l2(daemons).await.filter(|status| status.full))
        .await;
    assert!(full.synced < full.applied, "{full:?}");
    let line = status_line(&daemons, "l2").await;
    assert!(line.contains("no room for checkpoints"), "{line}");

    // l2 is the only learner left, and serves both older and new writes.
    daemons.kill(LearnerId(1));
    let last = client.put("last", "written while full").await.unwrap();
    for key in ["k0", "last"] {
        assert!(client.get(key).await.unwrap().value.is_some(), "{key}");
    }
    let still = l2(&daemons).await.unwrap();
    assert!(still.full && still.synced < last.slot, "{still:?}");

    // With free space again, it writes its checkpoint by itself.
    std::fs::remove_file(&ballast).unwrap();
    daemons
        .wait_for("l2 to have synced it all", async |daemons| {
            l2(daemons).await.filter(|status| !status.full && status.synced >= last.slot)
        })
        .await;
    assert!(!status_line(&daemons, "l2").await.contains("no room"));
    assert_eq!(daemons.pids().get(&L2.into()), Some(&pid), "the same process");
    daemons.kill_all();
    drop(mounted);
}

#[tokio::test]
async fn i14_with_a_full_disk_the_disk_engine_serves_reads_and_puts_are_busy() {
    let tuning = "[tuning]\nsegment_bytes = 1048576\nengine_cache_bytes = 33554432\n";
    let mut daemons = Daemons::prepare("full-engine", (1, 1, 2), tuning);
    let directory = daemons.data_dir(L2);
    std::fs::create_dir_all(&directory).unwrap();
    let mounted = match Mounted::over(&directory, 2 * DISK_BYTES) {
        Ok(mounted) => mounted,
        Err(why) => {
            return synod_tests::skip(format!("a full disk needs root, mkfs.ext4 and a loop device: {why}"));
        }
    };
    daemons.start_with(L2, &["--engine", "disk"]);
    daemons.start_all();
    daemons.kill(LearnerId(1));
    daemons.form().await;
    daemons.wait_until_serving().await;
    let ballast = directory.join("ballast");
    fill(&ballast, FREE_BYTES);
    let [hasty, patient] = [1, 30].map(|seconds| {
        Client::connect(daemons.cluster.clone(), Options { deadline: Duration::from_secs(seconds) })
    });
    for number in 0.. {
        if l2(&daemons).await.is_some_and(|status| status.bytes >= 8 << 20) {
            break;
        }
        // Values that compress would fit on the disk.
        let mut value = vec![0_u8; VALUE_BYTES];
        rand::fill(&mut value[..]);
        patient.put(format!("k{number}"), value).await.unwrap();
    }
    let is_busy = async |_: &Daemons| {
        (hasty.put("more", "").await == Err(CallError::Failed(Failure::Busy))).then_some(())
    };
    daemons.wait_for("puts to be Busy", is_busy).await;
    assert!(patient.get("k0").await.unwrap().value.is_some());
    std::fs::remove_file(&ballast).unwrap();
    patient.put("last", "with free space again").await.unwrap();
    daemons.kill_all();
    drop(mounted);
}

/// Size of each acceptor's file system, in bytes. By itself, a learner would write a checkpoint
/// only after 256 MiB.
const SMALL_BYTES: u64 = 32 << 20;
/// A disk too small for any acceptor, in bytes.
const TINY_BYTES: u64 = 2 << 20;

#[tokio::test]
async fn acceptors_on_small_disks_take_writes_without_end() {
    let mut daemons = Daemons::prepare("small-disks", (3, 1, 3), "[tuning]\n");
    let mut mounted = Vec::new();
    for (id, bytes) in [(1, SMALL_BYTES), (2, SMALL_BYTES), (3, TINY_BYTES), (3, SMALL_BYTES)] {
        let directory = daemons.data_dir(AcceptorId(id));
        std::fs::create_dir_all(&directory).unwrap();
        match Mounted::over(&directory, bytes) {
            Ok(disk) if bytes == TINY_BYTES => {
                daemons.start(AcceptorId(id));
                let (code, log) = daemons.ended(AcceptorId(id)).await;
                assert!(code == Some(3) && log.contains("too small for an acceptor"), "{log}");
                drop(disk);
            }
            Ok(disk) => mounted.push(disk),
            Err(why) => {
                synod_tests::skip(format!("small disks need root, mkfs.ext4 and a loop device: {why}"));
                return;
            }
        }
    }
    daemons.bring_up().await;
    // Two of three learners are enough for acceptors to drop old votes.
    daemons.kill(LearnerId(3));

    let client = Client::connect(daemons.cluster.clone(), Options { deadline: Duration::from_secs(20) });
    let (mut written, mut longest) = (0, Duration::ZERO);
    while written < 4 * SMALL_BYTES {
        let began = Instant::now();
        let puts = (0..64).map(|number| client.put(format!("k{number}"), vec![1; 8 << 10]));
        for ended in join_all(puts).await {
            ended.unwrap();
            written += 8 << 10;
        }
        longest = longest.max(began.elapsed());
    }
    println!("{written} bytes on disks of {SMALL_BYTES}; 64 puts took {longest:?} at most");
    daemons.kill_all();
    drop(mounted);
}

#[tokio::test]
async fn a_learner_without_room_to_move_says_so_and_moves_once_there_is() {
    let mut daemons = Daemons::prepare("full-move", (1, 1, 2), "");
    let directory = daemons.data_dir(L2);
    std::fs::create_dir_all(&directory).unwrap();
    let mounted = match Mounted::over(&directory, DISK_BYTES) {
        Ok(mounted) => mounted,
        Err(why) => {
            return synod_tests::skip(format!("a full disk needs root, mkfs.ext4 and a loop device: {why}"));
        }
    };
    let ballast = directory.join("ballast");
    fill(&ballast, 1 << 20);
    daemons.start_with(L2, &["--set", "memory_bytes=17000000"]);
    daemons.bring_up().await;

    let client = daemons.client();
    for number in 0..100 {
        client.put(format!("k{number}"), vec![1; VALUE_BYTES]).await.unwrap();
    }
    let warns = async |daemons: &Daemons| daemons.log(L2).contains("to the disk engine needs").then_some(());
    daemons.wait_for("the warning", warns).await;
    assert_eq!(daemons.wait_for("l2 to answer", l2).await.engine, "memory");

    std::fs::remove_file(&ballast).unwrap();
    let has_moved =
        async |daemons: &Daemons| l2(daemons).await.filter(|it| it.engine == "disk" && it.keys == 100);
    daemons.wait_for("the move", has_moved).await;
    daemons.kill_all();
    drop(mounted);
}
