//! A random history is archived in tiny files, while archiver and learner come and go. Each of its
//! revisions is read back, and the last is restored while calls fail.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::io::Errno;
use rustix::process::Signal;
use synod_backup::archive::{self, Moment};
use synod_backup::backup::Reader;
use synod_client::txn::{Action, Txn};
use synod_client::{AcceptorId, Client, KeyRange, KeyValue, LearnerId, LeaseId, Revision};
use synod_supervisor::resource_usage::ResourceUsage;
use synod_tests::{DEADLINE, Daemons, command};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::{archiver, files, replace};
use crate::backups::{client, ended};
use crate::history::{all, now_us, overwrite};
use crate::io_errors::switch::Switch;

/// All keys at each revision.
type History = BTreeMap<Revision, Vec<KeyValue>>;

async fn leases(client: &Client) -> Vec<(LeaseId, u64)> {
    client.leases().await.unwrap().iter().map(|it| (it.lease, it.ttl_ms)).collect()
}

async fn change(client: &Client, random: &mut StdRng, history: &mut History) {
    for step in 0..8 {
        client.grant(Duration::from_secs(random.random_range(1_000..2_000))).await.unwrap();
        let lease = leases(client).await.choose(random).unwrap().0;
        let (key, first) = (|number: u32| format!("k{number:02}"), random.random_range(0..20));
        let cleared = Txn::new().then(Action::Delete(KeyRange::range(key(first + 6), key(first + 12))));
        let txn = (first..first + 6).fold(cleared, |txn, number| {
            let value = "v".repeat(random.random_range(0..200)).into();
            txn.then(Action::Put {
                key: key(number).into(),
                value,
                lease: random.random_bool(0.7).then_some(lease),
            })
        });
        let revision = client.txn(txn).await.unwrap().value.revision.unwrap();
        history.insert(revision, all(client.list(KeyRange::all())).await);
        if step % 3 == 0 {
            client.revoke(lease).await.unwrap();
        }
    }
}

fn has_all_from(directory: &Path, history: &History, first: Revision) {
    for (revision, right) in history.range(first..) {
        let (base, replay) = archive::recover_to(directory, Moment::Revision(*revision)).expect("I23");
        let mut reading = Reader::new(base).unwrap().with_replay(Some(replay));
        let records = std::iter::from_fn(|| reading.records().unwrap()).flatten();
        assert_eq!(
            Vec::from_iter(records.map(|(key, record)| KeyValue { key, record })),
            *right,
            "I23: {revision}"
        );
    }
    assert_eq!(archive::verify(directory).unwrap().len(), 1, "I23: a hole");
}

async fn stop(mut archiver: Child) {
    synod_tests::signal(archiver.id().unwrap(), Signal::TERM);
    assert!(timeout(DEADLINE, archiver.wait()).await.unwrap().unwrap().success());
}

fn synod(daemons: &Daemons, line: &str) -> std::process::Command {
    let mut synod = command("synod");
    synod.current_dir(&daemons.folder).arg("--cluster").arg(&daemons.file).args(line.split(' '));
    synod
}

