//! What the daemon runs around the deterministic role: the threads and files through which a
//! learner's checkpoints, history and suspected divergence reach the disk.

mod checkpoint_thread;
mod divergence_file;
mod history_thread;
mod legacy_version;
mod rate_limit;
mod restart_files;

use std::path::Path;

use synod_daemon::{Failure, Maintenance, Service, Setup};
use synod_engine::checkpoint_files::CheckpointFiles;
use synod_engine::{checkpoint_files, lsm};
use synod_journal::Disk;
use synod_protocol::role::{Never, Persist};
use synod_protocol::{ClusterVersion, LearnerId};
use synod_store::{MemoryStorage, Storage};

use crate::config::Config;
use crate::learner::Learner;
use checkpoint_thread::CheckpointThread;
use divergence_file::{DivergenceFile, refuse_wrong_state};
use history_thread::HistoryThread;
use restart_files::RestartFiles;

/// Where a learner keeps its keys.
#[allow(missing_docs, reason = "comments on the variants would appear in --help")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Engine {
    Memory,
    Disk,
}

impl<S: Storage> Persist<Never> for CheckpointThread<S> {
    type Error = String;
    fn persist(&mut self, _records: Vec<Never>) -> Result<(), String> {
        Ok(())
    }
}

impl<S: Storage> Maintenance<Learner<S>> for CheckpointThread<S> {
    fn after_batch(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        self.after_batch(learner)
    }
    fn keep_cluster_version(
        &mut self,
        learner: &mut Learner<S>,
        version: ClusterVersion,
    ) -> Result<bool, String> {
        Ok(learner.has_checkpointed(version))
    }
    fn on_shutdown(&mut self, learner: &mut Learner<S>) -> Result<(), String> {
        self.shut_down(learner)
    }
}

/// The learner whose state lies in `data_dir`.
pub fn open(setup: Setup, data_dir: &Path, engine: Engine) -> Result<Service, Failure> {
    // S10: each start is a new incarnation, so that a reply to an earlier one's quorum read is
    // never counted.
    let id = LearnerId(setup.id);
    let mut config = Config::new(id, synod_daemon::random_u64(), &setup.cluster);
    refuse_wrong_state(data_dir).map_err(Failure::data)?;
    let setup = setup
        .at_cluster_version(legacy_version::cluster_version(data_dir, synod_daemon::CLUSTER_VERSION_FILE));
    let retention = (config.tuning.history_bytes, setup.settings.history_s);
    match engine {
        Engine::Memory => {
            let seed = synod_daemon::random_u64();
            let options = checkpoint_files::Options::new(id, config.limits, seed);
            let (setup, (writer, recovered)) =
                setup.open_data(data_dir, |directory| CheckpointFiles::open(directory, options))?;
            for aside in &recovered.set_aside {
                tracing::warn!(
                    file = aside.name,
                    renamed = aside.renamed,
                    why = aside.why,
                    "set an unusable checkpoint aside; what is missing is learned again"
                );
            }
            warn_of_small_disk(&writer);
            let mut learner = Learner::recovered(config, recovered.machine, recovered.cluster);
            if !setup.settings.has_join_rate {
                learner.join_by_load();
            }
            let history = HistoryThread::open(data_dir, &mut learner, retention).map_err(Failure::fatal)?;
            let divergence = DivergenceFile::open(data_dir, &mut learner).map_err(Failure::fatal)?;
            let restart = RestartFiles::open(data_dir, &mut learner);
            let new_storage = move |_: &MemoryStorage| Ok(Some(MemoryStorage::seeded(seed)));
            Ok(setup.service(
                learner,
                CheckpointThread::start(writer, history, divergence, restart, new_storage)
                    .map_err(Failure::fatal)?,
            ))
        }
        Engine::Disk => {
            config.engine = "disk";
            let options = synod_engine::Options::with_cache(config.tuning.engine_cache_bytes);
            let open = |directory| lsm::open_stores(directory, id, config.limits, options);
            let (setup, mut opened) = setup.open_data(data_dir, open)?;
            if !synod_daemon::host::is_virtual() {
                opened.stores.merge_in_background();
            }
            if let Some((renamed, why)) = &opened.set_aside {
                tracing::warn!(
                    renamed = %renamed.display(),
                    why,
                    "set an unusable store aside; the state is fetched from a peer"
                );
            }
            let mut learner = Learner::recovered(config, opened.machine, opened.cluster);
            if !setup.settings.has_join_rate {
                learner.join_by_load();
            }
            let history = HistoryThread::open(data_dir, &mut learner, retention).map_err(Failure::fatal)?;
            let divergence = DivergenceFile::open(data_dir, &mut learner).map_err(Failure::fatal)?;
            let restart = RestartFiles::open(data_dir, &mut learner);
            let new_storage = move |state: &_| opened.folders.create_empty(state);
            Ok(setup.service(
                learner,
                CheckpointThread::start(opened.stores, history, divergence, restart, new_storage)
                    .map_err(Failure::fatal)?,
            ))
        }
    }
}

/// Warns if the file system is too small for checkpoints.
fn warn_of_small_disk<D: Disk>(writer: &CheckpointFiles<D>) {
    let (total_bytes, needed_bytes) = (writer.disk().capacity().total_bytes, writer.max_bytes());
    if total_bytes < needed_bytes {
        tracing::warn!(
            total_bytes,
            needed_bytes,
            "its file system is small: checkpoints take up to three times the state. Without space for one this learner serves, but acceptors keep the log \
             for it, until their disks are full; give it a larger disk"
        );
    }
}
