//! Generations of a cluster (I25). Each takes writes of users with and without rights, while
//! leases, the size limit and the members change. Then a disaster strikes, and a restore or a
//! recovery makes the next one: interrupted at random steps, and run again, also after it has
//! finished. Some begin with a [rollback](crate::rollback) of all hosts beside an archiver.
//!
//! The [`witnesses`] live through all of it, and the [`ledger`] has what the writers were told.

mod ledger;
mod logins;
mod witnesses;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use synod_admin::membership::{self, Edit, MemberAddress};
use synod_backup::archive::{self, Moment};
use synod_backup::backup::{self, Reader, Target};
use synod_backup::recovery::{ExamineOptions, RecoveryError, Rescue, examine};
use synod_backup::restore::{self, RestoreError, load};
use synod_client::{Client, Options};
use synod_protocol::message::KeyRange;
use synod_protocol::rights::{Access, Actor, RightsChange};
use synod_protocol::{AcceptorId, ClientId, ClusterVersion, LearnerId, NodeId, ProposerId};
use synod_test_cluster::VirtualCluster;
use tokio::time::{sleep, timeout};

use crate::daemons::set_engines;
use crate::parameters::{Engines, each_of};
use crate::rollback::Scene;
use crate::seeds;
use ledger::{Keys, Ledger, PREFIX};
use witnesses::Witnesses;

const GENERATIONS: u32 = 3;
const DEADLINE: Duration = Duration::from_secs(60);
/// The time in which calls in flight end, and restarted processes are back.
const CALM: Duration = Duration::from_secs(3);
/// The hosts of the writers, and of the operator's commands.
const WRITERS: ClientId = ClientId(1);
const OPERATOR: ClientId = ClientId(2);
/// The proposer that a reconfiguration adds.
const NEWCOMER: ProposerId = ProposerId(9);

#[test]
fn i25_generations_of_a_cluster_show_only_states_that_existed_and_admit_what_they_lack() {
    seeds::for_several_seeds(4, async || {
        let mut random = StdRng::seed_from_u64(seeds::seed());
        let _caps = random.random_bool(0.5).then(seeds::small_caps);
        let mut world = World::start(random).await;
        let witnesses = Witnesses::start(&world.hosts);
        for generation in 0..GENERATIONS {
            let files = seeds::folder().join(format!("generation-{generation}"));
            fs::create_dir(&files).unwrap();
            witnesses.await_token().await;
            if world.random.random_bool(0.3) {
                // A client that had seen the lost history couldn't tell that it is gone.
                let scene = Scene::draw(&mut world.random);
                witnesses.miss(&world.hosts, Box::pin(scene.play(&world.hosts, &files))).await;
            }
            world.live(&files).await;
            world.strike().await;
            let plan = if world.random.random_bool(0.7) {
                world.plan_recovery(&files).await
            } else {
                world.plan_restore(&files)
            };
            world.load(&plan, &witnesses).await;
        }
        witnesses.await_token().await;
        witnesses.check(&world.ledger).await;
    });
}

/// How the next generation is made.
struct Plan {
    /// A backup or an archive.
    path: PathBuf,
    is_recovery: bool,
    bump: Option<u64>,
}

struct World {
    hosts: VirtualCluster,
    random: StdRng,
    ledger: Ledger,
    /// The cluster version of this generation.
    version: ClusterVersion,
    /// The file from which a recovery has made this generation.
    rescue: Option<PathBuf>,
    /// Whether logins are on, and backups may be gateways' snapshots.
    has_logins: bool,
    /// The users whose passwords a real etcd is owed.
    known_to_etcd: BTreeSet<&'static str>,
}

