//! Survivors that don't fit each other: from another cluster, another history, or an earlier
//! recovery.

use std::fs;
use std::path::PathBuf;

use synod_engine::CheckpointWriter;
use synod_engine::checkpoint_files::CheckpointFiles;
use synod_journal::Directory;
use synod_protocol::command::{BatchBuilder, BatchVersion};
use synod_protocol::{ClusterId, LearnerId};
use tempfile::TempDir;

use super::*;
use crate::recovery::budget::Budget;
use crate::recovery::votes::tests::acceptor;

/// The id of the cluster that is recovered.
const OWN: u32 = 7;

/// The values of a cluster's slots.
struct Log(Vec<Value>);

/// A log with a put in each slot, of a key and at a second, which is also its value. The first slot
/// opens a session with `nonce`.
fn log_at(rules: BatchVersion, nonce: u128, puts: &[(&str, u64)]) -> Log {
    let value = |(sequence, (key, second)): (u64, &(&str, u64))| {
        let (mut batch, value) = (BatchBuilder::default(), second.to_le_bytes());
        if sequence == 1 {
            batch.push(&Command::Open { nonce });
        }
        let opened_ms = if rules >= BatchVersion::V6 { puts[0].1 as u32 * 1_000 } else { 0 };
        let (session, operation) = (
            SessionId { slot: Slot(1), position: opened_ms + 1 },
            Operation::Put { key: key.as_bytes(), value: &value[..] },
        );
        batch.push(&Command::Call(Call { session, sequence, lowest: 1, operation }));
        BatchHeader { time_us: second * 1_000_000, rules }
            .prepend_to(&[batch.finish().0], &mut Default::default())
    };
    Log((1..).zip(puts).map(value).collect())
}

fn log(puts: &[(&str, u64)]) -> Log {
    log_at(BatchVersion::NEWEST, 1, puts)
}

impl Log {
    fn state(&self, slot: u64) -> StateMachine<MemoryStorage> {
        let mut machine = StateMachine::new(Limits::default(), MemoryStorage::default());
        (1..=slot).zip(&self.0).for_each(|(slot, value)| drop(machine.apply(Slot(slot), value)));
        machine
    }
}

/// The survivors of a test.
struct Scene {
    survivors: Survivors,
    folder: TempDir,
}

impl Scene {
    fn new() -> Scene {
        Scene { survivors: Survivors::new(Limits::default()).unwrap(), folder: tempfile::tempdir().unwrap() }
    }

    fn named(mut self) -> Scene {
        self.survivors.identify("a member", ClusterId(OWN.into())).unwrap();
        self
    }

    /// An acceptor that holds the log from slot `first` to `last`.
    fn acceptor(mut self, log: &Log, first: u64, last: u64) -> Scene {
        let id = self.survivors.acceptors.len() as u16 + 1;
        let mut votes = acceptor(id, last, &Vec::from_iter((first..=last).map(|slot| (slot, 1, ""))));
        votes.votes.iter_mut().for_each(|(slot, vote)| vote.value = log.0[slot.0 as usize - 1].clone());
        self.survivors.add_votes(format!("a{id}"), votes);
        self.named()
    }

    fn quorum(self, log: &Log, first: u64, last: u64) -> Scene {
        self.acceptor(log, first, last).acceptor(log, first, last)
    }

    fn write(&self, log: &Log, slot: u64, digits: Option<u32>) -> PathBuf {
        let path = self.folder.path().join(format!("{}.backup", self.survivors.states.len()));
        let mut writer = BackupWriter::new(File::create(&path).unwrap()).unwrap();
        writer
            .chunk(&log.state(slot).snapshot().of_cluster(digits).chunk(&Cursor::start(), u64::MAX).bytes)
            .unwrap();
        writer.finish().unwrap();
        path
    }

