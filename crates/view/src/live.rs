//! A live cluster, as its monitor sees it. If this process started the daemons, it can also
//! kill and restart them, while a switch allows it that turns itself off.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use synod_admin::explain;
use synod_admin::explain::SlotTrace;
use synod_admin::monitor::{Dashboard, Monitor, PartitionSpan, Resources};
use synod_protocol::{Cluster, NodeId, Slot};
use synod_supervisor::supervision::Supervisor;

use crate::play::Recording;

/// How long the switch stays on.
const KILL_SWITCH_TIMEOUT: Duration = Duration::from_secs(300);

/// How many slots of a minute are sampled for stepping through.
const SAMPLED_SLOTS: u64 = 12;
/// Maximum distance between sampled slots. Under load, processes trace only the last thousand
/// slots, and the sample must fit into those.
const MAX_SAMPLE_STRIDE: u64 = 64;

/// A cluster that is watched.
pub struct Live {
    cluster: Cluster,
    watch: Monitor,
    owned: Option<Owned>,
}

/// The daemons that this process started.
struct Owned {
    session: Supervisor,
    /// Until when they may be killed.
    allowed: Mutex<Option<Instant>>,
}

/// What the page receives four times a second.
#[derive(Serialize)]
pub(crate) struct Frame {
    #[serde(flatten)]
    scene: Dashboard,
    partitions: Vec<PartitionSpan>,
    resources: Resources,
    /// Whether processes can be killed here at all.
    owned: bool,
    /// For how many more seconds the switch is on.
    allowed_s: u64,
}

/// What the page may ask for.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub(crate) enum Action {
    /// Turns the switch on or off.
    Allow(bool),
    /// `a2`
    Kill(String),
    Start(String),
}

impl Live {
    /// Watches a cluster. To be called inside a tokio runtime.
    pub fn new(cluster: Cluster, owned: Option<Supervisor>) -> Live {
        let owned = owned.map(|session| Owned { session, allowed: Mutex::new(None) });
        let watch = Monitor::start(cluster);
        Live { cluster: watch.polled().clone(), watch, owned }
    }

    pub(crate) fn frame(&self) -> Frame {
        let allowed_s = self.owned.as_ref().map_or(0, |owned| owned.remaining().as_secs());
        Frame {
            scene: self.watch.dashboard(),
            partitions: self.watch.partitions(),
            resources: self.watch.resources(),
            owned: self.owned.is_some(),
            allowed_s,
        }
    }

    /// The way of a slot that was chosen a moment ago.
    pub(crate) async fn journey(&self) -> Result<SlotTrace, String> {
        let chosen = self.watch.dashboard().leader.map(|leader| leader.chosen);
        let slot = chosen.filter(|chosen| *chosen > 0).ok_or("no leader has reported a chosen slot yet")?;
        explain::slot_trace(&self.cluster, Slot(slot), explain::Stopwatch::start(), None)
            .await
            .map_err(|error| error.to_string())
    }

    /// The last minute, to be stepped through.
    pub(crate) async fn minute(&self) -> Result<Recording, String> {
        let scene = self.watch.dashboard();
        let writes: u64 = scene.work.seconds.iter().rev().take(60).flatten().sum();
        // A slot may hold many writes.
        let slots = scene.leader.map_or(writes, |leader| leader.chosen.min(writes));
        let every = (slots / SAMPLED_SLOTS).clamp(1, MAX_SAMPLE_STRIDE).next_power_of_two();
        let minute = explain::last_minute(&self.cluster, every).await.map_err(|error| error.to_string())?;
        Ok(Recording::new(&minute))
    }

    /// Does what the page asks for, or says why not.
    pub(crate) async fn perform(self: &Arc<Live>, action: Action) -> Result<(), String> {
        let Some(owned) = &self.owned else {
            return Err("only processes that `synod-view demo` started can be killed from here".to_string());
        };
        if let Action::Allow(on) = action {
            *owned.lock() = on.then(|| Instant::now() + KILL_SWITCH_TIMEOUT);
            return Ok(());
        }
        if owned.remaining().is_zero() {
            return Err(
                "killing and restarting processes is disabled; enable it with the switch on the page"
                    .to_string(),
            );
        }
        match action {
            Action::Kill(name) => owned.session.kill(owned.node(&name)?).await,
            Action::Start(name) => owned.session.restart(owned.node(&name)?),
            Action::Allow(_) => {}
        }
        Ok(())
    }
}

impl Owned {
    fn lock(&self) -> MutexGuard<'_, Option<Instant>> {
        self.allowed.lock()
    }

    fn remaining(&self) -> Duration {
        self.lock().map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    fn node(&self, name: &str) -> Result<NodeId, String> {
        let state = self.session.state();
        let node = state.fleet.nodes().find(|node| node.to_string() == name);
        node.ok_or_else(|| format!("there is no process {name}"))
    }
}