impl World {
    async fn start(mut random: StdRng) -> World {
        let version = random.random_range(2..=ClusterVersion::NEWEST.number());
        let checkpoint_bytes = [2_000, 20_000, 1 << 28][random.random_range(0..3)];
        let builder =
            VirtualCluster::builder().members(3, 1, 2).directory(seeds::folder()).settings(&format!(
                "[settings]\ninitial_cluster_version = {version}\n\
             [tuning]\nsegment_bytes = 65536\nchunk_bytes = 1000\ncheckpoint_bytes = {checkpoint_bytes}"
            ));
        let engines = each_of("ENGINE", &[Engines::Memory, Engines::Mixed, Engines::Disk]);
        let hosts = set_engines(builder, engines).start().await;
        for (client, member) in
            [WRITERS, OPERATOR].into_iter().flat_map(|it| hosts.members().map(move |to| (it, to)))
        {
            hosts.link(client, member).both_ways().delay(Duration::from_millis(random.random_range(1..4)));
        }
        // It has a host from now on, though it may never start.
        hosts.address(NEWCOMER);
        let client = hosts.client();
        let (user, role) = (|name: &str| name.to_string(), || "writer".to_string());
        for change in [
            RightsChange::AddRole { role: role() },
            RightsChange::Grant { role: role(), keys: KeyRange::prefix(PREFIX), access: Access::ReadWrite },
            RightsChange::AddUser { user: user("alice"), password: None },
            RightsChange::AddUser { user: user("bob"), password: None },
            RightsChange::Give { user: user("alice"), role: role() },
        ] {
            client.change_rights(change).await.unwrap();
        }
        let mut ledger = Ledger::default();
        for _ in 0..12 {
            ledger.put(&client, 10, None).await;
        }
        client.close().await.unwrap();
        let has_logins = random.random_bool(0.5);
        if has_logins {
            logins::switch_on(&hosts).await;
        }
        let known_to_etcd = if version >= 5 { logins::USERS.into() } else { BTreeSet::new() };
        World {
            hosts,
            random,
            ledger,
            has_logins,
            known_to_etcd,
            version: ClusterVersion::new(version).unwrap(),
            rescue: None,
        }
    }

    fn connect(&self, host: ClientId, user: Option<&str>) -> impl Future<Output = Client> + use<> {
        let actor = user.map(|user| Actor::User(user.into()));
        let mut cluster = self.hosts.config().clone();
        cluster.settings.initial_cluster_version = self.version;
        self.hosts.run_on(host, async { Client::acting_for(actor, cluster, Options { deadline: DEADLINE }) })
    }

    /// The life of one generation, which leaves a backup and an archive in `files`. It ends in the
    /// middle of a call.
    async fn live(&mut self, files: &Path) {
        let mut writers = Vec::new();
        for user in [None, Some("alice"), Some("bob")] {
            writers.push(self.connect(WRITERS, user).await);
        }
        self.write(&writers).await;
        self.back_up(&writers[0], &files.join("monday.backup")).await;
        self.write(&writers).await;
        self.write_with_archiver(&writers, &files.join("archive")).await;
        self.write(&writers).await;
        let cut = Duration::from_millis(self.random.random_range(0..8));
        let _unanswered = timeout(cut, self.ledger.call(&writers, &mut self.random)).await;
    }

    async fn back_up(&mut self, client: &Client, file: &Path) {
        if self.has_logins && self.random.random_bool(0.8) {
            logins::save_snapshot(&self.hosts, file).await;
            let hashes = Reader::of_file(File::open(file).unwrap()).unwrap().etcd_passwords();
            assert!(
                hashes.len() >= self.known_to_etcd.len(),
                "I25: etcd would lack one of {:?}",
                self.known_to_etcd
            );
        } else {
            let slot = backup::linearizable_slot(client).await.unwrap();
            backup::back_up(self.hosts.config(), Target::file(file, false).unwrap(), slot, |_| {})
                .await
                .unwrap();
        }
    }

    async fn write_with_archiver(&mut self, writers: &[Client], directory: &Path) {
        let day = Duration::from_secs(86_400);
        let finish_every = Duration::from_millis(self.random.random_range(100..3_000));
        let settings = archive::Settings {
            directory: directory.into(),
            base_every: day,
            keep: None,
            carry: None,
            finish_every,
        };
        let (cluster, client) = (self.hosts.config().clone(), self.connect(OPERATOR, None).await);
        let is_killed = self.random.random_bool(0.5);
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let stopped = async { stopped.await.unwrap() };
        let mut archiver = Box::pin(archive::run(&cluster, &client, &settings, stopped, &|_| {}));
        let writes = async {
            while archive::verify(directory).is_err() {
                sleep(Duration::from_millis(100)).await;
            }
            self.write(writers).await;
            sleep(Duration::from_millis(self.random.random_range(0..1_500))).await;
            self.write(writers).await;
        };
        tokio::select! {
            biased;
            () = writes => {}
            ended = &mut archiver => panic!("the archiver has ended: {ended:?}"),
        }
        if !is_killed {
            stop.send(()).unwrap();
            archiver.await.unwrap();
        }
    }

