//! The host of these tests. A test fires the timers that it is about, so none fires by itself.

use std::convert::Infallible;

use synod_protocol::role::{self, Effects, Persist, Released, Role};
use synod_protocol::{Control, NodeId};

/// One step of a role: what it has released, and its control messages.
pub(crate) fn step_with_controls<R: Role>(
    role: &mut R,
    disk: &mut impl Persist<R::Record, Error = Infallible>,
    event: impl FnOnce(&mut R, &mut Effects<R::Record, R::Timer>),
) -> (Released<R::Timer>, Vec<(NodeId, Control)>) {
    let Ok((released, control)) = role::step_all(role, disk, event);
    // Hang-ups are left out: no test is about a narrow link.
    (released, control.map(|control| control.messages).unwrap_or_default())
}

/// One step of a role that must send no control message, since the test would deliver none.
pub(crate) fn step<R: Role>(
    role: &mut R,
    disk: &mut impl Persist<R::Record, Error = Infallible>,
    event: impl FnOnce(&mut R, &mut Effects<R::Record, R::Timer>),
) -> Released<R::Timer> {
    let (released, controls) = step_with_controls(role, disk, event);
    assert_eq!(controls, [], "this test delivers no control messages");
    released
}
