//! Loads the initial state of a new cluster before the member serves. The state comes from a
//! snapshot that `etcdutl` has restored. With `--force-new-cluster`, it comes from the member's own
//! data, as in `synod admin recover`.
//!
//! During the load, the roles run without a gateway, in a new directory (a *home*) called
//! `member.loading`. The steps are:
//!
//! 1. The members form a cluster. This succeeds only if their snapshots have the same content.
//! 2. The first member in the list writes that content into the cluster.
//! 3. Each member replaces its old directory with the new one.
//!
//! Until step 3, the old data is unchanged, and a restart resumes the load.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use synod_admin::ScopedCluster;
use synod_admin::bootstrap::Descent;
use synod_backup::LogReport;
use synod_backup::backup::Reader;
use synod_backup::recovery::Rescue;
use synod_backup::restore::{self, Plan, Purpose, RestoreError};
use synod_client::{Client, Options};
use synod_daemon::Failure;
use synod_gateway::member_list::{Entry, MemberList};
use synod_journal::directory::{LOCK, LockedFile};
use synod_link::host;
use synod_protocol::{Cluster, ClusterId, LearnerId, ProposerId, Stage, Succession, wire};
use tokio::time::sleep;
use tracing::{error, warn};

use super::certificates::PeerSecurity;
use super::config::MemberConfig;
use super::decision::OWN_STATE;
use super::directory::RESCUE_FILE;
use super::etcd_member::RestoredMember;
use super::files::make_directory;
use super::home::{Home, Record};
use super::plan::{self, DEFAULT_PEER_URL};
use super::roles::MemberRoles;
use crate::self_replacement::directory::AcceptorDirectory;
use crate::wait::{Wait, Waiting};

/// How long the member's own learner may take to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between two messages that tell the service manager that the member is still starting.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(5);

/// The source from which the new cluster is loaded.
#[derive(Debug)]
pub(crate) enum Source {
    Snapshot(RestoredMember),
    OwnState(Box<Home>),
}

impl Source {
    /// The clusters from which the cluster of `record` descends. `--force-new-cluster` replaces
    /// them, so their members must stop. A restore with `etcdutl` stops nobody, as in etcd.
    pub(super) fn descent(&self, record: &Record) -> Descent {
        let mut descent = Descent {
            predecessors: record.predecessors.clone(),
            sources: record.sources.clone(),
            ..Descent::default()
        };
        if let Source::OwnState(old) = self {
            let time_ms = host::unix_time().as_millis() as u64;
            descent.replaces = old.record.known.cluster;
            descent.succession = Some(Succession { time_ms, backup: None, is_recovery: true, roster: 1 });
        }
        descent
    }

    fn fingerprint(&self) -> String {
        match self {
            Source::Snapshot(restored) => restored.fingerprint.clone(),
            Source::OwnState(_) => OWN_STATE.into(),
        }
    }

    /// Validates the snapshot or recovers the old state, and creates the new home at `path`.
    pub(super) async fn prepare(&self, config: &MemberConfig, path: PathBuf) -> Result<Home> {
        let mut record = match self {
            Source::Snapshot(restored) => {
                let database = restored.database.clone();
                let value_bytes = plan::value_bytes(&config.flags);
                let content = host::spawn_blocking(move || examine_snapshot(&database, value_bytes)).await?;
                let (content, sources) = content.map_err(|why| {
                    Failure::data(format!("{}: {why:#}; nothing was changed", restored.database.display()))
                })?;

                let mut record = Record::of_founder(config, restored_members(config, restored)?, content)?;
                record.sources = sources;
                record
            }
            Source::OwnState(old) => recover(config, old, &path).await?,
        };

        record.source = Some(self.fingerprint());
        Home::create(path, record)
    }
}

/// Waits until the roles in `home` have released the locks on their directories.
pub(super) async fn wait_until_closed(home: &Home) {
    for (node, _) in home.record.own().roles() {
        wait_until_unlocked(&home.directory_of(node)).await;
    }
}

/// Waits until `directory` is unlocked. A role's background threads hold the lock for a moment
/// after the role has stopped.
async fn wait_until_unlocked(directory: &Path) {
    let is_locked = |path: &Path| {
        File::open(path).is_ok_and(|it| matches!(LockedFile(it).0.try_lock(), Err(TryLockError::WouldBlock)))
    };

    let mut waiting = Waiting::begin();
    while is_locked(directory) || is_locked(&directory.join(LOCK)) {
        synod_console::still_starting();
        waiting.pause(Wait::Locked(directory.into())).await;
    }
}

