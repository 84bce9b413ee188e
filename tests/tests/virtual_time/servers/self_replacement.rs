//! With `heal_after`, a server replaces its own lost disk, unless that needs an operator.

mod comparison;
mod group;

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use synod_admin::membership::{Edit, reconfigure};
use synod_link::host;
use synod_protocol::ClusterVersion;
use tokio::time::sleep;

use super::etcds::{found, hosts};
use super::mishaps::restore;
use super::until;
use crate::seeds::{folder, for_seeds, for_several_seeds, seed};
use group::{Group, HEAL_AFTER, Loss, Mode, TIMEOUT, acceptor, corrupt, files, roles};

/// It is odd, so that consecutive seeds run each case in both modes.
const CASES: u64 = 21;
const SECOND: Duration = Duration::from_secs(1);

fn below(end: usize) -> usize {
    host::random::<u32>() as usize % end
}

fn any_loss() -> Loss {
    [Loss::Corrupt, Loss::CorruptWithLearner, Loss::Acceptor, Loss::Everything][below(4)]
}

fn copy(from: &Path, to: &Path) {
    assert!(std::process::Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

#[test]
fn a_server_replaces_its_disk_only_when_that_is_safe() {
    for_several_seeds(CASES, async || {
        let mode = [Mode::File, Mode::Etcd][seed() as usize % 2];
        let form = |mode, count| Box::pin(Group::form(mode, count, ClusterVersion::NEWEST));
        let own = below(3);

        match seed() % CASES {
            0 => two_of_three(&Group::form(Mode::File, 3, ClusterVersion::V5).await).await,
            1 => overtaken(&form(Mode::Etcd, 3).await, own).await,
            2 => two_of_three(&form(mode, 3).await).await,
            3 => sole_member(&form(mode, 1).await).await,
            4 => two_of_five(&form(mode, 5).await, own).await,
            5 => corrupt_source(&form(mode, 3).await, own).await,
            6 => torn_tail(&form(mode, 3).await, own).await,
            7 => corrupt_clone(&form(mode, 3).await, own).await,
            8 => removed(&form(mode, 3).await, own).await,
            9 => late_volume(&form(mode, 3).await, own).await,
            10 => corrupt_again(&form(mode, 3).await, own).await,
            11 => no_space(&form(mode, 3).await, own).await,
            12 => foreign_directory(&form(mode, 3).await, own).await,
            13 => forced_start(&form(Mode::Etcd, 3).await, own).await,
            14 => restored(&form(Mode::Etcd, 3).await).await,
            15 => with_authentication(&form(Mode::Etcd, 3).await, own).await,
            16 => empty_clone(&form(Mode::Etcd, 3).await, own).await,
            17 => empty_clone(&form(Mode::File, 3).await, own).await,
            _ => crashes(&form(mode, 3).await, own).await,
        }
    });
}

/// Once all are healthy, the cluster must survive the loss of any minority of the others.
async fn expect_replaced(group: &Group, replaced: &[usize]) {
    group.until_healthy().await;
    let others = (0..group.count).filter(|index| !replaced.contains(index));
    others.take(group.count / 2).for_each(|index| group.kill(index));
    group.write().await;
}

async fn expect_refusal(group: &Group, index: usize, words: &str) {
    group.until_said(index, words).await;
    sleep(SECOND).await;
    assert_eq!(group.renamed(index), 0);
    assert!(!group.members[index].is_healthy().await);
}

/// Unlike `until`, this returns before the next step can finish.
async fn as_soon_as(holds: impl Fn() -> bool) {
    for _ in 0..30_000 {
        if holds() {
            return;
        }
        sleep(Duration::from_millis(2)).await;
    }
    panic!("the replacement doesn't begin");
}

/// The member itself, the leader or the other survivor dies at random steps.
async fn crashes(group: &Group, own: usize) {
    let loss = any_loss();
    let is_corrupt = matches!(loss, Loss::Corrupt | Loss::CorruptWithLearner);
    let old = group.disk(own).await;
    group.members.iter().for_each(|member| member.host.set_sync_time(Duration::from_millis(10)));
    group.lose(own, loss);
    group.write().await;
    group.start(own);

    as_soon_as(|| group.renamed(own) > 0 || group.journal(own).join("replaces").exists()).await;
    for _ in 0..=below(3) {
        sleep(Duration::from_millis(below(1 << below(10)) as u64)).await;
        let victim = if host::random() { own } else { below(3) };
        group.kill(victim);
        sleep(Duration::from_millis(below(2_000) as u64)).await;
        group.start(victim);
    }

    expect_replaced(group, &[own]).await;
    assert_ne!(group.disk(own).await, old);
    assert_eq!(group.renamed(own), usize::from(is_corrupt));
    assert!(files(group.home(own), ".unused-").is_empty(), "it needs only one new disk");
    until("the marker's removal", async || !group.journal(own).join("replaces").exists()).await;
}

/// Operators change the members several times while the new disk waits for its admission.
async fn overtaken(group: &Group, own: usize) {
    let member = &group.members[own];
    group.lose(own, Loss::Corrupt);
    group.start(own);
    as_soon_as(|| {
        member
            .log()
            .split_once("replacing the acceptor's lost disk")
            .is_some_and(|(_, rest)| rest.contains("this acceptor joined the cluster"))
    })
    .await;
    group.kill(own);

    let other = &group.members[(own + 1) % 3];
    other.insist("add", json!({"peerURLs": [group.members[3].peer_url()], "isLearner": true})).await;
    other.insist("remove", other.id_of(&group.members[3]).await).await;
    group.start(own);
    expect_replaced(group, &[own]).await;
}

async fn two_of_three(group: &Group) {
    group.lose(0, Loss::Corrupt);
    group.lose(1, any_loss());
    for index in 0..2 {
        group.start(index);
    }
    for index in 0..2 {
        expect_refusal(group, index, "admin recover").await;
    }
    assert!(!group.members[0].log().contains("with matching --listen-peer-urls"), "its URL isn't at fault");
}

async fn sole_member(group: &Group) {
    group.lose(0, Loss::Corrupt);
    group.start(0);
    expect_refusal(group, 0, "admin recover").await;
}

async fn two_of_five(group: &Group, own: usize) {
    let both = [own, 3];
    both.iter().for_each(|index| group.lose(*index, any_loss()));
    group.start(own);
    // The first doesn't wait for a member that is down.
    if below(3) == 0 {
        until("health", async || group.members[own].is_healthy().await).await;
    }
    group.start(3);
    expect_replaced(group, &both).await;
}

async fn corrupt_source(group: &Group, own: usize) {
    const VALUE: &str = "a vote that rots";
    group.client().put("rots", VALUE).await.unwrap();
    group.write().await;
    sleep(SECOND).await;

    // After a restart, no leader has the value in memory.
    (0..3).for_each(|index| group.start(index));
    group.until_healthy().await;
    for path in files(group.journal((own + 1 + below(2)) % 3), "segment-") {
        if let Some(offset) =
            fs::read(&path).unwrap().windows(VALUE.len()).position(|it| it == VALUE.as_bytes())
        {
            fs::File::options().write(true).open(path).unwrap().write_all_at(b"A", offset as u64).unwrap();
        }
    }

    group.lose(own, any_loss());
    group.start(own);
    expect_replaced(group, &[own]).await;
    assert_eq!(group.client().get("rots").await.unwrap().value.unwrap(), VALUE);
}

async fn torn_tail(group: &Group, own: usize) {
    let old = group.disk(own).await;
    group.kill(own);
    let path = files(group.journal(own), "segment-").pop().unwrap();
    let end = fs::read(&path).unwrap().iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .write_all_at(&[0x5a; 100], end.next_multiple_of(4096))
        .unwrap();

    group.start(own);
    expect_replaced(group, &[own]).await;
    assert_eq!(group.disk(own).await, old);
}

async fn corrupt_clone(group: &Group, own: usize) {
    let old = group.disk(own).await;
    copy(&group.members[own].directory(), &group.members[3].directory());
    corrupt(group.home(3).join(acceptor(own).to_string()), "segment-");

    group.start_as(3, own);
    expect_refusal(group, 3, "the member's disk is in use").await;
    group.kill(3);
    expect_replaced(group, &[own]).await;
    assert_eq!(group.disk(own).await, old);
}

/// A second process with a member's configuration and no data doesn't wait for that member's disk.
async fn empty_clone(group: &Group, own: usize) {
    let old = group.disk(own).await;
    // Virtual hosts have no connections within a process, so a founder would take the original's
    // acceptor for its own.
    group.members[own].set_cluster(&Vec::from_iter(&group.members[..3]), "existing");
    group.start_as(3, own);
    expect_refusal(group, 3, "doesn't replace its disk, although heal_after is set").await;
    if group.mode == Mode::Etcd {
        assert!(group.members[3].ended().await.contains("has already been bootstrapped"));
    }

    group.kill(3);
    expect_replaced(group, &[own]).await;
    assert_eq!(group.disk(own).await, old);
}

/// An operator removes a corrupt member while it is down, or an empty one while it waits.
async fn removed(group: &Group, own: usize) {
    let loss = any_loss();
    let is_empty = matches!(loss, Loss::Acceptor | Loss::Everything);
    group.lose(own, loss);
    group.write().await;
    if is_empty {
        group.start(own);
        sleep(SECOND).await;
    }

    let other = &group.members[(own + 1) % 3];
    if group.mode == Mode::Etcd {
        other.insist("remove", other.id_of(&group.members[own]).await).await;
    } else {
        let edit = Edit { remove: roles(own).into(), survive: Some(0), ..Edit::default() };
        reconfigure(group.file(), &edit, TIMEOUT, |_| {}).await.unwrap();
    }
    if !is_empty {
        group.start(own);
    }

    sleep(2 * HEAL_AFTER).await;
    assert_eq!(group.renamed(own), 0);
    assert_eq!(group.disk(own).await, None);
    if group.mode == Mode::Etcd {
        group.members[own].ended().await;
    }
}

/// A volume keeps its vote if it returns in time, and never votes if it returns too late.
async fn late_volume(group: &Group, own: usize) {
    let old = group.disk(own).await;
    let directory = group.members[own].directory();
    let unmount = || {
        group.kill(own);
        fs::rename(&directory, folder().join("volume")).unwrap();
        group.start(own);
    };
    let mount = || {
        group.lose(own, Loss::Everything);
        fs::rename(folder().join("volume"), &directory).unwrap();
        group.start(own);
    };

    unmount();
    sleep(HEAL_AFTER - SECOND).await;
    assert!(!group.members[own].is_healthy().await);
    mount();
    group.until_healthy().await;
    assert_eq!(group.disk(own).await, old);

    unmount();
    group.until_healthy().await;
    mount();
    expect_refusal(group, own, "M10: this disk").await;
    if group.mode == Mode::Etcd {
        assert!(group.members[own].ended().await.contains("can't vote with this data directory"));
    }
    group.write().await;
}

async fn corrupt_again(group: &Group, own: usize) {
    group.lose(own, Loss::CorruptWithLearner);
    group.start(own);
    group.until_healthy().await;

    group.lose(own, Loss::Corrupt);
    group.start(own);
    group.until_said(own, "less than a day ago").await;
    assert_eq!(group.renamed(own), 1);

    // The name says when it was set aside.
    let long_ago = group.home(own).join(format!("{}.corrupt-1-1", acceptor(own)));
    fs::rename(&files(group.home(own), ".corrupt-")[0], long_ago).unwrap();
    group.start(own);
    expect_replaced(group, &[own]).await;
}

async fn no_space(group: &Group, own: usize) {
    group.lose(own, Loss::Corrupt);
    // A sparse file makes the journal seem larger than the free space.
    fs::File::create(group.journal(own).join("large")).unwrap().set_len(15 << 40).unwrap();
    group.start(own);
    expect_refusal(group, own, "iB of free space").await;
}

async fn foreign_directory(group: &Group, own: usize) {
    let old = group.disk(own).await;
    group.lose(own, Loss::Acceptor);
    copy(&group.journal((own + 1) % 3), &group.journal(own));
    group.start(own);

    sleep(HEAL_AFTER).await;
    expect_refusal(group, own, "has stopped").await;
    assert_eq!(group.disk(own).await, old);
}

/// The others are lost just after the corrupt journal was renamed.
async fn forced_start(group: &Group, own: usize) {
    let member = &group.members[own];
    member.terminate().await;
    group.lose(own, Loss::Corrupt);
    group.start(own);
    as_soon_as(|| group.renamed(own) > 0).await;
    (0..3).for_each(|index| group.kill(index));

    let logged = member.log().len();
    member.restart("--heal-after 0s --force-new-cluster");
    member.ready().await;
    assert_eq!(member.get("k0").await, "kept");
    assert!(member.log()[logged..].contains(".corrupt-"), "the recovery reads the renamed journal");
}

async fn restored(group: &Group) {
    group.lose(2, any_loss());
    group.start(2);
    sleep(Duration::from_millis(below(3_000) as u64)).await;

    restore(&Vec::from_iter(&group.members[..3])).await;
    (0..3).for_each(|index| group.start(index));
    group.until_healthy().await;

    // The members of a restored cluster have other ids than their flags would give them.
    group.lose(2, any_loss());
    group.start(2);
    group.until_healthy().await;
    assert_eq!(group.members[2].get("k0").await, "kept");
}

/// A wiped member has lost the key that gives it a member's rights.
async fn with_authentication(group: &Group, own: usize) {
    let member = &group.members[own];
    let record = || fs::read_to_string(group.home(own).join("member.json")).unwrap();
    let list = || record().parse::<Value>().unwrap()["known"]["list"].take();
    let before = list();
    for (call, request) in [
        ("auth/user/add", json!({"name": "root", "options": {"no_password": true}})),
        ("auth/user/grant", json!({"user": "root", "role": "root"})),
        ("auth/enable", json!({})),
    ] {
        let reply = member.call(call, request).await;
        assert!(reply["header"].is_object(), "{reply}");
    }

    for loss in [Loss::Everything, Loss::Corrupt] {
        group.lose(own, loss);
        group.start(own);
        group.until_healthy().await;
    }
    assert_eq!(list(), before);
}

#[test]
fn a_corrupt_record_is_rewritten_by_a_running_member_and_refused_at_startup() {
    for_seeds(async || {
        let members = hosts::<1>();
        found(&members, "").await;
        let [member] = &members;
        let path = member.directory().join("member/member.json");
        let read = || fs::read_to_string(&path).unwrap();
        let flip = || fs::write(&path, read().replace("\"m1\"", "\"m3\"")).unwrap();

        sleep(3 * SECOND).await;
        flip();
        until("the repair", async || read().contains("\"m1\"")).await;
        flip();
        member.terminate().await;
        assert!(read().contains("\"m1\""), "a clean stop repairs it too");

        flip();
        member.restart("");
        assert!(member.ended().await.contains("member.json is corrupt"));
    });
}
