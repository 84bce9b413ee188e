//! Measures two things in a store with many keys: how long a learner takes to restart, and how much
//! puts slow down while an empty learner fetches a snapshot.
//!
//! First, the keys are put in sorted order, and a learner is killed and restarts from its
//! checkpoints. Then a continuous load of random puts begins. At that point, neighbouring keys are
//! still neighbours in memory, which is unrealistic. To scatter them, the load runs unmeasured for
//! as many puts as there are keys. After that, these phases are measured:
//!
//! 1. All learners are caught up.
//! 2. One learner has been killed, and its directory removed.
//! 3. That learner starts empty, and fetches a snapshot.
//! 4. It catches up on the log.
//! 5. It writes its first checkpoint.
//! 6. The join is over.
//!
//! For each phase, the experiment prints the mean and the worst throughput, and the CPU and disk
//! usage.

mod phase;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use synod_admin::ScopedCluster;
use synod_console::println;
use synod_protocol::LearnerId;
use synod_protocol::message::{LearnerStatus, Status};
use tokio::time::{Instant, sleep};

use crate::case::Case;
use crate::load;
use crate::load::background::BackgroundLoad;
use crate::process::ProcessKind;
use crate::system::Service;
use crate::system::synod::Synod;
use phase::{Phase, Sample};

/// Time between two status requests to a learner.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time between two status requests while throughput is measured.
const LOADED_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for one status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(900);
/// Under load, a learner counts as caught up if it lags another by at most this many slots.
const MAX_LAG_SLOTS: u64 = 500;

/// Settings of the measurement.
#[derive(Clone, Copy, Debug)]
pub struct JoinConfig {
    /// The topology, the puts in flight, and the number of keys that are put first.
    pub case: Case,
    /// The number of sessions over which the puts are spread.
    pub sessions: usize,
    /// The length of each of the two phases before the learner starts to join, and of the phase
    /// after the join. The other phases last as long as the learner needs.
    pub window: Duration,
    /// The maximum percentage by which the rate of puts may fall. `None` means no limit.
    pub most_dip_percent: Option<u8>,
}

/// Runs the measurement in a new cluster with its data in `dir`, and prints the result.
///
/// # Errors
/// If the cluster can't be started, a put fails, a learner doesn't recover, or the rate of puts
/// falls too far.
pub async fn run(join: &JoinConfig, bin_dir: &Path, dir: &Path) -> Result<()> {
    ensure!(
        join.case.shape.learners > 1,
        "this measurement needs a second learner to send the \
        snapshot\nhint: use --learners 2 or more"
    );
    let mut synod = Synod::start(&join.case.shape, bin_dir, dir).await?;
    let services: Vec<Service> = (0..join.sessions).map(|_| Service::Synod(synod.client())).collect();

    let started_at = Instant::now();
    load::fill(&services, join.case.keys, join.case.value_bytes)
        .await
        .context("cannot write the initial keys")?;
    println!(
        "{} keys of {} bytes put in {:.1?}",
        join.case.keys,
        join.case.value_bytes,
        started_at.elapsed()
    );

    measure_restart(&mut synod, join).await?;
    measure_join(&mut synod, join, &services, dir).await
}

/// The learner that is killed and joins again, and a learner that keeps running.
fn learners(join: &JoinConfig) -> (LearnerId, LearnerId) {
    (LearnerId(join.case.shape.learners as u16), LearnerId(1))
}

async fn measure_restart(synod: &mut Synod, join: &JoinConfig) -> Result<()> {
    let (joiner, peer) = learners(join);
    let wanted = wait_for_learner(synod, peer, POLL_INTERVAL, |_| true).await?.applied;
    wait_for_learner(synod, joiner, POLL_INTERVAL, |status| status.applied >= wanted).await?;

    synod.stop(ProcessKind::Learner, joiner.0.into())?;
    let started_at = Instant::now();
    synod.start_process(ProcessKind::Learner, joiner.0.into())?;
    let first = wait_for_learner(synod, joiner, POLL_INTERVAL, |_| true).await?;
    let answered = started_at.elapsed();
    let status = wait_for_learner(synod, joiner, POLL_INTERVAL, |status| status.applied >= wanted).await?;

    println!(
        "{joiner} killed with -9 and started again, {} keys: answers after {answered:.2?} (slot {} of {wanted}, from its checkpoint), serves \
         after {:.2?}",
        status.keys,
        first.applied,
        started_at.elapsed()
    );
    Ok(())
}

async fn measure_join(synod: &mut Synod, join: &JoinConfig, services: &[Service], dir: &Path) -> Result<()> {
    let started_at = Instant::now();
    let load = BackgroundLoad::start(services, &join.case);
    load.wait_for_replies(join.case.keys as u64).await?;
    println!("the same number of puts to random keys took {:.1?}", started_at.elapsed());
    let phases = phases(synod, join, &load, dir).await?;
    load.all_succeeded()?;
    check_dip(join, &phases)
}