/// The members of a restored cluster, and this member's number.
///
/// As in etcd, the members are those that `etcdutl` wrote. There are two exceptions:
///
/// - With `--force-new-cluster`, only this member is kept.
/// - If `etcdutl` ran without member flags, it wrote only its default member. The members then come
///   from `--initial-cluster`, if that lists several and `--initial-cluster-state` isn't
///   `existing`.
pub(super) fn restored_members(
    config: &MemberConfig,
    restored: &RestoredMember,
) -> Result<(MemberList, u16)> {
    let mut members = restored.members.clone();
    if config.forces_new_cluster() {
        members.retain(|member| member.id == restored.member_id);
    } else if matches!(&members[..], [only] if only.name == "default" && only.peer_urls == [DEFAULT_PEER_URL])
        && config.flags.initial_cluster.len() > 1
        && !config.joins
    {
        return plan::first_members(&config.flags);
    }
    plan::founders(restored.cluster_id, members, restored.member_id)
}

/// Verifies a snapshot. Returns a hash of its content, and the clusters from which it descends.
///
/// The hash covers the keys, leases, users and revision. A hash of the whole file wouldn't work,
/// because two members' files can differ even if they have the same content.
fn examine_snapshot(database: &Path, value_bytes: u64) -> Result<(u128, Vec<ClusterId>)> {
    let mut reader = Reader::open(database)?;
    let mut hash = 0;
    while let Some(records) = reader.records()? {
        hash = records.iter().fold(hash, |hash, record| wire::hash_of(&(hash, record)));
    }
    hash = wire::hash_of(&(hash, reader.leases(), reader.rights()));

    let sources = reader.sources();
    let value_bytes = value_bytes.max(reader.raised_value_bytes());
    let verified = reader.finish()?;
    if verified.longest_value > value_bytes {
        bail!(
            "the snapshot has a value of {} bytes, but the limit is {value_bytes} bytes (--max-request-bytes \
             raises the limit, up to 4 MiB)",
            verified.longest_value
        );
    }
    Ok((wire::hash_of(&(hash, verified.summary.revision)), sources))
}

/// Recovers the state in the home `old`, and saves it in the directory `path`. The state includes
/// the acceptor's votes after the learner's last checkpoint. Returns the member record
/// (`member.json`) for a new cluster that has only this member.
async fn recover(config: &MemberConfig, old: &Home, path: &Path) -> Result<Record> {
    wait_until_closed(old).await;
    let own = old.record.own();
    let file = old.cluster(config, &PeerSecurity::OwnHost)?;

    // With a cluster file that has no members, the recovery reads only the directories, and
    // contacts no process.
    let (acceptors, proposers, learners) = Default::default();
    let without_members = Cluster { acceptors, proposers, learners, observers: BTreeMap::new(), ..file };
    let mut paths = Vec::from(own.roles().map(|(node, _)| old.directory_of(node)));
    // An automatic disk replacement (`heal_after`) renames the acceptor's corrupt directory. If the
    // replacement was interrupted, the newest votes are in that renamed directory, so read it too.
    paths.extend(AcceptorDirectory(paths[0].clone()).last_corrupt().map(|copy| copy.path));
    paths.retain(|path| path.exists());

    let rescue = host::spawn_blocking(move || examine(&without_members, &paths)).await?.map_err(|error| {
        let outcome = match error.downcast_ref() {
            Some(synod_backup::recovery::RecoveryError::NoState(_)) => {
                "--force-new-cluster found no keys in this data directory. Use the flag on another member, or \
                 restore a snapshot. If the cluster had no keys, start with an empty data directory and only this \
                 member in --initial-cluster"
            }
            Some(_) | None => "--force-new-cluster failed, and nothing was changed",
        };
        error.context(outcome)
    })?;

    warn!("--force-new-cluster is removing the other members, which must stay stopped");
    for line in rescue.report().lines() {
        let finding = line.split_whitespace().collect::<Vec<_>>().join(" ");
        warn!(%finding, "--force-new-cluster recovery report");
    }
    if old.record.served > rescue.last_slot() {
        error!(
            first_slot = %rescue.last_slot().next(),
            last_slot = %old.record.served,
            hint = "if another member's data directory has survived, stop this member and use --force-new-cluster there",
            "--force-new-cluster leaves a gap in the data: some writes that clients have already seen never reached this member's disk, and are missing"
        );
    }

    let predecessors = rescue.predecessors().clone();
    make_directory(path)?;
    rescue.save(&path.join(RESCUE_FILE))?;

    let members = vec![Entry { is_learner: false, is_admitted: true, separate: None, ..own.clone() }];
    let mut record =
        Record::of_founder(config, (MemberList { members, ..old.record.known.list }, own.number), 0)?;
    record.predecessors = predecessors;
    record.value_bytes = old.record.value_bytes;
    record.quota_bytes = old.record.quota_bytes;
    Ok(record)
}

