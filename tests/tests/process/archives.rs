//! `synod archive` beside a cluster, and `synod restore` of its moments.

mod random;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_backup::archive::{self, Moment};
use synod_client::{Failure, KeyRange};
use synod_protocol::{LearnerId, Revision};
use synod_tests::{DEADLINE, Daemons, command};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::backups::{client, ended, synod};
use crate::history::{all, now_us, overwrite};

/// Starts an archiver for the folder `archive`, and waits until it has caught up.
pub(crate) async fn archiver(daemons: &Daemons, flags: &[&str]) -> Child {
    let (mut archiver, log) = (Command::from(command("synod")), daemons.folder.join("archive.log"));
    archiver
        .arg("--cluster")
        .arg(&daemons.file)
        .args(["--deadline-ms=25000", "archive", "archive"])
        .args(flags);
    archiver.current_dir(&daemons.folder).stderr(File::create(&log).unwrap()).kill_on_drop(true);
    let child = archiver.spawn().unwrap();
    daemons.wait_for("the archiver", async |_| fs::read_to_string(&log).ok()?.find("archiving")).await;
    child
}

fn files(directory: &Path, kind: &str) -> Vec<PathBuf> {
    let all = directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = all.filter(|path| path.extension().is_some_and(|it| it == kind)).collect();
    files.sort();
    files
}

/// What `synod` prints without any cluster.
#[track_caller]
fn alone(daemons: &Daemons, line: &str, code: i32) -> String {
    ended(&command("synod").current_dir(&daemons.folder).args(line.split(' ')).output().unwrap(), code)
}

/// A new cluster replaces the old one.
async fn replace(daemons: &mut Daemons) {
    daemons.kill_all();
    daemons.nodes().into_iter().for_each(|node| drop(fs::remove_dir_all(daemons.data_dir(node))));
    daemons.start_all();
    // Clients connect again before the learner knows its cluster.
    tokio::time::sleep(Duration::from_millis(700)).await;
    daemons.form().await;
}

/// This output, and then what `--at` says on standard error.
fn at_revision(output: &str, own: u64) -> String {
    format!("{output}--at means Synod's revision {own}, which etcd clients see as etcd:{}\n", own + 1)
}

