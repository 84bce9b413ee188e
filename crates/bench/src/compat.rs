//! Backward compatibility: aliases that keep the public names of release 15f95a26 compiling. No
//! other code of this workspace uses them.
//!
//! Some modules still exist, but their items were renamed. For such a module `x`, the old names are
//! in `in_x` here, and `x` re-exports them.

use anyhow::Result;
use synod_protocol::NodeId;

use crate::case::{Engine, Topology};
use crate::experiment::instruction_count::Count;
use crate::experiment::reconfiguration::Impact;
use crate::load::background::BackgroundLoad;
use crate::process::{Process, ProcessKind};
use crate::result::Outcome;
use crate::system::etcd::{Connection, Etcd};
use crate::system::synod::Synod;

/// The released path of [`crate::system::bare`].
pub mod bare {
    pub use crate::system::bare::{Bare, serve};
}

/// The released path of [`crate::experiment::build_comparison`].
pub mod builds {
    pub use crate::experiment::build_comparison::{
        Builds, Compared, Comparison, ComparisonConfig as Turns, executables,
    };
}

/// The released path of [`crate::syscalls`].
pub mod calls {
    pub use crate::syscalls::{SyscallCounter as Counter, SyscallCounts as Counted};
}

/// The released path of [`crate::experiment::instruction_count`].
pub mod count {
    pub use crate::experiment::instruction_count::{Count, run};
}

/// The released path of [`crate::system::etcd`].
pub mod etcd {
    pub use crate::system::etcd::{Connection, Etcd};
}

/// The released path of [`crate::experiment::failover`].
pub mod gap {
    pub use crate::experiment::failover::{FailoverGaps as Gaps, etcd, synod};
}

/// The released path of [`crate::experiment::noisy_neighbour`].
pub mod greedy {
    pub use crate::experiment::noisy_neighbour::{NeighbourLoad as Greed, run};
}

/// The released path of [`crate::experiment::degradation`].
pub mod growth {
    pub use crate::experiment::degradation::{Compared, Condition, DegradationConfig as Growth, run};
}

/// The released path of [`crate::load::idle_sessions`].
pub mod idle {
    pub use crate::load::idle_sessions::{keep_open as hold, start};
}

/// The released path of [`crate::experiment::learner_join`].
pub mod join {
    pub use crate::experiment::learner_join::{JoinConfig as Join, run};
}

/// The released path of [`crate::experiment::larger_than_memory`].
pub mod large {
    pub use crate::experiment::larger_than_memory::run;
}

/// The released path of [`crate::experiment::reconfiguration`].
pub mod members {
    pub use crate::experiment::reconfiguration::{Impact as Noticed, run};
}

/// The released path of [`crate::experiment::overload`].
pub mod overload {
    pub use crate::experiment::overload::{OverloadConfig as Overload, OverloadResult as Offered, run};
}

/// The released path of [`crate::experiment::throughput`].
pub mod rounds {
    pub use crate::experiment::remove_data_on_success as cleared;
    pub use crate::experiment::throughput::{Baseline as Rival, ThroughputConfig as Rounds};
    pub use crate::process::usage_by_kind as used;
}

/// The released path of [`crate::case`].
pub mod shape {
    pub use crate::case::{Case, Engine, RequestKind as Calls, Topology as Shape};
}

/// The released path of [`crate::load::background`].
pub mod steady {
    pub use crate::load::background::BackgroundLoad as Steady;
}

/// The released path of [`crate::system::synod`].
pub mod synod {
    pub use crate::system::synod::Synod;
}

pub(crate) mod in_load {
    pub use crate::load::Measurement as Measured;
}

pub(crate) mod in_process {
    pub use crate::process::{Process as Started, ProcessKind as Part};
}

impl Process {
    /// The released name of [`Process::peak_rss_bytes`].
    #[inline]
    pub fn peak_bytes(&self) -> u64 {
        self.peak_rss_bytes()
    }

    /// The released name of [`Process::resume`].
    #[inline]
    pub fn go_on(&self) {
        self.resume();
    }
}

impl Synod {
    /// The released name of [`Synod::resume`].
    #[inline]
    pub fn go_on(&self) {
        self.resume();
    }

    /// The released name of [`Synod::start_process`].
    #[inline]
    pub fn start_again(&mut self, part: ProcessKind, id: usize) -> Result<()> {
        self.start_process(part, id)
    }

    /// The released name of [`Synod::relocate`].
    #[inline]
    pub fn place(&mut self, part: ProcessKind, id: usize) -> Result<String> {
        self.relocate(part, id)
    }

    /// The released name of [`Synod::wait_until_caught_up`].
    #[inline]
    pub async fn until_level(&self, node: NodeId) -> Result<()> {
        self.wait_until_caught_up(node).await
    }

    /// The released name of [`Synod::start_gateway`].
    #[inline]
    pub fn open_gateway(&mut self) -> Result<u16> {
        self.start_gateway()
    }
}

impl Etcd {
    /// The released name of [`Etcd::start_process`].
    #[inline]
    pub fn start_again(&mut self, member: usize) -> Result<()> {
        self.start_process(member)
    }
}

impl BackgroundLoad {
    /// The released name of [`BackgroundLoad::wait_for_replies`].
    #[inline]
    pub async fn until_answered(&self, wanted: u64) -> Result<()> {
        self.wait_for_replies(wanted).await
    }

    /// The released name of [`BackgroundLoad::reset_gap`].
    #[inline]
    pub fn mark(&self) {
        self.reset_gap();
    }
}

impl Connection {
    /// The released name of [`Connection::connect_when_ready`].
    #[inline]
    pub async fn when_up(port: u16) -> Result<Connection> {
        Connection::connect_when_ready(port).await
    }
}

impl Topology {
    /// The released name of [`Topology::new`].
    #[inline]
    pub fn with(acceptors: usize, learners: Option<usize>, engine: Engine) -> Topology {
        Topology::new(acceptors, learners, engine)
    }
}

impl Outcome {
    /// The released name of [`Outcome::header`].
    #[inline]
    pub fn head() -> String {
        Outcome::header()
    }
}

impl Impact {
    /// The released name of [`Impact::header`].
    #[inline]
    pub fn head() -> &'static str {
        Impact::header()
    }
}

impl Count {
    /// The released name of [`Count::HEADER`].
    pub const HEAD: &str = Count::HEADER;
}

/// This empty implementation exists because the released type implements `Drop`, and removing that
/// would change the public API. The process is killed when its inner handle is dropped.
impl Drop for Process {
    fn drop(&mut self) {}
}
