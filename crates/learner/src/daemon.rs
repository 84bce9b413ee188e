//! The I/O side of the learner daemon. It opens the data directory with a storage engine, and
//! starts the threads that write checkpoints and the history. It also keeps small files, such as
//! the record of a suspected divergence. The learner role itself is deterministic, and reaches the
//! disk only through traits, such as `Storage` and `HistoryStore`.

mod checkpoint_thread;
mod defragmenter;
mod divergence_file;
mod engine_choice;
mod engine_move;
mod history_thread;
mod legacy_version;
mod rate_limit;
mod restart_files;
mod scrub;
#[cfg(test)]
mod tests;
mod upkeep;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use synod_console::memory::{MemoryGauge, Usage};
use synod_daemon::{Failure, Service, Setup};
use synod_engine::checkpoint_files::{CheckpointError, CheckpointFiles, RecoveredState};
use synod_engine::conversion::{self, Contents, InMemory};
use synod_engine::integrity::quarantined_checkpoints;
use synod_engine::{CheckpointWriter, checkpoint_files, lsm};
use synod_journal::io_errors::ClassifiedError;
use synod_journal::{Directory, Disk};
use synod_protocol::{LearnerId, Size, Slot};
use synod_store::{MemoryStorage, Storage};

use crate::config::Config;
use crate::learner::Learner;
use checkpoint_thread::CheckpointThread;
use divergence_file::{DivergenceFile, refuse_wrong_state};
pub use engine_choice::Engine;
use engine_choice::max_loaded_bytes;
use engine_move::EngineMove;
use history_thread::HistoryThread;
use restart_files::RestartFiles;
use scrub::StateFiles;
use upkeep::Upkeep;

/// With the disk engine, a memory limit below this size causes a warning. The buffers for the
/// largest messages have a fixed size, so they alone could exhaust a smaller limit.
const AMPLE_MEMORY_BYTES: u64 = 256 << 20;

/// A data directory that one of the two storage engines has opened.
enum Loaded {
    /// The memory engine's files and state, with the seed of its hash table.
    Memory(Box<(CheckpointFiles<Directory>, RecoveredState)>, u64),
    Disk(Box<lsm::OpenedDataDir>),
}

/// Opens the learner whose state is stored in `data_dir`, and returns it as a service.
pub fn open(setup: Setup, data_dir: &Path, engine: Engine) -> Result<Service, Failure> {
    open_engine(setup, data_dir, engine, &quarantined_checkpoints(data_dir))
}

/// Does the work of `open`. `known` names the corrupt checkpoints that were already quarantined
/// (renamed, so that they aren't loaded) before this call. Those aren't reported again.
fn open_engine(
    setup: Setup,
    data_dir: &Path,
    mut engine: Engine,
    known: &BTreeSet<String>,
) -> Result<Service, Failure> {
    // Each start gets a new random incarnation. Otherwise a late reply to a quorum read from before
    // the restart could be counted, and a read could miss an acknowledged write (safety rule S10).
    let config = Config::new(LearnerId(setup.id), synod_daemon::random_u64(), &setup.cluster);
    let gauge = synod_daemon::memory_gauge(&setup.cluster.settings);
    refuse_wrong_state(data_dir).map_err(Failure::data)?;

    let unopened = setup
        .at_cluster_version(legacy_version::cluster_version(data_dir, synod_daemon::CLUSTER_VERSION_FILE));
    let (setup, loaded) = unopened
        .clone()
        .open_data(data_dir, |directory| load(directory, &config, &mut engine, gauge.usage()))?;

    // Loading or converting the checkpoints quarantines any corrupt one, together with the
    // checkpoints that build on it. Find out whether that has just happened.
    let quarantined = quarantined_checkpoints(data_dir);
    let set_aside = quarantined.difference(known).next().cloned();

    let ((writer, recovered), seed) = match loaded {
        Loaded::Memory(opened, seed) => (*opened, seed),
        Loaded::Disk(opened) => return on_disk(setup, data_dir, config, *opened, gauge, set_aside),
    };

    for aside in &recovered.set_aside {
        tracing::warn!(
            file = aside.name,
            renamed = aside.renamed,
            why = aside.why,
            "set an unusable checkpoint aside; the missing changes will be fetched from other members"
        );
    }
    warn_of_small_disk(&writer);

    let convert = deferred_conversion(unopened.clone(), data_dir.into(), config.clone());
    let directory = writer.disk().share();
    let mut learner = Learner::recovered(config, recovered.machine, recovered.cluster);
    let files = StateFiles::new(data_dir, writer.integrity(), &mut learner)
        .after_quarantine(set_aside, &setup, &learner);
    let new_storage = move |_: &MemoryStorage| Ok(Some(MemoryStorage::seeded(seed)));
    let checkpoints = start_threads(&setup, data_dir, &mut learner, writer, new_storage)?;
    let is_history_closed = checkpoints.history().closed_check();
    let upkeep = Upkeep::new(checkpoints, files, gauge, Some(EngineMove::new(engine, directory.share())));

    let data_dir = data_dir.to_path_buf();
    Ok(setup.service(learner, upkeep).reopened_by(
        move || !directory.is_shared() && is_history_closed(),
        convert,
        move || open_engine(unopened, &data_dir, Engine::Disk, &quarantined),
    ))
}

