//! Snapshot transfer: how a learner gets the whole state from a peer when log truncation has
//! removed the slots that it needs, as with Raft's InstallSnapshot. A snapshot is the complete
//! state at one slot. A learner also fetches a snapshot to replace a corrupt store, and a client
//! fetches one to make a backup.
//!
//! The [receiver] requests the snapshot in chunks. If it is a new learner, a [rate
//! limit](rate_limit) applies. The [sender] keeps the snapshot until the transfer ends. It also
//! makes the acceptors [keep the log](log_pins) after the snapshot's slot, because the receiver
//! needs that part of the log next.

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
