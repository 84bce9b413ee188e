//! Membership: the rosters that reconfiguration produces, and which acceptors' disks may be
//! counted in their quorums (M1, S12).

pub mod disk_positions;
pub(crate) mod placement;
pub(crate) mod predecessors;
pub mod redundancy;
pub mod roster;