    /// Some calls, and perhaps a change of the cluster.
    async fn write(&mut self, writers: &[Client]) {
        for _ in 0..self.random.random_range(0..12) {
            self.ledger.call(writers, &mut self.random).await;
        }
        let edit = match self.random.random_range(0..12) {
            0 => {
                let id = AcceptorId(self.random.random_range(1..=3));
                self.hosts.wipe(id);
                self.hosts.start(id);
                Edit { replace: vec![(id, None)], ..Edit::default() }
            }
            1 => {
                self.hosts.start(NEWCOMER);
                let member = MemberAddress { node: NEWCOMER.into(), address: self.hosts.address(NEWCOMER) };
                Edit { add: vec![member], ..Edit::default() }
            }
            2..=4 => {
                // Their last checkpoints let the acceptors drop the log.
                for learner in [1, 2].map(LearnerId) {
                    self.hosts.shut_down(learner).await;
                    self.hosts.start(learner);
                }
                return sleep(CALM).await;
            }
            _ => return,
        };
        membership::reconfigure(self.hosts.config(), &edit, DEADLINE, |_| {}).await.unwrap();
    }

    fn stop_all(&self) {
        self.hosts.members().chain([NEWCOMER.into()]).for_each(|node| self.hosts.stop(node));
    }

    /// Stops everything, and destroys a majority of the acceptors' disks, or all learners', or
    /// both.
    async fn strike(&mut self) {
        self.stop_all();
        self.hosts.stop(WRITERS);
        let (loses_quorum, loses_learners) =
            [(true, false), (false, true), (true, true)][self.random.random_range(0..3)];
        let survivor = AcceptorId(self.random.random_range(1..=3));
        for node in self.hosts.members() {
            let is_lost = match node {
                NodeId::Acceptor(id) => loses_quorum && id != survivor,
                _ => loses_learners || self.random.random_bool(0.3),
            };
            if is_lost {
                self.hosts.wipe(node);
            }
        }
    }

    fn plan_restore(&mut self, files: &Path) -> Plan {
        let path = files.join(if self.random.random_bool(0.5) { "monday.backup" } else { "archive" });
        let (file, options) = open(&path);
        self.ledger.go_back_to(keys_in(file, options));
        self.rescue = None;
        Plan {
            path,
            is_recovery: false,
            bump: [None, Some(0), Some(1_000_000)][self.random.random_range(0..3)],
        }
    }

    /// Examines the survivors, as processes or as directories, and checks the report.
    async fn plan_recovery(&mut self, files: &Path) -> Plan {
        // A backup of cluster version 2 doesn't name its cluster.
        let has_backup = self.version > ClusterVersion::V2 && self.random.random_bool(0.5);
        let mut paths = Vec::from_iter(has_backup.then(|| files.join("monday.backup")));
        if !has_backup || self.random.random_bool(0.5) {
            paths.push(files.join("archive"));
        }
        if self.random.random_bool(0.4) {
            // It is an archive of release 0.1.1.
            let all = files.join("archive").read_dir().unwrap().map(|entry| entry.unwrap().path());
            all.filter(|path| path.extension() == Some("state".as_ref()))
                .for_each(|it| fs::remove_file(it).unwrap());
        }
        paths.extend(self.rescue.take().filter(|_| self.random.random_bool(0.5)));
        let are_running = self.random.random_bool(0.5);
        for node in self.hosts.members() {
            let Some(directory) = self.hosts.data_dir(node).filter(|it| it.exists()) else { continue };
            if are_running {
                self.hosts.start(node);
            } else {
                paths.push(directory);
            }
        }
        sleep(CALM).await;
        let save = |rescue: Rescue, name: &str| {
            let report = fs::read_to_string(rescue.save(&files.join(name)).unwrap()).unwrap();
            let (file, options) = open(&files.join(name));
            (report, keys_in(file, options))
        };
        let (report, keys) = save(
            examine(self.hosts.config(), &paths, ExamineOptions { certain_only: true, ..Default::default() })
                .await
                .unwrap(),
            "certain.backup",
        );
        self.ledger.check_certain(&report, &keys);
        let (report, keys) =
            save(examine(self.hosts.config(), &paths, Default::default()).await.unwrap(), "rescue.backup");
        self.ledger.check_recovered(&report, keys);
        self.rescue = Some(files.join("rescue.backup"));
        Plan { path: files.join("rescue.backup"), is_recovery: true, bump: None }
    }

