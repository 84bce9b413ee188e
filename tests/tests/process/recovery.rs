//! The worst day: the manual's runbook after three disasters, and the smaller faults on the way.

mod generations;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use synod_admin::ScopedCluster;
use synod_admin::membership::Edit;
use synod_client::KeyRange;
use synod_protocol::message::{AcceptorStatus, Status};
use synod_protocol::{AcceptorId, LearnerId, NodeId, ProposerId, Revision};
use synod_tests::{Daemons, command, says};

use crate::backups::{client, ended};
use crate::history::all;
use crate::learners::{learner, put, wait_for_floor};

const MANUAL: &str = include_str!("../../../deploy/docs/runbooks.md");
const A: [AcceptorId; 5] = [AcceptorId(1), AcceptorId(2), AcceptorId(3), AcceptorId(4), AcceptorId(5)];
const L: [LearnerId; 3] = [LearnerId(1), LearnerId(2), LearnerId(3)];
const ON_DISK: &[&str] = &["--engine", "disk"];

fn prepare(name: &str, sizes: (u16, u16, u16), tuning: &str) -> Daemons {
    Daemons::prepare(name, sizes, &format!("[tuning]\nsegment_bytes = 65536\nchunk_bytes = 300\n{tuning}"))
}

/// Runs `synod` in the cluster's folder, and checks its exit code. Returns what it printed.
async fn synod(daemons: &Daemons, line: &str, code: i32) -> String {
    let mut synod = command("synod");
    synod.arg("--cluster").arg(&daemons.file).arg("--deadline-ms=25000").args(line.split_whitespace());
    synod.current_dir(&daemons.folder).env("TMPDIR", &daemons.folder);
    ended(&tokio::task::spawn_blocking(move || synod.output().unwrap()).await.unwrap(), code)
}

async fn acceptor(daemons: &Daemons, id: AcceptorId) -> Option<AcceptorStatus> {
    if let Status::Acceptor(status) = daemons.status(id).await? { Some(status) } else { None }
}

/// Waits until these acceptors hold every slot that any of the cluster has voted on.
async fn until_held(daemons: &Daemons, ids: &[AcceptorId]) {
    let holds_all = async |daemons: &Daemons| {
        let mut all = BTreeMap::new();
        for id in daemons.cluster.acceptors.keys() {
            all.extend(acceptor(daemons, *id).await.map(|status| (*id, status)));
        }
        let highest = all.values().map(|status| status.highest).max()?;
        ids.iter().all(|id| all.get(id).is_some_and(|status| status.held == highest)).then_some(())
    };
    daemons.wait_for("acceptors to hold all slots", holds_all).await;
}

/// Starts processes, and waits until they answer.
async fn start(daemons: &mut Daemons, nodes: &[NodeId]) {
    nodes.iter().for_each(|node| daemons.start(*node));
    for node in nodes {
        daemons.wait_for("a process to answer", async |daemons| daemons.status(*node).await).await;
    }
}

fn lose(daemons: &Daemons, nodes: impl IntoIterator<Item = impl Into<NodeId>>) {
    nodes.into_iter().for_each(|node| fs::remove_dir_all(daemons.data_dir(node)).unwrap());
}

/// Every file in and below a directory, with its bytes.
fn contents(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
    paths
        .flat_map(|path| {
            if path.is_dir() { contents(&path) } else { [(path.clone(), fs::read(path).unwrap())].into() }
        })
        .collect()
}

