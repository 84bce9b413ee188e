//! `synod-learner`: the learner's role in a daemon, with its storage engine. `synod-learner store`
//! checks a stopped learner's store. This file only wires the parts together.

mod commands {
    pub(crate) mod store;
}
mod daemon;

use std::path::PathBuf;
use std::process::ExitCode;

use synod_daemon::{Arguments, Failure, RoleKind, Setup};
use synod_engine::checkpoint_files::CheckpointFiles;
use synod_engine::{checkpoint_files, lsm};
use synod_journal::Disk;
use synod_learner::{Config, Learner};
use synod_protocol::role::{Never, Persist};
use synod_protocol::{ClusterVersion, LearnerId};
use synod_store::{MemoryStorage, Storage};

use commands::store;
use daemon::checkpoint_thread::CheckpointThread;
use daemon::divergence_file::{DivergenceFile, refuse_wrong_state};
use daemon::history_thread::HistoryThread;
use daemon::legacy_version;
use daemon::restart_files::RestartFiles;

#[derive(Debug, clap::Parser)]
#[command(
    name = "synod-learner",
    version,
    about = "Synod's learner: the state; applies what is chosen, answers clients, serves reads (`synod-learner store --help`: check a store)"
)]
struct Flags {
    #[command(flatten)]
    daemon: Arguments,
    /// Run as an observer: an extra learner for reads, which no quorum counts. N is an id that no
    /// learner and no other observer has. Also give --listen, unless the cluster file lists the
    /// observer under [[observers]]
    #[arg(long, env = "SYNOD_OBSERVER", value_name = "N", conflicts_with = "id")]
    observer: Option<u16>,
    /// Directory for this learner's state; created if missing. Each learner needs its own
    #[arg(long, env = "SYNOD_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    /// Where the keys are: in memory, with checkpoints on disk; or on disk, for data larger than
    /// memory. Learners of one cluster may differ. Another engine needs an empty --data-dir
    #[arg(long, env = "SYNOD_ENGINE", value_enum, default_value_t = Engine::Memory)]
    engine: Engine,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Engine {
    Memory,
    Disk,
}

impl<S: Storage> Persist<Never> for CheckpointThread<S> {
    type Error = String;
    fn persist(&mut self, _records: Vec<Never>) -> Result<(), String> {
        Ok(())
    }
}

impl<S: Storage> synod_daemon::Upkeep<Learner<S>> for CheckpointThread<S> {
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

fn main() -> ExitCode {
    synod_console::randomize_caps();
    synod_console::reuse_large_buffers();
    if std::env::args_os().nth(1).is_some_and(|word| word == store::SUBCOMMAND) {
        return store::main(std::env::args_os());
    }
    synod_daemon::main(RoleKind::Learner, Flags::arguments, run)
}

impl Flags {
    fn arguments(&self) -> Arguments {
        Arguments { observer: self.observer, ..self.daemon.clone() }
    }
}

fn run(flags: &Flags, setup: Setup) -> Result<(), Failure> {
    // S10: each start is a new incarnation, so that a reply to an earlier one's quorum read is
    // never counted.
    let id = LearnerId(setup.id);
    let mut config = Config::new(id, synod_daemon::random_u64(), &setup.cluster);
    refuse_wrong_state(&flags.data_dir).map_err(Failure::data)?;
    let setup = setup.at_cluster_version(legacy_version::cluster_version(
        &flags.data_dir,
        synod_daemon::CLUSTER_VERSION_FILE,
    ));
    let retention = (config.tuning.history_bytes, setup.settings.history_s);
    match flags.engine {
        Engine::Memory => {
            let seed = synod_daemon::random_u64();
            let options = checkpoint_files::Options::new(id, config.limits, seed);
            let (setup, (writer, recovered)) =
                setup.open_data(&flags.data_dir, |directory| CheckpointFiles::open(directory, options))?;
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
            let history =
                HistoryThread::open(&flags.data_dir, &mut learner, retention).map_err(Failure::fatal)?;
            let divergence = DivergenceFile::open(&flags.data_dir, &mut learner).map_err(Failure::fatal)?;
            let restart = RestartFiles::open(&flags.data_dir, &mut learner);
            let new_storage = move |_: &MemoryStorage| Ok(Some(MemoryStorage::seeded(seed)));
            setup.run(
                learner,
                CheckpointThread::start(writer, history, divergence, restart, new_storage)
                    .map_err(Failure::fatal)?,
            )
        }
        Engine::Disk => {
            config.engine = "disk";
            let options = synod_engine::Options::with_cache(config.tuning.engine_cache_bytes);
            let open = |directory| lsm::open_stores(directory, id, config.limits, options);
            let (setup, mut opened) = setup.open_data(&flags.data_dir, open)?;
            if let Some((renamed, why)) = &opened.set_aside {
                tracing::warn!(
                    renamed = %renamed.display(),
                    why,
                    "set an unusable store aside; the state is fetched from a peer"
                );
            }
            let mut learner = Learner::recovered(config, opened.machine, opened.cluster);
            let history =
                HistoryThread::open(&flags.data_dir, &mut learner, retention).map_err(Failure::fatal)?;
            let divergence = DivergenceFile::open(&flags.data_dir, &mut learner).map_err(Failure::fatal)?;
            let restart = RestartFiles::open(&flags.data_dir, &mut learner);
            let new_storage = move |state: &_| opened.folders.create_empty(state);
            setup.run(
                learner,
                CheckpointThread::start(opened.stores, history, divergence, restart, new_storage)
                    .map_err(Failure::fatal)?,
            )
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