    fn learner(mut self, log: &Log, slot: u64) -> Scene {
        let (file, machine) = (File::open(self.write(log, slot, None)).unwrap(), log.state(slot));
        let state = Candidate::new(
            format!("l{}", self.survivors.states.len() + 1),
            Source::Backup(file, 0),
            Slot(slot),
        );
        self.survivors
            .states
            .push(Candidate { hash: Some(machine.state_hash()), ..state }.dated(machine.time_us()));
        self.named()
    }

    fn file(mut self, path: PathBuf) -> Scene {
        paths::read_states(&mut self.survivors, &[path]).unwrap();
        self
    }

    fn backup(self, log: &Log, slot: u64, digits: Option<u32>) -> Scene {
        let path = self.write(log, slot, digits);
        self.file(path)
    }

    /// Checks that the report or the error has all of `parts`.
    async fn says(self, parts: &[&str]) {
        self.says_with(false, parts).await;
    }

    async fn says_with(self, certain_only: bool, parts: &[&str]) {
        let text =
            rebuild(self.survivors, certain_only).await.map_or_else(|it| it.to_string(), |it| it.report());
        parts.iter().for_each(|part| assert!(text.contains(part), "no {part:?} in:\n{text}"));
    }
}

const PUTS: [(&str, u64); 4] = [("a", 10), ("b", 20), ("c", 30), ("d", 40)];

#[tokio::test]
async fn s12_a_rolled_back_quorum_proves_nothing_and_its_votes_are_not_mixed_with_another_history() {
    let (own, fork) = (log(&PUTS), log(&[("a", 10), ("x", 25)]));
    Scene::new().learner(&own, 2).quorum(&own, 1, 3).says(&["nothing: a quorum"]).await;
    Scene::new().learner(&own, 2).quorum(&own, 1, 1).says(&["perhaps writes after"]).await;
    Scene::new()
        .learner(&fork, 2)
        .quorum(&own, 1, 3)
        .says(&["disagree about what was chosen in slot 2"])
        .await;
}

#[tokio::test]
async fn s12_states_at_different_slots_are_compared_by_their_hashes_or_else_their_keys() {
    // Below cluster version 3, no time gives a fork away.
    let log = |puts: &[(&str, u64)]| log_at(BatchVersion::V2, 1, puts);
    let (own, forked) = (log(&PUTS), ["l1 and l2 belong to different histories"]);
    let pair = |older: &Log| Scene::new().learner(older, 2).learner(&own, 4);
    pair(&own).says(&["unlinked   l1", "everything up to revision 4 "]).await;
    let linked = rebuild(pair(&own).acceptor(&own, 3, 4).survivors, false).await;
    assert!(linked.is_ok_and(|it| !it.report().contains("unlinked")));
    for second in [("x", 25), ("b", 25), ("a", 25)] {
        pair(&log(&[("a", 10), second])).says(&forked).await;
    }
    // The newer state has overwritten the key in which they differ.
    let [older, newer] = [25, 20].map(|second| log(&[("a", 10), ("a", second), ("a", 30)]));
    let pair = || Scene::new().learner(&older, 2).learner(&newer, 3);
    pair().says(&["unlinked   l1"]).await;
    pair().acceptor(&newer, 3, 3).says(&forked).await;
    Scene::new().backup(&older, 2, Some(OWN)).learner(&own, 4).says(&["different histories"]).await;
}

#[tokio::test]
async fn s12_below_cluster_version_3_votes_are_certain_only_if_something_links_them_with_the_state() {
    let [own, fork] = [[("a", 10), ("b", 20), ("c", 30)], [("a", 10), ("x", 25), ("y", 35)]]
        .map(|puts| log_at(BatchVersion::V2, 1, &puts));
    let scene = |votes: &Log, first| Scene::new().learner(&own, 2).quorum(votes, first, 3);
    scene(&own, 1).says(&["everything up to revision 3 ", "nothing: a quorum"]).await;
    scene(&fork, 1).says(&["a1, a2 and l1 belong to different histories"]).await;
    // The state has the reply to the call of its last slot.
    scene(&own, 2).says(&["everything up to revision 3 "]).await;
    let mut other_call = Log(fork.0.clone());
    other_call.0[1] = fork.0[2].clone();
    scene(&other_call, 2)
        .says(&["everything up to revision 2 ", "these votes can't be proven", "perhaps writes after"])
        .await;
}