/// Kills a learner, removes its data, and lets it join again under `load`. Returns the measurements
/// of each phase.
async fn phases(
    synod: &mut Synod,
    join: &JoinConfig,
    load: &BackgroundLoad,
    dir: &Path,
) -> Result<Vec<Phase>> {
    let (joiner, peer) = learners(join);
    println!("{}", Phase::header());
    let mut recorder = PhaseRecorder { joiner, dir, load, started_at: None, phases: Vec::new() };
    recorder.begin(synod);
    sleep(join.window).await;
    recorder.end(synod, "all caught up");

    synod.stop(ProcessKind::Learner, joiner.0.into())?;
    let directory = dir.join(format!("l{}", joiner.0));
    std::fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    recorder.begin(synod);
    sleep(join.window).await;
    recorder.end(synod, "one learner fewer");

    synod.start_process(ProcessKind::Learner, joiner.0.into())?;
    recorder.begin(synod);
    let joined_at = Instant::now();
    wait_for_learner(synod, joiner, LOADED_POLL_INTERVAL, |status| {
        status.applied.0 > 0 && status.transfer.is_none()
    })
    .await?;
    recorder.end(synod, "snapshot transfer");

    loop {
        let peer_applied = wait_for_learner(synod, peer, LOADED_POLL_INTERVAL, |_| true).await?.applied;
        if wait_for_learner(synod, joiner, LOADED_POLL_INTERVAL, |_| true).await?.applied.0 + MAX_LAG_SLOTS
            >= peer_applied.0
        {
            break;
        }
        ensure!(joined_at.elapsed() < STEP_TIMEOUT, "{joiner} hasn't caught up in {STEP_TIMEOUT:?}");
        sleep(LOADED_POLL_INTERVAL).await;
    }
    recorder.end(synod, "log catch-up");
    let took = joined_at.elapsed();

    wait_for_learner(synod, joiner, LOADED_POLL_INTERVAL, |status| status.synced.0 > 0).await?;
    recorder.end(synod, "first checkpoint");
    let synced = joined_at.elapsed();
    sleep(join.window).await;
    recorder.end(synod, "after");
    println!(
        "{joiner} joined empty under load: caught up after {took:.1?}, its first checkpoint synced after {synced:.1?}"
    );
    Ok(recorder.phases)
}

/// Records the phases, and prints each phase when it ends.
struct PhaseRecorder<'a> {
    joiner: LearnerId,
    dir: &'a Path,
    load: &'a BackgroundLoad,
    /// The sample at the start of the current phase, and the number of seconds for which the load
    /// had run by then.
    started_at: Option<(Sample, usize)>,
    phases: Vec<Phase>,
}

impl PhaseRecorder<'_> {
    fn sample(&self, synod: &Synod) -> (Sample, usize) {
        (Sample::at(synod, self.joiner, self.dir, self.load.answered()), self.load.seconds().len())
    }

    fn begin(&mut self, synod: &Synod) {
        self.load.reset_gap();
        self.started_at = Some(self.sample(synod));
    }

    /// Ends the current phase, and begins the next.
    fn end(&mut self, synod: &Synod, name: &'static str) {
        let ended = self.sample(synod);
        if let Some((started_at, from)) = self.started_at.replace(self.sample(synod)) {
            let phase = Phase::between(name, &started_at, &ended.0, &self.load.seconds()[from..ended.1]);
            println!("{}  {}", phase.row(self.phases.first().unwrap_or(&phase)), self.load.latency());
            self.load.reset_gap();
            self.phases.push(phase);
        }
    }
}

/// Fails if the rate of puts fell by more than the limit in a phase during or after the join.
fn check_dip(join: &JoinConfig, phases: &[Phase]) -> Result<()> {
    let (Some(before), Some(max)) = (phases.first(), join.most_dip_percent) else { return Ok(()) };
    for phase in phases.iter().skip(2).filter(|phase| phase.is_long()) {
        let dip = 100.0 - phase.percent_of(before);
        ensure!(
            dip <= f64::from(max),
            "the rate of puts fell by {dip:.0} % in the phase '{}', but --most-dip allows only {max} %",
            phase.name
        );
    }
    Ok(())
}

/// Polls a learner's status every `pause`, until `condition` holds for it.
pub(crate) async fn wait_for_learner(
    synod: &Synod,
    learner: LearnerId,
    pause: Duration,
    condition: impl Fn(&LearnerStatus) -> bool,
) -> Result<LearnerStatus> {
    let cluster = ScopedCluster::of(&synod.cluster);
    let poller = cluster.poller([learner], STATUS_TIMEOUT);
    let mut last_reply = None;
    let status = poller.until(pause, Instant::now() + STEP_TIMEOUT, |mut replies| match replies.pop()?.1 {
        Ok(Status::Learner(status)) if condition(&status) => Some(status),
        reply => {
            last_reply = Some(reply);
            None
        }
    });

    if let Some(status) = status.await {
        return Ok(status);
    }
    match last_reply.expect("the poller polls at least once") {
        Ok(status) => bail!("{learner} didn't reach the expected state in {STEP_TIMEOUT:?}: {status:?}"),
        Err(error) => bail!("{learner} didn't answer in {STEP_TIMEOUT:?}: {error}"),
    }
}
