//! What befalls the disks of three voters or more, and an operator who believes their health:
//! whenever all have been healthy for some seconds, any one may be killed, and the cluster must
//! serve.

use std::fs;
use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use synod_backup::backup::{Target, back_up};
use synod_link::host;
use synod_protocol::Slot;
use tokio::time::sleep;

use super::etcds::{Etcd, SEGMENT_BYTES, found, hosts};
use super::{page, restored, until};
use crate::daemons::copy;
use crate::seeds::{folder, for_several_seeds};

pub(super) const LOST_VOTE: &str = "can't vote with this data directory";
const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Mishap {
    Empty,
    EmptyAcceptor,
    Old,
    Copied,
    Damaged,
    Full,
    Restore,
    Force,
}

use Mishap::{Copied, Damaged, Empty, EmptyAcceptor, Force, Full, Old, Restore};

pub(super) const ALL: [Mishap; 8] = [Empty, EmptyAcceptor, Old, Copied, Damaged, Full, Restore, Force];

pub(super) fn below(end: usize) -> usize {
    host::random::<u32>() as usize % end
}

pub(super) fn damage(member: &Etcd) {
    for file in member.acceptor_directory().read_dir().unwrap().map(Result::unwrap) {
        if file.file_name().to_string_lossy().starts_with("segment") {
            fs::write(file.path(), [0x5a; 8_192]).unwrap();
        }
    }
}

/// Stops these members, and gives them a snapshot of the first one.
pub(super) async fn restore(members: &[&Etcd]) {
    let snapshot = folder().join(format!("snapshot-{}", below(1 << 30)));
    let slot = members[0].call("maintenance/status", json!({})).await["raftIndex"]
        .as_str()
        .map_or(0, |it| it.parse().unwrap());
    back_up(&members[0].file(), Target::file(&snapshot, true).unwrap(), Slot(slot), |_| {}).await.unwrap();
    let listed = Vec::from_iter(members.iter().map(|it| (it.name.clone(), it.peer_url())));
    for (index, member) in members.iter().enumerate() {
        member.wipe();
        restored::restore(&snapshot, &member.directory(), &listed, index);
    }
}

/// Kills one member if all stay healthy. Returns whether they did.
async fn believe(members: &[&Etcd]) -> bool {
    for _ in 0..4 {
        sleep(SECOND).await;
        if join_all(members.iter().map(|it| it.is_healthy())).await.contains(&false) {
            return false;
        }
    }
    let index = below(members.len());
    members[index].kill();
    let answer = members[(index + 1) % members.len()].call("kv/put", json!({"key": "probe"})).await;
    assert!(
        answer["header"].is_object(),
        "all were healthy, but {} was needed: {answer}",
        members[index].name
    );
    // A start waits for space in real time.
    let faults = members[index].acceptor_directory().with_extension("harsh");
    if faults.exists() {
        fs::write(faults, "").unwrap();
    }
    members[index].restart("");
    members[index].ready().await;
    true
}

/// A start that may be cut short, and is then repeated.
async fn start_shakily(member: &Etcd, flags: &str) {
    member.restart(flags);
    if below(2) == 0 {
        sleep(Duration::from_millis(below(800) as u64)).await;
        member.restart(flags);
    }
}

async fn swap_directory(mishap: Mishap, members: &[&Etcd]) {
    let [victim, other] = [members[0], members[1]];
    let [right, old] = ["right", "old"].map(|name| folder().join(name));
    if mishap == Old {
        copy(&victim.directory(), &old);
        for _ in 0..10 {
            other.put("probe", "later").await;
        }
        sleep(3 * SECOND).await;
    }
    victim.kill();
    copy(&victim.directory(), &right);
    match mishap {
        Empty => victim.wipe(),
        EmptyAcceptor => fs::remove_dir_all(victim.acceptor_directory()).unwrap(),
        Old => copy(&old, &victim.directory()),
        Copied => copy(&other.directory(), &victim.directory()),
        _ => damage(victim),
    }
    victim.set_cluster(members, ["new", "existing"][below(2)]);
    victim.restart("");
    assert!(!believe(members).await, "it is healthy without a vote");
    let error = victim.ended().await;
    assert!(
        [LOST_VOTE, "mount first", "etcdctl member remove"].iter().all(|it| error.contains(it)),
        "{error}"
    );
    assert!(!error.contains("admin change"), "{error}");
    if below(2) == 0 {
        copy(&right, &victim.directory());
        victim.restart("");
    } else {
        other.insist("remove", other.id_of(victim).await).await;
        other.bring_in(victim).await;
    }
}

