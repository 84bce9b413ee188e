//! Synod's simulator: a whole cluster with its clients in one thread and in virtual time. One seed
//! decides every choice.
//!
//! Processes, roles, journal, store, engines and client session are the code that ships. Here is a
//! network that loses, repeats, delays, queues and cuts; disks that lose power during a write;
//! processes that crash, pause and start again; and clocks that drift. After every event, the
//! ledger checks the invariants. After the faults the cluster must go on, and what clients saw must
//! be linearizable. The same seed gives the same run, to the last message.
//!
//! Begin with [`Plan`] (what a seed means), then read [`run`]. The simulator upholds no safety rule
//! itself: it checks them. Absent on purpose: threads, real time and sockets (other tests run the
//! daemons as processes).

mod bandwidth;
pub mod batch;
mod client;
mod connections;
mod controls;
mod corruption;
pub mod coverage;
mod delivery;
mod disaster;
mod event_loop;
pub mod explore;
pub mod fault;
mod folder;
mod greetings;
mod handover;
mod history;
mod inject;
mod lasting;
mod learner;
mod ledger;
mod network;
mod node;
mod node_indexes;
mod operator;
pub mod plan;
mod process;
mod random;
mod records;
mod recovered;
pub mod reduce;
mod restored;
mod slow_disks;
mod steps;
mod story;
mod surroundings;
mod transfers;
mod trial;
mod violation;
mod world;

pub use coverage::{Coverage, Happening, Seen};
pub use fault::Fault;
pub use plan::Plan;
pub use trial::{MIN_EVENTS, Outcome, run};
pub use violation::Violation;
