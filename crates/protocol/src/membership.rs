//! Cluster membership: the rosters (member lists) that reconfiguration produces, the members'
//! sites, and the rules for which acceptor disks count in a quorum. A disk counts only if the
//! roster names it, and if it hasn't lost votes.

mod arrivals;
pub mod disk_positions;
pub(crate) mod placement;
pub(crate) mod predecessors;
pub mod redundancy;
pub mod roster;
pub(crate) mod succession;