#[tokio::test]
async fn s12_the_opening_of_a_session_links_votes_with_the_state_only_at_its_own_slot() {
    let opening_in_slot_2 = |nonce| {
        let mut log = log_at(BatchVersion::V2, 1, &[("a", 10), ("b", 20), ("c", 30)]);
        let mut batch = BatchBuilder::default();
        batch.push(&Command::Open { nonce });
        let header = BatchHeader { time_us: 20_000_000, rules: BatchVersion::V2 };
        log.0[1] = header.prepend_to(&[batch.finish().0], &mut Default::default());
        log
    };
    let scene =
        |nonce| Scene::new().learner(&opening_in_slot_2(2), 2).quorum(&opening_in_slot_2(nonce), 2, 3);
    scene(2).says(&["everything up to revision 2 "]).await;
    scene(1).says(&["everything up to revision 1 ", "these votes can't be proven"]).await;
}

#[tokio::test]
async fn a_state_that_can_not_be_loaded_stops_a_recovery_if_it_is_newer_than_the_result() {
    let own = log(&PUTS);
    let scene = Scene::new().learner(&own, 3).learner(&own, 1);
    fs::write(scene.folder.path().join("0.backup"), "damaged").unwrap();
    scene.says(&["the result ends at slot 1", "add --without l1"]).await;
}

#[tokio::test]
async fn a_backup_that_names_its_cluster_is_used_only_for_that() {
    let (own, other) = (log(&PUTS), log_at(BatchVersion::NEWEST, 2, &PUTS));
    let scene = || Scene::new().learner(&own, 2);
    scene().backup(&own, 4, Some(OWN)).says(&["everything up to revision 4 "]).await;
    scene().backup(&other, 4, Some(8)).says(&["another cluster", "base       l1", "up to revision 2 "]).await;
    Scene::new().backup(&own, 2, Some(OWN)).backup(&other, 4, Some(8)).says(&["different clusters"]).await;
}

#[tokio::test]
async fn a_backup_that_names_no_cluster_neither_wins_nor_is_certain_unless_a_vote_ties_it() {
    let [own, other] = [1, 2].map(|nonce| log_at(BatchVersion::V2, nonce, &PUTS));
    let with = |scene: Scene| scene.backup(&other, 3, None);
    with(Scene::new().learner(&own, 2))
        .says(&["no cluster ID, and may be from another cluster; nothing"])
        .await;
    with(Scene::new().acceptor(&own, 1, 2))
        .says(&["no cluster ID, and may be from another cluster; nothing"])
        .await;
    with(Scene::new().learner(&own, 3)).says(&["base       l1"]).await;
    with(Scene::new().quorum(&own, 4, 4))
        .says(&["certain    nothing: the backup", "perhaps writes after"])
        .await;
    with(Scene::new().quorum(&own, 4, 4))
        .says_with(true, &["no survivor has the keys", "may be from another cluster than"])
        .await;
    with(Scene::new().backup(&own, 2, None)).says(&["certain    nothing: the backup"]).await;
    with(Scene::new()).says(&["Make sure that it is the right one", "everything up to revision 3 "]).await;
    with(Scene::new().acceptor(&other, 1, 2)).says(&["everything up to revision 3 "]).await;
}

#[tokio::test]
async fn a_backup_that_contradicts_the_votes_or_their_times_is_not_used() {
    let (old, restored) = (log(&PUTS), log_at(BatchVersion::NEWEST, 2, &[("a", 90), ("b", 91), ("c", 92)]));
    let scene = || Scene::new().backup(&old, 3, None);
    scene().acceptor(&restored, 1, 1).says(&["an earlier time", "base       the first slot"]).await;
    scene().learner(&restored, 1).says(&["an earlier time", "base       l2"]).await;
    scene().acceptor(&restored, 2, 3).says(&["conflicts with the acceptors' votes"]).await;
}

