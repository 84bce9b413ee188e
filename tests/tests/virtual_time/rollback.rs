//! All hosts are reverted together, beside an archiver (I23). The second history has as many slots
//! and revisions as the first, wherever a scene allows that.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use synod_backup::archive::{self, ArchiveError, Moment};
use synod_backup::backup::Reader;
use synod_client::rights::RightsChange;
use synod_client::{Client, KeyRange, Revision};
use synod_store::history::{History, HistoryPosition};
use synod_test_cluster::VirtualCluster;
use tokio::time::sleep;

use crate::daemons::{copy, new_host};
use crate::{Daemons, for_seeds};

const PREFIX: &str = "rollback/";
/// The time in which restarted hosts serve, and an archiver has caught up.
const CALM: Duration = Duration::from_secs(8);

/// What the archiver does while the hosts restart.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Archiver {
    Runs,
    /// It reaches the cluster again when that has passed the archive's end.
    IsCutOff,
    /// It starts again by then.
    IsDown,
}

/// What the archive has of the time after the hosts' snapshots.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Tail {
    Changes,
    OnlyBase,
    /// Slots that change nothing.
    IdleSlots,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Scene {
    /// Otherwise the hosts only restart, and the archiver must go on.
    reverts: bool,
    archiver: Archiver,
    tail: Tail,
    compacts: bool,
}

const ARCHIVERS: [Archiver; 3] = [Archiver::Runs, Archiver::IsCutOff, Archiver::IsDown];
const TAILS: [Tail; 3] = [Tail::Changes, Tail::OnlyBase, Tail::IdleSlots];

impl Scene {
    pub(crate) fn draw(random: &mut StdRng) -> Scene {
        Scene {
            reverts: random.random_bool(0.7),
            archiver: ARCHIVERS[random.random_range(0..3)],
            tail: TAILS[random.random_range(0..3)],
            compacts: random.random_bool(0.3),
        }
    }

    /// Plays the scene with an archive of its own, and leaves no key behind.
    pub(crate) async fn play(self, hosts: &VirtualCluster, folder: &Path) {
        let stage = Stage::new(hosts, folder);
        if self.tail != Tail::OnlyBase {
            stage.archive_during(&hosts.client(), stage.write("shared", "shared")).await.unwrap();
        }
        stage.restart(copy).await;
        if self.tail != Tail::IdleSlots {
            stage.write("forked", "first").await;
        }

        let host = new_host();
        let client = hosts.client_on(host);
        let first_history = async {
            // Both histories end their changes before the archive's last slot.
            stage.use_slots(10).await;
            sleep(CALM).await;
        };
        let second_history = async {
            if self.archiver == Archiver::IsCutOff {
                hosts.isolate(host);
            }
            stage
                .restart(|directory, snapshot| {
                    if self.reverts {
                        copy(snapshot, directory)
                    }
                })
                .await;
            stage.write("forked", "second").await;
            stage.use_slots(30).await;
            let newest = stage.write("later", "second").await;
            if self.compacts {
                hosts.client().compact(newest).await.unwrap();
            }
            hosts.heal();
        };
        let ended = if self.archiver == Archiver::IsDown {
            stage.archive_during(&client, first_history).await.unwrap();
            second_history.await;
            stage.archive_during(&hosts.client(), async {}).await
        } else {
            let both = async {
                first_history.await;
                second_history.await;
            };
            let both = hosts.run_on(new_host(), both);
            hosts.run_on(host, stage.archive_during(&client, both)).await
        };
        hosts.stop(host);

        self.check(&stage, ended).await;
        let client = hosts.client();
        let mut keys = client.list(KeyRange::prefix(PREFIX));
        while let Some(found) = keys.next().await.unwrap() {
            client.delete(found.key).await.unwrap();
        }
    }

    async fn check(self, stage: &Stage<'_>, ended: Result<(), ArchiveError>) {
        let again = stage.archive_during(&stage.hosts.client(), async {}).await;
        let context = format!("{self:?}\n{}", stage.log.borrow());
        for ended in [ended, again] {
            if self.reverts {
                assert!(
                    matches!(ended, Err(ArchiveError::OtherCluster)),
                    "I23: two histories: {ended:?}: {context}"
                );
            } else {
                assert!(ended.is_ok(), "I23: its own history is refused: {ended:?}: {context}");
            }
        }

        // A base can't be compared with the cluster once its revision is compacted.
        let is_unverified = !self.reverts && self.compacts && self.tail == Tail::OnlyBase;
        let windows = archive::verify(&stage.directory).unwrap();
        assert_eq!(windows.len(), 1 + usize::from(is_unverified), "I23: gaps: {context}");
        let (base, replay) = archive::recover_to(&stage.directory, Moment::Latest).unwrap();
        let mut reader = Reader::of_file(base).unwrap().with_replay(Some(replay));
        let records = std::iter::from_fn(|| reader.records().unwrap()).flatten();
        let of_second = records.filter(|(_, record)| record.value == "second").count();
        assert_eq!(of_second, if self.reverts { 0 } else { 6 }, "I23: two histories: {context}");
    }
}

struct Stage<'a> {
    hosts: &'a VirtualCluster,
    directory: PathBuf,
    log: RefCell<String>,
}

