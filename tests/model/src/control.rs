//! The control messages and named timers that the model leaves out, each with the reason. Any other
//! kind is a panic, so that a role can't begin to use one unnoticed. The simulator runs them all.

use synod_protocol::Control;
use synod_protocol::role::{ControlEffects, NamedTimer, Released, TimerCommand};

/// The named timers that never fire by themselves.
const TIMERS: [NamedTimer; 3] = [
    // `ProposerCell::hand_over` fires it, until the leader offers the lead.
    NamedTimer::new("succession"),
    // It gives up a handover. Then its leader goes on, as in the states in which none began.
    NamedTimer::new("handover"),
    // It makes a learner ask for chosen values, which are the same from any source (S7).
    NamedTimer::new("relay"),
];

/// What a role has released, without the kinds that this file names.
pub(crate) fn leave_out<T>((released, control): (Released<T>, Option<Box<ControlEffects>>)) -> Released<T> {
    let Some(control) = control else { return released };
    // A hang-up is left out: it loses messages, as any world may.
    for (to, message) in &control.messages {
        match message {
            // `ProposerCell` makes up the notes of a handover at any time, whatever was sent.
            Control::Relay(..) => {}
            // No world has leases.
            Control::AskLeaseAges(_) => {}
            _ => panic!("the model neither delivers nor leaves out {message:?}, which is for {to}"),
        }
    }
    for command in &control.timers {
        let (TimerCommand::Set(timer, _) | TimerCommand::Cancel(timer)) = command;
        assert!(TIMERS.contains(timer), "the model neither fires nor leaves out {timer:?}");
    }
    released
}
