//! The control messages that the model leaves out, each with the reason. Any other kind is a panic,
//! so that a role can't begin to use one unnoticed. The simulator runs them all.

use synod_protocol::Control;
use synod_protocol::role::Released;

/// What a role has released, without the kinds that this file names.
pub(crate) fn leave_out<T>(released: Released<T>) -> Released<T> {
    // A hang-up is left out: it loses messages, as any world may.
    for (to, message) in &released.controls {
        match message {
            // `ProposerCell` makes up the notes of a handover at any time, whatever was sent.
            Control::Relay(..) => {}
            // No world has leases.
            Control::AskLeaseAges(_) => {}
            _ => panic!("the model neither delivers nor leaves out {message:?}, which is for {to}"),
        }
    }
    released
}
