//! Backups, an archive and a restore while other things happen to the cluster. Each ends right, or
//! says what it waits for. The cluster file never learns of the changed members.

use std::fs::{self, File};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures::future::try_join_all;
use synod_admin::membership::Edit;
use synod_backup::archive::{self, Moment};
use synod_backup::backup::{self, Reader};
use synod_client::txn::{Action, Txn};
use synod_client::{AcceptorId, Client, KeyRange, KeyValue, LearnerId};
use synod_protocol::ProposerId;
use synod_tests::{Daemons, command};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::{client, ended, synod};
use crate::history::{all, overwrite};

const TUNING: &str = "[tuning]\nsegment_bytes = 1048576\nchunk_bytes = 20000\nsnapshot_keep_ms = 500\n";
const L: [LearnerId; 4] = [LearnerId(0), LearnerId(1), LearnerId(2), LearnerId(3)];

async fn formed(name: &str, sizes: (u16, u16, u16), tuning: &str) -> Daemons {
    Daemons::prepare(name, sizes, tuning).serving().await
}

/// Starts `synod` in the test's folder. Its messages go to the file `log`.
fn spawn(daemons: &Daemons, line: &str, log: &str) -> Child {
    let mut synod = Command::from(command("synod"));
    synod.current_dir(&daemons.folder).arg("--cluster").arg(&daemons.file).arg("--deadline-ms=25s");
    synod.args(line.split(' ')).stderr(File::create(daemons.folder.join(log)).unwrap());
    synod.stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
}

async fn says(daemons: &Daemons, log: &str, text: &str) {
    let has_said = async |daemons: &Daemons| fs::read_to_string(daemons.folder.join(log)).ok()?.find(text);
    daemons.wait_for(&format!("{log} to say {text:?}"), has_said).await;
}

/// Waits for a command that succeeds. Returns its output.
async fn succeeds(daemons: &Daemons, child: Child, log: &str) -> Vec<u8> {
    let output = child.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{}", fs::read_to_string(daemons.folder.join(log)).unwrap());
    output.stdout
}

fn keys(mut reader: Reader<impl std::io::Read>) -> Vec<KeyValue> {
    let records = std::iter::from_fn(|| reader.records().unwrap()).flatten();
    let keys = records.map(|(key, record)| KeyValue { key, record }).collect();
    reader.finish().unwrap();
    keys
}

fn archived(directory: &Path, until: Moment) -> Option<Reader<File>> {
    let (base, replay) = archive::recover_to(directory, until).ok()?;
    Some(Reader::new(base).ok()?.with_replay(Some(replay)))
}

/// Makes a backup while `meanwhile` runs, which changes no key. Checks it, and the carried archive.
async fn is_saved(daemons: &mut Daemons, client: &Client, meanwhile: impl AsyncFnOnce(&mut Daemons)) {
    let revision = client.put("step", "next").await.unwrap().value;
    let backup = spawn(daemons, "backup -", "backup.log");
    meanwhile(daemons).await;
    let (backup, right) =
        (succeeds(daemons, backup, "backup.log").await, all(client.list(KeyRange::all())).await);
    assert!(keys(Reader::new(&backup[..]).unwrap()) == right, "I10");
    let carried = async |daemons: &Daemons| archived(&daemons.folder.join("far"), Moment::Revision(revision));
    assert!(keys(daemons.wait_for("the carried archive", carried).await) == right, "I23");
}

