//! The value that the leader proposes for slot 1 of a cluster that was formed for a restore or
//! recovery, from cluster version 4 on. The value puts the cluster into the loading state, so that
//! no client can write before the restore.

use bytes::BytesMut;

use super::{BatchBuilder, BatchHeader, BatchVersion, Command, SessionId};
use crate::ids::Slot;
use crate::value::Value;

/// A reserved id that no real session has. If the first slot expires this session, learners take
/// that as the signal to enter the loading state.
pub const LOAD_SESSION: SessionId = SessionId { slot: Slot::ZERO, position: u32::MAX };

/// The value of the first slot. Every leader proposes exactly the same bytes.
pub fn first_value() -> Value {
    let mut batch = BatchBuilder::default();
    batch.push(&Command::Expire { session: LOAD_SESSION, renewed: Slot::ZERO });
    BatchHeader { time_us: 0, rules: BatchVersion::V4 }.prepend_to(&[batch.finish().0], &mut BytesMut::new())
}
