//! The member list of a cluster that was started with etcd's flags.
//!
//! The list is the annotation of the roster. So each change of it is one reconfiguration (M1 to
//! M10), which also adds, removes or moves the member's roles. Changes are ordered by the rosters'
//! numbers, and the leader finishes or undoes one whose caller has gone. No gateway keeps a state.
//!
//! A member is first *announced*: it is listed, and its learner runs as an observer. It is
//! *admitted* when its acceptor, proposer and learner enter the roster.

mod list;
mod reconfiguration;
mod registry;

pub use list::{Change, ChangeError, Entry, MemberList, checked_urls, stable_id};
pub(crate) use reconfiguration::SILENCE_TIMEOUT;
pub use reconfiguration::{REQUEST_TIMEOUT, change, reach_moved};
pub(crate) use registry::Report;
pub use registry::{Known, Registry};