/// Runs the manual's commands, with this test's processes for those of systemd. The old directories
/// end up in `old`. Returns the first command's report.
async fn runbook(daemons: &mut Daemons, files: &str) -> String {
    let section =
        MANUAL.split("\n## ").find(|section| section.starts_with("Quorum is lost for good")).unwrap();
    let lines = Vec::from_iter(section.split("```").nth(1).unwrap().lines().skip(1));
    assert!(lines.len() <= 5, "{lines:?}");
    let mut report = String::new();
    for line in lines {
        match Vec::from_iter(line.splitn(2, ' '))[..] {
            ["synod", rest] if rest.contains("--save") => {
                report = synod(daemons, &rest.replace("$FILES", files), 0).await
            }
            ["synod", rest] => {
                let certain = report.lines().find(|line| line.starts_with("certain")).unwrap();
                says(&synod(daemons, rest, 1).await, &[certain, "nothing was changed", "must stay stopped"]);
                assert_eq!(acceptor(daemons, A[0]).await.unwrap().formation.disk(), None);
                says(&synod(daemons, &format!("{rest} --yes"), 0).await, &["recovered: cluster"]);
            }
            ["systemctl", rest] if rest.starts_with("stop") => daemons.kill_all(),
            ["systemctl", _] => start(daemons, &daemons.nodes()).await,
            ["mv", _] => {
                fs::create_dir(daemons.folder.join("old")).unwrap();
                for node in daemons.nodes().into_iter().filter(|node| daemons.data_dir(*node).exists()) {
                    fs::rename(daemons.data_dir(node), daemons.folder.join(format!("old/{node}"))).unwrap();
                }
            }
            _ => panic!("the runbook has an unknown command: {line}"),
        }
    }
    report
}

#[tokio::test]
async fn i25_three_of_five_acceptors_are_lost_and_the_survivors_run_with_tls_and_logins() {
    let mut daemons = prepare("three-lost", (5, 1, 2), "");
    daemons.encrypt();
    daemons.bring_up().await;
    for line in ["user add root", "user give root root", "user login on"] {
        synod(&daemons, line, 0).await;
    }
    put(&daemons, 1, 5).await.close().await.unwrap();
    daemons.stop(L[1]).await;
    let old = put(&daemons, 2, 20).await;
    let lease = old.lease(Duration::from_secs(3_600)).await.unwrap();
    let last = old.put_leased("leased", "1", lease.id()).await.unwrap().value;
    let keys = all(old.list(KeyRange::all())).await;
    until_held(&daemons, &A[3..]).await;
    daemons.kill_all();
    lose(&daemons, [A[0], A[1], A[2]]);
    start(&mut daemons, &[A[3].into(), A[4].into(), L[0].into(), L[1].into()]).await;
    says(&synod(&daemons, "admin recover --yes", 1).await, &["a4, a5, l", "--save"]);

    let report = runbook(&mut daemons, "").await;
    says(&report, &[&format!("everything up to revision {last} "), "21 keys", "perhaps writes after"]);
    let new = client(&daemons);
    assert!(all(new.list(KeyRange::all())).await == keys);
    assert!(new.rights().await.unwrap().login && new.leases().await.unwrap().len() == 1);
    assert!(new.put("next", "1").await.unwrap().value > Revision(last.0 + 1_000_000_000));
    says(&synod(&daemons, "admin recover --yes", 1).await, &["needs no recovery"]);
    says(&synod(&daemons, "admin recover old --yes", 0).await, &["has already finished"]);

    for node in [NodeId::from(A[4]), L[1].into()] {
        daemons.kill(node);
        lose(&daemons, [node]);
        fs::rename(daemons.folder.join(format!("old/{node}")), daemons.data_dir(node)).unwrap();
        daemons.start(node);
        let (code, log) = daemons.ended(node).await;
        assert_eq!(code, Some(3), "{log}");
        says(&log, &["which was replaced by cluster", "a restore or a recovery"]);
    }
}