#[tokio::test]
async fn i23_every_revision_comes_back_and_only_what_is_too_old_goes() {
    let _caps = synod_tests::small_caps();
    let mut daemons =
        Daemons::prepare("archive-random", (1, 1, 1), "[tuning]\nsegment_bytes = 1048576\nchunk_bytes = 512");
    replace(&mut daemons).await;
    let (old, directory) = (client(&daemons), daemons.folder.join("archive"));
    let (mut random, mut history, mut based) =
        (StdRng::seed_from_u64(daemons.seed), History::new(), Vec::new());
    for count in 1..=3 {
        let mut running = archiver(&daemons, &["--base-every=1ms"]).await;
        daemons.wait_for("a base", async |_| files(&directory, "backup").get(count - 1).map(drop)).await;
        based.push(history.keys().last().copied().unwrap_or_default());
        running.kill().await.unwrap();
        change(&old, &mut random, &mut history).await;
        daemons.kill(LearnerId(1));
        daemons.start(LearnerId(1));
    }
    let running = archiver(&daemons, &[]).await;
    change(&old, &mut random, &mut history).await;
    stop(running).await;
    has_all_from(&directory, &history, Revision::ZERO);
    assert!(files(&directory, "changes").len() > 3, "I14: files of changes don't end");
    for path in [files(&directory, "backup"), files(&directory, "changes")].concat() {
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o77, 0, "A7: others may read {path:?}");
    }

    // The last hour needs the second base, and all that follows it.
    for (path, hours) in files(&directory, "backup").iter().zip([3, 2]) {
        let stem = path.to_str().unwrap().rsplit_once('-').unwrap().0;
        fs::rename(path, format!("{stem}-{}.backup", now_us() - hours * 3_600_000_000)).unwrap();
    }
    let oldest = ["backup", "changes"].map(|kind| files(&directory, kind).remove(0));
    let running = archiver(&daemons, &["--keep=1h"]).await;
    daemons.wait_for("old files to go", async |_| oldest.iter().all(|it| !it.exists()).then_some(())).await;
    stop(running).await;
    has_all_from(&directory, &history, based[1]);

    let granted = leases(&old).await;
    replace(&mut daemons).await;
    let new = client(&daemons);
    new.compact(Revision::ZERO).await.unwrap();
    let (base, replay) = archive::recover_to(&directory, Moment::Latest).unwrap();
    let plan = synod_backup::restore::Plan { replay: Some(replay), ..Default::default() };
    let hasty = new.with_deadline(Duration::from_secs(1));
    let mut restore = Box::pin(synod_backup::restore::load(&hasty, base, plan, |_: &str| {}));
    // The restore takes one step at a time, until the first keys are there. Then calls fail.
    while crate::learners::learner(&daemons, LearnerId(1)).await.is_none_or(|it| it.keys == 0) {
        assert!(futures::poll!(&mut restore).is_pending());
    }
    daemons.kill(AcceptorId(1));
    timeout(Duration::from_millis(1_500), &mut restore)
        .await
        .expect_err("I23: a restore ends without a quorum");
    daemons.kill_all();
    daemons.start_all();
    restore.await.unwrap();
    assert_eq!(
        (all(new.list(KeyRange::all())).await, leases(&new).await),
        (history.pop_last().unwrap().1, granted),
        "I23"
    );
}

#[tokio::test]
async fn i23_only_what_is_synced_counts_as_saved_and_learners_then_let_it_go() {
    let mut daemons = Daemons::prepare(
        "archive-syncs",
        (1, 1, 1),
        "[tuning]\nsegment_bytes = 1048576\nhistory_bytes = 100000",
    );
    replace(&mut daemons).await;
    let (client, directory) = (client(&daemons), daemons.folder.join("archive"));
    archiver(&daemons, &[]).await.kill().await.unwrap();
    for round in 0..8 {
        overwrite(&client, round).await;
    }
    let failing = |line: &str| {
        let mut synod = synod(&daemons, &format!("--deadline-ms=30s {line}"));
        let switch = Switch::new(&mut synod, "sync", Errno::IO.raw_os_error(), &directory);
        switch.set(true);
        (synod, switch)
    };
    ended(&failing("backup archive/saved").0.output().unwrap(), 1);
    assert!(File::open(directory.join("saved")).is_err(), "I23: a backup has its name before it is synced");

    let history_bytes = || ResourceUsage::of(0, &daemons.data_dir(LearnerId(1)).join("past")).disk_bytes;
    daemons.wait_for("the history to be kept", async |_| (history_bytes() > 2_000_000).then_some(())).await;
    let (archiver, switch) = failing("archive archive");
    let mut running = Command::from(archiver).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(running.stderr.take().unwrap()).lines();
    let line = timeout(DEADLINE, lines.next_line()).await.unwrap().unwrap().unwrap();
    assert!(line.contains("waiting to retry"), "I23: no sync has worked, but: {line}");
    switch.set(false);
    let is_let_go = async |_: &Daemons| {
        client.put("more", vec![0; 500]).await.unwrap();
        (history_bytes() < 2_000_000).then_some(())
    };
    daemons.wait_for("I14: the learner to let go of what is archived", is_let_go).await;
    stop(running).await;
    assert_eq!(archive::verify(&directory).unwrap().len(), 1, "I23: a hole");
}