/// It may go on voting, in the space of its old segments.
async fn fill_disk(members: &[&Etcd]) {
    let faults = members[0].acceptor_directory().with_extension("harsh");
    fs::write(&faults, "").unwrap();
    members[0].restart("");
    members[0].ready().await;
    fs::write(&faults, "full").unwrap();
    for _ in 0..below(20) {
        members[1].put("probe", &"x".repeat(20_000)).await;
    }
    believe(members).await;
    fs::write(&faults, "").unwrap();
    // Names that aren't synced must be gone before the directory is opened without the hook.
    members[0].terminate().await;
    fs::remove_file(faults).unwrap();
    members[0].restart("");
}

async fn start_on_full_disk(members: &[&Etcd]) {
    let victim = members[0];
    let faults = victim.acceptor_directory().with_extension("harsh");
    sleep(3 * SECOND).await;
    victim.terminate().await;
    fs::write(&faults, "full").unwrap();
    // Otherwise it would go on voting, in the space of its old segments.
    victim.segment_bytes.set(16 * SEGMENT_BYTES);
    victim.restart("");
    members[1].put("probe", &"x".repeat(300_000)).await;
    assert!(!believe(members).await, "it is healthy without a vote");
    until("the reason", async || page(&victim.address(), "/health").await.1.contains("disk is full")).await;
    assert!(
        victim.call("maintenance/status", json!({})).await["errors"].to_string().contains("disk is full")
    );
    assert_eq!(page(&victim.address(), "/livez").await.0, 200);
    fs::remove_file(faults).unwrap();
    until("its health", async || victim.is_healthy().await).await;
}

/// Plays a mishap and its remedy. Afterwards the same hosts are members, with the same keys.
pub(super) async fn befall(mishap: Mishap, members: &[&Etcd]) {
    let mut members = members.to_vec();
    let first = below(members.len());
    members.rotate_left(first);
    tracing::info!("{mishap:?} befalls {}", members[0].name);
    match mishap {
        Full => fill_disk(&members).await,
        Restore => {
            restore(&members).await;
            join_all(members.iter().map(|member| start_shakily(member, ""))).await;
        }
        Force => {
            // The flag counts once, and the last start may have had it.
            members[0].restart("");
            members[0].ready().await;
            members.iter().for_each(|member| member.kill());
            start_shakily(members[0], "--force-new-cluster").await;
            members[0].ready().await;
            for member in &members[1..] {
                members[0].bring_in(member).await;
            }
        }
        _ => swap_directory(mishap, &members).await,
    }
    until("all to be healthy", async || {
        members.iter().for_each(|member| assert_eq!(member.error(), None, "{}", member.name));
        believe(&members).await
    })
    .await;
    for line in members.iter().map(|member| member.log()).collect::<String>().lines() {
        assert!(!line.contains("admin change") && !line.contains("admin form"), "useless advice: {line}");
    }
}

fn play(mishaps: &[Mishap]) {
    for_several_seeds(1, async || {
        let all = hosts::<3>();
        found(&all, "").await;
        all[0].put("a", "kept").await;
        for mishap in mishaps {
            befall(*mishap, &all.each_ref()).await;
            assert_eq!(all[0].get("a").await, "kept");
        }
    });
}

#[test]
fn a_member_with_a_wrong_directory_exits() {
    play(&[EmptyAcceptor, Old, Copied, Damaged]);
}

#[test]
fn a_member_with_a_full_disk_is_not_healthy() {
    for_several_seeds(1, async || {
        let all = hosts::<3>();
        found(&all, "").await;
        start_on_full_disk(&all.each_ref()).await;
    });
}

#[test]
fn a_wiped_member_exits_after_a_restore_and_a_forced_start_too() {
    play(&[Restore, Empty, Force, Empty]);
}