#[tokio::test]
async fn i25_all_learners_are_lost_and_the_journals_continue_an_archive_or_name_the_gap() {
    let mut daemons = prepare("learners-lost", (3, 1, 1), "");
    daemons.bring_up().await;
    put(&daemons, 1, 3).await.close().await.unwrap();
    synod(&daemons, "backup early.backup", 0).await;
    let mut archiver = crate::archives::archiver(&daemons, &[]).await;
    let old = put(&daemons, 2, 6).await;
    // A learner's last checkpoint lets the acceptors drop the log.
    daemons.stop(L[0]).await;
    start(&mut daemons, &[L[0].into()]).await;
    wait_for_floor(&daemons, learner(&daemons, L[0]).await.unwrap().synced.0).await;
    synod(&daemons, "backup late.backup", 0).await;
    let archived = old.put("archived", "1").await.unwrap().value;
    let reaches = || {
        synod_backup::archive::verify(&daemons.folder.join("archive"))
            .ok()?
            .pop()
            .filter(|it| it.end.revision == archived)
    };
    daemons.wait_for("the archive", async |_| reaches()).await;
    archiver.kill().await.unwrap();
    old.delete("key-0").await.unwrap();
    let last = old.put("after", "1").await.unwrap().value;
    let keys = all(old.list(KeyRange::all())).await;
    until_held(&daemons, &A[..3]).await;
    daemons.kill(L[0]);
    lose(&daemons, [L[0]]);

    says(&synod(&daemons, "admin recover", 1).await, &["no survivor has the keys", "chosen in slots 1 to"]);
    let gap = synod(&daemons, "admin recover early.backup --save gap.backup", 0).await;
    says(&gap, &["no survivor has what was chosen", "put after", "3 keys at revision 3 "]);
    says(&gap, &["They sent only these: a1 from slot", "stop them"]);
    says(&synod(&daemons, "admin recover early.backup --save gap.backup", 1).await, &["already exists"]);
    let whole = synod(&daemons, "admin recover early.backup late.backup --save whole.backup", 0).await;
    says(&whole, &[&format!("everything up to revision {last} "), "nothing: a quorum"]);

    // An archive of release 0.1.1 has no state files.
    let states = contents(&daemons.folder.join("archive")).into_keys();
    states
        .filter(|path| path.extension() == Some("state".as_ref()))
        .for_each(|it| fs::remove_file(it).unwrap());
    let report = runbook(&mut daemons, "archive").await;
    says(&report, &[&format!("everything up to revision {archived} "), "delete key-0", "put after"]);
    assert!(!report.contains("nothing: a quorum"), "a replay on an archive's end is trusted:\n{report}");
    assert!(all(client(&daemons).list(KeyRange::all())).await == keys);

    // The new cluster's backup and archive are not mixed with what is left of the old one.
    let first = daemons.folder.join("first");
    fs::rename(daemons.folder.join("archive"), &first).unwrap();
    synod(&daemons, "backup new.backup", 0).await;
    crate::archives::archiver(&daemons, &[]).await.kill().await.unwrap();
    daemons.kill_all();
    for files in ["first archive", "old archive"] {
        says(&synod(&daemons, &format!("admin recover {files}"), 1).await, &["different clusters"]);
    }
    let later = synod(&daemons, "admin recover late.backup new.backup --save later.backup", 0).await;
    says(&later, &["late.backup: it belongs to another cluster, the earlier one"]);
    let mixed = "admin recover new.backup early.backup old --save mixed.backup";
    says(&synod(&daemons, mixed, 1).await, &["new.backup: another cluster, which is newer"]);
    let mixed = synod(&daemons, &format!("{mixed} --without new.backup"), 0).await;
    says(&mixed, &["new.backup: left out", "base       the backup early.backup"]);
    fs::remove_file(daemons.folder.join("rescue.backup.report")).unwrap();
    let unreported = synod(&daemons, "admin recover rescue.backup", 1).await;
    says(&unreported, &["certain    nothing: this backup was saved by a recovery"]);

    // A damaged newest base gives way to the one before, and damaged changes end the archive.
    let with =
        |kind: &str| contents(&first).into_iter().rfind(|(path, _)| path.extension() == Some(kind.as_ref()));
    let ((base, bytes), (open, changes)) = (with("backup").unwrap(), with("open").unwrap());
    let cluster = &base.file_name().unwrap().to_str().unwrap()[..8];
    fs::write(
        first.join(format!("{cluster}-0000000000099999-{archived}-1.backup")),
        &bytes[..bytes.len() - 1],
    )
    .unwrap();
    fs::remove_file(&open).unwrap();
    fs::write(open.with_extension("changes"), [&changes[..], b"damage"].concat()).unwrap();
    let damaged = synod(&daemons, "admin recover first --save damaged.backup", 0).await;
    says(
        &damaged,
        &["the backup is truncated", "is corrupt at byte", &format!("everything up to revision {archived} ")],
    );
}

