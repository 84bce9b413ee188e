//! Aliases for the public names that this crate had at commit 15f95a26, so that programs written
//! against that release still compile. No other code in this workspace uses them.
//!
//! Each module named `in_x` holds the earlier names for the module `x`, which re-exports them. For
//! example, `in_fault` provides `fault::suffer`, the earlier name of `fault::inject`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::path::PathBuf;
use std::sync::MutexGuard;
use std::time::Duration;

use synod_protocol::message::LearnerStatus;
use synod_protocol::{Ballot, Cluster, LearnerId, NodeId};

use crate::local_cluster::LocalCluster;
use crate::network::Network;
use crate::resource_usage::{ResourceUsage, SizeLimits, SizeMonitor};
use crate::scenario::{Findings, Scenario};
use crate::supervision::{ClusterState, Fleet, LeaderTracker, Observation, Supervisor};
use crate::timeline::{Event, Timeline};

/// The earlier path of some items in [`crate::scenario`].
pub mod demo {
    pub use crate::scenario::demo::{Demo, run};
}

/// The earlier path of some items in [`crate::scenario`].
pub mod soak {
    pub use crate::scenario::soak::{Soak, run};
}

/// The earlier path of some items in [`crate::supervision`].
pub mod fleet {
    pub use crate::supervision::{Fleet, ProcessCounts as Counts};
}

/// The earlier path of some items in [`crate::local_cluster`].
pub mod layout {
    pub use crate::local_cluster::{LayoutError, LocalCluster as Layout, unavailable_addresses as taken};
}

/// The earlier path of [`crate::resource_usage`].
pub mod meter {
    pub use crate::resource_usage::{
        ResourceUsage as Holdings, Size, SizeLimits as Bounds, SizeMonitor as Meter,
    };
}

/// The earlier path of some items in [`crate::local_cluster`].
pub mod own {
    pub use crate::local_cluster::UserCluster as Own;
}

/// The earlier path of the chaos policy and the restart backoff.
pub mod policy {
    pub use crate::fault::{Chaos, ChaosConfig as Wishes, ChaosError};
    pub use crate::local_cluster::RoleKind as Kind;
    pub use crate::supervision::{Backoff, Restart};
}

/// The earlier path of some items in [`crate::local_cluster`].
pub mod process {
    pub use crate::local_cluster::{Exit, Program, WatchedProcess as Running, spawn_watched as start};
}

/// The earlier path of some items in [`crate::supervision`].
pub mod session {
    pub use crate::supervision::{ClusterState as State, Supervisor as Session};
}

/// The earlier path of a scenario's setup.
pub mod trial {
    pub use crate::local_cluster::EXAMPLE;
    pub use crate::scenario::{Scenario as Trial, default_dirs as folders, run_dir_name as folder_name};
    pub use crate::supervision::{
        form_cluster as form, predates_rosters as is_earlier, start_gateways as open_gateways,
    };
}

/// The earlier path of some items in [`crate::scenario`].
pub mod verdict {
    pub use crate::scenario::Findings;
}

/// The earlier path of some items in [`crate::supervision`].
pub mod watch {
    pub use crate::supervision::{LeaderTracker as Leadership, Observation, serves, start_polling as start};
}

pub(crate) mod in_fault {
    pub use crate::fault::inject as suffer;
}

pub(crate) mod in_fault_kill {
    pub use crate::fault::kill::run_chaos as chaos;
}

pub(crate) mod in_fault_wipe {
    pub use crate::fault::wipe::TransferVictim as Meanwhile;
}

pub(crate) mod in_network {
    pub use crate::network::{ADMIN_HOST as FOUNDER, Direction as Way};
}

pub(crate) mod in_timeline {
    pub use crate::timeline::Verbosity as Printed;
}

impl LocalCluster {
    /// The earlier name of [`LocalCluster::log_dir`].
    #[inline]
    pub fn logs(&self) -> PathBuf {
        self.log_dir()
    }

    /// The earlier name of [`LocalCluster::rotate_logs`].
    #[inline]
    pub fn cut_logs(&self, bytes: u64) -> io::Result<()> {
        self.rotate_logs(bytes)
    }

