//! Forms, observes and changes a running cluster. The `synod` command, the supervisor, the gateway
//! and the server use it. Printing, arguments and exit codes belong to the command.
//!
//! | subsystem | job |
//! |---|---|
//! | [`rpc`] | requests to a single process |
//! | [`StatusPoller`] | one request to many processes: once, until a condition holds, or continuously |
//! | [`bootstrap`] | forms a new cluster |
//! | [`membership`] | member discovery and reconfiguration |
//! | [`status`], [`monitor`] | fault tolerance at this moment, and a live dashboard |
//! | [`explain`] | distributed tracing of a slot, or of the last minute |
//! | [`history`], [`snapshot`] | read a learner's MVCC history, or its whole state at one slot |
//! | [`chunk_fetcher`], [`waiter`], [`progress`] | long transfers: failover, retries and stalls |
//! | [`place`], [`move_leader`] | sites and priorities; handover of the lead |
//! | [`upgrade()`] | raises the cluster version |
//! | [`divergence()`] | compares learners after divergence detection has raised an alarm |
//! | [`certificates`] | a certificate authority for mutual TLS |
//! | [`launch`], [`text`] | the command lines of daemons; escaping of keys and values |

pub mod bootstrap;
pub mod certificates;
pub mod chunk_fetcher;
mod defragment;
mod divergence;
pub mod explain;
mod gateway_cards;
mod handover;
pub mod history;
pub mod launch;
pub mod membership;
pub mod monitor;
mod placement;
mod poller;
pub mod progress;
mod redundancy;
pub mod rpc;
mod scoped_cluster;
mod scrub;
pub mod snapshot;
pub mod status;
pub mod text;
mod upgrade;
pub mod waiter;

pub use defragment::{DefragmentError, defragment};
pub use divergence::{Divergence, DivergenceError, divergence, trust};
pub use handover::{MoveError, current_leader, move_leader};
pub use placement::{PlaceError, SiteTolerance, edit_placement, place, placement};
pub use poller::{PollHandler, StatusPoller};
pub use redundancy::{NotRedundant, wait_for_redundancy};
pub use scoped_cluster::ScopedCluster;
pub use scrub::{NothingToScrub, Scrubbed, scrub};
pub use status::diagnosis::{Diagnosis, Finding};
pub use status::versions::{Loading, Overview, Versions, gateway_card, overview};
pub use upgrade::{UpgradeError, upgrade};