#[tokio::test]
async fn i25_one_of_three_hosts_is_left_as_directories_with_an_unacknowledged_vote() {
    let mut daemons = prepare("one-host", (3, 1, 3), "");
    daemons.start_with(L[0], ON_DISK);
    daemons.bring_up().await;
    let old = put(&daemons, 1, 10).await;
    daemons
        .wait_for("all keys", async |daemons| learner(daemons, L[0]).await.filter(|it| it.keys == 10))
        .await;
    daemons.stop(L[0]).await;
    let last = old.put("later", "1").await.unwrap().value;
    until_held(&daemons, &A[..1]).await;
    [A[1], A[2]].into_iter().for_each(|id| daemons.kill(id));
    let unanswered = tokio::spawn(async move { old.put("perhaps", "1").await });
    let has_voted = async |daemons: &Daemons| acceptor(daemons, A[0]).await.filter(|it| it.highest > it.held);
    daemons.wait_for("a vote", has_voted).await;
    daemons.kill_all();
    unanswered.abort();
    lose(&daemons, [NodeId::from(A[1]), A[2].into(), L[1].into(), L[2].into()]);

    let directories = [daemons.data_dir(A[0]), daemons.data_dir(L[0])];
    let (before, files) = (
        directories.clone().map(|it| contents(&it)),
        directories.clone().map(|it| it.display().to_string()).join(" "),
    );
    let certain =
        synod(&daemons, &format!("admin recover --certain-only --save certain.backup {files}"), 0).await;
    says(&certain, &["left out: perhaps never acknowledged", "11 keys"]);
    assert!(directories.map(|it| contents(&it)) == before, "a survivor was changed");
    says(&synod(&daemons, "admin recover no-such-path", 1).await, &["no-such-path"]);

    let report = runbook(&mut daemons, &files).await;
    says(
        &report,
        &["base       l1 in", &format!("everything up to revision {last} "), "put perhaps", "12 keys"],
    );
    assert_eq!(synod(&daemons, "list --count", 0).await, "12\n");
}

#[tokio::test]
async fn s12_one_lost_vote_is_noticed_after_all_have_restarted_and_an_empty_disk_is_not_counted() {
    let mut daemons = prepare("one-vote", (3, 1, 1), "");
    daemons.bring_up().await;
    let client = put(&daemons, 1, 1).await;
    until_held(&daemons, &A[..3]).await;
    daemons.stop(A[0]).await;
    let copy = contents(&daemons.data_dir(A[0]));
    start(&mut daemons, &[A[0].into()]).await;
    client.put("k", "1").await.unwrap();
    until_held(&daemons, &A[..3]).await;
    let head = async |daemons: &Daemons, id: AcceptorId| {
        let connected = ScopedCluster::of(&daemons.cluster).connect(id.into(), synod_tests::DEADLINE).await;
        connected.unwrap().votes(synod_protocol::Slot::ZERO).await.unwrap().unwrap()
    };
    let reached = head(&daemons, A[0]).await.disk;
    for id in [A[1], A[2]] {
        let knows = async |daemons: &Daemons| {
            head(daemons, id).await.positions.all().find(|it| it.id == reached.id && *it >= reached)
        };
        daemons.wait_for("the position to be recorded", knows).await;
    }
    daemons.kill_all();
    lose(&daemons, [A[0]]);
    fs::create_dir(daemons.data_dir(A[0])).unwrap();
    copy.iter().for_each(|(path, bytes)| fs::write(path, bytes).unwrap());
    start(&mut daemons, &[A[0].into(), A[1].into()]).await;
    says(&synod(&daemons, "status", 3).await, &["no quorum", "rolled back"]);
    daemons.start_all();
    let (code, log) = daemons.ended(A[0]).await;
    assert_eq!(code, Some(3), "{log}");

    daemons.kill(A[2]);
    lose(&daemons, [A[0]]);
    start(&mut daemons, &[A[0].into()]).await;
    let edit = Edit { replace: vec![(A[0], None)], ..Edit::default() };
    synod_admin::membership::reconfigure(&daemons.cluster, &edit, Duration::from_secs(1), |_| {})
        .await
        .unwrap_err();
    says(&synod(&daemons, "status", 3).await, &["no quorum", "a1 hasn't joined", "not the one recorded"]);
}
