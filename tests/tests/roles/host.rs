//! The host of these tests. A test fires the timers that it is about, so none fires by itself.

use std::convert::Infallible;

use synod_protocol::role::{self, Effects, Persist, Released, Role};

/// One step of a role that must send no control message, since the test would deliver none.
pub(crate) fn step<R: Role>(
    role: &mut R,
    disk: &mut impl Persist<R::Record, Error = Infallible>,
    event: impl FnOnce(&mut R, &mut Effects<R::Record, R::Timer>),
) -> Released<R::Timer> {
    let Ok(released) = role::step(role, disk, event);
    assert_eq!(released.controls, [], "this test delivers no control messages");
    released
}
