//! What lies between the steps of a restore or a recovery, in its second run, and in the second
//! disaster, as the commands show it.

use std::io::Write;

use flate2::write::GzEncoder;
use serde_json::json;
use synod_client::{CallError, Consistency, Failure, Refusal};

use super::*;
use crate::gateway::program::Gateway;

/// The clock from which loaded clusters continue has passed this revision.
const CLOCK: Revision = Revision(1_000_000_000_000);
const LOADING: CallError = CallError::Failed(Failure::Refused(Refusal::Restoring));

/// Replaces all processes by empty ones. The old directories end up in `old`.
async fn start_anew(daemons: &mut Daemons, old: &str) {
    daemons.kill_all();
    fs::create_dir(daemons.folder.join(old)).unwrap();
    for node in daemons.nodes().into_iter().filter(|node| daemons.data_dir(*node).exists()) {
        fs::rename(daemons.data_dir(node), daemons.folder.join(format!("{old}/{node}"))).unwrap();
    }
    start(daemons, &daemons.nodes()).await;
}

#[tokio::test]
async fn a_loading_cluster_shows_nothing_and_either_command_finishes_it_with_the_skip() {
    for version in [2, 4] {
        let settings = format!("[settings]\ninitial_cluster_version = {version}\n");
        let mut daemons = prepare(&format!("loading-{version}"), (1, 1, 1), &settings);
        start(&mut daemons, &[A[0].into(), ProposerId(1).into(), L[0].into()]).await;
        synod(&daemons, "admin form", 0).await;
        put(&daemons, 1, 5).await.close().await.unwrap();
        synod(&daemons, "backup monday.backup", 0).await;
        let mut packed = GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(&fs::read(daemons.folder.join("monday.backup")).unwrap()).unwrap();
        fs::write(daemons.folder.join("monday.gz"), packed.finish().unwrap()).unwrap();

        // A small size limit breaks the recovery off without a race.
        start_anew(&mut daemons, "old").await;
        synod(&daemons, "admin form", 0).await;
        daemons.wait_until_serving().await;
        says(&synod(&daemons, "restore monday.gz", 1).await, &["nothing was changed", "synod admin upgrade"]);
        synod(&daemons, "admin upgrade", 0).await;
        client(&daemons).limit_total_bytes(30).await.unwrap();
        says(&synod(&daemons, "admin recover --yes monday.gz", 1).await, &["the cluster is full"]);
        let client = client(&daemons);
        for consistency in [Consistency::Linearizable, Consistency::Stale] {
            assert_eq!(client.record("key-0", consistency).await, Err(LOADING), "a get shows a fragment");
            assert_eq!(client.list(KeyRange::all()).with(consistency).next().await, Err(LOADING));
        }
        assert_eq!(client.put("k", "v").await, Err(LOADING));
        assert!(LOADING.is_retryable());
        let mut watch = client.watch(KeyRange::all()).after(Revision(5));
        says(&synod(&daemons, "status", 0).await, &["2 keys so far", "`synod admin recover` again"]);
        says(&synod(&daemons, "backup half.backup", 1).await, &["because a backup is being restored"]);
        says(&synod(&daemons, "admin limit", 0).await, &["of 30 bytes"]);
        let status = Gateway::start(&daemons.file).ask("maintenance/status", json!({})).await;
        let errors = status["errors"].as_array().unwrap();
        assert_eq!((errors.len(), &errors[0]), (2, &json!(Refusal::Restoring.to_string())), "{status}");
        assert!(errors[1].to_string().contains("alarm:NOSPACE"), "{status}");

        synod(&daemons, "admin limit --total-bytes off", 0).await;
        // The skip of the first run is recorded.
        synod(&daemons, "restore monday.backup --bump-revision 0", 0).await;
        let next = client.put("next", "1").await.unwrap().value;
        assert!(next > CLOCK, "a restore has ended a recovery without its skip");
        assert!(matches!(watch.next().await, Err(CallError::Failed(Failure::Compacted { .. }))));
        assert!(!synod(&daemons, "status", 0).await.contains("loading"));
    }
}

