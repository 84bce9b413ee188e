//! The member list of a cluster in etcd mode, which `etcdctl member` shows and changes.
//!
//! The list is stored as JSON in the roster's *annotation*, a free-form text field. Each change of
//! the list is therefore one reconfiguration, which also adds, removes or moves the member's roles.
//! The rosters' sequence numbers put the changes in order. If the client that requested a change
//! disappears, the leader finishes or undoes the change, so gateways keep no state for it.
//!
//! A new member is first *announced*: it is in the list, and its learner runs as an observer. It is
//! *admitted* when its acceptor, proposer and learner enter the roster.

mod list;
mod reconfiguration;
mod registry;

pub use list::{Change, ChangeError, Entry, MemberList, checked_urls, stable_id};
pub use reconfiguration::{REQUEST_TIMEOUT, SILENCE_TIMEOUT, change, reach_moved};
pub use registry::{ACCEPTOR_TIMEOUT, Known, Registry, Report};
