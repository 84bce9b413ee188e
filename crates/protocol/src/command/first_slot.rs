//! The first slot of a cluster that was formed to be loaded, from cluster version 4 on. It begins
//! the loading stage, so that no client's write comes before the restore.

use bytes::BytesMut;

use super::{BatchBuilder, BatchHeader, BatchVersion, Command, SessionId};
use crate::ids::Slot;
use crate::value::Value;

/// The session whose expiry in the first slot begins the loading stage. No log opens it.
pub const LOAD_SESSION: SessionId = SessionId { slot: Slot::ZERO, position: u32::MAX };

/// The value of that slot. It is the same from every leader.
pub fn first_value() -> Value {
    let mut batch = BatchBuilder::default();
    batch.push(&Command::Expire { session: LOAD_SESSION, renewed: Slot::ZERO });
    BatchHeader { time_us: 0, rules: BatchVersion::V4 }.prepend_to(&[batch.finish().0], &mut BytesMut::new())
}