#[tokio::test]
async fn a_saved_recovery_is_only_as_certain_as_its_report_says() {
    let (own, perhaps) = (log(&PUTS), log(&[("a", 10), ("x", 25)]));
    let mut first = Scene::new().learner(&perhaps, 1).acceptor(&perhaps, 2, 2);
    let votes = &mut first.survivors.acceptors[0];
    votes.held = Slot(1);
    votes.votes.values_mut().for_each(|vote| vote.is_held = false);
    let path = first.folder.path().join("rescue.backup");
    let report = rebuild(first.survivors, false).await.unwrap().save(&path).unwrap();
    let saved = || Scene::new().file(path.clone());
    saved().says(&["everything up to revision 1 ", "2 keys"]).await;
    saved().learner(&own, 1).says(&["2 keys"]).await;
    saved()
        .learner(&own, 1)
        .quorum(&own, 2, 3)
        .says(&["base       l2", "everything up to revision 3 "])
        .await;
    saved().quorum(&own, 2, 3).says(&["perhaps writes after"]).await;

    let (text, unknown) = (
        fs::read_to_string(&report).unwrap(),
        ["certain    nothing: this backup was saved by a recovery", "2 keys"],
    );
    // Without its facts, the report is read as 0.1.3 reads it.
    let facts = crate::recovery::report_file::read(&path).unwrap();
    fs::write(&report, text.split_once(" facts 1 ").unwrap().0).unwrap();
    assert_eq!(crate::recovery::report_file::read(&path).unwrap(), facts);

    fs::write(&report, text.replace(" facts 1 ", " facts 2 ")).unwrap();
    let refusal = paths::read_states(&mut Scene::new().survivors, std::slice::from_ref(&path));
    assert!(refusal.is_err_and(|error| error.to_string().contains("format 2")));

    fs::write(&report, text.replace(r#""certain":1"#, r#""certain":2"#)).unwrap();
    saved().says(&["last line is corrupt", "certain    nothing: this backup was saved by a recovery"]).await;

    fs::write(&report, text.split_once("uncertain").unwrap().0).unwrap();
    saved().says(&unknown).await;
    fs::remove_file(&report).unwrap();
    saved().says(&unknown).await;
    saved().says_with(true, &["no survivor has the keys", "FILE.report"]).await;
    saved().learner(&own, 1).says(&["are newer", "has later writes than", "add --without"]).await;
}

#[tokio::test]
async fn a_base_that_can_not_be_loaded_gives_way_to_the_next() {
    let own = log(&PUTS);
    let scene = Scene::new().learner(&own, 3).learner(&own, 1).acceptor(&own, 2, 4);
    fs::write(scene.folder.path().join("0.backup"), "damaged").unwrap();
    scene.says(&["not used   l1", "base       l2", "everything up to revision 4 "]).await;
}

#[tokio::test]
async fn checkpoints_that_do_not_fit_the_memory_are_recovered_through_a_store() {
    for (memory_bytes, is_stored) in [(1 << 30, false), (100, true)] {
        let mut scene = Scene::new();
        scene.survivors.budget = Budget(memory_bytes);
        let path = scene.folder.path().join("l1");

        let options = checkpoint_files::Options::new(LearnerId(1), Limits::default(), 0);
        let (mut files, _) = CheckpointFiles::open(Directory::open(&path).unwrap(), options).unwrap();
        files.begin(log(&PUTS).state(2).snapshot(), ClusterId(OWN.into()), false).unwrap();
        while files.is_writing() {
            files.step().unwrap();
        }
        drop(files);

        let scene = scene.file(path).quorum(&log(&PUTS), 1, 4);
        assert_eq!(matches!(scene.survivors.states[0].source, Source::Store(_)), is_stored);
        scene.says(&["nothing: a quorum"]).await;
    }
}