    /// Starts empty processes, and loads the next generation.
    async fn load(&mut self, plan: &Plan, witnesses: &Witnesses) {
        self.stop_all();
        witnesses.begin_load();
        self.hosts.members().chain([NEWCOMER.into()]).for_each(|node| self.hosts.wipe(node));
        let least = if self.random.random_bool(0.3) { ClusterVersion::NEWEST } else { ClusterVersion::V6 };
        self.version = self.version.max(least);
        if plan.bump == Some(0) {
            witnesses.allow_lower_token();
        }
        self.hosts.members().for_each(|node| self.hosts.start(node));
        sleep(Duration::from_millis(self.random.random_range(0..2_000))).await;
        for _ in 0..self.random.random_range(0..4) {
            let cut =
                Duration::from_millis(1 << self.random.random_range(3..11)).mul_f64(self.random.random());
            let _interrupted = timeout(cut, self.run_command(plan)).await;
            self.hosts.stop(OPERATOR);
            if self.random.random_bool(0.3) {
                let node = self.hosts.members().nth(self.random.random_range(0..6)).unwrap();
                self.hosts.stop(node);
                self.hosts.start(node);
            }
            sleep(CALM).await;
        }
        self.run_command(plan).await;
        sleep(CALM).await;
        assert!(self.run_command(plan).await, "a command that has finished loads the cluster again");
        self.hosts.stop(OPERATOR);

        let client = self.hosts.client().with_deadline(DEADLINE);
        assert_eq!(
            witnesses::list(&client).await.unwrap().0,
            self.ledger.current(),
            "the cluster has other keys than its file"
        );
        client.limit_total_bytes(0).await.unwrap();
        client.close().await.unwrap();
        if self.has_logins {
            let user = logins::USERS[self.random.random_range(1..3)];
            logins::log_in(&self.hosts, user).await;
            self.known_to_etcd.extend((self.version >= ClusterVersion::V5).then_some(user));
        }
    }

    /// Runs `synod admin recover` or `synod restore`. Returns whether it says that it had finished.
    async fn run_command(&mut self, plan: &Plan) -> bool {
        let recovers = plan.is_recovery && self.random.random_bool(0.7);
        let (cluster, client) = (self.hosts.config(), self.connect(OPERATOR, None).await);
        let command = async {
            if recovers {
                let rescue = examine(cluster, std::slice::from_ref(&plan.path), Default::default()).await?;
                if rescue.finished_in(cluster).await.is_some() {
                    return Ok(true);
                }
                rescue.check_target(cluster).await?;
                return rescue.restore(&client, |_| {}).await.map(|_| false);
            }
            let (file, mut options) = open(&plan.path);
            options.bump = plan.bump;
            match load(&client, file, options, |_: &str| {}).await {
                Ok(loaded) => Ok(loaded.was_finished),
                // The lock's holder writes as soon as it can.
                Err(RestoreError::WrittenSince(_)) => Ok(true),
                Err(error) => Err(RecoveryError::from(error)),
            }
        };
        self.hosts.run_on(OPERATOR, command).await.unwrap()
    }
}

/// Opens a backup, or the end of an archive.
fn open(path: &Path) -> (File, restore::Plan) {
    if !path.is_dir() {
        return (File::open(path).unwrap(), restore::Plan::default());
    }
    let (file, replay) = archive::recover_to(path, Moment::Latest).unwrap();
    (file, restore::Plan { replay: Some(replay), ..Default::default() })
}

/// The writers' keys in a backup.
fn keys_in(file: File, options: restore::Plan) -> Keys {
    let mut reader = Reader::of_file(file).unwrap().with_replay(options.replay);
    let records = std::iter::from_fn(|| reader.records().unwrap()).flatten();
    records.filter(|(key, _)| key.starts_with(PREFIX.as_bytes())).collect()
}