/// Runs the recovery on its own thread and runtime, because it blocks and its future isn't `Send`.
fn examine(cluster: &Cluster, paths: &[PathBuf]) -> Result<Rescue> {
    let work = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(runtime.block_on(synod_backup::recovery::examine(cluster, paths, Default::default()))?)
    };
    std::thread::scope(|scope| scope.spawn(work).join()).expect("a panic ends the process")
}

/// Loads `source` into the newly formed cluster, and waits until this member's learner has the
/// whole state.
pub(super) async fn load(roles: &MemberRoles, source: &Source) -> Result<()> {
    let file = match source {
        Source::Snapshot(restored) => restored.database.clone(),
        Source::OwnState(_) => roles.home.path.join(RESCUE_FILE),
    };
    roles.start_role(LearnerId);
    roles.start_role(ProposerId);

    // All members have the same content, so only the first member sends it.
    let record = &roles.home.record;
    let mut has_to_send = record.known.list.members[0].number == record.number;
    let mut waiting = Waiting::begin();
    while !is_loaded(&ScopedCluster::any(&roles.cluster), LearnerId(record.number)).await {
        if has_to_send {
            has_to_send = !still_starting(send(roles.server.own_cluster(), &file)).await?;
        }
        synod_console::still_starting();
        waiting.pause(Wait::Load(record.known.list.members[0].name.clone())).await;
    }
    Ok(())
}

async fn is_loaded(cluster: &ScopedCluster, learner: LearnerId) -> bool {
    let freshness = async { cluster.connect(learner.into(), REPLY_TIMEOUT).await?.freshness().await };
    freshness.await.is_ok_and(|it| it.stage == Some(Stage::Serving))
}

/// Loads `file` into the cluster. Returns false if the cluster doesn't answer.
async fn send(cluster: &ScopedCluster, file: &Path) -> Result<bool> {
    let client = Client::connect(cluster.to_cluster(), Options::default());
    let plan = Plan { purpose: Purpose::MemberStart, ..Plan::default() };
    match restore::load(&client, File::open(file)?, plan, LogReport).await {
        Ok(_) | Err(RestoreError::WrittenSince(_)) => Ok(true),
        Err(RestoreError::NoAnswer(_)) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("cannot load {}", file.display())),
    }
}

/// Runs `work`, and meanwhile keeps extending the service manager's startup timeout.
pub(super) async fn still_starting<T>(work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    loop {
        synod_console::still_starting();
        tokio::select! {
            biased;
            done = &mut work => return done,
            () = sleep(NOTIFY_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_name_the_members_only_if_the_restore_has_named_none() {
        let line = "--name a --initial-advertise-peer-urls http://one:1 --initial-cluster a=http://one:1,b=http://two:1";
        let arguments = Vec::from_iter(line.split(' ').map(String::from));
        let config = MemberConfig::read(&arguments, &BTreeMap::new()).unwrap();
        for (name, url, is_alone) in [
            ("default", DEFAULT_PEER_URL, false),
            ("a", DEFAULT_PEER_URL, true),
            ("default", "http://one:1", true),
        ] {
            let restored = RestoredMember {
                database: PathBuf::new(),
                fingerprint: String::new(),
                cluster_id: 7,
                member_id: 8,
                members: vec![Entry {
                    id: 8,
                    name: name.into(),
                    peer_urls: vec![url.into()],
                    ..Entry::default()
                }],
            };
            let (list, own) = restored_members(&config, &restored).unwrap();
            assert_eq!(list.is_sole_voter(own), is_alone, "the members after a restore as {name}={url}");
        }
    }
}