#[tokio::test(flavor = "multi_thread")]
async fn i23_backups_archives_and_restores_end_right_whatever_else_happens() {
    let mut daemons = formed("combined", (1, 1, 1), TUNING).await;
    let (old, folder) = (client(&daemons), daemons.folder.clone());
    // A cluster that has never had a slot.
    assert!(
        ended(&synod(&daemons, &["backup", folder.join("empty").to_str().unwrap()]).await, 0)
            .contains("0 keys")
    );
    fs::create_dir(folder.join("far")).unwrap();
    fs::write(folder.join("carry"), "cp $1 far/part && mv far/part far/$2").unwrap();
    let _archiver = spawn(
        &daemons,
        "archive near --finish-every=0 --base-every=2s --carry=sh\tcarry\t%p\t%f",
        "archive.log",
    );
    says(&daemons, "archive.log", "archiving").await;
    overwrite(&old, 0).await;
    let (first, revision) =
        (all(old.list(KeyRange::all())).await, old.put("k0", "later").await.unwrap().value);
    ended(&synod(&daemons, &["role", "add", "later"]).await, 0);

    // A pipe stalls for longer than `snapshot_keep_ms`, and during all other backups.
    let mut stalled = spawn(&daemons, "backup -", "stalled.log");
    let begun = stalled.stdout.as_mut().unwrap().read_u8().await.unwrap();
    daemons.wait_for("a snapshot", async |it| crate::learners::learner(it, L[1]).await?.serving).await;
    // A large delete, and a size limit that the keys exceed.
    let puts = |part| (0..1_000).map(move |key| Action::put(format!("many/{part}/{key}"), "v"));
    try_join_all((0..5).map(|part| old.txn(puts(part).fold(Txn::new(), Txn::then)))).await.unwrap();
    let (delete, during) = (
        Txn::new().then(Action::Delete(KeyRange::prefix("many/"))),
        spawn(&daemons, "backup -", "delete.log"),
    );
    old.txn(delete).await.unwrap();
    let count = keys(Reader::new(&succeeds(&daemons, during, "delete.log").await[..]).unwrap()).len();
    assert!([100, 5_100].contains(&count), "I10: {count} keys");
    is_saved(&mut daemons, &old, async |_| old.limit_total_bytes(1_000).await.unwrap()).await;
    ended(&synod(&daemons, &["backup", folder.join("over-limit").to_str().unwrap()]).await, 0);
    old.limit_total_bytes(0).await.unwrap();
    // Two learners join, in a reconfiguration.
    is_saved(&mut daemons, &old, async |daemons| {
        let add = vec![daemons.start_new(L[2]), daemons.start_new(L[3])];
        daemons.change(&Edit { add, ..Edit::default() }).await;
    })
    .await;
    sleep(Duration::from_millis(1_100)).await;
    let rest = succeeds(&daemons, stalled, "stalled.log").await;
    assert!(keys(Reader::new(&[&[begun], &rest[..]].concat()[..]).unwrap())[1..] == first[1..], "I10");
    // The only learner of the cluster file is down.
    daemons.stop(L[1]).await;
    is_saved(&mut daemons, &old, async |_| {}).await;
    // All are down, and one comes back that lags.
    daemons.stop(L[2]).await;
    daemons.stop(L[3]).await;
    says(&daemons, "archive.log", "waiting to retry").await;
    daemons.start(L[1]);
    is_saved(&mut daemons, &old, async |daemons| daemons.start(L[2])).await;
    // The archive has each moment's roles, although later bases have the same revision.
    let far = folder.join("far");
    assert_eq!(
        [0, 1].map(|more| {
            let reader =
                archived(&far, Moment::Revision(synod_protocol::Revision(revision.0 + more))).unwrap();
            reader.rights().roles.len()
        }),
        [0, 1],
        "I23: roles"
    );
    daemons
        .wait_for("carried copies without a hole", async |_| {
            (archive::verify(&far).ok()?.len() == 1).then_some(())
        })
        .await;

    // The quorum is lost, and the learner that comes back lags.
    let right = all(old.list(KeyRange::all())).await;
    daemons.stop(L[2]).await;
    let last = old.put("step", "last").await.unwrap();
    daemons.stop(AcceptorId(1)).await;
    daemons.start(L[3]);
    for _ in 0..3 {
        let stale = succeeds(&daemons, spawn(&daemons, "backup --stale -", "stale.log"), "stale.log").await;
        assert_eq!(backup::verify(&stale[..]).unwrap().summary.revision, last.value, "not the newest state");
    }
    says(&daemons, "stale.log", "l2 may have a newer state").await;
    says(&daemons, "stale.log", " ago, at 2").await;
    daemons.kill_all();
    is_restored(&far, &folder.join("over-limit"), &right).await;
}

/// Restores the carried archive into a cluster with a size limit, whose members change meanwhile.
async fn is_restored(far: &Path, over_limit: &Path, right: &[KeyValue]) {
    let mut daemons = formed("combined-restore", (1, 1, 1), TUNING).await;
    let new = client(&daemons);
    let revision = right.iter().map(|it| it.record.stamp.modified).max().unwrap();
    // This base has no size limit, unlike one that the archiver may have made while there was one.
    let bases = far.read_dir().unwrap().map(|file| file.unwrap().path());
    let mut bases: Vec<_> = bases.filter(|path| path.extension().is_some_and(|it| it == "backup")).collect();
    bases.sort();
    bases[1..].iter().for_each(|base| fs::remove_file(base).unwrap());
    let line = format!("restore {} --at {revision}", far.display());
    new.limit_total_bytes(100_000).await.unwrap();
    assert!(!spawn(&daemons, &line, "full.log").wait().await.unwrap().success());
    says(&daemons, "full.log", "raise it with `synod admin limit`").await;
    assert!(
        ended(&synod(&daemons, &["backup", far.join("half").to_str().unwrap()]).await, 1)
            .contains("because a backup is being restored")
    );
    new.limit_total_bytes(0).await.unwrap();

    let add = vec![daemons.start_new(L[2])];
    daemons.change(&Edit { add, ..Edit::default() }).await;
    daemons.stop(L[1]).await;
    daemons.stop(AcceptorId(1)).await;
    let restore = spawn(&daemons, &format!("{line} --deadline-ms=1s"), "restore.log");
    says(&daemons, "restore.log", "waiting to retry").await;
    says(&daemons, "restore.log", "l1 doesn't answer").await;
    daemons.start(AcceptorId(1));
    let (add, remove) = (vec![daemons.start_new(L[3])], vec![L[1].into()]);
    daemons.change(&Edit { add, remove, ..Edit::default() }).await;
    succeeds(&daemons, restore, "restore.log").await;
    assert!(all(new.list(KeyRange::all())).await == right, "I23");

    // An earlier run has set the backup's own limit, which its keys exceed.
    let mut daemons = formed("combined-limit", (1, 1, 1), TUNING).await;
    client(&daemons).limit_total_bytes(1_000).await.unwrap();
    // Of the cluster file's members, only the acceptor is left.
    let add = vec![daemons.start_new(ProposerId(2)), daemons.start_new(L[2])];
    daemons.change(&Edit { add, ..Edit::default() }).await;
    daemons.kill(ProposerId(1));
    daemons.kill(L[1]);
    let said = ended(&synod(&daemons, &["restore", over_limit.to_str().unwrap()]).await, 0);
    assert!(said.contains("the restored storage quota is 1000"), "{said}");
    succeeds(&daemons, spawn(&daemons, "backup -", "backup.log"), "backup.log").await;
    crate::archives::archiver(&daemons, &[]).await;
}