    /// The earlier name of [`LocalCluster::data_dir_of`].
    #[inline]
    pub fn data_of(&self, node: NodeId) -> PathBuf {
        self.data_dir_of(node)
    }

    /// The earlier name of [`LocalCluster::set_disk_faults`].
    #[inline]
    pub fn set_manners(&self, node: NodeId, manners: &str) -> io::Result<()> {
        self.set_disk_faults(node, manners)
    }

    /// The earlier name of [`LocalCluster::mark_formed`].
    #[inline]
    pub fn formed(&self) -> io::Result<()> {
        self.mark_formed()
    }
}

impl Supervisor {
    /// The earlier name of [`Supervisor::state`].
    #[inline]
    pub fn see(&self) -> MutexGuard<'_, ClusterState> {
        self.state()
    }

    /// The earlier name of [`Supervisor::wait_for`].
    #[inline]
    pub async fn until<T>(&self, look: impl FnMut(&ClusterState) -> Option<T>) -> T {
        self.wait_for(look).await
    }

    /// The earlier name of [`Supervisor::wait_until_serving`].
    #[inline]
    pub async fn all_serve(&self, patience: Duration) -> bool {
        self.wait_until_serving(patience).await
    }

    /// The earlier name of [`Supervisor::wait_for_learners_in_sync`].
    #[inline]
    pub async fn level_learners(&self, patience: Duration) -> Option<BTreeMap<LearnerId, LearnerStatus>> {
        self.wait_for_learners_in_sync(patience).await
    }

    /// The earlier name of [`Supervisor::restart`].
    #[inline]
    pub fn release(&self, node: NodeId) {
        self.restart(node);
    }

    /// The earlier name of [`Supervisor::restore_all`].
    #[inline]
    pub fn release_all(&self) {
        self.restore_all();
    }

    /// The earlier name of [`Supervisor::record`].
    #[inline]
    pub fn tell(&self, event: &Event) {
        self.record(event);
    }
}

impl Fleet {
    /// The earlier name of [`Fleet::record`].
    #[inline]
    pub fn tell(&mut self, event: &Event) {
        self.record(event);
    }

    /// The earlier name of [`Fleet::restart`].
    #[inline]
    pub fn release(&mut self, node: NodeId) {
        self.restart(node);
    }
}

impl Timeline {
    /// The earlier name of [`Timeline::record`].
    #[inline]
    pub fn tell(&mut self, event: &Event) {
        self.record(event);
    }
}

impl LeaderTracker {
    /// The earlier name of [`LeaderTracker::observe`].
    #[inline]
    pub fn see(&mut self, observation: &Observation) -> Option<Option<Ballot>> {
        self.observe(observation)
    }
}

impl ResourceUsage {
    /// The earlier name of [`ResourceUsage::excess_over`].
    #[inline]
    pub fn beyond(&self, most: &ResourceUsage) -> impl Iterator<Item = String> {
        self.excess_over(most)
    }
}

impl SizeMonitor {
    /// The earlier name of [`SizeMonitor::run`].
    #[inline]
    pub async fn watch(&mut self, session: &Supervisor) -> Infallible {
        self.run(session).await
    }

    /// The earlier name of [`SizeMonitor::sample`].
    #[inline]
    pub fn look(&mut self, session: &Supervisor) {
        self.sample(session);
    }

    /// The earlier name of [`SizeMonitor::violations`].
    #[inline]
    pub fn excesses(&self, bounds: &SizeLimits) -> Vec<String> {
        self.violations(bounds)
    }
}

impl Network {
    /// The earlier name of [`Network::cluster_file_for`].
    #[inline]
    pub fn view(&self, from: NodeId, cluster: &Cluster, text: &str) -> String {
        self.cluster_file_for(from, cluster, text)
    }

    /// The earlier name of [`Network::set_admin_links_open`].
    #[inline]
    pub fn open_founder(&self, is_open: bool) {
        self.set_admin_links_open(is_open);
    }
}

impl Scenario {
    /// The earlier name of [`Scenario::prepare`].
    #[inline]
    pub fn lay_out(&self) -> anyhow::Result<LocalCluster> {
        self.prepare()
    }
}

impl Findings {
    /// The earlier name of [`Findings::failures`].
    #[inline]
    pub fn faults(&self) -> Vec<String> {
        self.failures()
    }
}