#[tokio::test]
async fn i25_a_second_disaster_is_recovered_from_its_own_survivors_or_they_are_left_out_by_name() {
    let mut daemons = prepare("second-disaster", (3, 1, 1), "");
    daemons.bring_up().await;
    put(&daemons, 1, 2).await.close().await.unwrap();
    synod(&daemons, "admin place a1 --site east", 0).await;
    start_anew(&mut daemons, "first").await;
    let report = synod(&daemons, "admin recover --save rescue.backup first", 0).await;
    says(&report, &["dropped", "a1 site east"]);
    assert!(!report.contains("not used"), "{report}");
    says(&synod(&daemons, "admin recover --save rescue.backup no-such-path", 1).await, &["already exists"]);
    // This cluster is far ahead of the clock.
    synod(&daemons, "restore rescue.backup --bump-revision 900000000000000", 0).await;
    let last = client(&daemons).put("since", "1").await.unwrap().value;
    assert!(last > Revision(900_000_000_000_000));
    for survivors in ["rescue.backup", "first"] {
        says(&synod(&daemons, &format!("admin recover --yes {survivors}"), 0).await, &["already finished"]);
    }

    until_held(&daemons, &A[..1]).await;
    [A[1], A[2]].into_iter().for_each(|id| daemons.kill(id));
    let second = synod(&daemons, "admin recover --save second.backup rescue.backup", 0).await;
    says(
        &second,
        &["the earlier one from which this one was loaded", &format!("3 keys at revision {last} ")],
    );
    says(&synod(&daemons, "admin recover --yes rescue.backup", 1).await, &["have data", "--save FILE"]);
    let back = "admin recover --save back.backup first";
    says(&synod(&daemons, back, 1).await, &["newer than the result", "add --without a1,l1"]);
    says(&synod(&daemons, &format!("{back} --without a1"), 1).await, &["add --without l1"]);
    says(&synod(&daemons, &format!("{back} --without a1,one"), 1).await, &["--without one is neither"]);
    says(&synod(&daemons, &format!("{back} --without a1,l1"), 0).await, &["left out by --without", "2 keys"]);

    start_anew(&mut daemons, "second").await;
    let stopped =
        synod(&daemons, "admin recover --save stopped.backup first second --without second", 0).await;
    says(&stopped, &["all writes of the later cluster"]);
    synod(&daemons, "admin recover --yes back.backup", 0).await;
    let next = client(&daemons).put("next", "1").await.unwrap().value;
    assert!(next > last, "revision {next} was used by the cluster that was left out");
}

#[tokio::test]
async fn i25_votes_after_an_archive_have_their_outcome_under_the_limit_of_their_time() {
    let mut daemons = prepare("archived-limit", (1, 1, 1), "");
    daemons.bring_up().await;
    let old = client(&daemons);
    old.limit_total_bytes(10).await.unwrap();
    fs::create_dir(daemons.folder.join("far")).unwrap();
    let mut archiver = crate::archives::archiver(&daemons, &["--carry", "cp %p far/%f"]).await;
    old.limit_total_bytes(100).await.unwrap();
    old.put("archived", "1").await.unwrap();
    daemons.stop(L[0]).await;
    start(&mut daemons, &[L[0].into()]).await;
    wait_for_floor(&daemons, learner(&daemons, L[0]).await.unwrap().synced.0).await;
    let archived = old.put("archived", "2").await.unwrap().value;
    let end = || synod_backup::archive::verify(&daemons.folder.join("archive")).ok()?.pop();
    daemons.wait_for("the archive", async |_| end().filter(|it| it.end.revision == archived)).await;
    let pid = rustix::process::Pid::from_raw(archiver.id().unwrap().cast_signed()).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    assert!(archiver.wait().await.unwrap().success());
    let last = old.put("acknowledged", "1").await.unwrap().value;
    assert_eq!(old.put("refused", vec![0; 100]).await, Err(Failure::Refused(Refusal::FULL).into()));
    old.limit_total_bytes(30).await.unwrap();
    old.put("refused too", vec![0; 100]).await.unwrap_err();
    until_held(&daemons, &A[..1]).await;
    daemons.kill(L[0]);
    lose(&daemons, [L[0]]);

    let exact = synod(&daemons, "admin recover --save exact.backup far", 0).await;
    says(&exact, &[&format!("everything up to revision {last} "), "nothing: a quorum", "2 keys"]);
    let states = contents(&daemons.folder.join("far")).into_keys();
    states
        .filter(|path| path.extension() == Some("state".as_ref()))
        .for_each(|it| fs::remove_file(it).unwrap());
    let doubtful = synod(&daemons, "admin recover --save doubtful.backup far", 0).await;
    says(&doubtful, &["3 keys", "put refused too: the cluster is full", "missing    perhaps"]);
}

#[tokio::test]
async fn a_finished_restore_is_told_from_one_that_was_followed_by_a_grant() {
    let mut daemons = prepare("restored-twice", (1, 1, 1), "");
    daemons.bring_up().await;
    let writer = put(&daemons, 1, 2).await;
    writer.grant(Duration::from_secs(600)).await.unwrap();
    synod(&daemons, "backup monday.backup", 0).await;
    start_anew(&mut daemons, "old").await;
    synod(&daemons, "restore monday.backup", 0).await;
    says(&synod(&daemons, "restore monday.backup", 0).await, &["already restored"]);
    says(&synod(&daemons, "admin recover --yes monday.backup", 0).await, &["already finished"]);
    says(&synod(&daemons, "restore monday.backup --bump-revision 900000000000000", 1).await, &["smaller"]);
    client(&daemons).grant(Duration::from_secs(600)).await.unwrap();
    says(&synod(&daemons, "restore monday.backup", 1).await, &["written to since"]);
}