/// Returns a function that converts the memory engine's checkpoints to the disk engine's store. A
/// learner that moves to the disk engine normally converts them in the background, and then closes
/// and reopens. The function is needed if the learner has to close before that conversion has
/// finished.
fn deferred_conversion(
    setup: Setup,
    data_dir: PathBuf,
    config: Config,
) -> impl FnOnce() -> Result<(), Failure> {
    move || {
        // Use only half of the cache, because the process may still hold the memory of the closed
        // learner.
        let options = lsm::Options::with_cache(config.tuning.engine_cache_bytes / 2);
        let convert = |directory| conversion::prepare_store(directory, config.id, config.limits, options);
        setup.open_data(&data_dir, convert).map(drop)
    }
}

/// Loads the state with the configured engine. `Engine::Auto` selects the disk engine if the
/// directory already has its store, or if the keys don't fit in memory. `engine` is then set to
/// `Engine::Disk`, so that a retry after an error keeps this choice.
fn load(
    mut directory: Directory,
    config: &Config,
    engine: &mut Engine,
    usage: Usage,
) -> Result<Loaded, ClassifiedError> {
    let unread = |source| CheckpointError::Unread { name: "the directory".into(), source };
    if *engine == Engine::Auto && conversion::contents(directory.path()).map_err(unread)? == Contents::Store {
        *engine = Engine::Disk;
    }

    if *engine != Engine::Disk {
        let seed = synod_daemon::random_u64();
        let options = checkpoint_files::Options::new(config.id, config.limits, seed);
        let max_bytes = max_loaded_bytes(*engine, usage.limit_bytes, usage.used_bytes);
        directory = match conversion::open_in_memory(directory, options, max_bytes)? {
            InMemory::Opened(opened) => return Ok(Loaded::Memory(opened, seed)),
            InMemory::TooLarge(directory) => directory,
        };
        tracing::warn!(
            limit_bytes = usage.limit_bytes,
            "switching to the disk engine, because the keys don't fit in memory"
        );
        *engine = Engine::Disk;
    }

    let options = lsm::Options::with_cache(config.tuning.engine_cache_bytes);
    Ok(Loaded::Disk(Box::new(lsm::open_stores(directory, config.id, config.limits, options)?)))
}

/// Creates the learner's service from an opened store of the disk engine. `set_aside` names a
/// corrupt checkpoint, if one was quarantined during the conversion to that engine.
fn on_disk(
    setup: Setup,
    data_dir: &Path,
    config: Config,
    mut opened: lsm::OpenedDataDir,
    gauge: MemoryGauge,
    mut set_aside: Option<String>,
) -> Result<Service, Failure> {
    if !synod_daemon::host::is_virtual() {
        opened.stores.merge_in_background();
    }
    if let Some((renamed, why)) = &opened.set_aside {
        tracing::warn!(
            renamed = %renamed.display(),
            why,
            "set an unusable store aside; the state will be fetched from a peer"
        );
        set_aside = renamed.file_name().map(|name| name.display().to_string());
    }

    let limit_bytes = gauge.usage().limit_bytes;
    if limit_bytes < AMPLE_MEMORY_BYTES {
        tracing::warn!(
            limit_bytes,
            "the memory limit is low, and many large concurrent writes may exhaust it even with the disk \
             engine; {} or more is recommended",
            Size(AMPLE_MEMORY_BYTES)
        );
    }

    let mut learner = Learner::recovered(Config { engine: "disk", ..config }, opened.machine, opened.cluster);
    let files = StateFiles::new(data_dir, opened.stores.integrity(), &mut learner)
        .after_quarantine(set_aside, &setup, &learner);
    let new_storage = move |state: &_| opened.folders.create_empty(state);
    let checkpoints = start_threads(&setup, data_dir, &mut learner, opened.stores, new_storage)?;
    Ok(setup.service(learner, Upkeep::new(checkpoints, files, gauge, None)))
}

/// Opens the history and the learner's small state files, and starts the history and checkpoint
/// threads. Call this before the learner starts.
fn start_threads<S: Storage>(
    setup: &Setup,
    data_dir: &Path,
    learner: &mut Learner<S>,
    writer: impl CheckpointWriter<Snapshot = S::Snapshot> + Send + 'static,
    new_storage: impl FnMut(&S) -> Result<Option<S>, String> + Send + 'static,
) -> Result<CheckpointThread<S>, Failure> {
    if learner.machine().applied() == Slot::ZERO {
        tracing::info!(
            data_dir = %data_dir.display(),
            hint = "if this learner has run before, check its --data-dir",
            "starting without a saved state"
        );
    }

    learner.state.audits = setup.cluster.settings.audit_log;
    if !setup.cluster.settings.has_join_rate {
        learner.join_by_load();
    }

    let retention = (setup.cluster.tuning.history_bytes, setup.cluster.settings.history_s);
    let memory_bytes = synod_daemon::memory_gauge(&setup.cluster.settings).usage().limit_bytes;
    learner.admission.reply_budget().resize(synod_console::memory::response_budget_bytes(memory_bytes));

    let history = HistoryThread::open(data_dir, learner, retention, memory_bytes).map_err(Failure::fatal)?;
    let divergence = DivergenceFile::open(data_dir, learner).map_err(Failure::fatal)?;
    let restart = RestartFiles::open(data_dir, learner);
    restart.report_corruption(setup);
    CheckpointThread::start(writer, history, divergence, restart, new_storage).map_err(Failure::fatal)
}

/// Warns if the file system is too small for checkpoints.
fn warn_of_small_disk<D: Disk>(writer: &CheckpointFiles<D>) {
    let (total_bytes, needed_bytes) = (writer.disk().capacity().total_bytes, writer.max_bytes());
    if total_bytes < needed_bytes {
        tracing::warn!(
            total_bytes,
            needed_bytes,
            hint = "use a larger disk",
            "the file system may be too small for checkpoints, which take up to three times the size of \
             the state; without checkpoints, the acceptors' logs grow until their disks are full"
        );
    }
}