#[tokio::test]
async fn i23_a_moment_at_which_the_archiver_was_away_is_restored_as_another_history() {
    let mut daemons =
        Daemons::prepare("archive", (1, 1, 1), "[tuning]\nsegment_bytes = 1048576\nhistory_bytes = 100000");
    replace(&mut daemons).await;
    let (old, directory) = (client(&daemons), daemons.folder.join("archive"));
    let path = directory.to_str().unwrap();
    old.put("gone", "soon").await.unwrap();
    archiver(&daemons, &[]).await.kill().await.unwrap();
    // By this entry, the archiver verifies its history even after a compaction.
    ended(&synod(&daemons, &["role", "add", "early"]).await, 0);
    archiver(&daemons, &[]).await.kill().await.unwrap();
    let open = files(&directory, "open").remove(0);
    fs::write(&open, [fs::read(&open).unwrap(), b"SYNODPG1 torn".to_vec()].concat()).unwrap();
    let lease = old.lease(Duration::from_secs(3_600)).await.unwrap();
    old.put_leased("leased", "1", lease.id()).await.unwrap();
    overwrite(&old, 0).await;
    old.delete("gone").await.unwrap();
    let (then, log) =
        (all(old.list(KeyRange::all())).await, ended(&synod(&daemons, &["log", "gone"]).await, 0));
    let time = log.split('\t').nth(1).unwrap();
    ended(&synod(&daemons, &["role", "add", "late"]).await, 0);
    daemons.stop(LearnerId(1)).await;
    daemons.start(LearnerId(1));
    overwrite(&old, 1).await;
    old.compact(Revision(203)).await.unwrap();
    let mut running = archiver(&daemons, &[]).await;
    assert!(ended(&synod(&daemons, &["archive", path]).await, 1).contains("another `synod archive`"));
    // The backups of another job don't hide the archive.
    ended(&synod(&daemons, &["backup", "--keep=1", path]).await, 0);
    assert!(alone(&daemons, "verify-backup archive", 0).contains("revisions 1 to 203"));
    assert_eq!(alone(&daemons, "get --backup archive --at 102 gone", 0), at_revision("soon", 102));
    assert_eq!(alone(&daemons, "list --backup archive --at 50 --count", 0), at_revision("50\n", 50));
    let archived = alone(&daemons, "log --backup archive gone", 0);
    assert!(
        log.starts_with(archived.lines().next().unwrap()) && archived.ends_with("put\tsoon\n"),
        "{archived}"
    );
    assert!(alone(&daemons, "log --backup archive never", 1).contains("not found"));
    for (at, why) in [("0", "begins"), ("2001-01-01", "begins"), ("204", "ends"), ("2999-01-01", "ends")] {
        assert!(alone(&daemons, &format!("list --backup archive --at {at}"), 1).contains(why));
    }
    let mut watch = old.watch(KeyRange::all()).after(Revision(103));

    replace(&mut daemons).await;
    ended(&synod(&daemons, &["restore", path, "--at", time, "--bump-revision=0"]).await, 0);
    let new = client(&daemons);
    assert!(all(new.list(KeyRange::all())).await == then);
    assert_eq!(Vec::from_iter(new.rights().await.unwrap().roles.into_keys()), ["early"]);
    assert_eq!(new.leases().await.unwrap()[0].ttl_ms, 3_600_000);
    assert_eq!(timeout(DEADLINE, watch.next()).await.unwrap(), Err(Failure::OTHER_HISTORY.into()));
    for (after, why) in [(150, Failure::OTHER_HISTORY), (50, Failure::Compacted { oldest: Revision(103) })] {
        let mut watch = new.watch(KeyRange::all()).after(Revision(after));
        assert_eq!(timeout(DEADLINE, watch.next()).await.unwrap(), Err(why.into()));
    }
    assert_eq!(
        timeout(DEADLINE, running.wait()).await.unwrap().unwrap().code(),
        Some(1),
        "it mixes two histories"
    );

    replace(&mut daemons).await;
    let said =
        ended(&synod(&daemons, &["restore", path, "--without-leases", "--bump-revision=1000"]).await, 0);
    assert!(said.contains("left out 1 keys") && said.contains("100 keys, revision "), "{said}");
    let next = new.put("next", "").await.unwrap().value;
    assert!(next > Revision(1_000_000_000_000), "a small bump stays below the clock: {next}");
    assert_eq!(new.leases().await.unwrap(), []);

    // Nor does the archive hide a backup that is newer.
    ended(&synod(&daemons, &["backup", "--keep=1", path]).await, 0);
    for command in ["list --backup archive --count", "verify-backup archive"] {
        assert!(alone(&daemons, command, 1).contains("add `--at 203`"));
    }
    assert_eq!(alone(&daemons, "list --backup archive --at 203 --count", 0), at_revision("101\n", 203));
    daemons.kill_all();
    let said = ended(&synod(&daemons, &["admin", "recover", path, "--yes"]).await, 1);
    assert!(said.contains("archive/synod-"), "{said}");
}

#[tokio::test]
async fn old_files_go_once_they_are_carried_and_a_missing_or_damaged_one_is_found() {
    let daemons = Daemons::formed("carried", (1, 1, 1)).await;
    let (client, near, far) = (client(&daemons), daemons.folder.join("archive"), daemons.folder.join("far"));
    let mut running = archiver(&daemons, &["--keep=1s", "--finish-every=0", "--carry", "cp %p far/%f"]).await;
    let (first, empty_us) = (files(&near, "backup").remove(0), now_us());
    for count in 1..=3 {
        client.put("k", count.to_string()).await.unwrap();
        let is_there = || files(&near, "changes").len() == count && files(&near, "backup").len() > count;
        daemons.wait_for("a finished file and a base", async |_| is_there().then_some(())).await;
    }
    assert!(first.exists(), "it wasn't carried yet");
    fs::create_dir(&far).unwrap();
    let is_done = || {
        !first.exists()
            && archive::recover_to(&far, Moment::Latest).is_ok()
            && files(&far, "changes").len() == 3
    };
    daemons.wait_for("files to be carried and removed", async |_| is_done().then_some(())).await;
    running.kill().await.unwrap();
    assert_eq!(alone(&daemons, "get --backup archive k", 0), "3");
    files(&far, "backup")[1..].iter().for_each(|base| fs::remove_file(base).unwrap());
    assert_eq!(archive::recover_to(&far, Moment::Time(empty_us)).unwrap().1.reached.revision, Revision::ZERO);
    assert_eq!(alone(&daemons, "get --backup far k", 0), "3");
    let second = &files(&far, "changes")[1];
    fs::write(second, &fs::read(second).unwrap()[1..]).unwrap();
    for why in ["is corrupt", "after revision 1 are missing"] {
        assert!(alone(&daemons, "get --backup far k", 1).contains(why));
        assert!(alone(&daemons, "verify-backup far", 1).contains(why));
        assert_eq!(alone(&daemons, "get --backup far --at 1 k", 0), at_revision("1", 1));
        let _gone = fs::remove_file(second);
    }
}
