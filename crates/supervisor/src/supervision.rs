//! Process supervision: polls the status of a local cluster's processes, and restarts those that
//! die. An injected fault can keep a process down until the fault ends.
//!
//! [`Supervisor`] runs the event loop, and receives an [`Observation`] for each status poll. Its
//! [`Fleet`] owns the processes, and restarts each one after an exponential `Backoff`.

mod fleet;
mod formation;
mod gateways;
mod members;
mod readiness;
mod restart_backoff;
mod status_poller;
mod supervisor;
mod tolerance;

pub(crate) use fleet::Hold;
pub use fleet::{Fleet, ProcessCounts};
pub use formation::form_cluster;
pub(crate) use formation::predates_rosters;
pub use gateways::start_gateways;
pub(crate) use members::MemberTracker;
pub(crate) use readiness::announce;
pub use restart_backoff::Restart;
pub use status_poller::{Observation, serves};
pub use supervisor::{ClusterState, Supervisor};
pub(crate) use tolerance::Tolerance;
