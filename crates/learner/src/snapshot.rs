//! Snapshot transfer: how a learner gets the whole state from a peer when log truncation has
//! removed the slots that it needs (S11), as with Raft's InstallSnapshot. Backups use the same
//! sender.
//!
//! The [receiver] requests the snapshot in chunks, under a [rate limit](rate_limit) if it is a new
//! learner. The [sender] keeps a snapshot for each transfer, and [pins the log](log_pins) that
//! receivers need after the snapshot. A snapshot is the complete state at its slot (I10).

mod keyless;
mod log_pins;
mod rate_limit;
mod receiver;
mod repair;
mod sender;

pub(crate) use keyless::send_keyless_state;
pub(crate) use receiver::SnapshotReceiver;
pub(crate) use repair::StoreRepair;
pub(crate) use sender::SnapshotSender;
