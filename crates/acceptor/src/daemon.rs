//! Starts an acceptor: recovers its state from the journal, and builds the service that a daemon's
//! event loop runs.

use std::path::Path;

use synod_daemon::{Failure, Service, Setup};
use synod_journal::Options;
use synod_protocol::advice::{Deployment, Remedy};
use synod_protocol::{AcceptorId, Halt};

use crate::acceptor::Acceptor;
use crate::config::Config;
use crate::vote_log::VoteLog;

/// The journal preallocates its next segment in steps of this many bytes. A step must be short,
/// because the acceptor handles no messages while it runs.
const PREPARE_STEP_BYTES: u64 = 256 << 10;

/// Opens the acceptor whose votes are stored in `data_dir`.
pub fn open(setup: Setup, data_dir: &Path) -> Result<Service, Failure> {
    Ok(recover(setup, data_dir)?)
}

/// Like `open`, but returns the error as a `Halt`, which only says what went wrong. The `Failure`
/// from `open` adds advice for the operator of a daemon, and a server needs different advice.
pub fn recover(setup: Setup, data_dir: &Path) -> Result<Service, Halt> {
    let config = Config::new(AcceptorId(setup.id), &setup.cluster);
    let segment_bytes = setup.cluster.tuning.segment_bytes.next_multiple_of(4096);
    let options = Options { segment_bytes, prepare_step_bytes: PREPARE_STEP_BYTES, ..Options::default() };

    let (setup, (mut vote_log, durable)) = setup.recover(data_dir, |disk| {
        VoteLog::open(disk, options.clone(), config.id, config.limits.digest(), config.cache_bytes)
    })?;
    tracing::info!(promised = %durable.head().promised, held = %durable.head().held, highest = %durable.head().highest, "loaded the acceptor's state from its journal");

    // A disk without a cluster is normal at the first start, so this is not a warning. A warning
    // follows if a running cluster connects to this acceptor.
    if durable.cluster().is_none() {
        let remedy = Remedy::OpenDisk(config.id).worded(Deployment::of(&setup.cluster.name));
        let hint = format!("if this acceptor has run before, check its --data-dir; otherwise, {remedy}");
        tracing::info!(formation = ?durable.head().formation, data_dir = %data_dir.display(), %hint, "this acceptor hasn't joined a cluster, so it doesn't vote yet");
    }

    let mut acceptor = Acceptor::new(config, durable);
    vote_log.update_acceptor(&mut acceptor).map_err(Failure::fatal)?;
    Ok(setup.at_cluster_version(vote_log.cluster_version()).service(acceptor, vote_log))
}