impl<'a> Stage<'a> {
    fn new(hosts: &'a VirtualCluster, folder: &Path) -> Stage<'a> {
        Stage { hosts, directory: folder.join("rolled-back"), log: RefCell::default() }
    }

    /// Runs an archiver from before `events` until after them. A base is due after each change.
    async fn archive_during(&self, client: &Client, events: impl Future) -> Result<(), ArchiveError> {
        let second = Duration::from_secs(1);
        let directory = self.directory.clone();
        let settings = archive::Settings {
            directory,
            base_every: second,
            keep: None,
            carry: None,
            finish_every: second,
        };
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let events = async {
            sleep(2 * second).await;
            events.await;
            sleep(CALM).await;
            drop(stop);
        };
        let report = |line: &str| *self.log.borrow_mut() += &format!("{line}\n");
        let archiver =
            archive::run(self.hosts.config(), client, &settings, async { _ = stopped.await }, &report);
        tokio::join!(Box::pin(archiver), Box::pin(events)).0
    }

    /// Kills all hosts, calls `between` with each directory and its snapshot, and starts them.
    async fn restart(&self, between: impl Fn(&Path, &Path)) {
        self.hosts.members().for_each(|node| self.hosts.stop(node));
        sleep(Duration::from_secs(1)).await;
        for directory in
            self.hosts.members().filter_map(|node| self.hosts.data_dir(node)).filter(|it| it.exists())
        {
            between(&directory, &directory.with_extension("snapshot"));
        }
        self.hosts.members().for_each(|node| self.hosts.start(node));
        sleep(Duration::from_secs(3)).await;
    }

    /// The last put is the same in every history.
    async fn write(&self, name: &str, value: &'static str) -> Revision {
        let client = self.hosts.client();
        for number in 0..3 {
            client.put(format!("{PREFIX}{name}/{number}"), value).await.unwrap();
        }
        let revision = client.put(format!("{PREFIX}{name}"), "").await.unwrap().value;
        client.close().await.unwrap();
        revision
    }

    async fn use_slots(&self, count: usize) {
        let client = self.hosts.client();
        for _ in 0..count {
            client.delete("absent").await.unwrap();
        }
        client.close().await.unwrap();
    }
}

async fn play_all(reverts: bool) {
    for (archiver, tail) in ARCHIVERS.into_iter().flat_map(|archiver| TAILS.map(|tail| (archiver, tail))) {
        let daemons = Daemons::formed("rollback", (1, 1, 1)).await;
        let scene = Scene { reverts, archiver, tail, compacts: archiver == Archiver::IsDown };
        scene.play(&daemons.hosts, &daemons.folder).await;
    }
}

#[test]
fn i23_an_archive_ends_when_all_hosts_are_reverted() {
    for_seeds(async || play_all(true).await);
}

#[test]
fn i23_an_archive_goes_on_when_all_hosts_only_restart() {
    for_seeds(async || play_all(false).await);
}

#[test]
fn i23_an_archive_that_an_earlier_release_has_joined_is_not_called_sound() {
    for_seeds(async || {
        let daemons = Daemons::formed("joined", (1, 1, 1)).await;
        let stage = Stage::new(&daemons.hosts, &daemons.folder);
        stage.archive_during(&daemons.client(), stage.write("first", "first")).await.unwrap();
        let end = archive::verify(&stage.directory).unwrap()[0].end;
        let files = stage.directory.read_dir().unwrap().map(|entry| entry.unwrap().path());
        let last = files
            .filter(|path| path.extension().is_some_and(|it| it == "changes" || it == "open"))
            .max()
            .unwrap();
        let pages = std::fs::read(&last).unwrap();

        for (revision, windows) in [(end.revision, 1), (end.revision.next(), 2)] {
            let page = History::new(HistoryPosition { revision, ..end }, 1_000)
                .archive_page(end.spot, 1_000)
                .unwrap();
            std::fs::write(&last, [&pages[..], &page.to_bytes()].concat()).unwrap();
            assert_eq!(archive::verify(&stage.directory).unwrap().len(), windows);
        }
    });
}

#[test]
fn s9_a_client_that_outlives_a_revert_shares_its_session_with_nobody() {
    for_seeds(async || {
        let daemons = Daemons::formed("sessions", (1, 1, 1)).await;
        let stage = Stage::new(&daemons.hosts, &daemons.folder);
        stage.restart(copy).await;
        let old = daemons.client();
        let lost = old.put("lost", "").await.unwrap();
        stage.restart(|directory, snapshot| copy(snapshot, directory)).await;
        let new = daemons.client();
        assert_eq!(new.put("kept", "").await.unwrap().slot, lost.slot, "both sessions begin in one slot");

        for (number, client) in [&new, &old, &old, &new].into_iter().enumerate() {
            let key = format!("key{number}");
            match client.put(key.clone(), "").await {
                Ok(_) => {
                    assert!(new.get(key).await.unwrap().value.is_some(), "S9: an acknowledged put is lost")
                }
                Err(error) => assert_eq!(number, 1, "only the lost session's call may fail: {error}"),
            }
        }
    });
}

#[test]
fn i23_a_base_is_continued_only_with_its_own_roles_and_leases() {
    for_seeds(async || {
        for (reverts, has_role) in [(true, true), (true, false), (false, true), (false, false)] {
            let daemons = Daemons::formed("keyless", (1, 1, 1)).await;
            let stage = Stage::new(&daemons.hosts, &daemons.folder);
            let change = async |role: &str| {
                let client = daemons.client();
                if has_role {
                    client.change_rights(RightsChange::AddRole { role: role.into() }).await.unwrap();
                } else {
                    client.grant(Duration::from_secs(3_600)).await.unwrap();
                }
            };
            stage.restart(copy).await;
            change("first").await;
            stage.archive_during(&daemons.client(), async {}).await.unwrap();

            stage
                .restart(|directory, snapshot| {
                    if reverts {
                        copy(snapshot, directory)
                    }
                })
                .await;
            stage.use_slots(30).await;
            change("second").await;
            let ended = stage.archive_during(&daemons.client(), async {}).await;
            assert_eq!(ended.is_err(), reverts, "I23: two histories: {}", stage.log.borrow());
        }
    });
}
