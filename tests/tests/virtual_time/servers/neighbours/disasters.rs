//! S13 and I25 through a series of disasters. Each is followed by a restore or a recovery without
//! flags, from any earlier backup, on some of the old hosts. Lost hosts return, and restores are
//! rehearsed. Meanwhile an application holds a lock and watches a key.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use synod_admin::bootstrap;
use synod_backup::restore::{self, Plan, RestoreError};
use synod_client::{Client, KeyRange, Options, Revision};
use tokio::time::{sleep, timeout};

use super::applications::{BOUND, NEWS, watch_news};
use super::pool::{HOSTS, Kind, PRODUCTION, Pool, Start, Unit};
use super::{BRIEF, Caller, PATIENT, World};
use crate::parameters::each_of;
use crate::seeds::for_several_seeds;

/// A backup names its cluster and that cluster's source, which links any three successive loads.
const LOADS: usize = 3;
/// No lock expires during a test.
const TTL: Duration = Duration::from_secs(600);

/// The application, and what it remembers.
struct Application {
    client: Client,
    token: u64,
    revision: Revision,
}

impl Application {
    async fn write(&mut self, count: usize) {
        for _ in 0..count {
            let revision = self.client.put(NEWS, "").await.unwrap().value;
            assert!(revision > self.revision, "I25: revision {revision} follows {}", self.revision);
            self.revision = revision;
        }
    }

    async fn lock(&mut self, name: String) -> synod_client::Lock {
        let lock = self.client.lock(name, TTL).await.unwrap();
        let token = lock.token().0;
        assert!(token > self.token, "I25: the fencing token falls from {} to {token}", self.token);
        self.token = token;
        lock
    }
}

impl World {
    async fn restore_alone_on(&self, host: u16, backup: &Path) -> Result<(), RestoreError> {
        self.pool.start(&Unit::new(PRODUCTION, host, &[host], Start::Joiner));
        let client = Client::connect(self.pool.file(PRODUCTION, &[host]), Options { deadline: PATIENT });
        restore::load(&client, File::open(backup).unwrap(), Plan::default(), |_: &str| {}).await.map(drop)
    }

    async fn rehearse(&mut self, backup: &Path) {
        let host =
            if self.members.len() > 1 && self.random.random() { self.any_member() } else { self.free_host() };
        tracing::info!(host, "TEST: a rehearsal");
        let result = self.restore_alone_on(host, backup).await;
        sleep(BRIEF).await;
        self.pool.kill(host);

        if let Some(member) = self.members.get(&host) {
            assert!(
                matches!(result, Err(RestoreError::Claimed(_))),
                "S13: at a member's address: {result:?}"
            );
            self.pool.start(member);
        } else {
            result.unwrap();
        }
        for host in self.hosts() {
            assert_eq!(self.pool.error(host), None, "S13: a rehearsal has stopped production");
        }
    }

    /// Loses all hosts but one, and loads a new cluster there.
    async fn lose_and_load(&mut self, backup: &Path) {
        let survivor = self.any_member();
        let mut hosts = vec![survivor];
        if self.random.random() {
            hosts.extend((1..=HOSTS).filter(|host| !self.members.contains_key(host)).take(2));
        }
        let way = self.random.random_range(0..5);
        tracing::info!(?hosts, way, ?backup, "TEST: a disaster");

        match way {
            0 | 1 => self.restore_on(&hosts, backup).await,
            2 => self.recover_on(&hosts).await,
            3 => {
                // The new cluster is formed before the restore, by its servers or by its operator.
                self.start_over(PRODUCTION, &hosts, Start::Founder);
                self.start_members().await;
                if self.pool.kind == Kind::Daemons {
                    bootstrap::form(&self.file(), PATIENT, |_, _| {}).await.unwrap();
                }
                self.operator().get("who").await.unwrap();
                let file = File::open(backup).unwrap();
                restore::load(&self.operator(), file, Plan::default(), |_: &str| {}).await.unwrap();
                self.rename().await;
            }
            _ => {
                self.start_over(PRODUCTION, &hosts, Start::Joiner);
                self.start_members().await;
                let rescue =
                    synod_backup::recovery::examine(&self.file(), &[backup.into()], Default::default()).await;
                rescue.unwrap().restore(&self.operator(), |_| {}).await.unwrap();
                self.rename().await;
            }
        }
    }

    /// Starts the units of an earlier cluster on the hosts that are free. If that cluster has a
    /// member at the address of a current one, they must stop.
    async fn let_return(&mut self, earlier: &[Unit]) {
        let (taken, free): (Vec<_>, Vec<_>) =
            earlier.iter().partition(|it| self.members.contains_key(&it.id));
        if taken.is_empty() {
            return;
        }

        tracing::info!(?free, "TEST: lost hosts return");
        free.iter().for_each(|unit| self.pool.start(unit));
        if self.pool.kind == Kind::Daemons && 2 * free.len() <= earlier.len() {
            // Without a quorum, a proposer joins no cluster, and a learner may lack its roster. The
            // acceptor relies on both. So they may keep waiting, but must not attract a client.
            sleep(BRIEF).await;
        } else {
            for unit in &free {
                self.has_stopped(unit.id).await;
            }
        }
        Caller::of(self.pool.file(PRODUCTION, &earlier[0].hosts)).is_served_by(&self.who).await;
        free.iter().for_each(|unit| self.pool.kill(unit.id));
    }
}

#[test]
fn s13_restores_and_recoveries_reuse_no_revision_and_stop_the_clusters_that_they_replace() {
    for_several_seeds(4, async || {
        let kind = each_of("DEPLOYMENT", &[Kind::Servers, Kind::Daemons]);
        let mut world = World::without_callers(Pool::new(kind, false), &[1, 2, 3]).await;
        let client = Client::connect(world.file(), Options { deadline: PATIENT });
        let mut application = Application { client, token: 0, revision: Revision::ZERO };
        let mut backups: Vec<PathBuf> = Vec::new();
        let mut generations: Vec<Vec<Unit>> = Vec::new();

        for load in 0..LOADS {
            application.write(world.random.random_range(1..4)).await;
            if backups.is_empty() || world.random.random() {
                backups.push(world.save(false).await);
            }
            application.write(world.random.random_range(1..4)).await;
            let lock = application.lock(format!("lock-{load}")).await;
            let watch = watch_news(&application.client).await;

            if world.random.random_bool(0.4) {
                let backup = backups.choose(&mut world.random).unwrap();
                Box::pin(world.rehearse(backup)).await;
                assert!(!lock.is_lost() && !watch.is_finished(), "S13: a rehearsal has disturbed a client");
            }

            // A recovery needs the survivor's disks to have the cluster's state.
            sleep(BRIEF).await;
            generations.push(world.members.values().cloned().collect());
            let backup = backups.choose(&mut world.random).unwrap();
            Box::pin(world.lose_and_load(backup)).await;
            for earlier in generations.iter().rev().take(2) {
                Box::pin(world.let_return(earlier)).await;
            }

            let follower = Caller::Client(application.client.with_deadline(BRIEF));
            assert!(follower.is_served_in_time(&world.who).await, "S13: the application is left behind");
            timeout(BOUND, lock.lost()).await.expect("S13: a lock is held across two histories");
            let end = timeout(BOUND, watch).await.expect("a watch hangs").unwrap();
            end.expect_err("S13: a watch goes on in another history");

            // A watch that resumes from the lost history is refused, even if its revision exists.
            let seen = application.revision;
            application.write(8).await;
            let resumed = application.client.watch(KeyRange::one(NEWS)).after(seen).next().await;
            assert!(resumed.is_err(), "I25: a watch skips the load: {resumed:?}");
        }
        drop(application.lock("last".into()).await);
    });
}

#[test]
fn s13_members_in_etcd_mode_stop_at_a_restore_on_one_of_their_hosts() {
    for_several_seeds(1, async || {
        let mut world = World::without_callers(Pool::new(Kind::LikeEtcd, false), &[1, 2, 3]).await;
        let backup = world.save(false).await;
        let old = world.members.clone();
        world.restore_on(&[1], &backup).await;

        [2, 3].iter().for_each(|host| world.pool.start(&old[host]));
        for host in [2, 3] {
            world.has_stopped(host).await;
        }
        assert!(world.gateway(1).is_served_in_time(&world.who).await);
    });
}

#[test]
fn s13_with_tls_a_restore_at_a_members_address_may_have_another_id() {
    for_several_seeds(2, async || {
        let kind = each_of("DEPLOYMENT", &[Kind::Servers, Kind::Daemons]);
        let mut world = World::without_callers(Pool::new(kind, true), &[1, 2, 3]).await;
        let backup = world.save(false).await;

        // Until they are swapped back, the number 1 stands for host 3.
        world.pool.swap_hosts(1, 3);
        let result = world.restore_alone_on(1, &backup).await;
        assert!(matches!(result, Err(RestoreError::Claimed(_))), "S13: at a member's address: {result:?}");

        [2, 3].iter().for_each(|host| world.pool.kill(*host));
        world.restore_alone_on(1, &backup).await.unwrap();
        world.pool.swap_hosts(1, 3);

        [1, 2].iter().for_each(|host| world.pool.start(&world.members[host]));
        for host in [1, 2] {
            world.has_stopped(host).await;
        }
    });
}

#[test]
fn s13_a_rehearsal_stays_a_copy_when_a_member_moves_to_its_host() {
    for_several_seeds(1, async || {
        let kind = each_of("DEPLOYMENT", &[Kind::Servers, Kind::Daemons, Kind::LikeEtcd]);
        let mut world = World::new(kind, false, &[1, 2, 3]).await;
        let backup = world.save(false).await;

        let production = (std::mem::take(&mut world.members), world.who.clone());
        world.restore_on(&[4], &backup).await;
        let copy = world.members[&4].clone();
        (world.members, world.who) = production;
        world.pool.kill(4);

        // The host becomes a member, and then starts the rehearsal's unit again.
        world.add_member(4).await;
        world.pool.start(&copy);
        for restarted in [None, Some(2)] {
            restarted.inspect(|host| world.pool.start(&world.members[host]));
            sleep(4 * BRIEF).await;
            assert_eq!([1, 2, 3].map(|host| world.pool.error(host)), [None, None, None], "S13");
            assert!(world.try_calls(&[1, 2, 3]).await, "S13: a rehearsal has disturbed a client");
        }

        // A restore that follows the move does replace the cluster.
        let old = world.members.clone();
        world.restore_on(&[4], &backup).await;
        [1, 2, 3].iter().for_each(|host| world.pool.start(&old[host]));
        for host in [1, 2, 3] {
            world.has_stopped(host).await;
        }
    });
}
